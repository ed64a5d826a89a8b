//! Starts and stops the worker threads, and runs the operations that involve all of them.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam::queue::ArrayQueue;
use viaduct_fib::{FibReaderFactory, InterfaceId};

use super::numa::{NodeVisit, NumaNodes};
use super::workers::{INBOX_CAPACITY, REPLY_TIMEOUT, WorkerHandle, WorkerHealth};
use super::{AttachedInterface, RouterOptions};
use crate::bpf::BpfDatapath;
use crate::counters::{
    InterfaceTotals, WorkerCounters, WorkerTotals, interface_totals, worker_totals,
};
use crate::error::{RouterError, describe_os_error};
use crate::memif::LinkInbox;
use crate::tun::Tun;
use crate::worker::drop_samples::DropSampleQueue;
use crate::worker::{Mailbox, WorkerParts, WorkerShared, mailboxes};
use crate::xsk::FrameArena;

/// Name template of the TUN device through which workers punt packets to the kernel.
const PUNT_DEVICE: &str = "viaduct%d";

/// The worker threads, and the resources that they share.
pub struct WorkerPool {
    workers: Vec<WorkerHandle>,
    /// The mailboxes through which workers hand packets to each other for transmission, indexed by
    /// worker.
    mailboxes: Arc<[Mailbox]>,
    tun: Arc<Tun>,
    /// The CPU of each worker, if they are pinned.
    cpus: Vec<usize>,
    nodes: NumaNodes,
    heartbeat_timeout: Duration,
}

impl WorkerPool {
    pub(super) fn new(options: &RouterOptions) -> Result<Self, RouterError> {
        let tun = Tun::open(PUNT_DEVICE, options.workers)?;
        let mailboxes = mailboxes(options.workers).map_err(|e| {
            RouterError::new("cannot prepare the workers", describe_os_error(&e, 0))
        })?;
        Ok(Self {
            workers: Vec::new(),
            mailboxes,
            tun: Arc::new(tun),
            cpus: options.cpus.clone().unwrap_or_default(),
            nodes: NumaNodes::read(),
            heartbeat_timeout: options.heartbeat_timeout,
        })
    }

    /// Starts the workers. After an error, those that started still need [`stop`](Self::stop).
    pub(super) fn start(
        &mut self,
        options: &RouterOptions,
        programs: &BpfDatapath,
        readers: &FibReaderFactory,
    ) -> Result<(), RouterError> {
        for index in 0..options.workers {
            let handle = self.spawn(index, options, programs, readers).map_err(|e| {
                let why = describe_os_error(&e, options.frame_bytes());
                RouterError::new(format!("cannot start worker {index}"), why)
            })?;
            self.workers.push(handle);
        }
        self.iter().for_each(WorkerHandle::wait_for_heartbeat);
        Ok(())
    }

    fn spawn(
        &self,
        index: usize,
        options: &RouterOptions,
        programs: &BpfDatapath,
        readers: &FibReaderFactory,
    ) -> io::Result<WorkerHandle> {
        let _visit = self.visit_node(index);
        let interfaces = options.interface_ids();
        let frames = u32::try_from(options.frames()).map_err(io::Error::other)?;
        let (area, frames) = FrameArena::new(frames, options.frame_size())?;
        // A UMEM's first socket owns it, and others can share it only while that socket is bound.
        // So that socket is bound to the TUN device, which outlives every interface.
        let queue = u32::try_from(index).map_err(io::Error::other)?;
        area.umem().anchor(self.tun.name(), queue)?;
        let sleeper = self
            .mailboxes
            .get(index)
            .map(Mailbox::sleeper)
            .ok_or(io::ErrorKind::InvalidInput)?;
        let memif = options
            .memif_budget
            .map(|_| LinkInbox::new(interfaces, Arc::clone(&sleeper)));
        let memif = memif.transpose()?.map(Arc::new);
        let shared = Arc::new(WorkerShared {
            inbox: ArrayQueue::new(INBOX_CAPACITY),
            // Every message gets a reply, and more messages may be sent before replies are read.
            outbox: ArrayQueue::new(16 * INBOX_CAPACITY),
            panic: OnceLock::new(),
            counters: WorkerCounters::new(interfaces),
            sleeper,
            leases: ArrayQueue::new(1),
            memif,
            stop: AtomicBool::new(false),
            drops: DropSampleQueue::default(),
        });
        let umem = area.umem();
        let worker = WorkerParts {
            index,
            shared: Arc::clone(&shared),
            mailboxes: Arc::clone(&self.mailboxes),
            reader: readers.reader(),
            area,
            frames,
            interfaces,
            flows: options.flow_cache,
            tun: Arc::clone(&self.tun),
            heartbeat: programs.beat(index),
            adaptive: options.adaptive,
            batch_delay: options.batch_delay,
            heartbeat_timeout: options.heartbeat_timeout,
        };
        WorkerHandle::start(worker, umem, self.cpus.get(index).copied())
    }

    /// Makes the calling thread allocate on a pinned worker's NUMA node, while the result lives.
    pub(super) fn visit_node(&self, worker: usize) -> Option<NodeVisit> {
        self.nodes.visit(*self.cpus.get(worker)?)
    }

    pub(super) fn stop(&mut self) {
        for worker in &self.workers {
            worker.shared.stop.store(true, Ordering::Relaxed);
            worker.shared.sleeper.wake();
        }
        let counters: Vec<_> = self.workers.iter().map(|w| Arc::clone(&w.shared)).collect();
        self.workers.drain(..).for_each(WorkerHandle::join);
        // Count the packets that were still in hand-off queues as dropped.
        for (mailbox, worker) in self.mailboxes.iter().zip(&counters) {
            mailbox.abandon(&worker.counters);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.workers.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &WorkerHandle> {
        self.workers.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut WorkerHandle> {
        self.workers.iter_mut()
    }

    pub(super) fn process_pending(&mut self) {
        self.iter_mut().for_each(WorkerHandle::process_pending);
    }

    pub(super) fn remove_interface(
        &mut self,
        interface: InterfaceId,
        attached: &AttachedInterface,
    ) {
        for worker in &mut self.workers {
            worker.remove_interface(interface, &attached.interface, attached.ifindex);
        }
    }

    /// Returns the health of each worker.
    pub fn health(&self) -> Vec<WorkerHealth> {
        let timeout = self.heartbeat_timeout;
        self.workers.iter().map(|w| w.health(timeout)).collect()
    }

    /// Waits until every worker has run two full iterations of its loop, or until two seconds have
    /// passed. The second iteration sends the packets that workers handed to each other during the
    /// first.
    pub fn quiesce(&self) {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        let rounds = if self.workers.len() > 1 { 2 } else { 1 };
        for worker in self
            .workers
            .iter()
            .filter(|worker| worker.may_reply())
            .cycle()
            .take(rounds * self.workers.len())
        {
            let turns = || worker_totals(&worker.shared.counters).turns;
            let before = turns();
            worker.shared.sleeper.wake();
            // The iteration in progress may still be using the old FIB.
            while turns() < before + 2 && Instant::now() < deadline {
                worker.shared.sleeper.wake();
                thread::sleep(Duration::from_micros(100));
            }
        }
    }

    /// Returns the counters of each worker.
    pub fn totals(&self) -> Vec<WorkerTotals> {
        self.workers
            .iter()
            .map(|w| worker_totals(&w.shared.counters))
            .collect()
    }

    pub(super) fn raw_totals(&self, interface: InterfaceId) -> InterfaceTotals {
        interface_totals(
            self.workers.iter().map(|w| &w.shared.counters),
            usize::from(interface.0),
        )
    }

    /// Returns the packets and bytes that each worker has sent to an interface.
    pub(super) fn sent_by_each(&self, interface: InterfaceId) -> Vec<[u64; 2]> {
        let interfaces = self
            .iter()
            .filter_map(|it| it.shared.counters.interfaces.get(usize::from(interface.0)));
        interfaces
            .map(|it| [it.tx_packets.get(), it.tx_bytes.get()])
            .collect()
    }

    /// Injects a worker panic for tests, in debug builds only. The worker's index is read from a
    /// file named after this node, in the directory `$VIADUCT_TEST_PANIC`.
    #[cfg(debug_assertions)]
    pub(super) fn inject_test_panic(&mut self, options: &RouterOptions) {
        let dir = std::env::var_os("VIADUCT_TEST_PANIC").map(std::path::PathBuf::from);
        let (Some(dir), Some(node)) = (dir, options.pins.file_name()) else {
            return;
        };
        let file = dir.join(node);
        let number = std::fs::read_to_string(&file).ok();
        let number = number.and_then(|text| text.trim().parse::<usize>().ok());
        if let Some(worker) = number.and_then(|number| self.workers.get_mut(number)) {
            let _ = std::fs::remove_file(&file);
            worker.inject_panic();
        }
    }
}
