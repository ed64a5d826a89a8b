//! Writes a scene in Graphviz's DOT language.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::scene::Scene;
use super::text;
use crate::graph::{Graph, Verdict};

const HEADER: &str = r##"digraph viaduct {
  graph [rankdir=LR, fontname=Helvetica, fontsize=12, labeljust=l, pad=0.2];
  node [shape=box, style="rounded,filled", color="#3566b8", fillcolor=white, fontname=Helvetica];
  edge [color="#6b7f96", fontname=Helvetica, fontsize=10];
"##;
const FRAME: &str = r##"style="rounded,filled"; color="#f1f5fd";"##;
const LEGEND: &str =
    "Solid: allowed. Dotted: unanswered. Dashed: audited. Dashed with a bar: denied.";

pub(super) fn document(graph: &Graph, scene: &Scene<'_>) -> String {
    let mut frames = BTreeMap::<_, String>::new();
    for (id, card) in &scene.cards {
        let nodes = frames.entry(card.frame.title()).or_default();
        let _ = writeln!(nodes, "    n{id} [label={}];", quote(&card.label(), "\\n"));
    }
    let mut dot = HEADER.to_owned();
    for (index, (title, nodes)) in frames.into_iter().enumerate() {
        let statements = match title.map(|it| quote(&[it.to_owned()], "")) {
            Some(title) => {
                format!("  subgraph cluster_{index} {{\n    label={title}; {FRAME}\n{nodes}  }}\n")
            }
            None => nodes,
        };
        dot += &statements;
    }
    for arrow in &scene.arrows {
        let style = match arrow.verdict {
            Verdict::Allowed => "style=solid",
            Verdict::Unanswered => "style=dotted",
            Verdict::Audited => r##"style="dashed,bold", color="#a86500""##,
            Verdict::Denied => r##"style="dashed,bold", color="#d1242f", arrowhead=teenormal"##,
        };
        let ([from, to], mut lines) = (arrow.ends, arrow.label());
        if arrow.verdict != Verdict::Allowed {
            lines[0] = format!("{} {}", text::verdict(arrow.verdict), lines[0]);
        }
        let _ = writeln!(
            dot,
            "  n{from} -> n{to} [label={}, {style}];",
            quote(&lines, "\\n")
        );
    }
    let footer = [LEGEND.to_owned(), graph.period.clone()]
        .into_iter()
        .chain(scene.notes.clone());
    let footer = footer.chain(graph.warnings.iter().map(|it| format!("Warning: {it}")));
    let footer: Vec<_> = footer.flat_map(|it| text::wrap(&it, 70.0)).collect();
    format!("{dot}  label={};\n}}\n", quote(&footer, "\\l"))
}

/// Returns a string literal. Graphviz expands backslash sequences and HTML entities in labels.
fn quote(lines: &[String], line_end: &str) -> String {
    let escaped = lines.iter().map(|it| {
        text::printable(it)
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('&', "&amp;")
            + line_end
    });
    format!("\"{}\"", escaped.collect::<String>())
}
