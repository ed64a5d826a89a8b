//! A worker's frame pool, which tracks the owner of each frame.

use crate::worker::{BATCH, PREFETCH_BATCH};
use crate::xsk::{FrameArena, FrameId, Xsk};

/// The number of jumbo buffers: for one group of received packets, full queues of deferred
/// packets and of followers, and one fragment.
#[expect(clippy::cast_possible_truncation, reason = "a small constant")]
const JUMBO_BUFFERS: u32 = (PREFETCH_BATCH + 2 * BATCH + 1) as u32;

/// The value that is recorded as a frame's owner while the frame is not in any ring.
pub(super) const FREE: u16 = u16::MAX;

/// A worker's free UMEM frames, and a record of which interface owns each frame.
#[derive(Debug)]
pub(super) struct FramePool {
    pub(super) free: Vec<FrameId>,
    /// The free jumbo buffers. They never enter a ring, so they have no owner.
    pub(super) jumbo: Vec<FrameId>,
    /// The owner of each frame, indexed by frame. The owner is either [`FREE`] or the ID of the
    /// interface whose rings hold the frame.
    pub(super) owners: Vec<u16>,
}

impl FramePool {
    /// Creates a pool from all frames of a UMEM.
    pub(super) fn new(area: &mut FrameArena, free: Vec<FrameId>) -> Self {
        Self {
            jumbo: area.add_jumbo_buffers(JUMBO_BUFFERS),
            ..Self::without_jumbo_buffers(free)
        }
    }

    pub(super) fn without_jumbo_buffers(free: Vec<FrameId>) -> Self {
        Self {
            owners: vec![FREE; free.len()],
            jumbo: Vec::new(),
            free,
        }
    }

    pub(super) fn release(&mut self, frame: FrameId) {
        // Never reallocates, because each list has capacity for all of its frames.
        match self.owners.get_mut(frame.index()) {
            Some(owner) => {
                *owner = FREE;
                self.free.push(frame);
            }
            None => self.jumbo.push(frame),
        }
    }

    /// Frees the frames in a socket's completion ring.
    pub(super) fn reap_completions(&mut self, xsk: &mut Xsk, area: &FrameArena) {
        while let Some(frame) = xsk.complete(area) {
            self.release(frame);
        }
    }

    pub(super) fn tag(&mut self, frame: &FrameId, owner: u16) {
        if let Some(tag) = self.owners.get_mut(frame.index()) {
            *tag = owner;
        }
    }
}
