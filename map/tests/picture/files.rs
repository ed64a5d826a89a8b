//! Tests filters, and the contents of SVG and DOT files.

use viaduct_map::Graph;
use viaduct_map::Verdict::{self, Allowed, Audited, Denied};
use viaduct_map::draw::{Filter, dot, svg};

use crate::graphs::{cluster, connect, flood, hostile, shop};

pub(crate) fn filter(namespaces: &[&str], verdicts: &[Verdict], text: &str) -> Filter {
    Filter {
        namespaces: namespaces.iter().map(ToString::to_string).collect(),
        verdicts: verdicts.into(),
        text: text.into(),
    }
}

#[track_caller]
pub(crate) fn assert_has(file: &str, texts: &[&str]) {
    for text in texts {
        assert!(file.contains(text), "no {text} in {file}");
    }
}

#[test]
fn filters_keep_matching_links_and_their_peers() {
    assert_eq!(Filter::default().apply(&shop()), shop());
    for (filter, links, peers) in [
        (filter(&["data"], &[], ""), 5, 7),
        (filter(&[], &[Audited, Denied], ""), 3, 4),
        (filter(&["data"], &[Denied], ""), 1, 2),
        (filter(&[], &[], "SHOP/ 5432"), 3, 4),
        (filter(&[], &[], "isolate"), 3, 4),
        (filter(&["absent"], &[], ""), 0, 0),
    ] {
        let graph = filter.apply(&shop());
        assert_eq!(
            (graph.links.len(), graph.peers.len()),
            (links, peers),
            "{filter:?}"
        );
    }
}

#[test]
fn files_are_complete_and_reproducible() {
    let (mut graph, all) = (shop(), Filter::default());
    graph.warnings.push("node-3 is down".into());
    for draw in [svg, dot] {
        let file = draw(&graph, &all);
        assert_has(
            &file,
            &["8080/tcp", "1.7 kB/s · 180 µs", "5 clients", "kube-system"],
        );
        assert_has(&file, &[&graph.period, "Warning: node-3 is down"]);
        assert_eq!(file, draw(&graph, &all));
        assert_has(
            &draw(&Graph::default(), &all),
            &["No connections were recorded", "audited"],
        );
    }
}

#[test]
fn a_large_cluster_shows_namespaces_until_it_is_filtered() {
    let graph = cluster(50, 20);
    let overview = dot(&graph, &Filter::default());
    assert_eq!(overview.matches("20 workloads").count(), 50);
    assert_has(&overview, &["1000 clients", "has denied connections"]);
    assert_has(&dot(&graph, &filter(&["team-7"], &[], "")), &["app-19"]);
    assert_has(
        &dot(&graph, &filter(&[], &[], "kube-dns")),
        &["kube-dns", "20 workloads"],
    );
    assert_has(&dot(&cluster(500, 2), &Filter::default()), &["447 more"]);
}

#[test]
fn floods_are_folded_and_counted() {
    let graph = flood();
    let file = svg(&graph, &filter(&["team-0"], &[], ""));
    assert!(file.matches("class=\"box").count() < 50);
    assert_has(
        &file,
        &[
            ">971 more<",
            ">2992 more<",
            ">app-0<",
            "scanner to 1000 servers: denied, 3000 ports",
        ],
    );
    assert_has(
        &dot(&graph, &filter(&[], &[], "::2999")),
        &["2001:db8::2999"],
    );
}

#[test]
fn a_full_mesh_keeps_its_denial_and_counts_the_omitted_arrows() {
    let mut graph = Graph::default();
    for n in 0..100 {
        let verdict = if n == 98 { Denied } else { Allowed };
        connect(
            &mut graph,
            &format!("a/{}", n / 10),
            &format!("a/{}", n % 10),
            80,
            verdict,
        );
    }
    let file = dot(&graph, &Filter::default());
    assert_eq!(file.matches(" -> ").count(), 80);
    assert_has(
        &file,
        &["denied 80/tcp", "Left out: 20 arrows, of which 0 denied"],
    );
}

#[test]
fn names_stay_text_in_dot() {
    let file = dot(&hostile(), &Filter::default());
    let escaped = r#"</svg>]]>&amp;lt;\"\\N\\u{0}\\n\\u{202e}\\u{ffff}\\"#;
    assert_eq!(
        (
            file.matches(escaped).count(),
            file.matches("</svg>").count()
        ),
        (7, 7)
    );
}
