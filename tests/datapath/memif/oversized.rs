//! Tests of a client whose MTU exceeds that of its pod's veth.

use rustix::io::Errno;
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, ip_mtu, ipv6_mtu, set_ip_mtu_discover};

use super::rig::Path::Leased;
use super::rig::{PORT, Rig, TIMEOUT, addresses, exchange, open};
use crate::common::{Flow, SMALL, TestAttachMode, Transport};

/// The UDP payloads of IP packets with 1,500 bytes.
const PAYLOADS: [usize; 2] = [1472, 1452];

#[test]
fn packets_get_fragmented_or_an_error_on_a_default_node() {
    check(TestAttachMode::FastPath);
}

#[test]
fn packets_get_fragmented_or_an_error_in_af_xdp_mode() {
    check(TestAttachMode::AfXdp);
}

fn check(mode: TestAttachMode) {
    let rig: Rig = Rig::new(mode, 2);
    let ([app, _, near, far], own) = (&rig.cluster.pods, &rig.apps[0].namespace);
    own.run("ip link set viaduct-e0 mtu 1500");
    let without_df = |to: &str| {
        let flow = open(own, Transport::Udp, to, PORT);
        set_ip_mtu_discover(&flow.socket, Ipv4PathMtuDiscovery::DONT).unwrap();
        flow
    };
    let send_large = |flow: &mut Flow| flow.exchange([PAYLOADS[0], SMALL], TIMEOUT).unwrap().server;
    assert_eq!(send_large(&mut without_df("192.0.2.50")), "outside");
    let mut flow = without_df(&far.v4());
    assert_eq!(send_large(&mut flow), "far");
    rig.await_paths(app, &mut flow, [Leased; 2]);
    assert_eq!(send_large(&mut flow), "far");

    for (family, to) in addresses(far).iter().enumerate() {
        let mut flow = open(own, Transport::Udp, to, PORT);
        rig.await_paths(app, &mut flow, [Leased; 2]);
        assert_too_big(&mut flow, family);
    }
    // No conntrack entry relates the error to a flow's first packet.
    rig.isolate_app();
    assert_eq!(send_large(&mut without_df(&near.v4())), "near");
    for (family, to) in addresses(near).iter().enumerate() {
        assert_too_big(&mut open(own, Transport::Udp, to, PORT), family);
    }
    assert_eq!(rig.agent().dropped("too-big"), 4);
    rig.agent().assert_no_frame_leaks();
}

/// Asserts that a large datagram teaches the sender the MTU, by which the next one is fragmented.
#[track_caller]
fn assert_too_big(flow: &mut Flow, family: usize) {
    flow.send([PAYLOADS[family], SMALL], TIMEOUT).unwrap();
    let error = flow.receive(TIMEOUT).unwrap_err();
    assert_eq!(Errno::from_io_error(&error), Some(Errno::MSGSIZE));
    let mtu = match family {
        0 => ip_mtu(&flow.socket),
        _ => ipv6_mtu(&flow.socket),
    };
    assert_eq!(mtu, Ok(1450));
    exchange(flow, PAYLOADS[family]);
}
