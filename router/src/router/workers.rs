//! The control plane's handles to the workers: messaging, health and pending interface removals.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use viaduct_fib::InterfaceId;

use crate::bpf::WorkerHeartbeat;
use crate::error::RouterError;
use crate::sys;
use crate::worker::{
    InterfaceQueues, Worker, WorkerParts, WorkerReply, WorkerRequest, WorkerShared,
};
use crate::xsk::Umem;

/// How long to wait for a worker to reply.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The capacity of the queue on which a worker receives messages from the control plane.
pub(super) const INBOX_CAPACITY: usize = 16;

/// The liveness of a worker thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerLiveness {
    /// The worker's heartbeat is fresh.
    Alive,
    /// The eBPF programs send no packets to this worker because its heartbeat has timed out.
    Unresponsive,
    /// The worker's thread has exited because of a panic.
    Exited,
}

/// The health of one worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerHealth {
    /// Whether the worker is running and responsive.
    pub state: WorkerLiveness,
    /// The time since the worker's last heartbeat, or `None` before the first heartbeat.
    pub heartbeat_age: Option<Duration>,
    /// The panic message, if the worker has panicked.
    pub panic: Option<String>,
}

/// A request to remove an interface from a worker, which the worker has not confirmed yet.
#[derive(Debug)]
struct PendingRemoval {
    ifindex: u32,
    interface: String,
    /// The sequence number of the removal request. `None` while the request is unsent because the
    /// worker's inbox is full.
    request: Option<u64>,
    since: Instant,
}

/// The control plane's handle to one worker thread.
pub(super) struct WorkerHandle {
    pub(super) shared: Arc<WorkerShared>,
    pub(super) umem: Umem,
    index: usize,
    thread: JoinHandle<()>,
    heartbeat: WorkerHeartbeat,
    /// The sequence number of the last message that was sent to the worker.
    last_sequence: u64,
    /// The interfaces that the worker has been asked to remove. Each entry stays until the worker
    /// confirms the removal.
    pending_removals: BTreeMap<InterfaceId, PendingRemoval>,
    /// The interfaces whose AF_XDP sockets are closed, but for which the worker has not yet been
    /// sent a `Reclaim` message to recover the sockets' UMEM frames.
    pending_reclaims: BTreeSet<InterfaceId>,
}

impl WorkerHandle {
    /// Spawns a worker thread, and pins it to `cpu` if one is given.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(super) fn start(
        parts: WorkerParts,
        umem: Umem,
        cpu: Option<usize>,
    ) -> std::io::Result<Self> {
        let (index, shared) = (parts.index, Arc::clone(&parts.shared));
        let heartbeat = parts.heartbeat.clone();
        let panicked = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name(format!("worker-{index}"))
            .spawn(move || {
                if let Some(id) = cpu {
                    core_affinity::set_for_current(core_affinity::CoreId { id });
                }
                // Unwinding closes the worker's sockets, so its packets go to the kernel
                // immediately.
                let run = catch_unwind(AssertUnwindSafe(|| Worker::new(parts).run()));
                if let Err(payload) = run {
                    let text = payload.downcast_ref::<&str>().map(ToString::to_string);
                    let text = text.or_else(|| payload.downcast_ref::<String>().cloned());
                    let _ = panicked.panic.set(text.unwrap_or_default());
                }
            })?;
        Ok(Self {
            shared,
            umem,
            index,
            thread,
            heartbeat,
            last_sequence: 0,
            pending_removals: BTreeMap::new(),
            pending_reclaims: BTreeSet::new(),
        })
    }

    /// Waits until the worker records its first heartbeat, the worker exits, or a timeout expires.
    pub(super) fn wait_for_heartbeat(&self) {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        while self.heartbeat_age().is_none()
            && !self.thread.is_finished()
            && Instant::now() < deadline
        {
            thread::sleep(Duration::from_micros(200));
        }
    }

    fn heartbeat_age(&self) -> Option<Duration> {
        let last = self.heartbeat.last().0;
        (last != 0).then(|| Duration::from_nanos(sys::now().0.saturating_sub(last)))
    }

    /// Returns the worker's health. The worker counts as unresponsive if its last heartbeat is
    /// older than `timeout`.
    pub(super) fn health(&self, timeout: Duration) -> WorkerHealth {
        let heartbeat_age = self.heartbeat_age();
        let state = if self.thread.is_finished() {
            WorkerLiveness::Exited
        } else if heartbeat_age.is_some_and(|age| age <= timeout) {
            WorkerLiveness::Alive
        } else {
            WorkerLiveness::Unresponsive
        };
        WorkerHealth {
            state,
            heartbeat_age,
            panic: self.shared.panic.get().cloned(),
        }
    }

    /// Returns whether the worker can be expected to reply. This is the case if its thread is
    /// running and its last heartbeat is no older than the reply timeout.
    pub(super) fn may_reply(&self) -> bool {
        !self.thread.is_finished() && self.heartbeat_age().is_none_or(|age| age < REPLY_TIMEOUT)
    }

    fn unreachable(&self, why: &str) -> RouterError {
        let doing = format!("cannot reach worker {}", self.index);
        RouterError::new(doing, why)
    }

    /// Sends a message to the worker, and returns the message's sequence number. If the worker's
    /// inbox is full, returns the unsent message as the error.
    fn send(&mut self, message: WorkerRequest) -> Result<u64, WorkerRequest> {
        self.last_sequence += 1;
        let pushed = self.shared.inbox.push((self.last_sequence, message));
        pushed.map_err(|(_, message)| message)?;
        self.shared.sleeper.wake();
        Ok(self.last_sequence)
    }

    /// Checks that the worker responds and has room for a request.
    fn check_ready(&self) -> Result<(), RouterError> {
        if !self.may_reply() || self.shared.inbox.is_full() {
            let why = "it is not responding, and the kernel fallback forwards its packets";
            return Err(self.unreachable(why));
        }
        Ok(())
    }

    /// Sends a request, and returns whether the worker replied in time.
    fn request(&mut self, request: WorkerRequest) -> Result<bool, RouterError> {
        let number = self.send(request);
        let number = number.map_err(|_| self.unreachable("its message queue is full"))?;
        Ok(self.wait_for(number))
    }

    /// Gives the worker the socket of its upcall veth. A stalled worker is no error: it handles the
    /// request when it resumes.
    pub(super) fn set_upcall(&mut self, link: Box<InterfaceQueues>) -> Result<(), RouterError> {
        if !self.request(WorkerRequest::Add(link))? && self.thread.is_finished() {
            return Err(self.unreachable("its thread has exited"));
        }
        Ok(())
    }

    /// Gives an interface's AF_XDP queues to the worker, and waits for the worker to confirm.
    ///
    /// # Errors
    /// Fails if the worker does not reply. It may still have taken the queues, so call
    /// [`remove_interface`](Self::remove_interface).
    pub(super) fn add_interface(&mut self, link: Box<InterfaceQueues>) -> Result<(), RouterError> {
        self.check_ready()?;
        if self.request(WorkerRequest::Add(link))? {
            return Ok(());
        }
        Err(self.unreachable(&format!("no response in {REPLY_TIMEOUT:?}")))
    }

    /// Removes an interface from the worker. Takes the interface's AF_XDP sockets back from the
    /// worker, closes them, and asks the worker to reclaim their UMEM frames. If the worker does
    /// not reply in time, [`process_pending`](Self::process_pending) finishes the removal later.
    pub(super) fn remove_interface(
        &mut self,
        endpoint: InterfaceId,
        interface: &str,
        ifindex: u32,
    ) {
        let removal = PendingRemoval {
            ifindex,
            interface: interface.to_owned(),
            request: None,
            since: Instant::now(),
        };
        self.pending_removals.insert(endpoint, removal);
        self.process_pending();
        let request = self
            .pending_removals
            .get(&endpoint)
            .and_then(|owed| owed.request);
        if let Some(number) = request
            && self.may_reply()
        {
            self.wait_for(number);
        }
    }

    /// Waits for the reply to message `number`. Returns `false` on timeout.
    fn wait_for(&mut self, number: u64) -> bool {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        while Instant::now() < deadline && !self.thread.is_finished() {
            if self.collect_replies(Some(number)) {
                return true;
            }
            thread::sleep(Duration::from_micros(50));
        }
        self.collect_replies(Some(number))
    }

    /// Reads all of the worker's pending replies. If a reply hands back AF_XDP sockets, closes
    /// those sockets and asks the worker to reclaim their UMEM frames. Returns whether one of the
    /// replies was for the message with sequence number `number`.
    fn collect_replies(&mut self, number: Option<u64>) -> bool {
        let mut replied = false;
        while let Some((of, reply)) = self.shared.outbox.pop() {
            replied |= Some(of) == number;
            match reply {
                WorkerReply::Removed(Some(link)) => {
                    let interface = link.interface;
                    drop(link);
                    self.pending_removals.remove(&interface);
                    self.pending_reclaims.insert(interface);
                }
                // The worker never had this interface.
                WorkerReply::Removed(None) => self
                    .pending_removals
                    .retain(|_, owed| owed.request != Some(of)),
                WorkerReply::Added | WorkerReply::Reclaimed => {}
            }
        }
        self.reclaim();
        replied
    }

    fn reclaim(&mut self) {
        while let Some(interface) = self.pending_reclaims.pop_first() {
            if self.send(WorkerRequest::Reclaim(interface)).is_err() {
                self.pending_reclaims.insert(interface);
                return;
            }
        }
    }

    /// Processes the worker's replies that arrived late. Also sends any requests to remove an
    /// interface that could not be sent earlier.
    pub(super) fn process_pending(&mut self) {
        self.collect_replies(None);
        let unsent = self
            .pending_removals
            .iter()
            .filter(|(_, owed)| owed.request.is_none());
        // Send no more requests than the outbox has room to reply to.
        let unsent: Vec<InterfaceId> = unsent
            .map(|(interface, _)| *interface)
            .take(INBOX_CAPACITY)
            .collect();
        for interface in unsent {
            let Ok(number) = self.send(WorkerRequest::Remove(interface)) else {
                return;
            };
            if let Some(owed) = self.pending_removals.get_mut(&interface) {
                owed.request = Some(number);
            }
        }
    }

    /// Returns an error message if the worker has not yet confirmed the removal of an interface
    /// that has this interface ID or this ifindex.
    pub(super) fn busy_reason(&self, interface: InterfaceId, ifindex: u32) -> Option<String> {
        let mut owed = self.pending_removals.iter();
        let (_, owed) = owed.find(|(owed, it)| **owed == interface || it.ifindex == ifindex)?;
        let (worker, seconds) = (self.index, owed.since.elapsed().as_secs());
        Some(format!(
            "worker {worker} is not responding and has not released its sockets on {} for \
             {seconds} s; this is retried when it responds",
            owed.interface
        ))
    }

    #[cfg(debug_assertions)]
    pub(super) fn inject_panic(&mut self) {
        let _ = self.send(WorkerRequest::Panic);
    }

    /// Waits for the worker thread to exit, or for a timeout. A thread that is stuck keeps running
    /// until the process exits.
    pub(super) fn join(self) {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        while !self.thread.is_finished() && Instant::now() < deadline {
            thread::sleep(Duration::from_micros(200));
        }
        if self.thread.is_finished() {
            let _ = self.thread.join();
        }
    }
}
