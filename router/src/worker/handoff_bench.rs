//! Runs both the sending and the receiving side of a packet hand-off between workers on one thread,
//! for benchmarks.

use std::io;
use std::sync::Arc;

use viaduct_fib::InterfaceId;

use super::handoff::{Handoff, mailboxes};

/// Two simulated workers, one of which hands packets to the other. The simulation uses no threads
/// or sockets.
pub struct HandoffPair {
    sender: Handoff,
    receiver: Handoff,
}

impl HandoffPair {
    /// Creates a simulated sender and receiver.
    ///
    /// # Errors
    /// Fails if the file descriptors for wake-ups cannot be created.
    pub fn new() -> io::Result<Self> {
        let all = mailboxes(2)?;
        Ok(Self {
            sender: Handoff::new(Arc::clone(&all), 0),
            receiver: Handoff::new(all, 1),
        })
    }

    /// Passes `packets` from one simulated worker to another, and copies each received packet into
    /// the next buffer in `frames`.
    ///
    /// Returns the number delivered. A packet is skipped if there is no free buffer, no room in the
    /// mailbox, or no frame that is large enough.
    pub fn pass<'a>(
        &mut self,
        packets: impl Iterator<Item = &'a [u8]>,
        mut frames: impl Iterator<Item = &'a mut [u8]>,
    ) -> usize {
        for packet in packets {
            self.sender
                .send(1, packet, Some(InterfaceId(1)), InterfaceId::UNDERLAY);
        }
        self.sender.wake();
        let mut passed = 0usize;
        for _ in 0..self.receiver.arrived() {
            let Some(handed) = self.receiver.take() else {
                break;
            };
            let from = handed.packet();
            if let Some(room) = frames.next().and_then(|f| f.get_mut(..from.len())) {
                room.copy_from_slice(from);
                passed = passed.saturating_add(1);
            }
            self.receiver.recycle(handed);
        }
        passed
    }
}
