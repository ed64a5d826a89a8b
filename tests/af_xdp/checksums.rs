//! Tests that a NIC's verdict on the outer checksum is never applied to a damaged inner packet.

use super::rig::{kernel_counter, run_in_switch, setup};
use crate::common::{AgentSetup, NodePair, run_ok, wait_for};

/// Damages some large packets, and marks all as a NIC does that accepts their outer checksum.
const FAULTY_LINK: &str = "
    __u32 noise = bpf_get_prandom_u32();
    if (skb->len > 1000 && noise % 32 == 0)
        bpf_skb_store_bytes(skb, 800, (char *)&noise + 1, 1, 0);
    if (bpf_csum_level(skb, BPF_CSUM_LEVEL_QUERY) < 0)
        bpf_csum_level(skb, BPF_CSUM_LEVEL_INC);";

#[test]
fn damaged_segments_never_reach_the_application() {
    let setup = AgentSetup {
        underlay: "xdp = 'native'",
        ..setup()
    };
    let pair = NodePair::new(&setup);
    let ([web, far], [sender, receiver]) = (&pair.pods, &pair.nodes);
    sender.namespace.run("ethtool -K eth0 tx off");
    receiver.namespace.run("ethtool -K eth0 gro on");
    // Like interrupt moderation, this gives GRO time to merge.
    let delay = "echo 200000 >/sys/class/net/eth0/gro_flush_timeout";
    let mut shell = std::process::Command::new("ip");
    run_ok(shell.args(["netns", "exec", &receiver.namespace.name, "sh", "-c", delay]));
    run_in_switch(&pair, FAULTY_LINK);
    let delivered = || pair.agents[1].interface("underlay").fast_path.forwarded;
    for address in [far.v4(), far.v6()] {
        // For a second after a FIB change, a flow follows its damaged segments to the worker.
        wait_for("the fast path to deliver a transfer", || {
            let before = delivered().rx_packets;
            web.tcp(far, &address, 700_000);
            delivered().rx_packets > before + 250
        });
    }
    assert!(kernel_counter(far, "TcpInCsumErrors") > 0);
}
