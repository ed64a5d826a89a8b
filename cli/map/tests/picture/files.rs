//! Tests filters, and the contents of SVG and DOT files.

use viaduct_map::Graph;
use viaduct_map::Verdict::{self, Allowed, Audited, Denied};
use viaduct_map::draw::{Filter, dot, svg};

use crate::graphs::{cluster, connect, flood, hostile, services, shop};

pub(crate) fn filter(namespaces: &[&str], verdicts: &[Verdict], text: &str) -> Filter {
    Filter {
        namespaces: namespaces.iter().map(ToString::to_string).collect(),
        verdicts: verdicts.into(),
        text: text.into(),
        ..Filter::default()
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
    assert_has(&svg(&graph, &all), &["5 clients"]);
    for draw in [svg, dot] {
        let file = draw(&graph, &all);
        assert_has(&file, &["8080/tcp", "1.7 kB/s · 180 µs", "kube-system"]);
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
    let overview = svg(&graph, &Filter::default());
    assert_eq!(overview.matches(">20 workloads<").count(), 50);
    assert_has(&overview, &["1000 clients"]);
    let mut boxes = overview.lines().filter(|it| it.contains("class=\"box"));
    assert!(boxes.any(|it| it.contains("badge denied")));
    assert_has(&svg(&graph, &filter(&["team-7"], &[], "")), &["app-19"]);
    assert_has(
        &svg(&graph, &filter(&[], &[], "kube-dns")),
        &["kube-dns", "20 workloads"],
    );
    assert_has(&svg(&cluster(500, 2), &Filter::default()), &["447 more"]);
}

#[test]
fn floods_are_folded_and_counted() {
    let graph = flood();
    let file = svg(&graph, &filter(&["team-0"], &[], ""));
    assert!(file.matches("class=\"box").count() < 60);
    assert_has(
        &file,
        &[
            ">961 more<",
            ">2992 more<",
            ">app-0<",
            "scanner to 1000 servers: denied, 3000 ports",
        ],
    );
    assert_has(
        &svg(&graph, &filter(&[], &[], "::2999")),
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
    let file = svg(&graph, &Filter::default());
    assert_eq!(file.matches("class=\"arrow").count(), 80);
    assert_has(
        &file,
        &[
            "denied, 80/tcp",
            "\"label denied",
            "Left out: 20 arrows, of which 0 denied",
        ],
    );
}

#[test]
fn the_best_connected_workloads_are_folded_last() {
    let mut graph = services(200);
    for n in 0..100 {
        let (client, server) = (format!("shop/job-{n}"), format!("shop/db-{}", n % 10));
        connect(&mut graph, &client, &server, 5432, Allowed);
        graph.links.last_mut().expect("a link").connections = 1;
        connect(&mut graph, "shop/ftp", "shop/gateway", 2000 + n, Allowed);
    }
    connect(&mut graph, "shop/intruder", "shop/vault", 22, Denied);
    let file = svg(&graph, &filter(&["shop"], &[], ""));
    for n in 0..10 {
        assert_has(&file, &[&format!(">db-{n}<")]);
    }
    assert_has(&file, &[">postgres<", ">intruder<", ">vault<"]);
    assert!(!file.contains(">ftp<") && !file.contains("Filter by a namespace"));
}

#[test]
fn dot_and_json_omit_nothing() {
    for graph in [services(40), services(200), cluster(60, 2), flood()] {
        assert_eq!(Filter::default().apply(&graph), graph);
        let file = dot(&graph, &Filter::default());
        assert_eq!(file.matches(" -> ").count(), graph.links.len());
        assert_eq!(file.matches("\n    n").count(), graph.peers.len());
    }
}

#[test]
fn a_hidden_peer_leaves_every_format() {
    let graph = services(40);
    for (name, removed) in [
        ("prometheus", 1),
        ("monitoring/prometheus", 1),
        ("shop/prometheus", 0),
        ("prom", 0),
    ] {
        let filter = Filter {
            hidden: vec![name.into()],
            ..Filter::default()
        };
        let shown = filter.apply(&graph);
        assert_eq!(shown.peers.len(), graph.peers.len() - removed, "{name}");
        assert_eq!(shown.links.len(), graph.links.len() - 40 * removed);
        for file in [svg(&graph, &filter), dot(&graph, &filter)] {
            assert_has(&file, &[&format!("Hidden: {name}.")]);
            assert_eq!(file.contains("9090/tcp"), removed == 0, "{name}");
        }
    }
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
