//! Property tests of `forward()` with valid and corrupted packets, from a pod or the underlay.
//!
//! For a long run, use `PROPTEST_CASES=1000000 cargo test --release -p viaduct-fuzz --test
//! shapes`. Failures go to `shapes.proptest-regressions`, which is committed and replayed first.

mod shape;

use std::fs;
use std::path::Path;

use etherparse::PacketBuilder;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use viaduct_fib::InterfaceId;
use viaduct_fuzz::decode::ip_frame;
use viaduct_fuzz::fixture::{GATEWAY, HEADROOM, POD, chunk};
use viaduct_fuzz::forward::{FrameOrigin, FuzzInput, check, check_bytes};
use viaduct_router::{Exception, Verdict};

use shape::{damaged, shape};

proptest! {
    #[test]
    fn packets_of_every_shape(shape in shape()) {
        check(&shape.input());
    }

    #[test]
    fn damaged_packets(input in damaged()) {
        check(&input);
    }

    #[test]
    fn noise(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        check_bytes(&bytes);
    }
}

/// Provides the fuzzer with seed frames that reach deeply nested code paths. The fuzzer would be
/// slow to find such frames by itself.
#[test]
#[ignore = "writes to target/fuzz/found/forward: ./dev fuzz seed"]
fn seeds() {
    let found = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/fuzz/found/forward");
    fs::create_dir_all(&found).expect("a directory");
    let mut runner = TestRunner::deterministic();
    for n in 0..2000 {
        let shape = shape().new_tree(&mut runner).expect("a shape").current();
        let mut input = shape.input();
        // The payload adds no coverage.
        input.frame.iter_mut().skip(110).for_each(|byte| *byte = 0);
        fs::write(found.join(format!("seed-{n}")), input.to_bytes()).expect("written");
        let read = FuzzInput::from_bytes(&input.to_bytes()).expect("whole");
        assert_eq!(
            (read.frame, read.resolved),
            (input.frame.clone(), input.resolved)
        );
        // Also write the encapsulated form, so that the fuzzer can mutate the outer headers.
        let wire = FuzzInput {
            frame: input.on_the_wire(),
            side: if input.side == FrameOrigin::Pod {
                FrameOrigin::Pod
            } else {
                FrameOrigin::Underlay
            },
            ..input
        };
        fs::write(found.join(format!("wire-{n}")), wire.to_bytes()).expect("written");
    }
}

/// Checks that the generated packets produce every forwarding verdict. Otherwise the other tests
/// would prove little.
#[test]
fn generator_reaches_every_verdict() {
    let mut runner = TestRunner::deterministic();
    let mut met = [0; 6];
    for _ in 0..4000 {
        let shape = shape().new_tree(&mut runner).expect("a shape").current();
        met[match check(&shape.input()) {
            Verdict::Send(InterfaceId::UNDERLAY) => 0,
            Verdict::Send(_) => 1,
            Verdict::Punt(_) => 2,
            Verdict::Drop(_) => 3,
            Verdict::Exception(Exception::IcmpError { .. }) => 4,
            Verdict::Exception(Exception::Fragment { .. }) => 5,
        }] += 1;
    }
    assert!(met.iter().all(|&count| count > 20), "{met:?}");
}

/// Checks that the test decoder rejects corrupt headers, which shows that the invariant checks are
/// able to fail.
#[test]
fn decoder_rejects_corrupt_headers() {
    let (chunk, len) = chunk([10, 244, 1, 2], [10, 244, 2, 2], 64, 20);
    let frame = &chunk[HEADROOM..HEADROOM + len];
    assert_eq!(ip_frame(frame).hop_limit, 64);
    for at in [14 + 8, 14 + 3] {
        let mut bad = frame.to_vec();
        bad[at] ^= 1;
        let caught = std::panic::catch_unwind(|| ip_frame(&bad));
        assert!(caught.is_err(), "byte {at}");
    }
    let mut built = Vec::new();
    PacketBuilder::ethernet2(POD.0, GATEWAY.0)
        .ipv6([0; 16], [0; 16], 9)
        .udp(1, 2)
        .write(&mut built, &[0; 30])
        .expect("a packet");
    assert_eq!(ip_frame(&built).hop_limit, 9);
}
