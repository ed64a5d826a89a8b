//! Requests zero-copy mode for the underlay's AF_XDP sockets, and falls back to copy mode.

use viaduct_fib::PortId;

use super::Router;
use super::attached::AttachedInterface;
use super::xsk_binding::SocketMode;
use crate::error::RouterError;
use crate::frame::SINGLE_BUFFER_MTU;
use crate::sys::{self, Channels};
use crate::worker::PortQueues;
use crate::xsk::FillDepth;

/// The fewest frames for a zero-copy queue. Drivers take frames from the fill ring in bulk.
const MIN_QUEUE_FRAMES: u32 = 256;

/// Returns whether an interface's packets may span several frames.
pub(super) fn needs_multi_buffer(interface: &str) -> bool {
    sys::mtu(interface).is_ok_and(|mtu| mtu > SINGLE_BUFFER_MTU)
}

impl Router {
    /// Binds the underlay's sockets in zero-copy mode if the driver grants it for every queue, and
    /// otherwise in copy mode. Records the reason for copy mode in `attached`.
    pub(super) fn bind_zero_copy_or_copy(
        &self,
        attached: &mut AttachedInterface,
        channels: Channels,
    ) -> Result<Vec<Box<PortQueues>>, RouterError> {
        let interface = &attached.interface;
        let bind = |mode| self.bind(PortId::UNDERLAY, interface, channels, mode);
        let queues = (channels.rx as usize).div_ceil(self.workers.len());
        let frames = FillDepth::new(true, self.options.pod_share(), queues).guaranteed();
        attached.not_zero_copy = Some(if frames < MIN_QUEUE_FRAMES {
            format!(
                "a worker has too few frames for {queues} zero-copy queues; raise workers.count, \
                 or reduce the queues (ethtool -L {interface})"
            )
        } else {
            let multi_buffer = needs_multi_buffer(interface);
            attached.jumbo_zero_copy = Some(multi_buffer);
            match bind(SocketMode::ZeroCopy { multi_buffer }) {
                Ok(links) => return Ok(links),
                // The attachment is retried. Copy mode would outlast the cause.
                Err(e) if e.1.raw_os_error() == Some(libc::EBUSY) => {
                    return Err(e.describe(interface));
                }
                Err(e) => explain_refusal(&e.1, multi_buffer),
            }
        });
        bind(SocketMode::CopyAfterZeroCopy).map_err(|e| e.describe(interface))
    }
}

fn explain_refusal(error: &std::io::Error, multi_buffer: bool) -> String {
    match error.raw_os_error() {
        Some(libc::EOPNOTSUPP) if multi_buffer => {
            format!("its driver has no zero-copy mode for an MTU above {SINGLE_BUFFER_MTU}")
        }
        Some(libc::EOPNOTSUPP) => "its driver has no zero-copy mode".to_owned(),
        Some(libc::ENOBUFS) => {
            "zero-copy counts the buffers twice against the locked memory limit (ulimit -l)".into()
        }
        _ => format!("its driver refused zero-copy mode: {error}"),
    }
}
