//! Tests underlay interfaces other than veth. In tc mode, any Ethernet interface works.

use crate::common::{
    AgentSetup, Node, NodePair, PYTHON, TestAgent, Testbed, VtepAnnotation, address_echo_server,
    observed_source, reaches, script, vtep_mac, wait_for,
};

/// Renames the node's `eth0` to `lower`, and runs the command `make` to create a new `eth0` with
/// the same addresses.
fn replace_eth0(node: &Node, make: &str) {
    let (host, n) = (&node.namespace, node.n);
    host.run("ip link set eth0 down");
    host.run("ip address flush dev eth0");
    host.run("ip link set eth0 name lower");
    host.run(make);
    host.run("ip link set lower up");
    host.run("ip link set eth0 up");
    host.run(&format!("ip address add 192.0.2.{n}/24 dev eth0"));
    host.run(&format!("ip address add fd00:99::{n}/64 dev eth0 nodad"));
}

fn bridge(node: &Node) {
    replace_eth0(node, "ip link add eth0 type bridge forward_delay 0");
    node.namespace.run("ip link set lower master eth0");
}

fn macvlan(node: &Node) {
    replace_eth0(node, "ip link add eth0 link lower type macvlan mode bridge");
}

#[test]
fn bridge_and_macvlan_work_as_underlay() {
    for (kind, prepare) in [("bridge", bridge as fn(&Node)), ("macvlan", macvlan)] {
        let pair = NodePair::with_queues(&AgentSetup::default(), 1, 1, prepare);
        let [web, far] = &pair.pods;
        let kernel = pair.kernel_packets();
        for (from, to) in [(web, far), (far, web)] {
            for address in [to.v4(), to.v6()] {
                assert_eq!(
                    from.namespace.ping(&address, 3, 1000),
                    3,
                    "{kind}, {address}"
                );
                from.tcp(to, &address, 500_000);
            }
        }
        for agent in &pair.agents {
            assert!(agent.traffic("veth-web").rx_packets > 350, "{kind}");
            agent.assert_balanced();
        }
        assert_eq!(
            pair.kernel_packets(),
            kernel,
            "{kind}: the kernel forwarded nothing"
        );
    }
}

/// Tailscale's and WireGuard's interfaces have no Ethernet header either.
#[test]
fn tun_works_as_underlay_through_the_kernel_fallback() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let mut link = nodes[0]
        .switch
        .spawn(&format!("{PYTHON} {}", script("tun_link.py")));
    assert_eq!(link.line(), "ready");
    for Node {
        n,
        namespace,
        switch,
        ..
    } in &nodes
    {
        namespace.run("ip link delete eth0");
        switch.run(&format!(
            "ip link set tun{n} netns {} name eth0",
            namespace.name
        ));
        namespace.run("ip link set eth0 mtu 1500 up");
        namespace.run(&format!("ip address add 192.0.2.{n}/24 dev eth0"));
    }
    let objects = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
    bed.manifest("nodes.yaml", &objects.join("---\n"));
    let [web, far] = nodes.each_ref().map(|node| bed.pod(node, "web", 2));
    let pods =
        bed.pod_object(&web, "web") + &bed.pod_object(&far, "far").replace("veth-web", "far");
    bed.manifest("pods.yaml", &pods);
    bed.manifest(
        "service.yaml",
        "{apiVersion: v1, kind: Service, metadata: {name: far, namespace: shop}, spec: \
         {clusterIP: 10.96.0.10, selector: {app: far}, ports: [{port: 80, targetPort: 8080}]}}",
    );
    let keys = "services = true\npolicies = true\n";
    let mut agents =
        [(0, &web), (1, &far)].map(|(n, pod)| bed.service_agent_with(&nodes[n], &[pod], keys));
    let _server = address_echo_server(&far.namespace);
    for address in [far.v4(), far.v6()] {
        web.namespace.await_ping(&address);
        web.tcp(&far, &address, 500_000);
    }
    assert_eq!(observed_source(&web.namespace, "10.96.0.10", 80), web.v4());
    assert!(agents[0].status().ready);
    assert_eq!(agents[0].problems_text(), "[]");

    agents[0].reload(|it| {
        it.replace(
            "interface = \"veth-web\"",
            "interface = 'veth-web'\negress_rate = 20000000",
        )
    });
    web.namespace.await_ping(&far.v4());
    crate::pods::bandwidth_limits::assert_capped(&web.namespace, &far.namespace, &far.v4());

    bed.manifest(
        "policy.yaml",
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed, \
         namespace: shop}, spec: {podSelector: {matchLabels: {app: far}}, policyTypes: [Ingress]}}",
    );
    wait_for("the policy", || !reaches(&web.namespace, &far));
    bed.remove_manifest("policy.yaml");
    wait_for("its removal", || reaches(&web.namespace, &far));
    agents.iter_mut().for_each(TestAgent::kill);
    wait_for("the kernel", || reaches(&web.namespace, &far));
}

#[test]
fn non_ethernet_underlay_needs_the_kernel_fallback() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (web, app) = (bed.pod(&node, "web", 2), bed.pod(&node, "app", 3));
    replace_eth0(&node, "ip tuntap add mode tun name eth0");
    let setup = AgentSetup {
        kernel_fallback: "enabled = false",
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[&web, &app], &[(2, &vtep_mac(2))], &setup);
    let problem = || agent.status().underlay.problem;
    let reason = problem().expect("a problem");
    assert!(reason.contains("tun interfaces have no MAC"), "{reason}");
    let link_details = |name: &str| node.namespace.run(&format!("ip -d link show {name}"));
    assert!(!link_details("eth0").contains("xdp"));
    assert_eq!(web.namespace.ping(&app.v4(), 3, 56), 3, "on the node");
    // The agent uses an Ethernet interface that replaces it.
    node.namespace.run("ip link delete eth0");
    node.namespace.run("ip link set lower down");
    node.namespace.run("ip link set lower name eth0");
    node.namespace.run("ip link set eth0 up");
    node.namespace.run("ip address add 192.0.2.1/24 dev eth0");
    wait_for("the underlay", || problem().is_none());
}
