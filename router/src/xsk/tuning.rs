//! The socket options that suit an AF_XDP socket to a NIC.

use std::io;

use super::{Xsk, set_option_at};
use crate::frame::FRAME_SIZE;

// From Linux `include/uapi/asm-generic/socket.h`.
const SO_PREFER_BUSY_POLL: libc::c_int = 69;
const SO_BUSY_POLL_BUDGET: libc::c_int = 70;
/// The most packets of one poll, which is a worker's batch.
const POLL_BUDGET: u32 = 64;

impl Xsk {
    /// Lets a copy-mode socket have its whole TX ring in flight. Each `sk_buff` counts against the
    /// send buffer until the NIC has sent it, and the default buffer holds about 90 large ones.
    pub(crate) fn raise_send_buffer(&self) -> io::Result<()> {
        // The kernel doubles the value, for its own overhead.
        let bytes = self.tx.size * FRAME_SIZE;
        set_option_at(self.fd, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, &bytes)
    }

    /// Makes [`has_received`](Self::has_received) run the driver's NAPI poll if the RX ring is
    /// empty. Needs Linux 5.11.
    pub(crate) fn enable_busy_polling(&mut self) -> io::Result<()> {
        // A non-blocking call polls once, whatever the number of microseconds in `SO_BUSY_POLL`.
        for (name, value) in [
            (SO_PREFER_BUSY_POLL, 1),
            (SO_BUSY_POLL_BUDGET, POLL_BUDGET),
            (libc::SO_BUSY_POLL, 1),
        ] {
            set_option_at(self.fd, libc::SOL_SOCKET, name, &value)?;
        }
        self.options.busy_poll = true;
        Ok(())
    }
}
