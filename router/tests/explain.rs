//! Tests the forwarding dry run: its fast-path predictions, and that it has no side effects.

mod fixture;

use fixture::{HEADROOM, INTERFACE, chunk, updates};
use viaduct_fib::{BandwidthLimits, FibPublisher, FibReader, FibUpdate};
use viaduct_router::{
    DropReason, Exception, FastPathMiss, FastPathMode, ForwardingPrediction, Verdict, explain,
};

const LOCAL_POD: [u8; 4] = [10, 244, 1, 2];
const REMOTE_POD: [u8; 4] = [10, 244, 2, 2];

/// Builds the FIB of node 1, and applies `change` to the port entry of that node's pod.
fn node(change: impl Fn(&mut viaduct_fib::PodInterface)) -> (FibPublisher, FibReader) {
    let (mut publisher, readers) = FibPublisher::new();
    for mut update in updates(1, true) {
        if let FibUpdate::PutInterface { interface, .. } = &mut update {
            change(interface);
        }
        publisher.apply(update).expect("sound");
    }
    publisher.publish().expect("nobody reads yet");
    (publisher, readers.reader())
}

/// Builds a UDP packet to the other node, applies `change` to its frame, and returns a prediction
/// of how it would be forwarded.
fn explain_udp(
    reader: &FibReader,
    payload: usize,
    change: impl Fn(&mut Vec<u8>),
) -> ForwardingPrediction {
    let (chunk, len) = chunk(LOCAL_POD, REMOTE_POD, 64, payload);
    let mut frame = chunk[HEADROOM..HEADROOM + len].to_vec();
    change(&mut frame);
    explain(&reader.load(), INTERFACE, &frame)
}

#[test]
fn reports_why_the_fast_path_skips_a_packet() {
    let same = |_: &mut Vec<u8>| ();
    let (_publisher, plain) = node(|_| ());
    assert_eq!(
        explain_udp(&plain, 100, same).fast_path,
        Ok(FastPathMode::Direct)
    );
    let padded = |frame: &mut Vec<u8>| frame.push(0);
    assert_eq!(
        explain_udp(&plain, 100, padded).fast_path,
        Err(FastPathMiss::Padding)
    );
    let tagged = |frame: &mut Vec<u8>| {
        frame.splice(12..12, [0x81, 0, 0, 0]);
    };
    let tagged = explain_udp(&plain, 100, tagged);
    assert_eq!(tagged.fast_path, Err(FastPathMiss::VlanTag));
    assert!(matches!(tagged.verdict, Verdict::Send(_)), "{tagged:?}");

    let limits = BandwidthLimits {
        from_pod: true,
        to_pod: false,
    };
    let (_publisher, limited) = node(|interface| interface.limits = limits);
    let limited = explain_udp(&limited, 1000, same);
    assert_eq!(limited.fast_path, Err(FastPathMiss::RateLimited));
    assert!(matches!(limited.verdict, Verdict::Send(_)), "{limited:?}");
    let (_publisher, policed) = node(|interface| interface.policy_enforced = true);
    let policed = explain_udp(&policed, 100, same);
    assert_eq!(policed.fast_path, Err(FastPathMiss::Policy));
}

#[test]
fn oversized_packet_is_fragmented_or_gets_an_icmp_error() {
    let (_publisher, reader) = node(|_| ());
    let without_df = explain_udp(&reader, 1500, |frame| {
        // Clear the DF bit, which the fixture sets, and update the checksum.
        let (flags, sum) = (14 + 6, 14 + 10);
        assert_eq!(frame[flags] & 0x40, 0x40);
        frame[flags] = 0;
        let before = u16::from_be_bytes([frame[sum], frame[sum + 1]]);
        let after = viaduct_encap::checksum::update(before, 0x4000, 0);
        frame[sum..sum + 2].copy_from_slice(&after.to_be_bytes());
    });
    assert_eq!(without_df.sent.len(), 2, "{without_df:?}");
    assert_eq!(without_df.mtu, Some(1450));
    let too_long = explain_udp(&reader, 1500, |_| ());
    let reason = match too_long.verdict {
        Verdict::Exception(Exception::IcmpError { reason, .. }) => reason,
        other => panic!("{other:?}"),
    };
    assert_eq!(reason, DropReason::TooBig);
    assert_eq!(
        too_long.icmp_error.expect("the sender is told").interface,
        INTERFACE
    );
    assert_eq!(too_long.fast_path, Err(FastPathMiss::NotForwarded));
}
