//! Tests DSCP and ECN in the outer header: DSCP follows the configuration, and ECN is propagated.

use crate::common::{AgentSetup, LONG_HEARTBEAT, NodePair, captured_lengths, wait_for};

/// Pings the remote pod with this TOS, five times per IP family, and returns the number of replies.
fn ping(pair: &NodePair, tos: u8) -> u32 {
    let [web, far] = &pair.pods;
    let replies = [far.v4(), far.v6()].map(|address| {
        web.namespace
            .ping_with(&["-Q", &tos.to_string()], &address, 5, 56)
    });
    replies.iter().sum()
}

/// Sets the configuration key `dscp` to `configured`, and sends packets with DSCP 46 and ECT(0).
/// Asserts that the outer header gets the DSCP `outer`, both from the workers and from the kernel
/// fallback.
fn assert_outer_dscp(configured: &str, over_v6: &[u8], outer: u8) {
    let network = format!("dscp = \"{configured}\"");
    let setup = AgentSetup {
        network: &network,
        over_v6,
        ..AgentSetup::default()
    };
    let mut pair = NodePair::new(&setup);
    wait_for("neighbour resolution", || ping(&pair, 0) == 10);
    // `#1` selects the first IP header, which is the outer one.
    let right = if over_v6.is_empty() {
        format!("vxlan && ip.dsfield.dscp#1 == {outer} && ip.dsfield.ecn#1 == 2")
    } else {
        format!("vxlan && ipv6.tclass.dscp#1 == {outer} && ipv6.tclass.ecn#1 == 2")
    };
    let about = "vxlan && (icmp.type == 8 || icmpv6.type == 128)";
    let filters = [&*format!("{about} && {right}"), about];
    for path in ["workers", "kernel"] {
        let [marked, all] = captured_lengths(&pair.bed, &pair.nodes[0], filters, || {
            assert_eq!(ping(&pair, 46 << 2 | 2), 10, "{path}");
        });
        assert_eq!((marked.len(), all.len()), (10, 10), "{configured}, {path}");
        if path == "workers" {
            pair.agents[0].kill();
            wait_for("the kernel fallback", || ping(&pair, 0) == 10);
        }
    }
}

#[test]
fn dscp_is_copied_fixed_or_cleared() {
    assert_outer_dscp("copy", &[], 46);
    assert_outer_dscp("10", &[], 10);
    assert_outer_dscp("clear", &[], 0);
}

#[test]
fn dscp_over_ipv6() {
    assert_outer_dscp("copy", &[1, 2], 46);
    assert_outer_dscp("10", &[1, 2], 10);
}

/// A CE mark from the underlay is copied to ECN-capable inner packets. Not-ECT packets are dropped
/// (RFC 6040, section 4.2).
#[test]
fn congestion_marks_of_the_underlay_reach_pods() {
    let pair = NodePair::new(&AgentSetup {
        workers: LONG_HEARTBEAT,
        ..AgentSetup::default()
    });
    wait_for("neighbour resolution", || ping(&pair, 0) == 10);
    let [a, _] = &pair.nodes;
    let [_, far] = &pair.pods;
    a.switch.run("nft add table bridge marks");
    a.switch
        .run("nft add chain bridge marks passing { type filter hook forward priority 0 ; }");
    a.switch
        .run("nft add rule bridge marks passing ip daddr 192.0.2.2 udp dport 8472 ip ecn set ce");
    let file = pair.bed.directory.path().join("far.pcap");
    let marked = "(icmp[0]=8 and ip[1]&3=3) or (icmp6 and ip6[40]=128 and ip6[1]&0x30=0x30)";
    let mut capture = far.capture(&file, 10, marked);
    assert_eq!(ping(&pair, 2), 10, "ECT(0)");
    capture.wait_exit("ten marked packets");
    assert_eq!(pair.agents[1].dropped("congestion-marked"), 0);
    assert_eq!(ping(&pair, 0), 0, "not ECT");
    wait_for("ten drops", || {
        pair.agents[1].dropped("congestion-marked") >= 10
    });
    assert_eq!(pair.agents[1].dropped("congestion-marked"), 10);
}
