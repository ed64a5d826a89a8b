//! Packet counters. Each is written by one worker and can be read from any thread.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::drop_reason::DropReason;

/// A single-writer counter. Readers may see a slightly stale value.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    /// Adds `n` to the counter without an atomic read-modify-write instruction. This is safe
    /// because only the worker thread that owns the counter writes to it.
    #[inline]
    pub(crate) fn add(&self, n: u64) {
        self.0.store(
            self.0.load(Ordering::Relaxed).wrapping_add(n),
            Ordering::Relaxed,
        );
    }

    #[inline]
    pub(crate) fn set(&self, n: u64) {
        self.0.store(n, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// One worker's counters for one interface.
///
/// Drops and punts are counted at the ingress interface, even after a hand-off to another worker.
/// Summed over all interfaces and workers, received + originated = sent + punted + dropped.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(crate) struct InterfaceCounters {
    pub(crate) rx_packets: Counter,
    pub(crate) rx_bytes: Counter,
    pub(crate) tx_packets: Counter,
    pub(crate) tx_bytes: Counter,
    /// The number of packets that the worker generated while handling packets from this interface.
    /// It counts ICMP errors, and every fragment after the first when a packet is fragmented.
    pub(crate) originated: Counter,
    /// The number of UMEM frames assigned to this interface's queues for receiving packets, as last
    /// reported by the worker.
    pub(crate) receive_frames: Counter,
    punts: [Counter; DropReason::COUNT],
    drops: [Counter; DropReason::COUNT],
}

impl InterfaceCounters {
    #[inline]
    pub(crate) fn drop(&self, reason: DropReason) {
        if let Some(counter) = self.drops.get(reason as usize) {
            counter.add(1);
        }
    }

    pub(crate) fn punt(&self, reason: DropReason) {
        if let Some(counter) = self.punts.get(reason as usize) {
            counter.add(1);
        }
    }
}

/// One worker's counters. [`WorkerTotals`] describes the fields.
#[derive(Debug, Default)]
pub(crate) struct WorkerCounters {
    pub(crate) interfaces: Vec<InterfaceCounters>,
    pub(crate) turns: Counter,
    pub(crate) waits: Counter,
    pub(crate) free_frames: Counter,
    pub(crate) ring_frames: Counter,
    pub(crate) frames: Counter,
    pub(crate) checksums_finished: Counter,
    pub(crate) staged: Counter,
    pub(crate) short_fills: Counter,
    pub(crate) stalls: Counter,
    pub(crate) is_held_down: Counter,
    pub(crate) overflows: Counter,
    pub(crate) handed_over: Counter,
    pub(crate) taken_over: Counter,
    pub(crate) icmp_errors: Counter,
    pub(crate) icmp_errors_suppressed: Counter,
}

impl WorkerCounters {
    pub(crate) fn new(interfaces: usize) -> Self {
        Self {
            interfaces: (0..interfaces)
                .map(|_| InterfaceCounters::default())
                .collect(),
            ..Self::default()
        }
    }
}

/// An interface's packet counters, summed over all workers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InterfaceTotals {
    /// The number of packets received from the interface.
    pub rx_packets: u64,
    /// The number of bytes received from the interface.
    pub rx_bytes: u64,
    /// The number of packets queued on the interface's TX ring.
    pub tx_packets: u64,
    /// The number of bytes queued on the interface's TX ring.
    pub tx_bytes: u64,
    /// The number of packets that the workers generated while handling packets from this interface.
    /// It counts ICMP errors, and every fragment after the first when a packet is fragmented.
    pub originated: u64,
    /// The number of UMEM frames currently assigned to the interface's queues for receiving
    /// packets. This includes both the frames reserved for those queues and any extra frames that
    /// the queues have borrowed.
    pub receive_frames: u64,
    /// For each reason, the number of packets from the interface that a worker passed to the
    /// kernel.
    pub punts: Vec<(DropReason, u64)>,
    /// For each reason, the number of packets from the interface that a worker dropped.
    pub drops: Vec<(DropReason, u64)>,
}

/// The kernel's counters for an interface's AF_XDP sockets since the sockets were bound
/// (`struct xdp_statistics`, `include/uapi/linux/if_xdp.h`). The packets counted here never reach a
/// worker thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SocketTotals {
    /// The number of packets dropped because the fill ring was empty, or because the packet did not
    /// fit in a UMEM frame.
    pub rx_dropped: u64,
    /// Packets dropped because the RX ring was full.
    pub rx_ring_full: u64,
    /// Number of times that the kernel found the fill ring empty.
    pub fill_ring_empty: u64,
    /// Descriptors that the kernel rejected as invalid. Non-zero only if there is a bug.
    pub invalid_descriptors: u64,
}

/// A snapshot of one worker's counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WorkerTotals {
    /// Iterations of the worker loop. Each iteration visits every queue.
    pub turns: u64,
    /// Number of times that the worker slept because it was idle.
    pub waits: u64,
    /// The number of packets received on all interfaces.
    pub rx_packets: u64,
    /// The number of packets sent on all interfaces.
    pub tx_packets: u64,
    /// Packets handed off to other workers for transmission.
    pub handed_over: u64,
    /// The number of packets that other workers handed to this worker for transmission. It includes
    /// packets that this worker then dropped.
    pub taken_over: u64,
    /// Total number of frames in the worker's UMEM.
    pub frames: u64,
    /// Frames in the free pool.
    pub free_frames: u64,
    /// The number of UMEM frames that are in fill rings or are being transmitted. When no packet is
    /// in flight, this number plus the number of free frames equals the total in `frames`.
    pub ring_frames: u64,
    /// Partial transport checksums that the worker completed.
    pub checksums_finished: u64,
    /// Packets that missed the flow cache and ran through all forwarding stages.
    pub staged: u64,
    /// Number of times that a fill ring was not fully refilled because the free pool was empty.
    pub short_fills: u64,
    /// Number of times that packets waited too long, so that all flows moved to the fast path.
    pub stalls: u64,
    /// Whether the flows are still on the fast path after a stall.
    pub is_held_down: bool,
    /// Number of times that a queue was full, so that its flows moved to the fast path.
    pub overflows: u64,
    /// ICMP errors generated.
    pub icmp_errors: u64,
    /// ICMP errors that were not sent, either because of the rate limit or because the offending
    /// packet must not trigger an ICMP error.
    pub icmp_errors_suppressed: u64,
}

impl InterfaceTotals {
    /// Returns the increase since the `base` snapshot.
    pub(crate) fn since(mut self, base: &Self) -> Self {
        self.rx_packets -= base.rx_packets;
        self.rx_bytes -= base.rx_bytes;
        self.tx_packets -= base.tx_packets;
        self.tx_bytes -= base.tx_bytes;
        self.originated -= base.originated;
        subtract(&mut self.punts, &base.punts);
        subtract(&mut self.drops, &base.drops);
        self
    }

    /// Adds the counters of another interface, `other`, to the counters in `self`.
    pub fn accumulate(&mut self, other: &Self) {
        self.rx_packets += other.rx_packets;
        self.rx_bytes += other.rx_bytes;
        self.tx_packets += other.tx_packets;
        self.tx_bytes += other.tx_bytes;
        self.originated += other.originated;
        for (mine, others) in [
            (&mut self.punts, &other.punts),
            (&mut self.drops, &other.drops),
        ] {
            for &(reason, n) in others {
                match mine.iter_mut().find(|(r, _)| *r == reason) {
                    Some((_, sum)) => *sum += n,
                    None => mine.push((reason, n)),
                }
            }
        }
    }
}

/// Subtracts the per-reason counts in `base` from those in `from`, and removes the entries that
/// become zero. Counters only grow, so the subtraction cannot underflow.
fn subtract(from: &mut Vec<(DropReason, u64)>, base: &[(DropReason, u64)]) {
    for (reason, n) in from.iter_mut() {
        let before = base.iter().find(|(r, _)| r == reason);
        *n -= before.map_or(0, |(_, n)| *n);
    }
    from.retain(|&(_, n)| n > 0);
}

pub(crate) fn interface_totals<'a>(
    workers: impl Iterator<Item = &'a WorkerCounters>,
    interface: usize,
) -> InterfaceTotals {
    let mut totals = InterfaceTotals::default();
    let mut punts = [0u64; DropReason::COUNT];
    let mut drops = [0u64; DropReason::COUNT];
    for counters in workers.filter_map(|w| w.interfaces.get(interface)) {
        totals.rx_packets += counters.rx_packets.get();
        totals.rx_bytes += counters.rx_bytes.get();
        totals.tx_packets += counters.tx_packets.get();
        totals.tx_bytes += counters.tx_bytes.get();
        totals.originated += counters.originated.get();
        totals.receive_frames += counters.receive_frames.get();
        add(&mut punts, &counters.punts);
        add(&mut drops, &counters.drops);
    }
    totals.punts = by_reason(punts);
    totals.drops = by_reason(drops);
    totals
}

fn add(sums: &mut [u64], counters: &[Counter]) {
    for (sum, counter) in sums.iter_mut().zip(counters) {
        *sum += counter.get();
    }
}

fn by_reason(counts: [u64; DropReason::COUNT]) -> Vec<(DropReason, u64)> {
    let named = DropReason::ALL.iter().copied().zip(counts);
    named.filter(|&(_, n)| n > 0).collect()
}

pub(crate) fn worker_totals(w: &WorkerCounters) -> WorkerTotals {
    WorkerTotals {
        turns: w.turns.get(),
        waits: w.waits.get(),
        rx_packets: w.interfaces.iter().map(|p| p.rx_packets.get()).sum(),
        tx_packets: w.interfaces.iter().map(|p| p.tx_packets.get()).sum(),
        handed_over: w.handed_over.get(),
        taken_over: w.taken_over.get(),
        frames: w.frames.get(),
        free_frames: w.free_frames.get(),
        ring_frames: w.ring_frames.get(),
        checksums_finished: w.checksums_finished.get(),
        staged: w.staged.get(),
        short_fills: w.short_fills.get(),
        stalls: w.stalls.get(),
        is_held_down: w.is_held_down.get() != 0,
        overflows: w.overflows.get(),
        icmp_errors: w.icmp_errors.get(),
        icmp_errors_suppressed: w.icmp_errors_suppressed.get(),
    }
}
