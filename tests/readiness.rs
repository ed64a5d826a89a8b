//! A node is ready only while its nftables table is applied.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use viaduct_api::problem::Problem;

use crate::common::{AgentSetup, Node, TestAgent, Testbed, VtepAnnotation, run_ok, wait_for};

/// An agent with a wrapped `nft`. Before each call, the wrapper runs the shell commands in the file
/// `fault`.
struct FaultyNftAgent {
    agent: TestAgent,
    node: Node,
    fault: PathBuf,
    _bed: Testbed,
}

impl FaultyNftAgent {
    fn start(fault: &str) -> Self {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        let directory = bed.directory.path().join("bin");
        fs::create_dir(&directory).expect("a directory");
        let (nft, file) = (directory.join("nft"), directory.join("fault"));
        let real = run_ok(Command::new("sh").args(["-c", "command -v nft"]));
        let script = format!(
            "#!/bin/sh\nfault={}\n. $fault\nexec {} \"$@\"\n",
            file.display(),
            real.trim()
        );
        fs::write(&file, fault).expect("a file");
        fs::write(&nft, script).expect("a script");
        fs::set_permissions(&nft, fs::Permissions::from_mode(0o755)).expect("its mode");
        let path = std::env::var("PATH").expect("a PATH");
        let path = format!("{}:{path}", directory.display());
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
            workers: "count = 1\nheartbeat_timeout_ms = 3000",
            environment: &[("PATH", &path)],
            ..AgentSetup::default()
        };
        Self {
            agent: bed.agent_with(&node, &[&pod], &[], &setup),
            node,
            fault: file,
            _bed: bed,
        }
    }

    fn set_fault(&self, fault: &str) {
        fs::write(&self.fault, fault).expect("a file");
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

    fn recover(&self) {
        self.set_fault("");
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
    let faulty = FaultyNftAgent::start("echo no way >&2; exit 1");
    assert!(!faulty.agent.status().ready);
    faulty.wait_until_not_ready("no way");
    faulty.recover();

    // The table stays, without rules, and `nft` cannot even list it.
    faulty.set_fault("kill -KILL $$");
    faulty.node.namespace.run("nft flush table inet viaduct");
    faulty.wait_until_not_ready("signal 9");
    wait_for("a failing health check", || faulty.health_check() == "503");
    faulty.recover();
}

#[test]
fn a_node_is_not_ready_while_nft_hangs() {
    let faulty = FaultyNftAgent::start("");
    faulty.recover();
    faulty.set_fault("while [ -s $fault ]; do sleep 0.2; done");
    let host = &faulty.node.namespace;
    // Only `nft` can add an element with this name.
    host.run("ip link set veth-web down");
    host.run("ip link set veth-web name w* up");
    faulty.wait_until_not_ready("are stuck");
    // The health check is renewed every second.
    for _ in 0..6 {
        assert_eq!(faulty.health_check(), "200", "the old rules still forward");
        sleep(Duration::from_millis(250));
    }

    host.run("nft delete table inet viaduct");
    faulty.wait_until_not_ready("has not been written");
    faulty.recover();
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
