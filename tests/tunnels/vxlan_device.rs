//! Tests of the kernel's VXLAN device when its UDP port is in use or the underlay's MTU is too
//! small.
//!
//! `check`, a starting agent and a running agent report the same problem. The device recovers once
//! the cause is gone.

use crate::common::{Node, Pod, TestAgent, Testbed, vtep_mac, wait_for};

struct VxlanDeviceRig {
    node: Node,
    pod: Pod,
    agent: TestAgent,
    _bed: Testbed,
}

impl VxlanDeviceRig {
    fn new() -> Self {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        let pod = bed.pod(&node, "web", 2);
        let agent = bed.agent(&node, &[&pod], &[(2, &vtep_mac(2))], "count = 1");
        Self {
            node,
            pod,
            agent,
            _bed: bed,
        }
    }

    fn run(&self, command: &str) -> String {
        self.node.namespace.run(command)
    }

    fn check(&self) -> String {
        let mut command = self.node.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
        let output = command
            .args(["check", "--config"])
            .arg(self.agent.file())
            .output();
        let output = output.expect("viaduct runs");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Returns the problems that the agent reports about its kernel fallback.
    fn problems(&self) -> Vec<String> {
        let fallback = self.agent.status().kernel_fallback;
        fallback.expect("the kernel fallback").problems
    }

    fn await_problem(&self, text: &str) {
        wait_for(text, || self.problems().iter().any(|it| it.contains(text)));
        let problems = self.problems();
        assert!(
            !problems.iter().any(|it| it.contains("os error")),
            "{problems:?}"
        );
    }

    fn await_healthy(&self) {
        wait_for("a healthy kernel fallback", || {
            self.problems().is_empty() && self.has_overlay_ipv6_address()
        });
    }

    fn has_overlay_ipv6_address(&self) -> bool {
        let addresses = self.run("ip -6 address show");
        addresses.contains("fd00:10:244:1::/128")
    }
}

#[test]
fn vxlan_port_in_use_is_reported_and_retried() {
    let mut rig = VxlanDeviceRig::new();
    rig.await_healthy();
    rig.agent.stop();
    assert!(!rig.check().contains("is in use"), "the device's own");
    rig.run("ip link del viaduct.1");
    let socat = rig
        .node
        .namespace
        .spawn("socat -u UDP4-RECV:8472 OPEN:/dev/null");
    wait_for("the port to be taken", || {
        !rig.run("ss -Hlun sport = 8472").is_empty()
    });
    let taken = "UDP port 8472 is in use";
    let check = rig.check();
    assert!(check.contains(taken), "{check}");
    rig.agent.start();
    rig.await_problem(taken);
    drop(socat);
    rig.await_healthy();
}

#[test]
fn small_underlay_mtu_is_reported_and_local_ipv6_works() {
    let mut rig = VxlanDeviceRig::new();
    rig.await_healthy();
    let none = "the kernel forwards no IPv6 between nodes";
    for restart in [false, true] {
        rig.run("ip link set eth0 mtu 1200");
        if restart {
            rig.agent.stop();
            let check = rig.check();
            assert!(check.contains(none) && check.contains("1150"), "{check}");
            rig.agent.start();
        }
        rig.await_problem(none);
        wait_for("the host to reach its pod", || {
            let routes = rig.run("ip -6 route show");
            routes.contains(&format!("{} dev", rig.pod.v6()))
                && rig.node.namespace.ping(&rig.pod.v6(), 1, 56) == 1
        });
        assert!(!rig.has_overlay_ipv6_address());
        rig.run("ip link set eth0 mtu 100");
        rig.await_problem("the underlay's MTU leaves 50 bytes");
        rig.run("ip link set eth0 mtu 1500");
        rig.await_healthy();
    }
}
