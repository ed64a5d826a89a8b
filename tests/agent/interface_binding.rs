//! A pod added with a CLI command stays bound to its original interface. If another pod's interface
//! takes the same name, neither the workers nor the kernel send the first pod's traffic to that
//! interface.

use std::fs;

use viaduct_api::interfaces::{Interface, InterfaceState};

use crate::common::{Node, Pod, TestAgent, Testbed, wait_for};

/// A node with two pods. The pod `app` uses the interface `veth-app`, and was added to the agent
/// with a CLI command. The agent does not know the pod `oth`.
struct BindingRig {
    node: Node,
    agent: TestAgent,
    app: Pod,
    other: Pod,
    _bed: Testbed,
}

impl BindingRig {
    fn new() -> Self {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        let agent = bed.agent(&node, &[], &[], "count = 1");
        let (app, other) = (bed.pod(&node, "app", 3), bed.pod(&node, "oth", 5));
        let rig = Self {
            node,
            agent,
            app,
            other,
            _bed: bed,
        };
        rig.add(&rig.app);
        rig
    }

    fn add(&self, pod: &Pod) {
        let (v4, v6) = (pod.v4(), pod.v6());
        let words = format!("pod add --interface veth-app --address {v4} --address {v6}");
        self.agent.assert_command(&words);
    }

    fn run(&self, words: &str) -> String {
        self.node.namespace.run(words)
    }

    fn rename(&self, from: &str, to: &str) {
        for words in [
            format!("set {from} down"),
            format!("set {from} name {to}"),
            format!("set {to} up"),
        ] {
            self.run(&format!("ip link {words}"));
        }
    }

    fn interface(&self) -> Interface {
        self.agent.interface("veth-app")
    }

    fn host_reaches(&self, pod: &Pod) -> bool {
        let routes = ["ip route show", "ip -6 route show"].map(|words| self.run(words));
        [pod.v4(), pod.v6()]
            .iter()
            .zip(routes)
            // Check the route first: without one, ping fails without printing a count.
            .all(|(address, routes)| {
                routes.contains(&format!("{address} dev"))
                    && self.node.namespace.ping(address, 1, 56) == 1
            })
    }

    fn assert_up_on(&self, interface: &str) {
        wait_for("the pod to be up on its interface", || {
            let endpoint = self.interface();
            endpoint.state == InterfaceState::Up && endpoint.interface.as_deref() == Some(interface)
        });
        wait_for("the kernel's route to the pod", || {
            self.host_reaches(&self.app)
        });
    }

    /// Asserts that the agent reports that another interface has taken the name `veth-app`, and
    /// suggests a fix. Also asserts that the agent configures nothing on that interface.
    fn assert_rejected(&self, when: &str) {
        wait_for(when, || {
            let problems = self.agent.problems_text();
            problems.contains("the name veth-app has moved to another interface")
                && problems.contains("viaduct pod del veth-app")
        });
        assert_eq!(self.interface().state, InterfaceState::Down, "{when}");
        wait_for("the kernel to have nothing on it", || {
            let on = |words: &str| self.run(&format!("ip {words}"));
            let routes = [
                "route show dev veth-app proto 118",
                "-6 route show dev veth-app proto 118",
            ]
            .map(on);
            let addresses = on("address show dev veth-app");
            let rules = self.run("nft list table inet viaduct");
            routes.concat().is_empty()
                && !addresses.contains("169.254.1.1")
                && !addresses.contains("fe80::1/64")
                && !rules.contains("veth-app")
        });
        assert!(!self.run("ip link show veth-app").contains("xdp"), "{when}");
    }
}

#[test]
fn other_interface_with_same_name_is_rejected() {
    let mut rig = BindingRig::new();
    rig.assert_up_on("veth-app");
    rig.run("ip link del veth-app");
    wait_for("the pod to be down", || {
        rig.interface().state == InterfaceState::Down
    });
    rig.rename("veth-oth", "veth-app");
    rig.assert_rejected("while the agent runs");
    let route = "route add 10.244.78.0/24 --vtep 192.0.2.78 --vtep-mac 02:00:00:00:00:78";
    rig.agent.assert_command(route);
    rig.assert_rejected("after another change");
    rig.agent.reload(|text| text);
    rig.assert_rejected("after the file was read again");
    rig.agent.stop();
    rig.agent.start();
    rig.assert_rejected("at a start");
    rig.agent.kill();
    rig.rename("veth-app", "veth-oth");
    rig.agent.start();
    wait_for("a pod without an interface", || {
        let problems = rig.agent.problems_text();
        problems.contains("does not exist")
    });
    rig.rename("veth-oth", "veth-app");
    rig.assert_rejected("after a start without the interface");
    // Apply the fix that `status` suggests.
    rig.agent.assert_command("pod del veth-app");
    rig.add(&rig.other);
    wait_for("the other pod", || {
        rig.interface().state == InterfaceState::Up
    });
    wait_for("the other pod's route", || rig.host_reaches(&rig.other));
}

#[test]
fn renamed_or_recreated_interface_is_found_again() {
    let mut rig = BindingRig::new();
    rig.assert_up_on("veth-app");
    // While the agent is down, rename the interface and give its name to another.
    rig.agent.stop();
    rig.rename("veth-app", "veth-own");
    rig.rename("veth-oth", "veth-app");
    rig.agent.start();
    rig.assert_up_on("veth-own");
    rig.agent.kill();
    rig.rename("veth-app", "veth-oth");
    rig.rename("veth-own", "veth-app");
    rig.agent.start();
    rig.assert_up_on("veth-app");
    // Recreate the interface with the same MAC, as a script might.
    let own = rig.node.namespace.mac("veth-app");
    rig.run("ip link del veth-app");
    wait_for("the pod to be down", || {
        rig.interface().state == InterfaceState::Down
    });
    rig.rename("veth-oth", "veth-app");
    rig.assert_rejected("with another MAC");
    rig.run(&format!("ip link set veth-app address {own}"));
    wait_for("the pod to be up again", || {
        rig.interface().state == InterfaceState::Up
    });
}

#[test]
fn pod_binds_to_first_interface_that_appears() {
    let mut rig = BindingRig::new();
    rig.agent.assert_command("pod del veth-app");
    rig.rename("veth-app", "veth-own");
    rig.add(&rig.app);
    assert_eq!(rig.interface().state, InterfaceState::Down);
    rig.rename("veth-own", "veth-app");
    rig.assert_up_on("veth-app");
    let file = format!("{}.commands", rig.agent.name);
    let file = rig.agent.directory.join(file);
    let own = rig.node.namespace.mac("veth-app");
    wait_for("its interface to be persisted", || {
        fs::read_to_string(&file).is_ok_and(|text| text.contains(&own))
    });
    rig.agent.stop();
    rig.run("ip link del veth-app");
    rig.rename("veth-oth", "veth-app");
    rig.agent.start();
    rig.assert_rejected("at the next start");
}
