//! The worker thread, which polls its AF_XDP queues and forwards their packets.
#![deny(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic
)]

mod backpressure;
mod batch;
pub(crate) mod drop_samples;
mod exceptions;
mod followers;
mod handoff;
mod handoff_bench;
mod hold_down;
mod idle;
mod io;
mod memif;
mod memif_staging;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crossbeam::queue::ArrayQueue;
use viaduct_fib::{FibReader, InterfaceId};

use self::backpressure::Backpressure;
use self::batch::BatchContext;
use self::drop_samples::DropSampleQueue;
use self::exceptions::ExceptionQueue;
use self::handoff::Handoff;
pub(crate) use self::handoff::{Mailbox, mailboxes};
pub use self::handoff_bench::HandoffPair;
use self::idle::{IdleAction, IdlePolicy};
use self::io::{BatchSummary, ReceivedPacket, WorkerIo};
pub(crate) use self::io::{InterfaceQueues, PrivateUmem};
use self::memif::{MemifLinks, drain_taps};
use crate::bpf::WorkerHeartbeat;
use crate::counters::WorkerCounters;
use crate::forward::{Prefetched, WorkerState};
use crate::leases::Leases;
use crate::memif::LinkInbox;
use crate::sys::{self, Sleeper};
use crate::tick::Tick;
use crate::tun::Tun;
use crate::xsk::{FrameArena, FrameId};

/// Maximum number of packets received from one queue before moving to the next.
const BATCH: usize = 64;
/// The maximum batch size for packets from the underlay that are forwarded to many different
/// queues. Each egress queue needs one system call per batch, and that call costs more than
/// forwarding does. Larger batches spread this cost over more packets.
const MAX_FANOUT_BATCH: usize = 512;
/// Number of flow lookups prefetched together. This is about as many cache misses as a CPU core can
/// have outstanding.
const PREFETCH_BATCH: usize = 16;
/// The maximum number of exceptions (packets deferred until after the hot loop) that a worker
/// accepts from one queue per iteration. The limit for all queues together is [`BATCH`].
const MAX_EXCEPTIONS: usize = 16;
/// The maximum number of batches processed when draining a queue. This is more than enough to empty
/// a full ring.
const MAX_DRAIN: usize = 64;
/// The number of worker loop iterations between updates of the gauges that count UMEM frames.
/// Updates are infrequent because each update reads every AF_XDP ring.
const REPORT_TURNS: u32 = 1024;
/// The longest time that a worker sleeps. The sleep is limited because the control thread stops
/// sending to a worker whose last heartbeat is two seconds old.
const MAX_SLEEP: Duration = Duration::from_millis(250);

/// A request from the control plane to a worker. Packets from other workers use a separate
/// [`Mailbox`], because they are frequent and need no reply.
#[derive(Debug)]
pub(crate) enum WorkerRequest {
    /// Add an interface. If the worker has it already, it returns the old queues.
    Add(Box<InterfaceQueues>),
    Remove(InterfaceId),
    /// Reclaim the frames of a removed interface, whose sockets are now closed.
    Reclaim(InterfaceId),
    /// Panic on purpose, for tests.
    #[cfg(debug_assertions)]
    Panic,
}

/// A worker's reply to a control plane request. Replies are sent in request order.
#[derive(Debug)]
pub(crate) enum WorkerReply {
    Added,
    Removed(Option<Box<InterfaceQueues>>),
    Reclaimed,
}

/// The state shared between the control plane and one worker thread.
#[derive(Debug)]
pub(crate) struct WorkerShared {
    /// The queue of requests from the control plane. Each request has a sequence number, which the
    /// worker repeats in its reply.
    pub(crate) inbox: ArrayQueue<(u64, WorkerRequest)>,
    pub(crate) outbox: ArrayQueue<(u64, WorkerReply)>,
    pub(crate) counters: WorkerCounters,
    pub(crate) sleeper: Arc<Sleeper>,
    pub(crate) stop: AtomicBool,
    /// The panic message, if the worker has panicked.
    pub(crate) panic: OnceLock<String>,
    pub(crate) drops: DropSampleQueue,
    /// The table for the steered packets, until the worker takes it.
    pub(crate) leases: ArrayQueue<Leases>,
    /// `None` if memif is off.
    pub(crate) memif: Option<Arc<LinkInbox>>,
}

pub(crate) struct Worker {
    io: WorkerIo,
    memif: Option<MemifLinks>,
    /// `None` until an interface can steer packets.
    leases: Option<Leases>,
    reader: FibReader,
    exceptions: ExceptionQueue,
    state: WorkerState,
    /// Scratch space for received packets and their prefetched flow lookups. It is empty between
    /// batches.
    ahead: Vec<(ReceivedPacket, Prefetched)>,
    heartbeat: WorkerHeartbeat,
    heartbeat_timeout: Duration,
    backpressure: Backpressure,
    idle_policy: IdlePolicy,
    /// The index of the interface that is served first in an iteration of the worker's loop. The
    /// index rotates through the interfaces.
    first: usize,
    /// The epoch (version number) of the FIB from which the pods' limits were last loaded.
    epoch: u64,
}

/// Returns the ID of the upcall veth, through which the tc programs pass packets to a worker.
/// That veth has the highest interface ID. `interfaces` is the total number of interface IDs.
pub(crate) fn upcall_interface_id(interfaces: usize) -> InterfaceId {
    InterfaceId(u16::try_from(interfaces.saturating_sub(1)).unwrap_or(u16::MAX))
}

pub(crate) struct WorkerParts {
    pub(crate) index: usize,
    pub(crate) shared: Arc<WorkerShared>,
    /// The mailboxes of all workers.
    pub(crate) mailboxes: Arc<[Mailbox]>,
    pub(crate) reader: FibReader,
    pub(crate) area: FrameArena,
    pub(crate) frames: Vec<FrameId>,
    /// Number of interface IDs, including the upcall veth's.
    pub(crate) interfaces: usize,
    /// Capacity of the flow cache.
    pub(crate) flows: usize,
    pub(crate) tun: Arc<Tun>,
    pub(crate) heartbeat: WorkerHeartbeat,
    pub(crate) adaptive: bool,
    /// How long the worker sleeps between batches at high packet rates, so that packets accumulate.
    /// Applies only to adaptive workers, which do not busy-poll.
    pub(crate) batch_delay: Duration,
    pub(crate) heartbeat_timeout: Duration,
}

impl Worker {
    pub(crate) fn new(parts: WorkerParts) -> Self {
        let handoff = Handoff::new(parts.mailboxes, parts.index);
        Self {
            memif: parts.shared.memif.clone().map(MemifLinks::new),
            leases: None,
            io: WorkerIo::new(
                parts.shared,
                parts.area,
                parts.frames,
                parts.interfaces,
                upcall_interface_id(parts.interfaces),
                handoff,
            ),
            epoch: u64::MAX,
            reader: parts.reader,
            exceptions: ExceptionQueue::new(parts.interfaces, parts.tun, parts.index),
            state: WorkerState::new(parts.flows),
            ahead: Vec::with_capacity(PREFETCH_BATCH),
            heartbeat: parts.heartbeat,
            heartbeat_timeout: parts.heartbeat_timeout,
            backpressure: Backpressure::new(parts.heartbeat_timeout),
            idle_policy: IdlePolicy::new(parts.adaptive, parts.batch_delay),
            first: 0,
        }
    }

    /// Runs the worker loop until [`WorkerShared::stop`] is set, then closes all sockets.
    pub(crate) fn run(mut self) {
        let mut turns = 0u32;
        // Write at least four heartbeats per timeout.
        let sleep = self.heartbeat_timeout.checked_div(4).unwrap_or_default();
        let sleep = sleep.min(MAX_SLEEP);
        let sleep = i32::try_from(sleep.as_millis()).unwrap_or(i32::MAX);
        sys::minimize_timer_slack();
        self.heartbeat.bind_to_thread();
        while !self.io.shared.stop.load(Ordering::Relaxed) {
            let packets = self.poll_once();
            turns = turns.wrapping_add(1);
            if turns.is_multiple_of(REPORT_TURNS) {
                self.publish_counters();
            }
            match self
                .idle_policy
                .next_action(packets, self.io.now(), || self.io.rx_count())
            {
                IdleAction::Poll => {}
                IdleAction::Nap(time) => sys::short_sleep(time),
                IdleAction::Sleep => {
                    self.publish_counters();
                    // Packets queued for a busy device need a prompt retry.
                    let sleep = if self.io.has_pending_tx() { 1 } else { sleep };
                    self.io.sleep(
                        self.memif
                            .as_mut()
                            .map_or(sleep, |it| it.prepare_sleep(sleep)),
                    );
                }
            }
            if self.idle_policy.is_busy() {
                self.io.unwatch();
                if let Some(memif) = &mut self.memif {
                    memif.set_interrupts(false);
                }
            }
        }
    }

    /// Runs one iteration over all queues. Returns the number of packets received. Messages and
    /// hand-offs count as a whole batch.
    fn poll_once(&mut self) -> usize {
        let tick = sys::now();
        self.io.begin(tick);
        self.check_backpressure(tick);
        self.heartbeat.record(tick);
        self.io.shared.counters.turns.add(1);
        if self.leases.is_none() {
            self.leases = self.io.shared.leases.pop();
        }
        let mut worked = self.handle_messages(tick);
        worked |= self.leases.as_mut().is_some_and(|it| it.sweep(tick));
        self.refresh_limits();
        let from_memif = self.serve_memif(tick);
        worked |= self.io.receive_handoffs();
        let mut packets = if worked { BATCH } else { from_memif };
        let links = self.io.link_count();
        // Rotate the starting interface, so that scarce frames and exception slots are shared
        // fairly.
        self.first = self.first.wrapping_add(1);
        for n in 0..links {
            let link = self.first.wrapping_add(n).checked_rem(links).unwrap_or(0);
            for queue in 0..self.io.queue_count(link) {
                packets = packets.saturating_add(self.serve(link, queue, tick));
            }
        }
        self.process_exceptions(tick);
        packets.max(self.io.flush().into())
    }

    /// Processes the packets that were deferred until after the hot loop: exceptions, and packets
    /// to be punted to the kernel.
    fn process_exceptions(&mut self, tick: Tick) {
        if self.exceptions.has_pending() {
            let table = self.reader.load();
            self.exceptions
                .process_all(&mut self.io, &table, &mut self.state, tick);
        }
    }

    /// Reloads the pods' ingress limits if the FIB has changed.
    fn refresh_limits(&mut self) {
        let table = self.reader.load();
        if table.epoch() != self.epoch {
            self.epoch = table.epoch();
            self.io.load_limits(&table);
        }
    }

    /// Receives a batch from one queue, forwards it, and refills the queue. Returns its size.
    fn serve(&mut self, link: usize, queue: usize, tick: Tick) -> usize {
        self.io.reap_completions(link, queue);
        // A new round resets each interface's quota of queued packets
        // (`router/bpf/workers/upcall.h`).
        if self.io.is_upcall(link) && self.io.try_advance_round(link) {
            self.heartbeat.begin_upcall_round();
        }
        // After a stall in this iteration, the next one drops the packets.
        if !self.io.has_received(link, queue) || self.heartbeat.is_stalled() {
            // With many pods most queues are idle, so skip loading the FIB for them.
            let none = BatchSummary {
                any: false,
                drained: true,
            };
            self.io.refill(link, queue, none);
            return 0;
        }
        self.io.begin_batch();
        self.io.prefetch(link, queue, PREFETCH_BATCH);
        // Use one FIB snapshot for the whole batch. The guard does not allocate.
        let table = self.reader.load();
        let mut received = 0usize;
        let mut exceptions = 0usize;
        let mut drained = false;
        // The batch ends early after too many exceptions, which leaves slots for other queues.
        let underlay = self.io.is_underlay(link);
        let mut batch_size = BATCH;
        while received < batch_size && exceptions < MAX_EXCEPTIONS {
            let most = PREFETCH_BATCH
                .min(batch_size.saturating_sub(received))
                .min(MAX_EXCEPTIONS.saturating_sub(exceptions));
            let mut batch = BatchContext {
                io: &mut self.io,
                exceptions: &mut self.exceptions,
                state: &mut self.state,
                ahead: &mut self.ahead,
                leases: self.leases.as_mut(),
                drain_taps: &|io| drain_taps(self.memif.as_ref(), io),
                table: &table,
                tick,
            };
            let (more, deferred) = batch.forward(link, queue, most);
            received = received.saturating_add(more);
            exceptions = exceptions.saturating_add(deferred);
            if more < most {
                drained = true;
                break;
            }
            if received == batch_size && underlay {
                batch_size = self.io.target_batch_size().clamp(BATCH, MAX_FANOUT_BATCH);
            }
        }
        drop(table);
        if !self.io.followers.is_empty() && self.io.is_upcall(link) {
            received = received.saturating_add(self.forward_followers(tick));
        }
        let taken = BatchSummary {
            any: received > 0,
            drained,
        };
        self.io.refill(link, queue, taken);
        received
    }

    /// Handles the control plane's requests. Returns whether there were any.
    fn handle_messages(&mut self, tick: Tick) -> bool {
        let mut worked = false;
        while let Some((number, message)) = self.io.shared.inbox.pop() {
            worked = true;
            let reply = match message {
                WorkerRequest::Add(link) => {
                    let previous = self.io.link_index(link.interface).map(|_| {
                        self.drain(link.interface, tick);
                        self.io.remove(link.interface)
                    });
                    self.io.add(link);
                    self.epoch = u64::MAX;
                    previous.map_or(WorkerReply::Added, WorkerReply::Removed)
                }
                WorkerRequest::Remove(interface) => {
                    // Send the last packets that other workers have handed off for the interface.
                    self.io.receive_handoffs();
                    self.drain(interface, tick);
                    WorkerReply::Removed(self.io.remove(interface))
                }
                WorkerRequest::Reclaim(interface) => {
                    self.io.reclaim(interface);
                    self.publish_counters();
                    WorkerReply::Reclaimed
                }
                #[cfg(debug_assertions)]
                WorkerRequest::Panic => injected_panic(),
            };
            // The outbox has room for a reply to every queued request, and is drained before more
            // are sent.
            let _ = self.io.shared.outbox.push((number, reply));
        }
        worked
    }

    /// Forwards the packets that are still queued on an interface, and flushes the TX rings. No new
    /// packets arrive, because the eBPF programs already pass the interface's traffic to the
    /// kernel. If `interface` is the underlay, every interface is drained. The reason is that
    /// removing the underlay also steers the pods' traffic to the kernel, and many of the pods'
    /// queued packets must leave through the underlay.
    fn drain(&mut self, interface: InterfaceId, tick: Tick) {
        for link in 0..self.io.link_count() {
            let own = [
                self.io.link_index(interface),
                self.io.io_link_index(interface),
            ];
            if interface == InterfaceId::UNDERLAY || own.contains(&Some(link)) {
                self.drain_link(link, tick);
            }
        }
        // Deferred packets still occupy frames tagged with this interface.
        self.process_exceptions(tick);
        self.io.flush();
    }

    fn drain_link(&mut self, link: usize, tick: Tick) {
        for queue in 0..self.io.queue_count(link) {
            for _ in 0..MAX_DRAIN {
                if self.serve(link, queue, tick) == 0 {
                    break;
                }
                self.io.flush();
            }
        }
    }

    fn publish_counters(&mut self) {
        self.io.update_frame_gauges();
        let counters = &self.io.shared.counters;
        counters
            .checksums_finished
            .set(self.state.checksums_finished);
        counters.staged.set(self.state.cache_misses);
    }
}

#[cfg(debug_assertions)]
#[expect(clippy::panic, reason = "a test wants to see it")]
fn injected_panic() -> ! {
    panic!("provoked by a test")
}
