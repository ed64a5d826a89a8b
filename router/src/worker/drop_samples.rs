//! Samples of the packets that a worker drops or punts to the kernel, for observability. The worker
//! never blocks: if the sample queue is full, the sample is discarded and counted as lost.

use crossbeam::queue::ArrayQueue;
use viaduct_fib::InterfaceId;

use crate::counters::Counter;
use crate::drop_reason::DropReason;
use crate::flow_tuple::{FiveTuple, encapsulated_packet, skip_ethernet_header};

/// Capacity of a worker's sample queue.
const QUEUE_CAPACITY: usize = 1024;
/// The number of bytes that are kept from each sampled packet. This is enough for a VXLAN packet's
/// headers up to the inner transport header.
const SNAP_LEN: usize = 160;

/// A sample of a packet that a worker dropped or passed to the kernel.
#[derive(Clone, Copy, Debug)]
pub struct DropSample {
    /// The ID of the interface on which the packet arrived.
    pub ingress: InterfaceId,
    /// The reason why the packet was dropped or passed to the kernel.
    pub reason: DropReason,
    /// Whether the packet was punted to the kernel instead of dropped.
    pub punted: bool,
    length: usize,
    bytes: [u8; SNAP_LEN],
}

impl DropSample {
    /// Returns the sampled bytes, starting at the IP header.
    pub fn packet(&self) -> &[u8] {
        let frame = self.bytes.get(..self.length).unwrap_or_default();
        // These drops happen after forwarding, so the packet may already be encapsulated.
        let after_forwarding = matches!(
            self.reason,
            DropReason::TxRingFull
                | DropReason::HandoffFull
                | DropReason::UnknownInterface
                | DropReason::NoFrame
        );
        let inner = encapsulated_packet(frame).filter(|_| after_forwarding);
        inner.unwrap_or_else(|| skip_ethernet_header(frame))
    }

    /// Returns the packet's source and destination. `None` if they cannot be parsed.
    pub fn ends(&self) -> Option<FiveTuple> {
        FiveTuple::parse(self.packet())
    }
}

/// A worker's queue of unread drop samples.
#[derive(Debug)]
pub(crate) struct DropSampleQueue {
    samples: ArrayQueue<DropSample>,
    /// Samples lost because the queue was full.
    lost: Counter,
}

impl Default for DropSampleQueue {
    fn default() -> Self {
        Self {
            samples: ArrayQueue::new(QUEUE_CAPACITY),
            lost: Counter::default(),
        }
    }
}

impl DropSampleQueue {
    /// Queues a sample of the packet if there is room. Never allocates or blocks.
    #[cold]
    pub(super) fn record(
        &self,
        ingress: InterfaceId,
        reason: DropReason,
        punted: bool,
        packet: &[u8],
    ) {
        if self.samples.is_full() {
            self.lost.add(1);
            return;
        }
        let length = packet.len().min(SNAP_LEN);
        let mut bytes = [0; SNAP_LEN];
        if let (Some(to), Some(from)) = (bytes.get_mut(..length), packet.get(..length)) {
            to.copy_from_slice(from);
        }
        let dropped = DropSample {
            ingress,
            reason,
            punted,
            length,
            bytes,
        };
        // Cannot fail: the queue had room, and this worker is its only producer.
        let _ = self.samples.push(dropped);
    }

    /// Pops the oldest sample.
    pub(crate) fn take(&self) -> Option<DropSample> {
        self.samples.pop()
    }

    /// Returns the total number of samples lost because the queue was full.
    pub(crate) fn lost(&self) -> u64 {
        self.lost.get()
    }
}
