//! Tests `underlay.xdp = "generic"`, which gives the workers an underlay without native XDP.

use viaduct_api::interfaces::XdpMode;

use super::rig::{PORT, await_workers, bind, connect_udp, setup, udp_round_trip};
use crate::common::{AgentSetup, Node, NodePair};

/// Runs the `commands`, which make `eth0` a device on top of the NIC `phys0`. Checks that workers
/// forward in generic mode.
fn assert_workers_forward(commands: &[&str]) {
    let replace_underlay = |node: &Node| {
        let host = &node.namespace;
        host.ip(&[
            "link set eth0 down",
            "address flush dev eth0",
            "link set eth0 name phys0",
        ]);
        host.ip(commands);
        let address = format!("address add 192.0.2.{}/24 dev eth0", node.n);
        // Otherwise the NIC also answers ARP requests, and packets to its MAC bypass `eth0`.
        host.ip(&["link set phys0 arp off up", &address, "link set eth0 up"]);
    };
    let setup = AgentSetup {
        underlay: "xdp = 'generic'",
        ..setup()
    };
    let pair = NodePair::with_queues(&setup, 1, 1, replace_underlay);
    for agent in &pair.agents {
        let device = agent.status().underlay.device;
        assert_eq!(device.and_then(|it| it.xdp), Some(XdpMode::Generic));
    }
    let [web, far] = &pair.pods;
    let server = bind(far, PORT);
    for (address, largest) in [(far.v4(), 1422), (far.v6(), 1402)] {
        web.namespace.await_ping(&address);
        let client = connect_udp(web, (&address, PORT));
        await_workers("UDP", &pair.agents, || udp_round_trip(&client, &server));
        for size in [1, 56, largest] {
            let replies = web.namespace.ping(&address, 5, size);
            assert_eq!(replies, 5, "{address} with {size} bytes");
        }
        web.tcp(far, &address, 300_000);
    }
}

#[test]
fn workers_forward_on_a_bridge() {
    assert_workers_forward(&["link add eth0 type bridge", "link set phys0 master eth0"]);
}

#[test]
fn workers_forward_on_a_macvlan() {
    assert_workers_forward(&["link add eth0 link phys0 type macvlan mode private"]);
}
