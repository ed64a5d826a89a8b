//! A worker's frame pool, which tracks the owner of each frame.

use crate::xsk::{FrameArena, FrameId, Xsk};

/// The value that is recorded as a frame's owner while the frame is not in any ring.
pub(super) const FREE: u16 = u16::MAX;

/// A worker's free UMEM frames, and a record of which port owns each frame.
pub(super) struct FramePool {
    pub(super) free: Vec<FrameId>,
    /// The owner of each frame, indexed by frame. The owner is either [`FREE`] or the ID of the
    /// port whose rings hold the frame.
    pub(super) owners: Vec<u16>,
}

impl FramePool {
    /// Creates a pool from all frames of a UMEM.
    pub(super) fn new(free: Vec<FrameId>) -> Self {
        let owners = vec![FREE; free.len()];
        Self { free, owners }
    }

    pub(super) fn release(&mut self, frame: FrameId) {
        self.tag(&frame, FREE);
        // Never reallocates, because there is capacity for every frame.
        self.free.push(frame);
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
