//! A node is ready only while its nftables table is applied.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use viaduct_api::problem::Problem;

use crate::common::nftables::{WRITER_THREAD, lock_table};
use crate::common::{
    AgentSetup, LONG_HEARTBEAT, Node, TestAgent, Testbed, VtepAnnotation, wait_for,
};

/// An agent that implements Services, and so serves the node's health check.
struct ServiceNode {
    agent: TestAgent,
    node: Node,
    _bed: Testbed,
}

impl ServiceNode {
    fn start(mut bed: Testbed, node: Node) -> Self {
        let pod = bed.pod(&node, "web", 2);
        bed.manifest(
            "node.yaml",
            &bed.dual_stack_node(1, VtepAnnotation::Viaduct),
        );
        let more = format!(
            "[kubernetes]\nmanifests = \"{}\"\nservices = true\n",
            bed.manifests().display()
        );
        let setup = AgentSetup {
            more: &more,
            // A late heartbeat fails the health check too.
            workers: &format!("count = 1\n{LONG_HEARTBEAT}"),
            ..AgentSetup::default()
        };
        Self {
            agent: bed.agent_with(&node, &[&pod], &[], &setup),
            node,
            _bed: bed,
        }
    }

    fn wait_until_not_ready(&self, reason: &str) {
        wait_for(reason, || {
            let found = problem(&self.agent, reason);
            found.is_some_and(|it| it.not_ready)
        });
        assert!(!self.agent.command("status").0, "the readiness probe");
    }

    /// Returns the HTTP status code of the node's `/healthz` endpoint, which cloud load balancers
    /// probe.
    fn health_check(&self) -> String {
        let mut curl = self.node.namespace.command("curl");
        curl.args(["-s", "--noproxy", "*", "-o", "/dev/null"]);
        curl.args(["-w", "%{http_code}", "http://127.0.0.1:10256/healthz"]);
        String::from_utf8_lossy(&curl.output().expect("curl runs").stdout).into_owned()
    }

    fn wait_until_ready(&self) {
        wait_for("readiness", || self.agent.status().ready);
        self.node.namespace.run("nft list chain inet viaduct guard");
    }
}

fn problem(agent: &TestAgent, text: &str) -> Option<Problem> {
    let mut problems = agent.status().problems.into_iter();
    problems.find(|it| it.text.contains(text))
}

#[test]
fn a_node_without_its_table_is_not_ready() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let lock = lock_table(&node.namespace);
    let site = ServiceNode::start(bed, node);
    assert!(!site.agent.status().ready);
    site.wait_until_not_ready("Operation not permitted");
    drop(lock);
    site.wait_until_ready();

    // An empty table replaces the agent's.
    let lock = lock_table(&site.node.namespace);
    site.wait_until_not_ready("Operation not permitted");
    wait_for("a failing health check", || site.health_check() == "503");
    drop(lock);
    site.wait_until_ready();
}

#[test]
fn a_node_is_not_ready_while_a_write_hangs() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let site = ServiceNode::start(bed, node);
    site.wait_until_ready();
    let stalled = site.agent.stall_thread(WRITER_THREAD);
    let host = &site.node.namespace;
    // The table's sets hold the interface name.
    host.run("ip link set veth-web down");
    host.run("ip link set veth-web name renamed up");
    site.wait_until_not_ready("are stuck");
    // The health check is renewed every second.
    for _ in 0..6 {
        assert_eq!(site.health_check(), "200", "the old rules still forward");
        sleep(Duration::from_millis(250));
    }

    // The table stays, without rules.
    host.run("nft flush table inet viaduct");
    site.wait_until_not_ready("has not been written");
    wait_for("a failing health check", || site.health_check() == "503");
    drop(stalled);
    site.wait_until_ready();
}

#[test]
fn a_full_conntrack_table_is_a_problem() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let mut agent = bed.agent(&node, &[], &[], "count = 1");
    // The limit is global, so the agent gets a file in place of the count.
    let sysctl = "/proc/sys/net/netfilter/nf_conntrack";
    let max = node.namespace.run(&format!("cat {sysctl}_max"));
    let count = bed.directory.path().join("count");
    fs::write(&count, max).expect("a file");
    agent.stop();
    agent.mount(&format!("mount --bind {} {sysctl}_count", count.display()));
    agent.start();
    let full = problem(&agent, "the conntrack table is full").expect("a problem");
    assert!(!full.not_ready);
    fs::write(&count, "10").expect("a file");
    assert_eq!(problem(&agent, "conntrack"), None);
}

#[test]
fn status_lists_the_features() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let mut agent = bed.service_agent_with(&node, &[], "services = true\npolicies = false\n");
    let names = ["services", "policies", "native_routing"];
    let states = |status: viaduct_api::status::Status| names.map(|it| status.features[it]);
    assert_eq!(states(agent.status()), [true, false, false]);
    let (_, text) = agent.command("status");
    let (on, off) = text.split_once(" off: ").expect(&text);
    assert!(on.contains("socket_lb") && off.contains("gossip"), "{text}");

    agent.stop();
    agent.edit_config("services = true\npolicies = false", "policies = true");
    agent.edit_config("[underlay]", "[underlay]\nrouting = \"auto\"");
    agent.start();
    assert_eq!(states(agent.status()), [false, true, true]);
}
