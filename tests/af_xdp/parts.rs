//! Tests the keys that select a part of AF_XDP mode: `ebpf.pods`, `attach` and `underlay.hook`.

use viaduct_api::interfaces::{Hook, Interface};

use super::rig::{PORT, bind, connect_udp, setup, udp_round_trip};
use crate::common::{AgentSetup, NodePair, TestAttachMode, wait_for};

const ROUND_TRIPS: u64 = 40;
const XSK: &str = "pods = 'xsk'";
const XDP: &str = "hook = 'xdp'";

/// The datapath that takes an interface's packets of a small flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Datapath {
    FastPath,
    Workers,
}

fn pair(ebpf: &str, underlay: &str) -> NodePair {
    NodePair::new(&AgentSetup {
        ebpf,
        underlay,
        attach_mode: Some(TestAttachMode::FastPath),
        ..setup()
    })
}

/// Returns the hooks of the first node's pod and underlay.
fn hooks(pair: &NodePair) -> [Hook; 2] {
    ["veth-web", "underlay"].map(|it| pair.agents[0].interface(it).device.expect("attached").hook)
}

/// Asserts which datapaths take a small flow from the first node's pod and from its underlay, and
/// that the fast path takes bulk TCP.
fn assert_datapaths(pair: &NodePair, expected: [Datapath; 2]) {
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    let interfaces = || ["veth-web", "underlay"].map(|it| agent.interface(it));
    let received = |interface: &Interface, datapath| match datapath {
        Datapath::FastPath => interface.fast_path.forwarded.rx_packets,
        Datapath::Workers => interface.workers.rx_packets,
    };
    let server = bind(far, PORT);
    for address in [far.v4(), far.v6()] {
        web.namespace.await_ping(&address);
        let client = connect_udp(web, (&address, PORT));
        let kernel = pair.kernel_packets();
        wait_for(&format!("{expected:?} to forward to {address}"), || {
            let before = interfaces();
            (0..ROUND_TRIPS).for_each(|_| udp_round_trip(&client, &server));
            let after = interfaces();
            (0..2).all(|it| {
                let datapath = expected[it];
                received(&after[it], datapath) >= received(&before[it], datapath) + ROUND_TRIPS
            })
        });
        let by_fast_path = || received(&agent.interface("veth-web"), Datapath::FastPath);
        let before = by_fast_path();
        web.tcp(far, &address, 1_000_000);
        assert!(by_fast_path() > before + 600, "bulk TCP");
        assert_eq!(pair.kernel_packets(), kernel);
    }
    agent.assert_no_worker_drops();
}

#[test]
fn xsk_gives_pods_the_workers_and_pins_those() {
    let pair = pair(XSK, "");
    assert_eq!(hooks(&pair), [Hook::Xdp, Hook::Tc]);
    assert_datapaths(&pair, [Datapath::Workers, Datapath::FastPath]);
    assert_eq!(pair.agents[0].status().af_xdp.unwrap().cpus.len(), 1);
}

#[test]
fn both_keys_together_are_af_xdp_mode() {
    let pair = pair(XSK, XDP);
    assert_eq!(hooks(&pair), [Hook::Xdp; 2]);
    assert_datapaths(&pair, [Datapath::Workers; 2]);
}

#[test]
fn an_xdp_underlay_gives_the_workers_only_the_packets_for_xsk_pods() {
    let pair = pair("", XDP);
    assert_eq!(hooks(&pair), [Hook::Tc, Hook::Xdp]);
    assert_datapaths(&pair, [Datapath::FastPath; 2]);
    pair.agents[0].reload(|it| it.replace("[[pods]]", "[[pods]]\nattach = 'xsk'"));
    assert_eq!(hooks(&pair), [Hook::Xdp; 2]);
    assert_datapaths(&pair, [Datapath::Workers; 2]);
}

#[test]
fn without_the_fast_path_the_keys_leave_all_packets_to_the_workers() {
    let pair = pair(&format!("{XSK}\nfast_path = false"), XDP);
    assert_eq!(hooks(&pair), [Hook::Tc; 2]);
    let ([web, far], agent) = (&pair.pods, &pair.agents[0]);
    web.tcp(far, &far.v4(), 300_000);
    assert!(agent.interface("veth-web").workers.rx_packets > 200);
    assert_eq!(agent.status().fast_path_packets, 0);
}
