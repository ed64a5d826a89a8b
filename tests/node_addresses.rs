//! Tests NodePorts and host processes on a node's secondary addresses.

use crate::common::{
    ServiceTopology, VtepAnnotation, address_echo_server, probe_addresses, wait_for,
};

const EXTERNAL_IP: &str = "192.0.2.77";
/// An address that no Node object lists.
const FLOATING_IP: &str = "192.0.2.78";

#[test]
fn secondary_addresses_serve_pods_and_selected_node_ports() {
    let mut cluster = ServiceTopology::new("");
    let [_, near, far] = &cluster.pods;
    let host = &cluster.nodes[0].namespace;
    let _servers = address_echo_server(host);
    cluster.set_backends(&[near]);
    host.run(&format!("ip address add {EXTERNAL_IP}/24 dev eth0"));
    let [a, b] = [1, 2].map(|n| cluster.bed.dual_stack_node(n, VtepAnnotation::Viaduct));
    let nodes = format!("{a}  - {{type: ExternalIP, address: {EXTERNAL_IP}}}\n---\n{b}");
    cluster.bed.manifest("nodes.yaml", &nodes);

    // Without masquerading, the reply crosses the tunnel with the secondary address as its source.
    wait_for("a reply to another node's pod", || {
        probe_addresses(&far.namespace, EXTERNAL_IP, 8080) == Some((EXTERNAL_IP.into(), far.v4()))
    });

    let node_port = |address: &str| probe_addresses(&cluster.outside, address, 30080);
    // A backend on the receiving node sees the external client's own address.
    let served = Some((near.v4(), "192.0.2.50".to_owned()));
    wait_for("the NodePort", || node_port("192.0.2.1") == served);
    assert_eq!(node_port(EXTERNAL_IP), None, "closed by default");

    let agent = &mut cluster.agents[0];
    agent.stop();
    let keys = "services = true\npolicies = false\nnode_port_addresses = ['192.0.2.76/30']";
    agent.edit_config("services = true", keys);
    agent.start();
    wait_for("the selected address", || node_port(EXTERNAL_IP) == served);
    host.run(&format!("ip address add {FLOATING_IP}/24 dev eth0"));
    wait_for("the new address", || node_port(FLOATING_IP) == served);
    assert_eq!(node_port("192.0.2.1"), served);

    let liberal = "sysctl -n net.netfilter.nf_conntrack_tcp_be_liberal";
    assert_eq!(host.run(liberal).trim(), "1");
    // An agent outside the initial network namespace does not try to resize the conntrack table.
    assert!(!agent.log().contains("nf_conntrack_max"));
}
