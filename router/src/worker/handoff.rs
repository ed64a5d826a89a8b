//! Hands off packets for a memif client to another worker, which has the ring of their flow.
//!
//! A frame cannot move between workers, because each worker's sockets use only its own UMEM. The
//! packet is copied into a preallocated buffer, and the other worker copies it into one of its
//! frames. The buffer then returns to its owner.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};

use crossbeam::queue::ArrayQueue;
use viaduct_fib::InterfaceId;

use crate::counters::WorkerCounters;
use crate::drop_reason::DropReason;
use crate::frame::{FRAME_SIZE, JUMBO_BUFFER_SIZE};
use crate::sys::Sleeper;

/// The number of frame-sized buffers that each worker has for handing packets to other workers.
const BUFFERS: usize = 1024;
/// A worker has one jumbo buffer for this many frame-sized ones.
const BUFFERS_PER_JUMBO: usize = 8;
/// The number of sending workers for which a mailbox is sized. A mailbox is the queue on which a
/// worker receives packets from other workers. It can hold all the packet buffers of this many
/// senders at once.
const SENDERS: usize = 4;

/// A copy of a packet that another worker is to transmit.
#[derive(Debug)]
pub(crate) struct HandoffPacket {
    buffer: Box<[u8]>,
    len: usize,
    /// `None` for a frame from a client's ordinary path, which is already counted as delivered.
    pub(super) ingress: Option<InterfaceId>,
    pub(super) egress: InterfaceId,
    /// Index of the worker that owns the buffer.
    owner: usize,
}

impl HandoffPacket {
    pub(super) fn packet(&self) -> &[u8] {
        self.buffer.get(..self.len).unwrap_or_default()
    }
}

/// A worker's queue of packets received from other workers, and the pool of buffers that the worker
/// uses to send packets to other workers.
#[derive(Debug)]
pub(crate) struct Mailbox {
    /// The packets that other workers have handed to this worker. All senders share one queue, so
    /// polling stays cheap however many workers there are.
    arrived: ArrayQueue<HandoffPacket>,
    /// The free buffers that this worker uses to hand packets to other workers. The receiving
    /// worker returns each buffer to this queue after it has processed the packet.
    buffers: ArrayQueue<Box<[u8]>>,
    /// Like `buffers`, for packets that exceed a frame.
    jumbo_buffers: ArrayQueue<Box<[u8]>>,
    /// Whether the worker is asleep or about to sleep.
    asleep: AtomicBool,
    sleeper: Arc<Sleeper>,
}

impl Mailbox {
    fn new(buffers: usize, capacity: usize) -> io::Result<Self> {
        // `ArrayQueue` needs a capacity of at least one.
        let pool = |count: usize, bytes: u32| {
            let pool = ArrayQueue::new(count.max(1));
            for _ in 0..count {
                let _ = pool.push(vec![0; bytes as usize].into_boxed_slice());
            }
            pool
        };
        Ok(Self {
            arrived: ArrayQueue::new(capacity.max(1)),
            buffers: pool(buffers, FRAME_SIZE),
            jumbo_buffers: pool(buffers.div_ceil(BUFFERS_PER_JUMBO), JUMBO_BUFFER_SIZE),
            asleep: AtomicBool::new(false),
            sleeper: Arc::new(Sleeper::new()?),
        })
    }

    /// Returns the pool whose buffers suit a packet of `len` bytes.
    const fn pool(&self, len: usize) -> &ArrayQueue<Box<[u8]>> {
        if len <= FRAME_SIZE as usize {
            &self.buffers
        } else {
            &self.jumbo_buffers
        }
    }

    pub(crate) fn sleeper(&self) -> Arc<Sleeper> {
        Arc::clone(&self.sleeper)
    }

    /// Puts a buffer back into this worker's pool. The pool always has room, because it is sized
    /// for all of the worker's buffers.
    fn return_buffer(&self, buffer: Box<[u8]>) {
        let _ = self.pool(buffer.len()).push(buffer);
    }

    /// Wakes the worker if it is asleep. If several threads call this concurrently, only one of
    /// them makes the system call.
    fn wake(&self) {
        if self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::Relaxed) {
            self.sleeper.wake();
        }
    }

    /// Counts the packets left in the mailbox as dropped. Call this after all workers have exited.
    pub(crate) fn abandon(&self, counters: &WorkerCounters) {
        while let Some(handed) = self.arrived.pop() {
            let Some(ingress) = handed.ingress else {
                continue;
            };
            counters.taken_over.add(1);
            if let Some(interface) = counters.interfaces.get(usize::from(ingress.0)) {
                interface.drop(DropReason::UnknownInterface);
            }
        }
    }
}

/// Creates one mailbox (a queue for packets from other workers) for each worker.
pub(crate) fn mailboxes(workers: usize) -> io::Result<Arc<[Mailbox]>> {
    let others = workers.saturating_sub(1);
    let buffers = if others == 0 { 0 } else { BUFFERS };
    let capacity = others.min(SENDERS).saturating_mul(BUFFERS);
    (0..workers)
        .map(|_| Mailbox::new(buffers, capacity))
        .collect()
}

/// A handle through which one worker sends packets to other workers and receives packets from them.
pub(super) struct Handoff {
    mailboxes: Arc<[Mailbox]>,
    own: usize,
    /// A bitmask of the workers that this worker still has to wake because it has handed packets to
    /// them. The mask is wide enough because there are at most 64 workers.
    pending_wakeups: u64,
}

impl Handoff {
    pub(super) fn new(mailboxes: Arc<[Mailbox]>, own: usize) -> Self {
        Self {
            mailboxes,
            own,
            pending_wakeups: 0,
        }
    }

    fn own(&self) -> Option<&Mailbox> {
        self.mailboxes.get(self.own)
    }

    /// Queues a copy of a packet for worker `to`. Call [`wake`](Self::wake) afterwards. Returns
    /// `false` if no buffer is free or the receiver's mailbox is full.
    pub(super) fn send(
        &mut self,
        to: usize,
        packet: &[u8],
        ingress: Option<InterfaceId>,
        egress: InterfaceId,
    ) -> bool {
        let (Some(own), Some(other)) = (self.own(), self.mailboxes.get(to)) else {
            return false;
        };
        let Some(mut buffer) = own.pool(packet.len()).pop() else {
            return false;
        };
        let Some(room) = buffer.get_mut(..packet.len()) else {
            // Unreachable in practice, because no packet exceeds a jumbo buffer.
            own.return_buffer(buffer);
            return false;
        };
        room.copy_from_slice(packet);
        let handed = HandoffPacket {
            buffer,
            len: packet.len(),
            ingress,
            egress,
            owner: self.own,
        };
        if let Err(handed) = other.arrived.push(handed) {
            own.return_buffer(handed.buffer);
            return false;
        }
        self.pending_wakeups |= bit(to);
        true
    }

    /// Wakes the sleeping workers that were sent packets since the last call.
    pub(super) fn wake(&mut self) {
        if self.pending_wakeups == 0 {
            return;
        }
        // Pairs with the fence in `prepare_sleep`: either this thread sees the receiver asleep, or
        // the receiver sees the packet.
        fence(Ordering::SeqCst);
        for mailbox in workers(self.pending_wakeups).filter_map(|to| self.mailboxes.get(to)) {
            mailbox.wake();
        }
        self.pending_wakeups = 0;
    }

    /// Returns the number of packets in this worker's mailbox.
    pub(super) fn arrived(&self) -> usize {
        self.own().map_or(0, |own| own.arrived.len())
    }

    /// Takes the next packet that another worker has sent to this worker. The caller must pass the
    /// packet to [`recycle`](Self::recycle) afterwards.
    pub(super) fn take(&self) -> Option<HandoffPacket> {
        self.own()?.arrived.pop()
    }

    /// Returns a packet's buffer to the worker that owns it.
    pub(super) fn recycle(&self, handed: HandoffPacket) {
        if let Some(mailbox) = self.mailboxes.get(handed.owner) {
            mailbox.return_buffer(handed.buffer);
        }
    }

    /// Marks this worker as asleep. Returns `false` if a packet is waiting, in which case the
    /// worker must not sleep.
    pub(super) fn prepare_sleep(&self) -> bool {
        let Some(own) = self.own() else {
            return true;
        };
        own.asleep.store(true, Ordering::Relaxed);
        // Pairs with the fence in `wake`.
        fence(Ordering::SeqCst);
        let empty = own.arrived.is_empty();
        if !empty {
            self.mark_awake();
        }
        empty
    }

    /// Marks this worker as awake, so that other workers do not try to wake it when they send
    /// packets.
    pub(super) fn mark_awake(&self) {
        if let Some(own) = self.own() {
            own.asleep.store(false, Ordering::Relaxed);
        }
    }
}

/// Returns the bitmask that contains only `worker`.
fn bit(worker: usize) -> u64 {
    u32::try_from(worker)
        .ok()
        .and_then(|n| 1u64.checked_shl(n))
        .unwrap_or(0)
}

/// Iterates over the worker indexes in a bitmask.
fn workers(mut set: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let first = set.trailing_zeros();
        // Clear the lowest set bit, or stop if the mask is empty.
        set &= set.checked_sub(1)?;
        usize::try_from(first).ok()
    })
}

#[cfg(test)]
#[allow(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::expect_used,
    reason = "a test may fail"
)]
mod tests {
    use std::thread;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::counters::interface_totals;

    const BYTES: usize = JUMBO_BUFFER_SIZE as usize;
    const POD: InterfaceId = InterfaceId(3);

    fn pair(buffers: usize, room: usize) -> (Handoff, Handoff, Arc<[Mailbox]>) {
        let mailbox = || Mailbox::new(buffers, room).expect("a mailbox");
        let all: Arc<[Mailbox]> = [mailbox(), mailbox()].into();
        let end = |own| Handoff::new(Arc::clone(&all), own);
        (end(0), end(1), all)
    }

    fn give(from: &mut Handoff, to: usize, packet: &[u8]) -> bool {
        from.send(to, packet, Some(POD), InterfaceId::UNDERLAY)
    }

    fn empty_buffers(all: &[Mailbox], worker: usize) -> usize {
        all[worker].buffers.len()
    }

    #[test]
    fn packets_arrive_in_order_and_buffers_come_back() {
        let (mut a, b, all) = pair(4, 4);
        for round in 0..10u8 {
            for n in 0..4u8 {
                assert!(give(&mut a, 1, &[round, n, 7]));
            }
            assert_eq!((b.arrived(), empty_buffers(&all, 0)), (4, 0));
            for n in 0..4u8 {
                let handed = b.take().expect("a packet");
                assert_eq!(handed.packet(), [round, n, 7]);
                assert_eq!(
                    (handed.ingress, handed.egress),
                    (Some(POD), InterfaceId::UNDERLAY)
                );
                b.recycle(handed);
            }
            assert!(b.take().is_none());
            assert_eq!((empty_buffers(&all, 0), empty_buffers(&all, 1)), (4, 4));
        }
    }

    #[test]
    fn failed_send_leaks_no_buffer() {
        let (mut a, b, all) = pair(2, 4);
        assert!(give(&mut a, 1, &[1]) && give(&mut a, 1, &[2]));
        assert!(!give(&mut a, 1, &[3]), "both buffers are under way");
        b.recycle(b.take().expect("a packet"));
        assert!(give(&mut a, 1, &[4]), "one came back");

        let (mut a, b, all_2) = pair(4, 1);
        assert!(give(&mut a, 1, &[1]));
        assert!(!give(&mut a, 1, &[2]), "no room there");
        assert!(!give(&mut a, 9, &[3]), "there is no such worker");
        assert!(!give(&mut a, 1, &[0; BYTES + 1]), "longer than a buffer");
        assert_eq!((empty_buffers(&all, 0), empty_buffers(&all_2, 0)), (0, 3));
        b.recycle(b.take().expect("a packet"));
        assert!(give(&mut a, 1, &[0; BYTES]), "as long as a buffer");
    }

    #[test]
    fn greedy_sender_does_not_starve_others() {
        let all = mailboxes(3).expect("mailboxes");
        let mut ends = (0..3).map(|own| Handoff::new(Arc::clone(&all), own));
        let (mut a, mut b) = (ends.next().expect("one"), ends.next().expect("two"));
        let mut given = 0;
        while give(&mut a, 2, &[1]) {
            given += 1;
        }
        assert_eq!(given, BUFFERS);
        assert!(give(&mut b, 2, &[2]));
    }

    #[test]
    fn wakes_only_sleepers_and_never_sleeps_with_packets_queued() {
        let (mut a, b, all) = pair(4, 4);
        assert!(b.prepare_sleep(), "nothing has arrived");
        assert!(give(&mut a, 1, &[1]));
        a.wake();
        assert!(!all[1].asleep.load(Ordering::Relaxed), "it was woken");
        // The wake-up is latched, so this returns immediately.
        let begin = Instant::now();
        all[1].sleeper.wait(10_000);
        assert!(begin.elapsed() < Duration::from_secs(5));
        assert!(!b.prepare_sleep(), "a packet has arrived");
        assert!(give(&mut a, 1, &[2]));
        a.wake();
        let begin = Instant::now();
        all[1].sleeper.wait(50);
        assert!(
            begin.elapsed() >= Duration::from_millis(40),
            "a worker that is awake is not woken"
        );
    }

    /// Checks that no wake-up is lost between two threads. A lost wake-up appears as a timeout. A
    /// scheduling stall also causes a timeout, so the test tolerates a few timeouts.
    #[test]
    fn no_wakeup_is_lost_between_two_threads() {
        const PACKETS: u32 = 20_000;
        let (mut a, b, all) = pair(8, 8);
        let sleeper = all[1].sleeper();
        let receiver = thread::spawn(move || {
            let (mut next, mut timeouts) = (0u32, 0u32);
            while next < PACKETS {
                while let Some(handed) = b.take() {
                    assert_eq!(handed.packet(), next.to_ne_bytes());
                    b.recycle(handed);
                    next += 1;
                }
                if next < PACKETS && b.prepare_sleep() {
                    let begin = Instant::now();
                    sleeper.wait(1000);
                    timeouts += u32::from(begin.elapsed() >= Duration::from_secs(1));
                    b.mark_awake();
                }
            }
            timeouts
        });
        for n in 0..PACKETS {
            while !give(&mut a, 1, &n.to_ne_bytes()) {
                thread::yield_now();
            }
            a.wake();
            if n % 7 == 0 {
                thread::yield_now();
            }
        }
        let timeouts = receiver.join().expect("the receiver ends");
        assert_eq!(empty_buffers(&all, 0), 8);
        assert!(timeouts < 10, "{timeouts} wake-ups lost");
    }

    #[test]
    fn abandoned_packets_count_as_drops_on_their_ingress_interface() {
        let (mut a, _b, all) = pair(4, 4);
        assert!(give(&mut a, 1, &[1]) && give(&mut a, 1, &[2]));
        let counters = WorkerCounters::new(4);
        all[1].abandon(&counters);
        let pod = interface_totals(std::iter::once(&counters), usize::from(POD.0));
        assert_eq!(pod.drops, [(DropReason::UnknownInterface, 2)]);
    }

    #[test]
    fn worker_bitmask_round_trips() {
        let set = bit(0) | bit(5) | bit(63) | bit(64);
        assert_eq!(workers(set).collect::<Vec<_>>(), [0, 5, 63]);
        assert_eq!(workers(0).count(), 0);
    }
}
