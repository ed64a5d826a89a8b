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
mod worker_pool;
mod workers;
mod xsk_binding;
mod zero_copy;

use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use viaduct_fib::{FibReaderFactory, FibUpdate, PortId};

pub use self::attached::{AttachHook, AttachedInterface, PodAttachment};
pub use self::datapath_choice::{DatapathChoice, FallbackReason};
use self::interfaces::unused_programs;
pub use self::stats::RetiredCounters;
pub use self::upcall_setup::UpcallVeths;
pub use self::worker_pool::WorkerPool;
pub use self::workers::{WorkerHealth, WorkerLiveness};
use self::xsk_binding::QUEUES_PER_PORT;
pub use self::zero_copy::may_support_zero_copy;
use crate::bpf::attach::has_tcx;
use crate::bpf::{BpfDatapath, BpfFeatures, MAX_WORKERS, XdpMode, kernel_at_least};
use crate::error::RouterError;
use crate::flow_cache::cache_bytes;
use crate::frame::FRAME_SIZE;
use crate::xsk::{frames_for_shares, pod_share};

/// The bytes of kernel memory that each bound queue needs for every UMEM frame
/// (`struct xdp_buff_xsk`, Linux `include/net/xsk_buff_pool.h`).
const QUEUE_BYTES_PER_FRAME: u64 = 128;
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

    /// Returns the number of port IDs: the pods', the underlay's and the upcall veth's.
    const fn port_ids(&self) -> usize {
        self.max_ports + 2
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
    /// The eBPF programs and their maps.
    pub programs: BpfDatapath,
    /// The worker threads.
    pub workers: WorkerPool,
    ports: Vec<Option<AttachedInterface>>,
    /// The AF_XDP sockets of each attached interface, indexed by port ID. The sockets stay open
    /// until their interface is unregistered.
    sockets: Vec<Vec<RawFd>>,
    /// How long to wait for an interface that is still busy because its previous user has only just
    /// released it.
    busy_timeout: Duration,
    /// The ifindexes of the kernel's IPv4 and IPv6 VXLAN devices.
    vxlan_devices: [Option<u32>; 2],
    /// The counters of removed interfaces.
    pub retired: RetiredCounters,
    /// The veths between the tc programs and the workers.
    pub upcalls: UpcallVeths,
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
        let ports = options.port_ids();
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
        let mut router = Self {
            workers: WorkerPool::new(&options)?,
            ports: vec![None; ports],
            sockets: vec![Vec::new(); ports],
            programs,
            options,
            busy_timeout: STARTUP_BUSY_TIMEOUT,
            vxlan_devices: [None; 2],
            retired: RetiredCounters::new(ports),
            upcalls: UpcallVeths::default(),
        };
        router
            .workers
            .start(&router.options, &router.programs, readers)?;
        if router.options.tc != TcRole::Disabled {
            let (programs, workers) = (&mut router.programs, &mut router.workers);
            router.upcalls.create(&router.options, programs, workers)?;
        }
        Ok(router)
    }

    /// Runs periodic maintenance, and should be called once a second.
    ///
    /// Processes late worker replies, retries failed map writes, and repairs programs and map
    /// entries that another process has changed. Returns the number of such foreign changes.
    pub fn maintain(&mut self) -> usize {
        #[cfg(debug_assertions)]
        self.workers.inject_test_panic(&self.options);
        self.workers.process_pending();
        self.programs.repair()
    }

    /// Returns whether a connection can be offloaded to the eBPF fast path after the kernel has
    /// allowed that connection.
    ///
    /// This needs Linux 5.14. Older kernels treat an RST as invalid if conntrack has missed part of
    /// the connection (`nf_conntrack_tcp_ignore_invalid_rst`).
    pub fn can_offload_connections(&self) -> bool {
        self.options.tc == TcRole::FastPath && kernel_at_least(5, 14)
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
        // Removing the underlay also drains the pods' queues.
        self.workers
            .remove_port(PortId::UNDERLAY, "the underlay", 0);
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
    /// [`detach_all`](BpfDatapath::detach_all) was called. As a result, the host is unchanged if this
    /// agent fails to start.
    fn drop(&mut self) {
        self.programs.release_attachments();
        self.ports
            .iter()
            .flatten()
            .for_each(AttachedInterface::restore_offloads);
        self.workers.stop();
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
