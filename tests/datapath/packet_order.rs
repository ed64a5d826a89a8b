//! Checks that a flow's packets stay in order when it moves between the fast path and the workers.

use crate::common::{AgentSetup, NodePair, TestAttachMode, last_cpu, wait_for};

/// The number of route changes. Each one briefly diverts packets to the workers.
const CHANGES: u16 = 40;

#[test]
fn flow_stays_ordered_across_route_changes() {
    // Pin the worker to the sender's CPU, so that all packets share its queues. Packets sent from
    // two CPUs can be reordered in the veths between the nodes, on any datapath.
    let workers = format!("count = 1\ncpus = [{}]", last_cpu());
    let pair = NodePair::new(&AgentSetup {
        attach_mode: Some(TestAttachMode::FastPath),
        workers: &workers,
        ..AgentSetup::default()
    });
    let [web, far] = &pair.pods;
    let host = &pair.nodes[0].namespace;
    let streams = [
        web.udp_stream(far, &far.v4(), 5005, 10_000),
        web.udp_stream(far, &far.v6(), 5006, 10_000),
        far.udp_stream(web, &web.v4(), 5007, 10_000),
    ];
    let before = pair.pod_rx_packets();
    for n in 0..CHANGES {
        let mtu = 1400 + n % 2 * 50;
        host.run(&format!("ip route replace 192.0.2.2/32 dev eth0 mtu {mtu}"));
        wait_for("the route to change", || {
            let routes = pair.agents[0].routes().routes;
            routes.first().is_some_and(|route| route.mtu == Some(mtu))
        });
    }
    for stream in &streams {
        stream.await_progress();
        assert_eq!(stream.reordered(), 0, "of {}", stream.arrived());
    }
    assert!(
        pair.pod_rx_packets() > before,
        "the workers forwarded some packets"
    );
    // After one second the fast path takes flows back unconditionally. If the workers lag, its
    // packets then overtake those still queued.
    let before = pair.fast_path_packets();
    wait_for("the fast path to take over again", || {
        pair.fast_path_packets() > before + 1000
    });
}
