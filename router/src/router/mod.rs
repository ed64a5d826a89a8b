//! The control plane's API to the datapath: workers, attached interfaces and eBPF maps.

mod attached;
mod datapath_choice;
mod interfaces;
mod interlock;
mod nat_tracking;
mod native;
mod probe;
mod stats;
mod umem_growth;
mod upcall_setup;
mod workers;
mod xsk_binding;
mod zero_copy;

use std::io;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use aya::programs::links::FdLink;
use crossbeam::queue::ArrayQueue;
use ipnet::IpNet;
use viaduct_fib::{FibReaderFactory, FibUpdate, PortId};
use viaduct_ir::PolicyTables;

pub use self::attached::{AttachHook, AttachedInterface, PodAttachment};
pub use self::datapath_choice::{DatapathChoice, FallbackReason};
use self::interfaces::unused_programs;
use self::workers::{INBOX_CAPACITY, REPLY_TIMEOUT, WorkerHandle};
pub use self::workers::{WorkerHealth, WorkerLiveness};
use self::xsk_binding::QUEUES_PER_PORT;
pub use self::zero_copy::may_support_zero_copy;
use crate::bpf::attach::has_tcx;
use crate::bpf::{
    BpfDatapath, BpfFeatures, FastPathCounters, MAX_WORKERS, XdpMode, kernel_at_least,
};
use crate::counters::{PortTotals, WorkerCounters, worker_totals};
use crate::error::{RouterError, describe_os_error};
use crate::flow_cache::cache_bytes;
use crate::frame::FRAME_SIZE;
use crate::rate_limit::BandwidthLimiter;
use crate::tun::Tun;
use crate::upcall::UpcallHostEnd;
use crate::worker::drop_samples::DropSampleQueue;
use crate::worker::{Mailbox, WorkerParts, WorkerShared, mailboxes};
use crate::xsk::{UPCALL_FRAMES, frames_for_shares, pod_share};

/// The bytes of kernel memory that each bound queue needs for every UMEM frame
/// (`struct xdp_buff_xsk`, Linux `include/net/xsk_buff_pool.h`).
const QUEUE_BYTES_PER_FRAME: u64 = 128;
/// Name template of the TUN device through which workers punt packets to the kernel.
const PUNT_DEVICE: &str = "viaduct%d";
/// The timeouts for waiting until a busy interface becomes available. The first applies during
/// startup, when the previous agent might still hold the interface. The second applies after
/// startup, and is shorter because waiting blocks the control thread.
const STARTUP_BUSY_TIMEOUT: Duration = Duration::from_secs(1);
const BUSY_TIMEOUT: Duration = Duration::from_millis(100);

/// The configuration of a [`Router`].
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub struct RouterOptions {
    /// Number of worker threads, 1 to 64.
    pub workers: usize,
    /// The CPU to pin each worker to. `None` leaves the workers unpinned.
    pub cpus: Option<Vec<usize>>,
    /// Whether idle workers sleep. Otherwise they busy-poll.
    pub adaptive: bool,
    /// How long a worker sleeps between batches at high packet rates, so that packets accumulate.
    /// Applies only if `adaptive` is set, and must be under a second. Zero disables these sleeps.
    pub gather: Duration,
    /// Maximum number of pod interfaces attached at once.
    pub max_ports: usize,
    /// Capacity of each worker's flow cache, in IPv4 flows. Zero disables the cache.
    pub flow_cache: usize,
    /// How long a worker can go without a heartbeat before the eBPF programs treat it as dead.
    pub heartbeat_timeout: Duration,
    /// The XDP mode. `None` tries native mode and falls back to generic.
    pub xdp_mode: Option<XdpMode>,
    /// Whether to request zero-copy mode for the underlay's AF_XDP sockets.
    pub zero_copy: bool,
    /// The maximum number of RX queues that the underlay interface can have when it is attached
    /// with XDP. Attaching fails if the interface has more queues.
    pub max_queues: Option<u32>,
    /// Whether to drop a dead worker's packets instead of passing them to the kernel.
    pub fail_closed: bool,
    /// The bpffs directory in which links are pinned.
    pub pins: PathBuf,
    /// The hook at which the underlay is attached.
    pub underlay: AttachHook,
    /// Whether to allocate the AF_XDP buffers at startup, even if they could wait for a pod.
    pub preallocate: bool,
    /// Selects whether tc programs are used, and whether they forward packets themselves or only
    /// redirect packets to the workers.
    pub tc: TcRole,
    /// Whether to attach tc programs as clsact filters even if the kernel supports tcx.
    pub clsact: bool,
    /// Whether the eBPF programs keep per-flow counters.
    pub flows: bool,
    /// Whether the fast path may exchange unencapsulated packets with on-link nodes. It requires
    /// [`TcRole::FastPath`], and the underlay at tc.
    pub native_routing: bool,
    /// Whether the fast path may open external clients' connections to Services.
    pub fast_node_ports: bool,
    /// Whether the kernel may forward pods' packets only while Viaduct's nftables table exists.
    pub locks_all_pods: bool,
}

/// The role of the tc programs in the datapath.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcRole {
    /// The tc programs see only the packets of the kernel fallback. The workers therefore have no
    /// upcall veths.
    Disabled,
    /// The tc programs redirect all overlay packets to the workers.
    UpcallOnly,
    /// The tc programs forward every packet that has a resolved route directly in the kernel,
    /// without involving a worker.
    FastPath,
}

impl RouterOptions {
    /// Validates the options for this machine.
    ///
    /// # Errors
    /// Fails if the worker count is out of range, or if a CPU is not available to this process.
    pub fn check(&self) -> Result<(), RouterError> {
        if self.workers == 0 || self.workers > MAX_WORKERS {
            return Err(RouterError::new(
                "cannot start workers",
                format!("workers.count must be 1 to {MAX_WORKERS}"),
            ));
        }
        check_cpus(self.cpus.as_deref().unwrap_or_default())
    }

    /// Returns the size of a UMEM frame in bytes. Some Intel drivers round a zero-copy buffer down
    /// to whole kilobytes, so a 2 KiB frame less its headroom would not hold a 1,500-byte packet.
    const fn frame_size(&self) -> u32 {
        if self.zero_copy {
            2 * FRAME_SIZE
        } else {
            FRAME_SIZE
        }
    }

    /// Returns the number of frames guaranteed to each pod. They take the same memory at either
    /// frame size.
    fn pod_share(&self) -> u32 {
        pod_share(self.max_ports) * FRAME_SIZE / self.frame_size()
    }

    /// Returns the number of frames in a full-sized UMEM.
    fn frames(&self) -> usize {
        frames_for_shares(self.max_ports, self.pod_share())
    }

    /// Returns the full size of one worker's UMEM in bytes. It counts as locked memory.
    pub fn frame_bytes(&self) -> u64 {
        (self.frames() as u64).saturating_mul(self.frame_size().into())
    }

    /// Estimates the memory in bytes that is needed when `pods` pods with one queue each are
    /// attached. The estimate includes every worker's UMEM and flow cache, and the kernel's
    /// per-queue state.
    pub fn memory(&self, pods: usize) -> u64 {
        let workers = self.workers as u64;
        let flows = cache_bytes(self.flow_cache) as u64;
        let own = workers.saturating_mul(self.frame_bytes().saturating_add(flows));
        // One anchor socket per worker, one queue per pod, and one underlay queue.
        let queues = workers.saturating_add(pods as u64).saturating_add(1);
        let frames = self.frames() as u64;
        own.saturating_add(queues.saturating_mul(frames.saturating_mul(QUEUE_BYTES_PER_FRAME)))
    }
}

/// A running datapath: the eBPF programs, the workers and the attached interfaces.
pub struct Router {
    options: RouterOptions,
    programs: BpfDatapath,
    workers: Vec<WorkerHandle>,
    /// The mailboxes through which workers hand packets to each other for transmission, indexed by
    /// worker.
    mailboxes: Arc<[Mailbox]>,
    ports: Vec<Option<AttachedInterface>>,
    /// The AF_XDP sockets of each attached interface, indexed by port ID. The sockets stay open
    /// until their interface is unregistered.
    sockets: Vec<Vec<RawFd>>,
    tun: Arc<Tun>,
    limiter: BandwidthLimiter,
    /// For each port ID, a snapshot of the workers' counters, taken when the ID was last released
    /// for reuse by another interface.
    retired: Vec<PortTotals>,
    /// For each port ID, a snapshot of the fast-path counters, taken when the ID was last released
    /// for reuse by another interface.
    retired_fast_path: Vec<FastPathCounters>,
    /// The number of times that each port ID has been released for reuse.
    port_generations: Vec<u32>,
    /// How long to wait for an interface that is still busy because its previous user has only just
    /// released it.
    busy_timeout: Duration,
    /// The ifindexes of the kernel's IPv4 and IPv6 VXLAN devices.
    vxlan_devices: [Option<u32>; 2],
    /// For each worker, the BPF links on both ends of its upcall veth, and the host end of that
    /// veth. The upcall veth passes packets between the tc programs and the worker.
    upcall_veths: Vec<(Vec<FdLink>, UpcallHostEnd)>,
    /// The device that anchors the workers' UMEMs, once they have grown.
    growth_anchor: Option<Tun>,
}

impl Router {
    /// Loads the eBPF programs and starts the workers. No interface is attached yet.
    ///
    /// # Errors
    /// Names the step that failed. Everything created until then is released.
    pub fn start(
        mut options: RouterOptions,
        readers: &FibReaderFactory,
    ) -> Result<Self, RouterError> {
        options.check()?;
        options.preallocate |= !options.can_defer_buffers();
        // Two extra port IDs, for the underlay and the upcall veth.
        let ports = options.max_ports + 2;
        let slots = u32::try_from(ports)
            .unwrap_or(u32::MAX)
            .saturating_mul(QUEUES_PER_PORT);
        let mut programs = BpfDatapath::load(
            &options.pins,
            unused_programs(options.underlay),
            (slots, u32::try_from(options.workers).unwrap_or(u32::MAX)),
            options.heartbeat_timeout,
            BpfFeatures {
                fail_closed: options.fail_closed,
                fast_path: options.tc == TcRole::FastPath,
                native_routing: options.native_routing,
                node_ports: options.fast_node_ports,
                locks_all_pods: options.locks_all_pods,
            },
            options.flows,
        )?;
        programs.clsact = options.clsact || !has_tcx();
        let tun = Tun::open(PUNT_DEVICE, options.workers)?;
        let mailboxes = mailboxes(options.workers).map_err(|e| {
            RouterError::new("cannot prepare the workers", describe_os_error(&e, 0))
        })?;
        let mut router = Self {
            tun: Arc::new(tun),
            limiter: BandwidthLimiter::new(ports),
            workers: Vec::new(),
            mailboxes,
            ports: vec![None; ports],
            sockets: vec![Vec::new(); ports],
            retired: vec![PortTotals::default(); ports],
            retired_fast_path: vec![FastPathCounters::default(); ports],
            port_generations: vec![0; ports],
            programs,
            options,
            busy_timeout: STARTUP_BUSY_TIMEOUT,
            vxlan_devices: [None; 2],
            upcall_veths: Vec::new(),
            growth_anchor: None,
        };
        for index in 0..router.options.workers {
            let handle = router.start_worker(index, readers).map_err(|e| {
                let frames = router.options.frame_bytes();
                RouterError::new(
                    format!("cannot start worker {index}"),
                    describe_os_error(&e, frames),
                )
            })?;
            router.workers.push(handle);
        }
        router
            .workers
            .iter()
            .for_each(WorkerHandle::wait_for_heartbeat);
        if router.options.tc != TcRole::Disabled {
            let umems: Vec<_> = router.workers.iter().map(|it| it.umem.clone()).collect();
            let veths = router.create_upcall_veths(&umems)?;
            router.install_upcall_veths(veths, Vec::new())?;
        }
        Ok(router)
    }

    fn start_worker(&self, index: usize, readers: &FibReaderFactory) -> io::Result<WorkerHandle> {
        let ports = self.ports.len();
        let frames = if self.options.preallocate {
            self.options.frames()
        } else {
            UPCALL_FRAMES
        };
        let (area, frames) = umem_growth::anchored_arena(&self.options, frames, &self.tun, index)?;
        let shared = Arc::new(WorkerShared {
            inbox: ArrayQueue::new(INBOX_CAPACITY),
            // Every message gets a reply, and more messages may be sent before replies are read.
            outbox: ArrayQueue::new(16 * INBOX_CAPACITY),
            panic: OnceLock::new(),
            counters: WorkerCounters::new(ports),
            sleeper: self
                .mailboxes
                .get(index)
                .map(Mailbox::sleeper)
                .ok_or(io::ErrorKind::InvalidInput)?,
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
            ports,
            flows: self.options.flow_cache,
            limiter: self.limiter.for_worker(),
            tun: Arc::clone(&self.tun),
            heartbeats: (0..self.options.workers)
                .map(|worker| self.programs.beat(worker))
                .collect(),
            adaptive: self.options.adaptive,
            gather: self.options.gather,
            heartbeat_timeout: self.options.heartbeat_timeout,
        };
        let cpus = self.options.cpus.as_ref();
        let cpu = cpus.and_then(|cpus| cpus.get(index)).copied();
        WorkerHandle::start(worker, umem, cpu)
    }

    /// Runs periodic maintenance, and should be called once a second.
    ///
    /// Processes late worker replies, retries failed map writes, and repairs programs and map
    /// entries that another process has changed. Returns the number of such foreign changes.
    pub fn maintain(&mut self) -> usize {
        #[cfg(debug_assertions)]
        self.inject_test_panic();
        self.workers
            .iter_mut()
            .for_each(WorkerHandle::process_pending);
        self.programs.repair()
    }

    /// Returns the health of each worker.
    pub fn health(&self) -> Vec<WorkerHealth> {
        let timeout = self.options.heartbeat_timeout;
        self.workers.iter().map(|w| w.health(timeout)).collect()
    }

    /// Injects a worker panic for tests, in debug builds only. The worker's index is read from a
    /// file named after this node, in the directory `$VIADUCT_TEST_PANIC`.
    #[cfg(debug_assertions)]
    fn inject_test_panic(&mut self) {
        let dir = std::env::var_os("VIADUCT_TEST_PANIC").map(PathBuf::from);
        let (Some(dir), Some(node)) = (dir, self.options.pins.file_name()) else {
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

    /// Returns the eBPF programs, to write the maps of the steering filter and of anti-spoofing.
    pub fn programs(&mut self) -> &mut BpfDatapath {
        &mut self.programs
    }

    /// Sets the network policies. Connections that another generation allowed are evaluated again.
    /// Without `tables`, only the kernel evaluates connections.
    ///
    /// # Errors
    /// Fails if the generation cannot be written.
    pub fn set_policies(
        &mut self,
        generation: u32,
        tables: Option<&PolicyTables>,
    ) -> Result<(), RouterError> {
        self.programs.policies.set(generation, tables)
    }

    /// Returns whether a connection can be offloaded to the eBPF fast path after the kernel has
    /// allowed that connection.
    ///
    /// This needs Linux 5.14. Older kernels treat an RST as invalid if conntrack has missed part of
    /// the connection (`nf_conntrack_tcp_ignore_invalid_rst`).
    pub fn can_offload_connections(&self) -> bool {
        self.options.tc == TcRole::FastPath && kernel_at_least(5, 14)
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

    /// Completes startup. Call this once all interfaces are attached and the maps are filled.
    ///
    /// Replaces the previous agent's programs, which have kept forwarding until now, and removes
    /// its links from other interfaces. Returns the number of links removed, and any takeover
    /// errors. `namespaces` are those of the containers, and `cluster` holds the pod CIDRs.
    pub fn finish_startup(
        &mut self,
        namespaces: &[&Path],
        cluster: &[IpNet],
    ) -> (usize, Vec<RouterError>) {
        // Use the shorter timeout from now on.
        self.busy_timeout = BUSY_TIMEOUT;
        let mut failed = self.programs.take_over_connections(namespaces, cluster);
        failed.extend(self.enable_xdp_decap().err());
        (self.programs.remove_stale_attachments(), failed)
    }

    /// Prepares for shutdown, leaving the programs attached so that the fast path keeps forwarding.
    ///
    /// Steers the workers' packets to the kernel and drains the workers. With
    /// [`RouterOptions::fail_closed`], those packets are dropped instead.
    pub fn leave_attached(&mut self) {
        self.programs.keep_attached = true;
        if self.options.fail_closed {
            return;
        }
        let ports = (0u16..).map(PortId).zip(self.ports.clone());
        for (port, attached) in ports {
            // If an entry cannot be updated, packets that still go to a worker are lost when it
            // exits.
            let closed = attached.map_or(Ok(()), |it| self.set_device(port, &it, false));
            drop(closed);
        }
        // Removing the underlay also drains the pods' queues. Go in reverse order, so that
        // handed-off packets reach a worker that can still send them.
        for worker in self.workers.iter_mut().rev() {
            worker.remove_port(PortId::UNDERLAY, "the underlay", 0);
        }
    }

    /// Detaches all eBPF programs, including those taken over from a previous agent.
    pub fn detach_all(&mut self) {
        self.programs.detach_all();
    }

    /// Removes the fast-path entries that `update` affects, so that the workers handle the matching
    /// packets instead. Call this before applying the update to the FIB.
    ///
    /// # Errors
    /// Fails if an entry cannot be removed. If the FIB changes anyway, the fast path and the
    /// workers disagree until [`maintain`](Self::maintain) removes the entry.
    pub fn withdraw_offloaded(&mut self, update: &FibUpdate) -> Result<(), RouterError> {
        self.programs.fast_path.withdraw(update)
    }

    /// Writes the fast-path entries for `update`. Call this after applying the update to the FIB.
    ///
    /// # Errors
    /// Fails if an entry cannot be written. Workers forward its packets until a retry by
    /// [`maintain`](Self::maintain) succeeds.
    pub fn offload(&mut self, update: &FibUpdate) -> Result<(), RouterError> {
        let native = self.programs.native.as_mut();
        let native = native.map_or(Ok(()), |it| it.apply(update));
        self.programs.fast_path.apply(update).and(native)
    }

    /// Returns the state of the interface `port`, or `None` if that interface is not attached to
    /// the datapath.
    pub fn attached(&self, port: PortId) -> Option<&AttachedInterface> {
        self.ports.get(usize::from(port.0))?.as_ref()
    }
}

impl Drop for Router {
    /// Releases the eBPF programs first so that no more packets arrive, and then stops the workers.
    /// Programs inherited from a previous agent stay attached unless
    /// [`detach_all`](Router::detach_all) was called. As a result, the host is unchanged if this
    /// agent fails to start.
    fn drop(&mut self) {
        self.programs.release_attachments();
        self.ports
            .iter()
            .flatten()
            .for_each(AttachedInterface::restore_offloads);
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
}

fn check_cpus(wanted: &[usize]) -> Result<(), RouterError> {
    let online = core_affinity::get_core_ids().unwrap_or_default();
    match wanted
        .iter()
        .find(|cpu| !online.iter().any(|c| c.id == **cpu))
    {
        Some(cpu) => Err(RouterError::new(
            format!("cannot pin a worker to CPU {cpu}"),
            "this process may not run there; see workers.cpus",
        )),
        None => Ok(()),
    }
}
