//! Tests of merging and of generated policies, on written histories.

use serde_json::{Value, from_value, json};

use crate::policies::{Options, generate};
use crate::{Observations, Traffic, Verdict, to_graph};

const NOW: u64 = 1_800_000_000;
const SHOP: Options<'_> = Options {
    namespace: "shop",
    enforce: false,
    domains: false,
};

fn pods() -> Value {
    let pod = |n: u8, namespace: &str, name: &str, labels: Value| {
        json!({ "namespace": namespace, "name": name, "labels": labels,
            "running": [format!("10.244.0.{n}")], "ports": [["http", 6, 8080]] })
    };
    json!([
        pod(
            0,
            "shop",
            "web-h-x2x4z",
            json!({ "app": "web", "pod-template-hash": "h", "team": "a", "version": "1" })
        ),
        pod(
            1,
            "shop",
            "canary-h-x2x4z",
            json!({ "app": "web", "pod-template-hash": "h", "team": "a", "track": "on" })
        ),
        pod(
            2,
            "shop",
            "report-29999000-x2x4z",
            json!({ "job-name": "report-29999000" })
        ),
        pod(
            3,
            "data",
            "db-0",
            json!({ "app": "db", "statefulset.kubernetes.io/pod-name": "db-0" })
        ),
        pod(
            4,
            "kube-system",
            "coredns",
            json!({ "k8s-app": "kube-dns" })
        ),
    ])
}

fn pod(index: u8) -> Value {
    json!({ "address": format!("10.244.0.{index}"), "pod": index, "node": if index < 3 { "a" } else { "b" } })
}

fn ip(address: &str) -> Value {
    json!({ "address": address })
}

fn record(from: Value, to: Value, port: u16, mut fields: Value) -> Value {
    (fields["from"], fields["to"]) = (from, to);
    let mut record = json!({ "protocol": 6, "port": port, "answered": true, "counters": { "connections": 5, "last": NOW } });
    record
        .as_object_mut()
        .expect("an object")
        .append(fields.as_object_mut().expect("an object"));
    record
}

fn allowed(from: Value, to: Value, port: u16) -> Value {
    record(from, to, port, json!({}))
}

fn observe(records: [Vec<Value>; 2]) -> Observations {
    let service = |namespace: &str, app: &str, ip: &str, policy: &str| {
        json!({ "metadata": { "namespace": namespace, "name": app },
            "spec": { "clusterIPs": [ip], "selector": { "app": app }, "externalTrafficPolicy": policy,
                "ports": [{ "protocol": "TCP", "port": 80, "targetPort": "http" }] } })
    };
    let services = json!([
        service("shop", "web", "10.96.0.2", "Cluster"),
        service("data", "db", "10.96.0.3", "")
    ]);
    let mut seen = Observations {
        services: from_value(services).expect("Services"),
        ..Observations::default()
    };
    for ((node, address), records) in [("a", "192.0.2.2"), ("b", "192.0.2.3")]
        .into_iter()
        .zip(records)
    {
        let history = json!({ "node": node, "now": NOW, "coverage": { "since": NOW - 200_000 },
            "pods": pods(), "records": records,
            "addresses": { "node": [address], "pod_cidrs": ["10.244.0.0/16"],
                "api_servers": ["192.0.2.2:6443", "192.0.2.9:6443"] } });
        seen.set(node.to_owned(), Ok(from_value(history).expect("a history")));
    }
    seen
}

fn yaml(seen: &Observations, options: Options<'_>) -> String {
    generate(&Traffic::new(seen), options)
        .expect("policies")
        .yaml
}

#[test]
fn policies_match_the_expected_text_in_any_order() {
    let host = |node: &str| json!({ "address": "10.244.9.0", "node": node, "host": true });
    let mut records = vec![
        allowed(pod(0), pod(3), 5432),
        allowed(pod(0), pod(4), 53),
        allowed(pod(1), ip("10.96.0.3"), 80),
        allowed(pod(2), pod(0), 9000),
        allowed(pod(1), pod(0), 9000),
        allowed(pod(2), ip("192.0.2.2"), 6443),
        allowed(host("a"), pod(0), 8080),
        allowed(host("a"), pod(1), 8081),
        allowed(host("b"), pod(1), 9443),
        allowed(pod(1), ip("10.244.7.7"), 80),
        record(
            pod(0),
            ip("2001:db8::1"),
            443,
            json!({ "domains": ["pay.example.com"] }),
        ),
        record(
            pod(0),
            pod(3),
            22,
            json!({ "answered": false, "denials": ["egress"] }),
        ),
        record(
            pod(0),
            pod(3),
            8125,
            json!({ "answered": false, "protocol": 17 }),
        ),
        record(
            ip("203.0.113.9"),
            pod(0),
            161,
            json!({ "answered": false, "protocol": 17 }),
        ),
        record(pod(0), pod(3), 0, json!({ "protocol": 1, "port": null })),
    ];
    for _ in 0..2 {
        let text = yaml(&observe([records.clone(), Vec::new()]), SHOP);
        assert!(text == include_str!("tests/shop.yaml"), "{text}");
        records.reverse();
    }
}

#[test]
fn names_stay_text_and_are_never_patterns() {
    let named = |address, name| record(pod(0), ip(address), 443, json!({ "domains": [name] }));
    let records = vec![
        named("203.0.113.1", "pay.example.com"),
        named("203.0.113.2", "*.example.com"),
        named("203.0.113.3", "a\nkind: x\u{2028}.com"),
    ];
    let text = yaml(
        &observe([records, Vec::new()]),
        Options {
            domains: true,
            enforce: true,
            ..SHOP
        },
    );
    assert!(
        text.contains("domainNames: [lookups.invalid, pay.example.com]"),
        "{text}"
    );
    assert!(text.contains("203.0.113.2/32"), "{text}");
    for absent in ["203.0.113.1", "\nkind: x", "\u{2028}", "audit"] {
        assert!(!text.contains(absent), "{text}");
    }
}

#[test]
fn two_reports_make_one_link_with_the_worse_verdict() {
    let pair = |port, answered| {
        [
            json!({ "answered": answered, "policies": ["shop/out"] }),
            json!({ "answered": answered, "denials": ["ingress"], "policies": ["data/in"] }),
        ]
        .map(|fields| record(pod(0), pod(3), port, fields))
    };
    let ([a1, b1], [a2, b2]) = (pair(1, true), pair(2, false));
    let old = json!({ "answered": false, "denials": ["egress"], "counters": { "last": NOW - 90 } });
    let seen = observe([vec![a1, a2, record(pod(0), pod(3), 1, old)], vec![b1, b2]]);
    let links = to_graph(&Traffic::new(&seen)).links;
    let links = links
        .iter()
        .map(|it| (it.verdict, it.connections, it.policies.concat()))
        .collect::<Vec<_>>();
    assert_eq!(
        links,
        [Verdict::Audited, Verdict::Denied].map(|it| (it, 5, "data/in".to_owned()))
    );
}

#[test]
fn pod_ip_gets_a_rule_only_if_both_nodes_agree() {
    let unnamed = |index| {
        let mut end = pod(index);
        end["pod"].take();
        end
    };
    let seen = observe([
        vec![
            allowed(pod(0), unnamed(3), 1),
            allowed(pod(0), unnamed(3), 2),
        ],
        vec![
            allowed(unnamed(0), pod(3), 1),
            allowed(unnamed(0), pod(3), 3),
        ],
    ]);
    let text = yaml(&seen, SHOP);
    assert!(text.contains("ports: [{port: 1}]"), "{text}");
}

#[test]
fn gaps_appear_on_the_map_and_in_the_header() {
    let mut seen = observe([Vec::new(), Vec::new()]);
    assert_eq!(seen.gaps(), [""; 0]);
    seen.set("c".into(), Err("timeout".into()));
    let coverages = [
        json!({ "since": NOW - 9000, "lost": 7, "lost_at": NOW, "outage": [NOW - 900, NOW] }),
        json!({ "since": NOW - 60, "unsaved": true }),
    ];
    for (history, coverage) in seen.histories.values_mut().zip(coverages) {
        history.coverage = from_value(coverage).expect("a coverage");
    }
    let (text, warnings) = (
        yaml(&seen, SHOP),
        to_graph(&Traffic::new(&seen)).warnings.concat(),
    );
    for gap in [
        "c: timeout",
        "About 7 flows",
        "a has a gap",
        "b starts later",
        "b cannot be persisted",
    ] {
        assert!(
            text.contains(gap) && warnings.contains(gap),
            "{gap}: {text}"
        );
    }
    assert!(text.contains("less than a day"));
    assert!(
        generate(
            &Traffic::new(&seen),
            Options {
                namespace: "none",
                ..SHOP
            }
        )
        .is_none()
    );
}

#[test]
fn ended_pod_without_labels_leaves_no_rule() {
    let mut seen = observe([vec![allowed(pod(5), pod(0), 22)], Vec::new()]);
    seen.histories.remove("b");
    let debug = from_value(json!({ "namespace": "shop", "name": "debug" })).expect("a pod");
    seen.histories
        .get_mut("a")
        .expect("a history")
        .pods
        .push(debug);
    let text = yaml(&seen, SHOP);
    assert!(
        text.contains("one-off") && !text.contains("port: 22"),
        "{text}"
    );
    assert!(text.contains("Pods also ran on b"), "{text}");
}
