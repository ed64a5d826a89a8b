//! Sizes the frames of zero-copy queues from the NIC's rings, within a budget for each worker.
//!
//! The driver keeps a frame in every descriptor of the NIC's RX ring, and a refill that falls short
//! costs a system call. A queue therefore gets a frame for each descriptor of that ring and of its
//! socket's RX ring. If the worker hangs, the NIC still has a full ring for the host's own traffic.

use super::fill_depth::{MAX_DEPTH, TX_RESERVE, UNDERLAY_FRAMES, UPCALL_FRAMES};
use crate::frame::FRAME_SIZE;

/// The most bytes of one worker's UMEM, together with the kernel's state for its sockets.
pub(crate) const ZERO_COPY_BUDGET: u64 = 256 << 20;
/// The size of a frame in bytes. Some Intel drivers round a zero-copy buffer down to whole
/// kilobytes, so a 2 KiB frame less its headroom would not hold a 1,500-byte packet.
pub(crate) const ZERO_COPY_FRAME_SIZE: u32 = 2 * FRAME_SIZE;
/// The bytes of kernel memory that each bound queue needs for every UMEM frame
/// (`struct xdp_buff_xsk`, Linux `include/net/xsk_buff_pool.h`).
pub(crate) const QUEUE_BYTES_PER_FRAME: u64 = 128;
/// The frames for the upcall veth, and for packets that wait in the NIC's TX rings.
const OTHER_FRAMES: usize = UPCALL_FRAMES + TX_RESERVE;
/// The bounds of a socket's RX ring. The smallest holds four NAPI polls.
const MIN_SOCKET_RING: u32 = 256;
const MAX_SOCKET_RING: u32 = 1024;

/// The RX rings of a NIC that the workers serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NicRings {
    pub(crate) queues: u32,
    /// The descriptors of each ring.
    pub(crate) descriptors: u32,
}

/// The memory of a worker that has the most queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ZeroCopySizes {
    /// The entries of each socket's RX ring, a power of two.
    pub(crate) socket_ring: u32,
    pub(crate) queue_frames: u32,
    pub(crate) umem_frames: usize,
    /// The bytes that count against the budget.
    pub(crate) bytes: u64,
}

impl ZeroCopySizes {
    pub(crate) const fn fits_budget(&self) -> bool {
        self.bytes <= ZERO_COPY_BUDGET
    }
}

impl NicRings {
    /// Returns the memory that each of `workers` workers needs for these rings.
    pub(crate) fn sizes(self, workers: usize) -> ZeroCopySizes {
        let workers = u32::try_from(workers).unwrap_or(u32::MAX).max(1);
        let queues = self.queues.div_ceil(workers).max(1);
        let share = (MAX_DEPTH / queues).clamp(MIN_SOCKET_RING, MAX_SOCKET_RING);
        let socket_ring = 1 << share.ilog2();
        let queue_frames = self.descriptors.saturating_add(socket_ring);
        // Copy mode, which is the fallback, must fit too.
        let umem_frames =
            (OTHER_FRAMES + queues as usize * queue_frames as usize).max(UNDERLAY_FRAMES);
        // The anchor and the upcall veth have sockets too.
        let sockets = u64::from(queues) + 2;
        let per_frame = u64::from(ZERO_COPY_FRAME_SIZE) + sockets * QUEUE_BYTES_PER_FRAME;
        ZeroCopySizes {
            socket_ring,
            queue_frames,
            umem_frames,
            bytes: per_frame.saturating_mul(umem_frames as u64),
        }
    }

    /// Returns the largest rings that fit the budget. It removes queues first, because a worker
    /// needs only one.
    pub(crate) fn shrunk_to_fit(mut self, workers: usize) -> Self {
        while !self.sizes(workers).fits_budget() {
            if self.queues as usize > workers.max(1) {
                self.queues -= 1;
            } else {
                self.descriptors /= 2;
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn rings(queues: u32, descriptors: u32) -> NicRings {
        NicRings {
            queues,
            descriptors,
        }
    }

    #[test]
    fn common_nics_get_frames_for_their_rings() {
        for (driver, nic, workers, queue_frames, umem_frames) in [
            ("virtio_net", rings(1, 256), 1, 1280, UNDERLAY_FRAMES),
            ("ice", rings(4, 2048), 4, 3072, UNDERLAY_FRAMES),
            ("ice", rings(64, 2048), 8, 2304, 26_624),
            ("mlx5", rings(63, 1024), 4, 1280, 28_672),
            ("i40e", rings(24, 512), 1, 768, 26_624),
            ("igb", rings(2, 4096), 1, 5120, 18_432),
            ("igb", rings(2, 256), 8, 1280, UNDERLAY_FRAMES),
        ] {
            let sizes = nic.sizes(workers);
            let frames = (sizes.queue_frames, sizes.umem_frames);
            assert_eq!(frames, (queue_frames, umem_frames), "{driver}: {nic:?}");
            assert!(sizes.fits_budget(), "{driver}: {sizes:?}");
            assert_eq!(nic.shrunk_to_fit(workers), nic);
        }
    }

    #[test]
    fn a_nic_over_the_budget_loses_queues_and_then_descriptors() {
        assert_eq!(rings(64, 2048).shrunk_to_fit(1), rings(15, 2048));
        assert_eq!(rings(64, 2048).shrunk_to_fit(2), rings(30, 2048));
        assert_eq!(rings(8, 65_536).shrunk_to_fit(2), rings(2, 32_768));
    }

    #[test]
    fn every_shrunk_nic_fits_and_keeps_a_full_ring_behind_a_hung_worker() {
        for workers in [1, 2, 3, 64] {
            for queues in [1, 3, 9, 63, 128, 4096] {
                for descriptors in [64, 511, 2048, 8160, u32::MAX] {
                    let nic = rings(queues, descriptors).shrunk_to_fit(workers);
                    let sizes = nic.sizes(workers);
                    let own = (nic.queues as usize).div_ceil(workers);
                    let filled = own * sizes.queue_frames as usize;
                    assert!(sizes.bytes <= ZERO_COPY_BUDGET, "{nic:?}");
                    assert!(sizes.socket_ring.is_power_of_two(), "{nic:?}");
                    assert!(sizes.queue_frames - sizes.socket_ring >= nic.descriptors);
                    assert!(filled + UPCALL_FRAMES < sizes.umem_frames, "{nic:?}");
                }
            }
        }
    }
}
