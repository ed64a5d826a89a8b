//! An in-memory fixture for the hand-off between workers, with both ends on one thread.

use std::hint::black_box;

use viaduct_router::HandoffPair;

/// Packets per hand-off batch.
pub(crate) const BATCH: usize = 64;
const FRAME_SIZE: usize = 2048;
/// Offset of a packet in its frame: the kernel's 256 bytes of XDP headroom, plus Viaduct's own
/// headroom.
const START: usize = 384;

/// A channel that hands packets from one worker to another, with source and destination frames for
/// one batch.
pub(crate) struct Ring {
    pair: HandoffPair,
    from: Vec<u8>,
    to: Vec<u8>,
    len: usize,
}

impl Ring {
    /// Creates the channel and a batch of packets, and checks that the packets pass through the
    /// channel intact. `len` is the length of each packet, and must not exceed 1664 bytes.
    pub(crate) fn new(len: usize) -> Self {
        let from: Vec<u8> = (0..=u8::MAX).cycle().take(BATCH * FRAME_SIZE).collect();
        let mut ring = Self {
            pair: HandoffPair::new().expect("mailboxes"),
            from,
            to: vec![0; BATCH * FRAME_SIZE],
            len,
        };
        ring.pass();
        let frames = ring.from.chunks_exact(FRAME_SIZE);
        for (from, to) in frames.zip(ring.to.chunks_exact(FRAME_SIZE)) {
            assert_eq!(from[START..][..len], to[..len], "a packet crossed whole");
        }
        ring
    }

    /// Hands one batch of packets through the channel: sends the packets, receives them, and
    /// returns their buffers to the sender.
    pub(crate) fn pass(&mut self) {
        let len = self.len;
        let packets = self.from.chunks_exact(FRAME_SIZE);
        let packets = packets.map(|frame| &frame[START..START + len]);
        let passed = self
            .pair
            .pass(packets, self.to.chunks_exact_mut(FRAME_SIZE));
        assert_eq!(black_box(passed), BATCH);
    }
}
