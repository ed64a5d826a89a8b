//! Checks that the tc programs, run by the kernel, never disagree with `forward()`.
//!
//! Frames injected this way have no GSO, no checksum offload and no out-of-band VLAN tag.

#[path = "../../common/needs.rs"]
mod needs;
mod shape;

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use proptest::collection::vec;
use proptest::prelude::{Just, any};
use proptest::prop_oneof;
use proptest::sample::select;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use shape::{damaged, shape};
use viaduct_fuzz::fast_path::FastPathChecker;
use viaduct_fuzz::forward::{FrameOrigin, FuzzInput, repair_ip_header};
use viaduct_fuzz::nat::{ClientPacket, NatChecker};
use viaduct_fuzz::native::NativeChecker;
use viaduct_router::TestRunVerdict;

const ETHERNET: usize = 14;
/// The offset of the outer UDP checksum in a VXLAN packet over IPv4.
const OUTER_CHECKSUM: usize = 40;
/// The offset of the inner frame in a VXLAN packet over IPv4.
const TO_INNER: usize = 50;
/// The total length of a VXLAN packet's headers, from the start of the outer Ethernet header to the
/// end of the inner TCP header, on an IPv4 underlay.
const HEADERS: usize = 64 + 40;

/// Returns how many frames of each kind to test. The number is larger if the environment variable
/// `VIADUCT_TEST_FULL` is set. `./dev test all` sets that variable.
fn cases() -> usize {
    std::env::var_os("VIADUCT_TEST_FULL").map_or(10_000, |_| 100_000)
}

/// Converts a fuzzer input to the frame that would appear on the wire. If the input describes a
/// tunnelled frame, the outer headers are added, with a zero UDP checksum.
fn wire(input: &FuzzInput) -> FuzzInput {
    let mut frame = input.on_the_wire();
    let side = match input.side {
        FrameOrigin::Pod => FrameOrigin::Pod,
        FrameOrigin::Underlay => FrameOrigin::Underlay,
        FrameOrigin::Tunnel(_) => {
            frame[OUTER_CHECKSUM..OUTER_CHECKSUM + 2].fill(0);
            FrameOrigin::Underlay
        }
    };
    FuzzInput {
        frame,
        side,
        resolved: input.resolved,
    }
}

/// Overwrites one byte in a frame's headers. Successive values of `n` cycle through all byte
/// offsets and byte values. In every second cycle through the offsets, this function then repairs
/// the checksums and lengths, so that the frame reaches the eBPF program's later checks.
fn damage(frame: &mut [u8], n: usize, tunnel: bool) {
    let len = frame.len().clamp(1, HEADERS);
    if let Some(byte) = frame.get_mut(n % len) {
        *byte = (n / len).to_le_bytes()[0];
    }
    if (n / len).is_multiple_of(2) {
        return;
    }
    if tunnel && let Some(inner) = frame.get_mut(TO_INNER..) {
        repair_ip_header(inner);
    }
    repair_ip_header(frame);
}

#[test]
fn fast_path_matches_worker_or_hands_over() {
    compare(&mut FastPathChecker::new(false), cases());
}

/// Checks that, when no agent is running, the eBPF programs produce the same packet as a userspace
/// worker would. Without an agent, the programs use the kernel's routes and neighbour entries.
#[test]
fn agentless_fast_path_matches_worker_or_hands_over() {
    needs::root();
    unshare(CloneFlags::CLONE_NEWNET).expect("a namespace of this thread's own");
    for words in [
        "link set lo up",
        "route add 192.0.2.2/32 dev lo",
        "-6 route add fd99::2/128 dev lo",
    ] {
        let ip = Command::new("ip").args(words.split(' ')).status();
        assert!(ip.expect("ip runs").success(), "{words}");
    }
    compare(&mut FastPathChecker::new(true), cases() / 4);
}

#[test]
fn native_routing_matches_vxlan() {
    let mut nodes = NativeChecker::default();
    let mut runner = TestRunner::deterministic();
    let mut outcomes = BTreeMap::new();
    for n in 0..cases() / 4 {
        let mut packet = shape().new_tree(&mut runner).expect("a shape").current();
        // A packet with a DSCP is always encapsulated, so most get only ECN bits.
        packet.tos &= if n % 4 == 0 { 0xff } else { 3 };
        let mut input = packet.input();
        *outcomes.entry(nodes.check(&input)).or_insert(0) += 1;
        damage(&mut input.frame, n, false);
        nodes.check(&input);
        nodes.check(&damaged().new_tree(&mut runner).expect("a frame").current());
    }
    assert_eq!(outcomes.len(), 4, "{outcomes:?}");
    assert!(
        outcomes.values().all(|n| *n > cases() / 1000),
        "{outcomes:?}"
    );
}

/// Checks that fast-path DNAT changes only a packet's destination. A corrupted packet must either
/// be translated in the same way or be passed to the kernel.
#[test]
fn fast_path_dnat_matches_kernel_or_hands_over() {
    let packet = (
        any::<[bool; 3]>(),
        select(vec![0x10, 0x18, 0x10, 0x11, 0x02, 0x14]),
        select(vec![64, 2, 1, 255]),
        prop_oneof![Just(0), any::<u16>()],
        vec(any::<u8>(), 0..1400),
    );
    let packet = packet.prop_map(
        |([v6, tcp, unsummed], flags, hops, wrong, data)| ClientPacket {
            v6,
            tcp,
            flags,
            hops,
            checksum_error: wrong,
            no_checksum: unsummed,
            data,
        },
    );
    let mut runner = TestRunner::deterministic();
    let mut fast_path = NatChecker::new();
    let mut carried = 0;
    for n in 0..cases() / 4 {
        let packet = packet.new_tree(&mut runner).expect("a packet").current();
        let mut frame = packet.frame();
        let did = loop {
            let began = Instant::now();
            // The fast path drops the NAT entry of a closed connection.
            fast_path.renew();
            let did = fast_path.forwards(&frame);
            // NAT entries expire within seconds, so a verdict after a stall proves nothing.
            if began.elapsed() < Duration::from_millis(500) {
                break did;
            }
        };
        assert_eq!(did, packet.is_offloadable(), "{packet:?}");
        carried += usize::from(did);
        // Corrupt only bytes after the EtherType, which determines how the rest is parsed.
        let place = ETHERNET + n % HEADERS.min(frame.len() - ETHERNET);
        frame[place] ^= (n / HEADERS).to_le_bytes()[0] | 1;
        fast_path.forwards(&frame);
    }
    assert!(carried > cases() / 20, "{carried}");
}

fn compare(fast_path: &mut FastPathChecker, cases: usize) {
    let mut runner = TestRunner::deterministic();
    let mut carried = BTreeMap::new();
    for n in 0..cases {
        let input = shape().new_tree(&mut runner).expect("a shape").current();
        let input = input.input();
        let mut other = wire(&input);
        let (plain, over_v6) = (fast_path.check(&other).v4, fast_path.check(&input).v6);
        for (v6, tried) in [(false, plain), (true, over_v6)] {
            if let TestRunVerdict::Forwarded(interface, _) = tried {
                *carried.entry((v6, input.ingress(), interface)).or_insert(0) += 1;
            }
        }
        let tunnel = matches!(input.side, FrameOrigin::Tunnel(_));
        damage(&mut other.frame, n, tunnel);
        fast_path.check(&other);
        let damaged = damaged().new_tree(&mut runner).expect("a frame").current();
        fast_path.check(&damaged);
        fast_path.check(&wire(&damaged));
    }
    // Five paths, each over IPv4 and IPv6: from the pod to the other node, to itself and to the
    // second pod, and from the other node to both pods.
    assert_eq!(carried.len(), 10, "{carried:?}");
    assert!(carried.values().all(|n| *n > cases / 1000), "{carried:?}");
}
