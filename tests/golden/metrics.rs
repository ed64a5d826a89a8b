//! The names, types and labels of the metrics of agent and ingress.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Instant;

use super::topology::{TIMEOUT, Topology};
use crate::common::Node;

/// Labels whose values depend on the cluster or the traffic, and so are left out of the golden
/// file. The values of all other labels are recorded.
const FREE_LABELS: [&str; 12] = [
    "code",
    "ingress",
    "namespace",
    "network",
    "node",
    "pod",
    "policies",
    "prefix",
    "rule",
    "table",
    "version",
    "worker",
];

/// Metrics that appear only after the event that they count has first occurred. Their label values
/// are therefore left out of the golden file.
const AFTER_AN_EVENT: [&str; 5] = [
    "viaduct_gossip_refused_datagrams_total",
    "viaduct_gossip_refused_records_total",
    "viaduct_kubernetes_last_event_timestamp_seconds",
    "viaduct_policy_audited_packets_total",
    "viaduct_policy_refused_packets_total",
];

/// A two-level map of the scraped metrics. The outer key is a metric, written as `NAME TYPE`. The
/// inner map holds the recorded values of each of that metric's labels.
type Families = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

/// Scrapes the metrics that `node` serves on `port`, and adds them to `families`.
fn scrape(families: &mut Families, node: &Node, port: u16) {
    let url = format!("http://127.0.0.1:{port}/metrics");
    let (status, text) = node.namespace.http(&url, &[]).expect("a response");
    assert_eq!(status, 200, "{text}");
    let mut family = "";
    for line in text.lines() {
        family = line.strip_prefix("# TYPE ").unwrap_or(family);
        if line.starts_with('#') {
            continue;
        }
        let labels = families.entry(family.to_owned()).or_default();
        let pairs = line
            .split_once('{')
            .and_then(|(_, it)| it.rsplit_once("\"}"));
        for pair in pairs.into_iter().flat_map(|(pairs, _)| pairs.split("\",")) {
            let (label, value) = pair.split_once("=\"").expect("a label");
            let values = labels.entry(label.to_owned()).or_default();
            let is_free = FREE_LABELS.contains(&label)
                || AFTER_AN_EVENT.iter().any(|it| family.starts_with(it));
            values.extend((!is_free).then(|| value.to_owned()));
        }
    }
}

/// Returns the text of the golden file.
pub(super) fn describe(topology: &mut Topology) -> String {
    let (mut agent, mut ingress) = (Families::new(), Families::new());
    let deadline = Instant::now() + TIMEOUT;
    // A metric that is still missing at the deadline shows in the diff.
    let has = |all: &Families, name: &str| all.keys().any(|it| it.starts_with(name));
    loop {
        topology.send_traffic();
        for node in &topology.nodes {
            scrape(&mut agent, node, 7951);
        }
        if AFTER_AN_EVENT.iter().all(|it| has(&agent, it)) || Instant::now() > deadline {
            break;
        }
    }
    scrape(&mut ingress, &topology.nodes[0], 7953);
    let mut text = String::new();
    for (process, families) in [("agent", agent), ("ingress", ingress)] {
        for (family, labels) in families {
            writeln!(text, "{process}: {family}").expect("a String");
            for (label, values) in labels {
                writeln!(text, "  {label}").expect("a String");
                for value in values {
                    writeln!(text, "    {value}").expect("a String");
                }
            }
        }
    }
    text
}
