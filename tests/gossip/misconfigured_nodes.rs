//! Checks that a misconfigured node is not ready, and that the other nodes stay ready.

use std::thread::sleep;
use std::time::Duration;

use crate::common::{
    AgentSetup, CLUSTER, LONG_HEARTBEAT, Node, TestAgent, TestCa, Testbed, VtepAnnotation, wait_for,
};

/// Starts an agent that reads the manifests, and whose readiness does not depend on the CPU load.
fn start(bed: &Testbed, node: &Node, name: u8, gossip: &str) -> TestAgent {
    let manifests = bed.manifests();
    let setup = AgentSetup {
        full_name: Some(&bed.node_name(name)),
        workers: LONG_HEARTBEAT,
        more: &format!(
            "{gossip}[kubernetes]\nmanifests = '{}'\n",
            manifests.display()
        ),
        ..AgentSetup::default()
    };
    bed.agent_with(node, &[], &[], &setup)
}

fn write_nodes(bed: &Testbed, numbers: &[u8]) {
    let objects = numbers
        .iter()
        .map(|n| bed.dual_stack_node(*n, VtepAnnotation::Viaduct));
    bed.manifest("nodes.yaml", &objects.collect::<Vec<_>>().join("---\n"));
}

/// Waits for a problem that contains `text`, and asserts whether the node is ready with it.
pub(super) fn await_problem(agent: &TestAgent, text: &str, is_ready: bool) {
    wait_for(&format!("{} to report {text:?}", agent.name), || {
        let status = agent.status();
        let problem = status.problems.iter().find(|it| it.text.contains(text));
        if is_ready {
            assert!(problem.is_none_or(|it| !it.not_ready), "{problem:?}");
        }
        problem.is_some_and(|it| it.not_ready != is_ready) && status.ready == is_ready
    });
}

/// Waits until a node that starts next is younger. The age of a node counts whole seconds.
pub(super) fn let_a_second_pass() {
    sleep(Duration::from_millis(1100));
}

#[test]
fn only_the_node_with_the_wrong_ca_is_not_ready() {
    const REJECTS: &str = "rejects this node's record";
    const REJECTED: &str = "this node's record is rejected by";
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    write_nodes(&bed, &[1, 2, 3]);
    let [right, wrong] = ["right", "wrong"].map(|it| TestCa::new(&bed, it));
    let mut first = start(&bed, &nodes[0], 1, &right.self_signing_table(&bed));
    let_a_second_pass();
    let newcomer = start(&bed, &nodes[2], 3, &wrong.self_signing_table(&bed));
    await_problem(&newcomer, REJECTED, false);
    await_problem(&first, REJECTS, true);
    // A cluster of one node stays ready across a restart.
    first.stop();
    first.start();
    await_problem(&first, REJECTS, true);
    // A healthy node that is younger than the misconfigured one has a peer on its side.
    let second = start(&bed, &nodes[1], 2, &right.self_signing_table(&bed));
    wait_for("the youngest node to be ready", || {
        second.problems_text().contains(REJECTS) && second.status().ready
    });
    await_problem(&first, REJECTS, true);
    await_problem(&newcomer, REJECTED, false);
}

#[test]
fn only_the_node_with_the_wrong_cluster_key_is_not_ready() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let objects = [1, 2].map(|n| {
        let created = format!("metadata:\n  creationTimestamp: '202{n}-01-01T00:00:00Z'\n");
        (bed.dual_stack_node(n, VtepAnnotation::Viaduct)).replace("metadata:\n", &created)
    });
    bed.manifest("nodes.yaml", &objects.join("---\n"));
    let first = start(&bed, &nodes[0], 1, &bed.gossip(2, CLUSTER));
    let second = start(&bed, &nodes[1], 2, &bed.gossip(1, (CLUSTER.0, "2e")));
    await_problem(&second, "uses another cluster key", false);
    wait_for("the first node to drop a datagram", || {
        !first.peers().rejected_datagrams.is_empty()
    });
    wait_for("the first node to be ready", || first.status().ready);
}
