//! Tests that whole and fragmented datagrams of one flow keep their order, in both modes.

use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};

use super::mode::cluster;
use super::rig::{PORT, await_workers, bind, by_workers, connect_udp, udp_round_trip};
use crate::common::nat_cluster::SERVICE;
use crate::common::{TestAttachMode, assert_ordered_burst, wait_for};

/// A datagram that the pod fragments.
const ABOVE_POD_MTU: usize = 3000;
/// A datagram that the first node fragments, because its path to the second has this MTU.
const PATH_MTU: u16 = 1300;

fn assert_order_is_kept(mode: TestAttachMode, is_path_narrow: bool) {
    let cluster = cluster(mode);
    let client = &cluster.pods[0];
    if is_path_narrow {
        let host = &cluster.nodes[0].namespace;
        host.run(&format!(
            "ip route replace 192.0.2.2/32 dev eth0 mtu {PATH_MTU}"
        ));
        wait_for("the path MTU", || {
            let routes = cluster.agents[0].routes().routes;
            routes.iter().any(|route| route.mtu == Some(PATH_MTU))
        });
    }
    let large = if is_path_narrow {
        PATH_MTU.into()
    } else {
        ABOVE_POD_MTU
    };
    for has_policy in [false, true] {
        if has_policy {
            cluster.allow_only_port(PORT);
        }
        for (pod, nodes) in cluster.pods[1..]
            .iter()
            .zip([1, 2])
            .skip(is_path_narrow.into())
        {
            cluster.use_backends(&[pod]);
            let (server, agents) = (bind(pod, PORT), &cluster.agents[..nodes]);
            // The Service comes last, because conntrack reassembles the fragments of its clients.
            let (v4, v6) = (pod.v4(), pod.v6());
            let targets = [(&*v4, PORT), (&*v6, PORT), (SERVICE[0], 80)];
            // No node fragments IPv6.
            for to in targets
                .into_iter()
                .filter(|it| !(is_path_narrow && it.0.contains(':')))
            {
                let flow = connect_udp(client, to);
                set_ip_mtu_discover(&flow, Ipv4PathMtuDiscovery::DONT).unwrap();
                for (index, agent) in agents.iter().enumerate() {
                    let what = format!("to {to:?} at node {index}, policy: {has_policy}");
                    udp_round_trip(&flow, &server);
                    if mode == TestAttachMode::AfXdp {
                        await_workers(&what, agents, || udp_round_trip(&flow, &server));
                    }
                    assert_ordered_burst(&what, agent, &flow, &server, large);
                }
            }
        }
    }
    for agent in &cluster.agents {
        agent.assert_no_worker_drops();
    }
    // In the default mode, only fragments and their followers reach a worker: at least six packets
    // while it is stalled, and three while it is not.
    assert!(by_workers(&cluster.agents[0]) >= 6 + 3);
}

#[test]
fn datagrams_keep_their_order_in_the_default_mode() {
    assert_order_is_kept(TestAttachMode::FastPath, false);
}

#[test]
fn datagrams_keep_their_order_in_af_xdp_mode() {
    assert_order_is_kept(TestAttachMode::AfXdp, false);
}

#[test]
fn a_node_fragments_in_order_in_the_default_mode() {
    assert_order_is_kept(TestAttachMode::FastPath, true);
}

#[test]
fn a_node_fragments_in_order_in_af_xdp_mode() {
    assert_order_is_kept(TestAttachMode::AfXdp, true);
}
