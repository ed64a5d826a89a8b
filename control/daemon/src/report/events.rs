//! Selects the problems to publish as Kubernetes Events, where operators look for them.
//!
//! A problem becomes an event after 15 seconds, and repeats every 30 minutes. An agent writes at
//! most 10 events a minute. Problems with peers, routes, Services or the API server become events
//! only if they make the agent unready.

use viaduct_kubernetes::{EventProblem, EventReason};
use viaduct_model::Cluster;
use viaduct_reconciler::sources::RejectedEntry;

use super::ReportView;
use super::objects::{local_pod_problems, object_problems};
use super::problems::{CLOSED_NODE_PORTS, describe_rejected_entry, is_of_node_object, problems};
use crate::problem::NodeProblem;

/// Returns the problems that this node publishes as Kubernetes Events. Problems in the
/// communication between nodes are left out, because one failed node would otherwise cause an Event
/// on every other node. Those problems appear only in `viaduct status`.
pub(crate) fn event_problems(view: &ReportView<'_>) -> Vec<EventProblem> {
    let all = problems(view).into_iter();
    let own = all.filter(is_local_problem).map(|problem| EventProblem {
        kind: if problem.not_ready {
            EventReason::NotReady
        } else {
            EventReason::Problem
        },
        text: with_fix(&problem.text, problem.fix.as_deref()),
        object: None,
        key: problem.key.unwrap_or(problem.text),
    });
    let cluster = view.state.cluster.as_ref().map(|it| &*it.cluster);
    let me = &view.config().node.name;
    let refused = view.state.merged.refused.iter();
    let entries = refused.filter(|it| {
        is_of_node_object(view, it)
            && cluster.is_some_and(|cluster| reports_for(cluster, me, &it.node))
    });
    let of_features = view.health.events.iter().cloned();
    let mut all: Vec<_> = own.chain(entries.map(entry)).chain(of_features).collect();
    if cluster.is_some_and(|cluster| first_ready(cluster, None).is_none_or(|first| first == me)) {
        all.extend(object_problems(view).iter().map(EventProblem::from));
    } else {
        all.extend(local_pod_problems(view).iter().map(EventProblem::from));
    }
    all
}

/// Returns the first reason why the node is not ready, or `None` if it is ready.
pub(crate) fn not_ready(problems: &[EventProblem]) -> Option<String> {
    let mut troubles = problems.iter();
    let first = troubles.find(|it| it.kind == EventReason::NotReady);
    first.map(|it| it.text.clone())
}

fn is_local_problem(problem: &NodeProblem) -> bool {
    problem.not_ready
        || problem.key.as_deref() == Some(CLOSED_NODE_PORTS)
        || problem.subject.is_local()
}

fn entry(refused: &RejectedEntry) -> EventProblem {
    let text = describe_rejected_entry(refused);
    EventProblem {
        kind: EventReason::Entry,
        text: with_fix(&text, refused.mend.as_deref()),
        object: None,
        key: text,
    }
}

fn with_fix(text: &str, fix: Option<&str>) -> String {
    fix.map_or(text.to_owned(), |fix| format!("{text}. To fix it: {fix}"))
}

/// Returns whether this node, whose name is `me`, is responsible for reporting the problems in the
/// Node object named `node`.
///
/// Each node reports on its own object but may not see every problem, so the first other ready node
/// does too. All nodes see the same objects, so they agree on which one that is.
fn reports_for(cluster: &Cluster, me: &str, node: &str) -> bool {
    me == node || first_ready(cluster, Some(node)) == Some(me)
}

/// Returns the first node in name order whose agent is ready, skipping the node `except`.
fn first_ready<'a>(cluster: &'a Cluster, except: Option<&str>) -> Option<&'a str> {
    let ready = cluster
        .nodes
        .iter()
        .filter(|(_, node)| node.has_ready_agent());
    ready
        .map(|(name, _)| name.as_str())
        .find(|name| Some(*name) != except)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use viaduct_model::{Node, Vtep};

    use super::*;

    #[test]
    fn at_most_two_nodes_report_on_a_node_object() {
        let node = |port, network| {
            let vtep = Vtep {
                addresses: vec![[192, 0, 2, 1].into()],
                vni: 1,
                port,
                mac: [2; 6],
                mac6: [2; 6],
                wireguard_key: None,
                host_ports: Vec::new(),
                snat_to_gateway: false,
                snat_grants_to_last: false,
                egress_claims: Vec::new(),
            };
            Arc::new(Node {
                vtep: Some(vtep),
                network,
                ..Node::default()
            })
        };
        let nodes = [
            ("a-flannel", node(None, Some(true))),
            ("b-stopped", node(Some(8472), Some(false))),
            ("c", node(Some(8472), Some(true))),
            ("d", node(Some(8472), Some(true))),
            ("e", node(Some(8472), Some(true))),
        ];
        let nodes = nodes.map(|(name, node)| (name.to_owned(), node));
        let cluster = Cluster {
            nodes: nodes.into_iter().collect(),
            ..Cluster::default()
        };
        for (about, speak) in [
            ("a-flannel", vec!["a-flannel", "c"]),
            ("c", vec!["c", "d"]),
            ("e", vec!["c", "e"]),
        ] {
            let names = cluster.nodes.keys();
            let all: Vec<_> = names
                .filter(|me| reports_for(&cluster, me, about))
                .collect();
            assert_eq!(all, speak, "{about}");
        }
    }
}
