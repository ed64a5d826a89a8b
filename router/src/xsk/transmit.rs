//! The transmit side of an AF_XDP socket: its TX and completion rings.

use std::io;
use std::ptr;

use super::{FrameArena, FrameId, UmemPacket, Xsk};

impl Xsk {
    /// Returns whether the TX ring has room for this many descriptors.
    #[inline]
    pub fn has_room(&mut self, descriptors: u32) -> bool {
        self.tx.has_room(descriptors)
    }

    /// Queues a packet for transmission.
    ///
    /// # Errors
    /// Returns the packet if the TX ring is full.
    #[inline]
    pub fn transmit(&mut self, packet: UmemPacket) -> Result<(), UmemPacket> {
        if !self.tx.has_room(1) {
            return Err(packet);
        }
        self.transmit_part(packet, false);
        Ok(())
    }

    /// Queues one descriptor of a packet. `more` is set for all but the last. The TX ring must have
    /// room for the whole packet.
    #[inline]
    #[expect(
        clippy::needless_pass_by_value,
        reason = "the ring owns the frame from here on"
    )]
    pub(crate) fn transmit_part(&mut self, part: UmemPacket, more: bool) {
        self.tx.put(libc::xdp_desc {
            addr: part.address,
            len: part.len,
            options: if more { libc::XDP_PKT_CONTD } else { 0 },
        });
        self.in_flight = self.in_flight.wrapping_add(1);
    }

    /// Publishes all queued packets and kicks the kernel to send them. Returns `false` if the
    /// device is busy and the caller should retry later.
    pub fn flush(&mut self) -> bool {
        let any_new = self.has_unpublished();
        self.unpublished_from = self.tx.local_index;
        // A zero-copy driver takes the packets after the kick has returned.
        self.kick() || (self.options.zero_copy && any_new)
    }

    /// Returns whether the TX ring has packets that are not yet published to the kernel.
    pub const fn has_unpublished(&self) -> bool {
        self.unpublished_from != self.tx.local_index
    }

    /// Publishes the TX descriptors to the kernel, and calls `sendto` until the kernel has sent
    /// them or stops making progress. Returns whether all were sent.
    fn kick(&mut self) -> bool {
        self.tx.publish();
        self.tx.queued();
        let most_calls = if self.options.zero_copy {
            // The call only schedules the driver's NAPI poll.
            u32::from(self.tx.needs_wakeup())
        } else {
            // Each call sends one budget of at least 32 descriptors.
            self.tx.size / 32
        };
        for _ in 0..most_calls {
            let before = self.tx.kernel_index;
            if before == self.unpublished_from {
                break;
            }
            // SAFETY: sendto(2) without data or address only kicks the ring.
            let sent = unsafe {
                libc::sendto(self.fd, ptr::null(), 0, libc::MSG_DONTWAIT, ptr::null(), 0)
            };
            let again =
                sent >= 0 || io::Error::last_os_error().raw_os_error() == Some(libc::EAGAIN);
            self.tx.queued();
            // No progress: the device is busy or the completion ring is full.
            if !again || (self.reports_progress && self.tx.kernel_index == before) {
                break;
            }
        }
        let sent = self.tx.kernel_index == self.unpublished_from;
        self.stuck_at = (!sent).then_some(self.tx.kernel_index);
        sent
    }

    /// Returns whether more descriptors are in flight than the completion ring can hold, which would
    /// stall transmission.
    pub(crate) const fn completion_may_overflow(&self) -> bool {
        self.in_flight > self.completion.size
    }

    /// Returns whether transmission is stalled: the last `sendto` kick left packets unsent, and the
    /// cached TX consumer index has not advanced since that kick.
    pub(crate) fn is_stuck(&self) -> bool {
        self.stuck_at == Some(self.tx.kernel_index)
    }

    /// Returns whether the TX ring has any unsent packets, published or not.
    #[inline]
    pub fn has_unsent(&mut self) -> bool {
        self.in_flight > 0 && self.tx.queued() > 0
    }

    /// Takes the next transmitted frame from the completion ring.
    #[inline]
    pub fn complete(&mut self, area: &FrameArena) -> Option<FrameId> {
        if self.in_flight == 0 {
            return None;
        }
        let address = self.completion.take()?;
        self.in_flight = self.in_flight.wrapping_sub(1);
        self.completion.release();
        area.frame_at(address)
    }
}
