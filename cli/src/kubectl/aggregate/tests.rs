use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use viaduct_api::doctor::{Diagnosis, PathReport, PathState};
use viaduct_api::drops::{DropRow, Drops};
use viaduct_api::flows::{FilterField, FlowRecord, Flows, UnknownFilterName};
use viaduct_api::peers::{Peer, PeerDetails, PeerState, Peers};
use viaduct_api::socket::to_json;
use viaduct_api::status::{RecentTraffic, Status};

use super::*;
use crate::kubectl::report::{NodeReach, Observer, UnreachableNode};
use crate::output;
use crate::output::print::escaped;

/// Summarizes and merges the given replies, as a cluster-wide query does.
fn merge_replies<S, M>(
    query: &ClusterQuery<S, M>,
    replies: &[(&str, impl Serialize)],
) -> ClusterReport<M> {
    let names: BTreeSet<_> = replies.iter().map(|it| it.0.to_owned()).collect();
    let summaries = replies.iter().map(|(node, reply)| {
        let summary = (query.summarize)(node, to_json(reply), &names);
        ((*node).to_owned(), summary.expect("a valid reply"))
    });
    (query.merge)(summaries.collect())
}

/// Renders a report as text in the same way as the kubectl plugin. The report's strings are escaped
/// first, by converting the report to JSON and back.
fn text_of<M: Serialize + DeserializeOwned>(
    report: &ClusterReport<M>,
    render: fn(&ClusterReport<M>) -> String,
) -> String {
    render(&escaped(report).expect("a report decodes from its own JSON"))
}

#[test]
fn problems_shared_by_nodes_are_listed_once() {
    let problem = |text: &str, not_ready: bool| Problem {
        text: text.into(),
        not_ready,
        ..Problem::default()
    };
    let ready = Status {
        ready: true,
        pods: 3,
        recent: Some(RecentTraffic {
            seconds: 10,
            fast_path: 90,
            workers: 5,
            kernel: 0,
            drops: [("a".into(), 2), ("b".into(), 3)].into(),
        }),
        problems: vec![problem("late", false)],
        ..Status::default()
    };
    let not_ready = Status {
        problems: vec![problem("no", true), problem("late", false)],
        ..Status::default()
    };
    let report = merge_replies(&STATUS, &[("a", ready), ("b", not_ready)]);
    assert!(!report.healthy);
    let row = &report.merged.nodes[0];
    assert_eq!((row.packets_per_s, row.drops), (Some(10), Some(5)));
    assert_eq!(report.merged.problems[0].problem.text, "no");
    assert_eq!(report.merged.problems[1].nodes, ["a", "b"]);
    let text = text_of(&report, output::cluster_status_text);
    assert!(text.starts_with("NOT READY: 1 of 2 nodes\n"), "{text}");
    assert_eq!(
        text.matches("late").count(),
        2,
        "in a's line, and once: {text}"
    );
}

#[test]
fn drops_are_added_up_by_pod_and_reason() {
    let row = |pod: Option<&str>, interface: &str, packets: u64| DropRow {
        interface: interface.into(),
        pod: pod.map(str::to_owned),
        reason: "too-big".into(),
        packets,
        ..DropRow::default()
    };
    let one = vec![row(Some("x/y"), "1", 2), row(None, "underlay", 1)];
    let other = vec![row(None, "underlay", 5)];
    let report = merge_replies(
        &DROPS,
        &[("a", Drops { drops: one }), ("b", Drops { drops: other })],
    );
    // The JSON must hold the sum, and not the first node's count.
    let totals = escaped(&report).expect("a report").merged.drops;
    let packets: Vec<_> = totals.iter().map(|it| it.packets).collect();
    assert_eq!(packets, [6, 2]);
    assert_eq!(totals[0].nodes, ["a", "b"]);
}

#[test]
fn nodes_disagree_about_others() {
    let peer = |node: &str, state| Peer {
        node: node.into(),
        state,
        ..Peer::default()
    };
    let peers = |peers| {
        to_json(&Peers {
            peers,
            ..Peers::default()
        })
    };
    let unreachable = Peer {
        details: Some(PeerDetails::Unresolved {
            reason: "no route".into(),
            fix: None,
        }),
        ..peer("a", PeerState::Unreachable)
    };
    let from_a = vec![
        peer("a", PeerState::ThisNode),
        peer("b", PeerState::Routed),
        peer("c", PeerState::Unresponsive),
    ];
    let from_b = vec![peer("a", PeerState::Routed), peer("c", PeerState::Routed)];
    let from_c = vec![peer("c", PeerState::ThisNode), unreachable];
    let report = merge_replies(
        &PEERS,
        &[
            ("a", peers(from_a)),
            ("b", peers(from_b)),
            ("c", peers(from_c)),
        ],
    );
    let unreachable = |node: &str, observer: &str, reason: &str| UnreachableNode {
        node: node.into(),
        reached_by: 1,
        not_reached_by: 1,
        observers: vec![Observer {
            node: observer.into(),
            reason: reason.into(),
        }],
    };
    assert_eq!(
        report.merged.unreachable,
        [
            unreachable("a", "c", "no route"),
            unreachable("b", "c", "not known"),
            unreachable("c", "a", "silent")
        ]
    );
    let row = NodeReach {
        node: "c".into(),
        reaches: 0,
        others: 2,
        reached_by: 1,
    };
    assert_eq!(report.merged.nodes[2], row);
    let text = text_of(&report, output::cluster_peers_text);
    assert!(
        text.contains("c is not seen by a (silent); 1 other sees it"),
        "{text}"
    );
}

#[test]
fn only_failed_paths_are_listed() {
    let path = |node: &str, state| PathReport {
        node: node.into(),
        state,
        ..PathReport::default()
    };
    let diagnosis = Diagnosis {
        paths: vec![path("b", PathState::Ok), path("c", PathState::Unreachable)],
        problems: vec![Problem::default()],
        ..Diagnosis::default()
    };
    let report = merge_replies(&DOCTOR, &[("a", diagnosis)]);
    assert_eq!(report.merged.problems.len(), 1);
    let text = text_of(&report, output::cluster_doctor_text);
    assert!(text.contains("1 of 2 paths between nodes work"), "{text}");
    assert!(text.contains("\na     c\n"), "{text}");
}

#[test]
fn flows_are_tagged_with_their_node_in_any_reply_format() {
    let flow = |packets| FlowRecord {
        packets,
        ..FlowRecord::default()
    };
    let list = Flows {
        flows: vec![flow(1)],
        ..Flows::default()
    };
    let report = merge_replies(
        &FLOWS,
        &[
            ("a", to_json(&list)),
            ("b", to_json(&[flow(2), flow(3)])),
            ("c", to_json(&flow(5))),
        ],
    );
    let rows = report.merged.flows.iter();
    let rows: Vec<_> = rows.map(|it| (&*it.node, it.flow.packets)).collect();
    assert_eq!(rows, [("a", 1), ("b", 2), ("b", 3), ("c", 5)]);
    let text = text_of(&report, output::cluster_flows_text);
    assert!(text.starts_with("NODE  "), "{text}");
}

#[test]
fn a_newer_agents_rows_pass_through_unchanged() {
    let reply = json!({ "flows": [{ "verdict": "new", "extra": 1 }] });
    let report = merge_replies(&FLOWS, &[("a", reply)]);
    let expected = json!([{ "verdict": "new", "extra": 1, "node": "a" }]);
    assert_eq!(to_json(&report.merged.flows), expected);
}

#[test]
fn a_name_is_unknown_if_no_node_knows_it() {
    let no_flows = |kinds: &[FilterField]| {
        let unknown = kinds.iter().map(|&kind| UnknownFilterName {
            kind,
            name: "x".into(),
        });
        Flows {
            unknown: unknown.collect(),
            ..Flows::default()
        }
    };
    let (pod, peer) = (FilterField::Pod, FilterField::Peer);
    let report = merge_replies(
        &FLOWS,
        &[("a", no_flows(&[pod, peer])), ("b", no_flows(&[peer]))],
    );
    let text = text_of(&report, output::cluster_flows_text);
    assert!(text.ends_with(": unknown pod or node x\n"), "{text}");
    let report = merge_replies(&FLOWS, &[("a", no_flows(&[pod])), ("b", no_flows(&[]))]);
    assert!(!text_of(&report, output::cluster_flows_text).contains("unknown"));
}

#[test]
fn malformed_replies_are_rejected_or_render_without_escapes() {
    fn check<S, M: Serialize + DeserializeOwned>(
        query: &ClusterQuery<S, M>,
        render: fn(&ClusterReport<M>) -> String,
    ) {
        let summarize = |reply| (query.summarize)("a", reply, &BTreeSet::new());
        for reply in [
            json!(null),
            json!("\u{1b}[2J"),
            json!({ "nodes": 1, "problems": {}, "drops": [[]], "peers": [{}], "recent": [1], "flows": null }),
        ] {
            assert!(summarize(reply).is_err(), "{:?}", query.command);
        }
        for reply in [
            json!([]),
            json!({ "nodes": [1, {}], "problems": [1, "\u{1b}"], "routes": [{ "node": "\u{1b}" }] }),
            json!({ "problems": [{ "text": "\u{1b}" }], "drops": [{ "reason": "\u{1b}" }] }),
        ] {
            if let Ok(summary) = summarize(reply) {
                let text = text_of(&(query.merge)(vec![("a".into(), summary)]), render);
                assert!(!text.contains('\u{1b}'), "{text}");
            }
        }
    }
    check(&STATUS, output::cluster_status_text);
    check(&DROPS, output::cluster_drops_text);
    check(&PEERS, output::cluster_peers_text);
    check(&DOCTOR, output::cluster_doctor_text);
    check(&FLOWS, output::cluster_flows_text);
}
