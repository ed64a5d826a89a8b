//! Writes a scene as SVG. Each verdict has its own line pattern and badge, besides its colour.

use std::fmt::Write as _;

use super::geometry::{Point, Rect, path};
use super::layout::{LINE_HEIGHT, Layout, Route, label_size};
use super::scene::{Arrow, Card, Frame, Id, Scene, Subject};
use super::text;
use crate::graph::{Graph, Verdict};

pub(crate) const STYLE: &str = include_str!("picture.css");
const ROOT: &str = r#"<svg xmlns="http://www.w3.org/2000/svg" class="picture""#;
const HEAD_LENGTH: f64 = 8.0;

/// Returns a standalone document. It has its own background, so it is legible on any page.
pub(super) fn document(graph: &Graph, scene: &Scene<'_>, layout: &Layout) -> String {
    let bounds = layout.bounds();
    let width = bounds.width.max(640.0);
    let (mut footer, mut x, mut y) = (String::new(), 24.0, bounds.height + 8.0);
    for verdict in text::VERDICTS {
        let name = text::verdict(verdict);
        footer += &sample(verdict, (x, y));
        footer += &caption("note", (x + 54.0, y + 4.0), name);
        x += 76.0 + text::width(name, 13.0);
    }
    y += 10.0;
    let notes = [&graph.period]
        .into_iter()
        .chain(&scene.notes)
        .map(|it| ("note", it.clone()));
    let warnings = graph
        .warnings
        .iter()
        .map(|it| ("note audited", format!("Warning: {it}")));
    for (class, sentence) in notes.chain(warnings) {
        for line in text::wrap(&sentence, (width - 48.0) / 13.0) {
            y += 19.0;
            footer += &caption(class, (24.0, y), &line);
        }
    }
    let height = y + 20.0;
    let paper = Rect::new((width / 2.0, height / 2.0), (width, height)).grow(-1.0);
    format!(
        "{ROOT} width=\"{width:.0}\" height=\"{height:.0}\" viewBox=\"0 0 {width:.0} {height:.0}\">\n\
         <title>Service map</title>\n<style>\n{STYLE}</style>\n{}\n\
         <g transform=\"translate({:.0} {:.0})\">\n{}</g>\n{footer}\n</svg>\n",
        rect("paper", paper, 12),
        width / 2.0 - bounds.x,
        -bounds.top(),
        elements(scene, layout),
    )
}

/// Returns the picture for the page, which has its own style element and legend.
pub(crate) fn picture(scene: &Scene<'_>, layout: &Layout) -> String {
    format!("{ROOT}>{}</svg>", elements(scene, layout))
}

/// Returns the image of a verdict for the page's legend.
pub(crate) fn icon(verdict: Verdict) -> String {
    format!(
        r#"{ROOT} width="48" height="20" aria-hidden="true">{}</svg>"#,
        sample(verdict, (1.0, 10.0))
    )
}

fn sample(verdict: Verdict, (x, y): Point) -> String {
    let (line, badge) = (
        line(&[(x, y), (x + 46.0, y)], 1.8),
        badge(verdict, (x + 19.0, y)),
    );
    format!(r#"<g class="{}">{line}{badge}</g>"#, text::verdict(verdict))
}

/// Returns the frames, lines, boxes and labels, from back to front.
fn elements(scene: &Scene<'_>, layout: &Layout) -> String {
    let mut svg = String::new();
    for (title, frame) in &layout.frames {
        if scene
            .cards
            .keys()
            .any(|id| layout.cards[id].overlaps(*frame))
        {
            let title = caption("heading", (frame.left() + 13.0, frame.top() + 19.0), title);
            let _ = writeln!(svg, "{}{title}", rect("frame", *frame, 12));
        }
    }
    let mut arrows = Vec::from_iter(&scene.arrows);
    arrows.sort_by_key(|it| (it.verdict, it.id));
    let (lines, labels): (String, String) = arrows
        .iter()
        .map(|it| arrow(scene, it, &layout.routes[&it.id]))
        .unzip();
    svg += &lines;
    // The Tab key follows this order.
    let mut cards = Vec::from_iter(&scene.cards);
    cards.sort_by(|a, b| layout.cards[a.0].x.total_cmp(&layout.cards[b.0].x));
    svg.extend(
        cards
            .into_iter()
            .map(|(id, it)| card(*id, it, layout.cards[id])),
    );
    svg + &labels
}

fn card(id: Id, card: &Card<'_>, at: Rect) -> String {
    let [title, subtitle] = card.label();
    let (class, radius) = match (card.subject, card.frame) {
        (Subject::Fan(_), _) => ("outside", 8),
        (_, Frame::External) => ("outside", 16),
        _ => ("inside", 8),
    };
    let stack = match card.subject {
        Subject::Peer(_) => String::new(),
        _ => rect(
            "shape",
            Rect {
                y: at.y + 4.0,
                width: at.width - 10.0,
                ..at
            },
            radius,
        ),
    };
    let (mut name, mut y) = (String::new(), at.top() + 22.0);
    for line in text::name_lines(&title) {
        name += &caption("name", (at.x, y), &line);
        y += LINE_HEIGHT;
    }
    format!(
        "<g class=\"box {class}\" data-id=\"{id}\"><title>{}</title>{stack}{}{name}{}{}</g>\n",
        xml(&format!("{title} ({subtitle})")),
        rect("shape", at, radius),
        caption("detail", (at.x, y - 1.0), &text::short(&subtitle)),
        badge(card.hidden, (at.side(1.0).0 - 4.0, at.top() + 2.0)),
    )
}

/// Returns an arrow's line and its label.
fn arrow(scene: &Scene<'_>, arrow: &Arrow<'_>, route: &Route) -> (String, String) {
    let Arrow {
        id,
        ends: [from, to],
        ..
    } = arrow;
    let (verdict, [ports, rates]) = (text::verdict(arrow.verdict), arrow.label());
    let [[client, _], [server, _]] = arrow.ends.map(|it| scene.cards[&it].label());
    let title = xml(&format!(
        "{client} to {server}: {verdict}, {ports}, {rates}"
    ));
    let group = |class: &str, content: String| {
        format!(
            "<g class=\"{class} {verdict}\" data-id=\"{id}\" data-ends=\"{from} {to}\"><title>{title}</title>{content}</g>\n"
        )
    };
    let at = Rect::new((route.label.x, route.label.y), label_size(arrow));
    let mut line = line(
        &route.points,
        (arrow.bytes_per_s().max(1.0).log10() * 0.4).clamp(1.2, 3.0),
    );
    if !route.labelled {
        line += &badge(arrow.verdict, (at.x, at.y));
    }
    let label = [
        rect("shape", at, 7),
        caption("ports", (at.x, at.y - 2.0), &ports),
        caption("detail", (at.x, at.y + 11.0), &rates),
        badge(arrow.verdict, (at.left() + 2.0, at.top() + 2.0)),
    ];
    (
        group("arrow", line),
        group(
            if route.labelled {
                "label"
            } else {
                "label spare"
            },
            label.concat(),
        ),
    )
}

/// Returns a line with an arrowhead, which points left, right, or down for a loop.
fn line(points: &[Point], width: f64) -> String {
    let (mut points, last) = (points.to_vec(), points.len() - 1);
    let (x, y) = points[last];
    let (angle, base) = match x - points[last - 1].0 {
        0.5.. => (0, (x - HEAD_LENGTH, y)),
        ..-0.5 => (180, (x + HEAD_LENGTH, y)),
        _ => (90, (x, y - HEAD_LENGTH)),
    };
    points[last] = base;
    format!(
        "<path class=\"line\" stroke-width=\"{width:.1}\" d=\"{}\"/>\
         <path class=\"solid\" transform=\"translate({x:.0} {y:.0}) rotate({angle})\" d=\"M0 0l-9-4.5v9z\"/>",
        path(&points)
    )
}

/// Returns a cross in a circle for a denial, and a warning triangle for an audited link.
fn badge(verdict: Verdict, (x, y): Point) -> String {
    let (shape, sign) = match verdict {
        Verdict::Allowed | Verdict::Unanswered => return String::new(),
        Verdict::Audited => ("M0-10l10 17h-20z", "M0-3v3.5m0 3.3v.1"),
        Verdict::Denied => ("M-8 0a8 8 0 0 0 16 0a8 8 0 0 0-16 0", "M-3-3l6 6m0-6l-6 6"),
    };
    format!(
        "<g class=\"badge {}\" transform=\"translate({x:.0} {y:.0})\">\
         <path class=\"solid\" d=\"{shape}\"/><path class=\"sign\" d=\"{sign}\"/></g>",
        text::verdict(verdict)
    )
}

fn rect(class: &str, at: Rect, radius: u8) -> String {
    let (x, y, Rect { width, height, .. }) = (at.left(), at.top(), at);
    format!(
        r#"<rect class="{class}" x="{x:.0}" y="{y:.0}" width="{width:.0}" height="{height:.0}" rx="{radius}"/>"#
    )
}

fn caption(class: &str, (x, y): Point, text: &str) -> String {
    format!(
        r#"<text class="{class}" x="{x:.0}" y="{y:.0}">{}</text>"#,
        xml(text)
    )
}

/// Escapes the content of an element. No attribute contains text from the graph.
fn xml(text: &str) -> String {
    text::printable(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
