//! A worker's packet I/O: its frame pool, and its RX and TX queues.

mod backlog;
mod links;
mod memif;
mod multi_buffer;
mod pool;
mod private_umem;
mod receive;
mod send;

use std::collections::VecDeque;
use std::sync::Arc;

use viaduct_fib::{Fib, InterfaceId};

use self::pool::FramePool;
pub(crate) use self::private_umem::PrivateUmem;
use super::handoff::Handoff;
use super::{BATCH, WorkerShared};
use crate::bpf::QueueCredit;
use crate::counters::InterfaceCounters;
use crate::memif::MemifSender;
use crate::tick::Tick;
use crate::xsk::{FillDepth, FrameArena, FrameId, LoanBudget, UmemPacket, Xsk};

/// The AF_XDP sockets that one worker owns on one interface. The set can be empty if the interface
/// has fewer queues than there are workers.
#[derive(Debug)]
pub(crate) struct InterfaceQueues {
    pub(crate) interface: InterfaceId,
    pub(crate) queues: Vec<Xsk>,
    /// For each queue, the controller that decides how many frames to keep in the queue's fill
    /// ring.
    pub(crate) depths: Vec<FillDepth>,
    /// For each queue, the frames that XDP may still send to it.
    pub(crate) credits: Vec<QueueCredit>,
    /// For each queue, its UMEM if that is not the worker's.
    pub(crate) private: Vec<Option<PrivateUmem>>,
    /// Number of queues that can transmit. They come first in `queues`. Without any, the worker
    /// transmits through its upcall veth.
    pub(crate) senders: usize,
}

impl InterfaceQueues {
    /// Creates the empty queue set for an interface that is attached at the tc hook, and therefore
    /// has no AF_XDP sockets of its own.
    pub(crate) const fn via_upcall(interface: InterfaceId) -> Self {
        Self {
            interface,
            queues: Vec::new(),
            depths: Vec::new(),
            credits: Vec::new(),
            private: Vec::new(),
            senders: 0,
        }
    }

    /// Returns the sockets on the worker's own UMEM.
    fn shared_sockets(&mut self) -> impl Iterator<Item = &mut Xsk> {
        let queues = self.queues.iter_mut().zip(&self.private);
        queues.filter_map(|(xsk, private)| private.is_none().then_some(xsk))
    }
}

/// A summary of the batch just received from a queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchSummary {
    pub(super) any: bool,
    /// Whether the queue was emptied.
    pub(super) drained: bool,
}

/// The reason why the worker has a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Steering {
    /// The fast path cannot forward it, or the worker has admitted it already.
    Plain,
    /// The fast path has allowed it, but it must not overtake its flow's queued packets.
    Follower,
    /// It needs a lease, and is not counted yet.
    Leased,
}

/// A received packet, with the interface and the queue on which it arrived.
#[derive(Debug)]
pub(super) struct ReceivedPacket {
    pub(super) packet: UmemPacket,
    pub(super) ingress: InterfaceId,
    /// The queue's index among this worker's queues on the receiving interface.
    pub(super) queue: usize,
    pub(super) steering: Steering,
}

/// One worker's frames, sockets and counters.
pub(super) struct WorkerIo {
    pub(super) shared: Arc<WorkerShared>,
    area: FrameArena,
    pool: FramePool,
    /// A removed interface that had zero-copy sockets. The driver releases a queue some time after
    /// its socket closes, and the NIC may write to the interface's frames until then. They are
    /// reclaimed when the interface is added again, because a new socket can bind only to a
    /// released queue.
    quarantined: Option<InterfaceId>,
    links: Vec<Box<InterfaceQueues>>,
    /// Maps an interface ID to its index in `links`.
    link_indexes: Vec<Option<usize>>,
    /// The interface ID that stands for the upcall veth, which passes packets between the tc
    /// programs and this worker. This ID is higher than the ID of any other interface.
    upcall_interface: InterfaceId,
    loans: LoanBudget,
    handoff: Handoff,
    /// Whether each pod has an ingress limit, by interface ID. Its packets must then pass its
    /// veth's qdisc, even on their way to a memif client.
    ingress_limits: Vec<bool>,
    /// The start time of the current iteration of the worker's loop.
    now: Tick,
    /// Whether all sockets are in the epoll set.
    watching: bool,
    /// The number of TX queues that were empty until the current batch of packets added to them.
    /// Flushing each of these queues costs a system call.
    destinations: usize,
    /// The followers from the upcall veth, and whether each has to be reported as sent.
    pub(super) followers: VecDeque<(ReceivedPacket, bool)>,
    /// Whether followers are being sent. They reach a memif client by the path of fragments.
    pub(super) sends_followers: bool,
    /// The rings to the memif clients by interface ID, the IDs in use, and a count of their
    /// packets.
    memif: Vec<Option<Box<MemifSender>>>,
    memif_ids: Vec<InterfaceId>,
    memif_packets: u32,
}

impl WorkerIo {
    pub(super) fn new(
        shared: Arc<WorkerShared>,
        mut area: FrameArena,
        free: Vec<FrameId>,
        interfaces: usize,
        upcall_interface: InterfaceId,
        handoff: Handoff,
    ) -> Self {
        shared.counters.frames.set(area.frames().into());
        Self {
            shared,
            pool: FramePool::new(&mut area, free),
            area,
            quarantined: None,
            links: Vec::with_capacity(interfaces),
            link_indexes: vec![None; interfaces],
            upcall_interface,
            loans: LoanBudget::new(),
            handoff,
            ingress_limits: vec![false; interfaces],
            now: Tick(0),
            watching: false,
            destinations: 0,
            followers: VecDeque::with_capacity(BATCH),
            sends_followers: false,
            memif: (0..interfaces).map(|_| None).collect(),
            memif_ids: Vec::with_capacity(interfaces),
            memif_packets: 0,
        }
    }

    /// Records the start time of a new iteration of the worker's loop.
    pub(super) fn begin(&mut self, now: Tick) {
        self.now = now;
    }

    /// Reads from the FIB which of this worker's interfaces have an ingress limit.
    pub(super) fn load_limits(&mut self, table: &Fib) {
        for link in &self.links {
            if let Some(is_limited) = self.ingress_limits.get_mut(usize::from(link.interface.0)) {
                *is_limited = table
                    .interface(link.interface)
                    .is_some_and(|interface| interface.limits.to_pod);
            }
        }
    }

    /// Returns the start time of the current iteration of the worker's loop.
    pub(super) fn now(&self) -> Tick {
        self.now
    }

    /// Returns the total number of packets received on the queues that the worker currently owns,
    /// modulo 2^32.
    pub(super) fn rx_count(&self) -> u32 {
        let queues = self.links.iter().flat_map(|link| &link.queues);
        queues.fold(self.memif_packets, |sum, xsk| {
            sum.wrapping_add(xsk.rx_count())
        })
    }

    /// Returns the ID of the interface at index `link` in this worker's list of interfaces.
    pub(super) fn interface(&self, link: usize) -> Option<InterfaceId> {
        self.links.get(link).map(|l| l.interface)
    }

    pub(super) fn link_count(&self) -> usize {
        self.links.len()
    }

    /// Returns whether the interface at index `link` in this worker's list is the upcall veth,
    /// which connects the tc programs to this worker.
    pub(super) fn is_upcall(&self, link: usize) -> bool {
        self.interface(link) == Some(self.upcall_interface)
    }

    /// Returns whether the interface at index `link` in this worker's list is the underlay
    /// interface.
    #[inline]
    pub(super) fn is_underlay(&self, link: usize) -> bool {
        self.interface(link) == Some(InterfaceId::UNDERLAY)
    }

    /// Returns the index in `self.links` of the AF_XDP queues that receive the packets of the
    /// interface `interface`. These are either the interface's own queues, or the queues of the
    /// upcall veth, which connects the tc programs to this worker.
    #[inline]
    pub(super) fn io_link_index(&self, interface: InterfaceId) -> Option<usize> {
        let index = self.link_index(interface)?;
        if self.links.get(index).is_some_and(|link| link.senders == 0) {
            return self.link_index(self.upcall_interface);
        }
        Some(index)
    }

    /// Returns the index of the interface `interface` in `links`, this worker's list of interfaces.
    pub(super) fn link_index(&self, interface: InterfaceId) -> Option<usize> {
        self.link_indexes
            .get(usize::from(interface.0))
            .copied()
            .flatten()
    }

    pub(super) fn queue_count(&self, link: usize) -> usize {
        self.links.get(link).map_or(0, |l| l.queues.len())
    }

    pub(super) fn counters(&self, interface: InterfaceId) -> Option<&InterfaceCounters> {
        self.shared
            .counters
            .interfaces
            .get(usize::from(interface.0))
    }
}
