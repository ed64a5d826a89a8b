//! A differential test of native routing. A node that routes natively must treat each packet as a
//! node that uses VXLAN does, apart from the outer headers.

use std::net::IpAddr;

use viaduct_fib::{FibUpdate, InterfaceId};
use viaduct_router::{BpfTestRunner, TestProgram, TestRunVerdict, Verdict};

use crate::fast_path::{FuzzNode, check, checksum_offset};
use crate::fixture::{INTERFACE, updates, vtep_mac};
use crate::forward::{FrameOrigin, FuzzInput, decide};

/// The length of the two addresses in an Ethernet header.
const MACS: usize = 12;
/// The length of the outer headers of a VXLAN packet over IPv4.
const OUTER: usize = 50;
/// The other node's underlay MAC.
const PEER: [u8; 6] = [2, 0, 0, 0, 0, 2];

/// The result of one frame on a node with native routing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NativeOutcome {
    /// The node sent a pod's packet without encapsulation.
    Sent,
    /// The node delivered an unencapsulated packet to a pod.
    Delivered,
    /// The node added the VXLAN headers to an unencapsulated packet, for a worker or the kernel.
    Restored,
    /// Native routing had no part in the result.
    Other,
}

/// The eBPF programs of the same node, with and without native routing.
pub struct NativeChecker {
    native: FuzzNode,
    vxlan: FuzzNode,
}

impl Default for NativeChecker {
    /// Loads the eBPF programs, which requires root.
    fn default() -> Self {
        let own = IpAddr::from([192, 0, 2, 1]);
        let mut fib = updates(1, true);
        for update in &mut fib {
            if let FibUpdate::PutNextHop { next_hop, .. } = update {
                next_hop.on_link = true;
            }
        }
        crate::needs::root();
        let programs = BpfTestRunner::load_native(&fib).expect("the kernel takes the programs");
        Self {
            native: FuzzNode::with_programs(programs, own, fib.clone(), false),
            vxlan: FuzzNode::new(own, fib, false),
        }
    }
}

impl NativeChecker {
    /// Runs a frame through both nodes. A frame from the tunnel reaches the native node without its
    /// outer headers.
    ///
    /// # Panics
    /// If the results differ.
    pub fn check(&mut self, input: &FuzzInput) -> NativeOutcome {
        match input.side {
            FrameOrigin::Pod => self.send(&input.frame),
            _ => self.receive(input.frame.get(MACS..).unwrap_or_default()),
        }
    }

    fn send(&mut self, frame: &[u8]) -> NativeOutcome {
        let Ok(native) = self.native.trial.run_frame(TestProgram::Pod, frame) else {
            return NativeOutcome::Other;
        };
        match check(&mut self.vxlan, INTERFACE, frame) {
            vxlan if vxlan == native => NativeOutcome::Other,
            TestRunVerdict::Forwarded(InterfaceId::UNDERLAY, sent) => {
                let bare = [&sent[..MACS], &sent[OUTER + MACS..]].concat();
                assert_eq!(
                    native,
                    TestRunVerdict::Forwarded(InterfaceId::UNDERLAY, bare)
                );
                NativeOutcome::Sent
            }
            vxlan => panic!("{native:02x?}, but {vxlan:02x?} with VXLAN: {frame:02x?}"),
        }
    }

    /// Checks the reception of `packet`, which starts with its EtherType.
    fn receive(&mut self, packet: &[u8]) -> NativeOutcome {
        // Test frames arrive on the loopback interface, whose MAC is all zero.
        let from = |mac: [u8; 6]| [&[0; 6], &mac, packet].concat();
        let programs = &mut self.native.trial;
        let Ok(spoofed) = programs.run_frame(TestProgram::Underlay, &from([2; 6])) else {
            return NativeOutcome::Other;
        };
        assert!(!matches!(spoofed, TestRunVerdict::Forwarded(..)));

        let tunnelled = FuzzInput {
            side: FrameOrigin::Tunnel(0),
            resolved: true,
            frame: [&vtep_mac(1).0, &vtep_mac(2).0, packet].concat(),
        };
        let worker = |wire: &[u8]| {
            let outcome = decide(&self.native.reader, InterfaceId::UNDERLAY, wire);
            match outcome.verdict {
                Verdict::Send(interface) => Some((interface, outcome.sent)),
                _ => None,
            }
        };
        let wire = tunnelled.on_the_wire();
        let is_partial = decide(&self.native.reader, InterfaceId::UNDERLAY, &wire).finished;
        let expected = worker(&wire);
        let frame = from(PEER);
        let verdict = programs.run_frame(TestProgram::Underlay, &frame);
        let output = programs.underlay_output(&frame).expect("a test run");
        let (delivered, outcome) = match verdict.expect("a test run") {
            TestRunVerdict::Forwarded(interface, sent) => {
                (Some((interface, sent)), NativeOutcome::Delivered)
            }
            TestRunVerdict::Passed if output != frame => (worker(&output), NativeOutcome::Restored),
            TestRunVerdict::Passed | TestRunVerdict::Dropped => (None, NativeOutcome::Other),
        };
        let length = expected.as_ref().map_or(usize::MAX, |(_, sent)| sent.len());
        let [delivered, expected] = [delivered, expected].map(|result| {
            let (interface, mut sent) = result?;
            // The fast path leaves Ethernet padding and a partial checksum to the pod's kernel.
            sent.truncate(length);
            if is_partial {
                let at = checksum_offset(&sent, interface);
                sent[at..at + 2].fill(0);
            }
            Some((interface, sent))
        });
        assert_eq!(delivered, expected, "{outcome:?}: {frame:02x?}");
        outcome
    }
}
