//! The control plane's API to the datapath: workers, attached interfaces and eBPF maps.

mod attached;
mod datapath_choice;
mod interfaces;
mod interlock;
mod memif;
mod mode_change;
mod nat_tracking;
mod native;
mod nic;
mod numa;
mod options;
mod probe;
mod stats;
mod upcall_setup;
mod worker_pool;
mod workers;
mod xdp_attachment;
mod xsk_binding;
mod zero_copy;

use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use viaduct_fib::{FibReaderFactory, FibUpdate, InterfaceId};

pub use self::attached::{AttachHook, AttachedInterface, Attachment, PodAttachment};
pub use self::datapath_choice::{DatapathChoice, FallbackReason};
use self::interfaces::unused_programs;
pub use self::nic::NicProperties;
pub use self::options::RouterOptions;
pub use self::stats::RetiredCounters;
pub use self::upcall_setup::UpcallVeths;
pub use self::worker_pool::WorkerPool;
pub use self::workers::{WorkerHealth, WorkerLiveness};
pub use self::xdp_attachment::xdp_obstacle;
use self::xsk_binding::first_xsk_slot;
pub use self::zero_copy::may_support_zero_copy;
use crate::bpf::attach::has_tcx;
use crate::bpf::{
    BpfDatapath, BpfFeatures, BpfLoadOptions, LeaseProgram, ObservabilityLevel, kernel_at_least,
};
use crate::error::RouterError;
use crate::leases::{self, Leases};
use crate::memif::MemifServer;

/// The timeouts for waiting until a busy interface becomes available. The first applies during
/// startup, when the previous agent might still hold the interface. The second applies after
/// startup, and is shorter because waiting blocks the control thread.
const STARTUP_BUSY_TIMEOUT: Duration = Duration::from_secs(1);
const BUSY_TIMEOUT: Duration = Duration::from_millis(100);

/// A running datapath: the eBPF programs, the workers and the attached interfaces.
pub struct Router {
    options: RouterOptions,
    /// The eBPF programs and their maps.
    pub programs: BpfDatapath,
    /// The worker threads.
    pub workers: WorkerPool,
    interfaces: Vec<Option<AttachedInterface>>,
    /// The AF_XDP sockets of each attached interface, indexed by interface ID. The sockets stay
    /// open until their interface is unregistered.
    sockets: Vec<Vec<RawFd>>,
    /// How long to wait for an interface that is still busy because its previous user has only just
    /// released it.
    busy_timeout: Duration,
    /// The ifindexes of the kernel's IPv4 and IPv6 VXLAN devices.
    vxlan_devices: [Option<u32>; 2],
    /// The devices of the tunnel to egress gateways.
    gateway_devices: [Option<u32>; 2],
    /// The counters of removed interfaces.
    pub retired: RetiredCounters,
    /// The veths between the tc programs and the workers.
    pub upcalls: UpcallVeths,
    memif: Option<MemifServer>,
    /// One for each worker. They are loaded for the first interface that needs them.
    lease_programs: Vec<Arc<LeaseProgram>>,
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
        options.resolve();
        let interfaces = options.interface_ids();
        let load = BpfLoadOptions {
            slots: first_xsk_slot(InterfaceId(u16::try_from(interfaces).unwrap_or(u16::MAX))),
            workers: u32::try_from(options.workers).unwrap_or(u32::MAX),
            heartbeat_timeout: options.heartbeat_timeout,
            features: BpfFeatures {
                fail_closed: options.fail_closed,
                fast_path: options.fast_path,
                native_routing: options.native_routing,
                node_ports: options.fast_node_ports,
                locks_all_pods: options.locks_all_pods,
                limits: options.lacks_fallback,
                memif: options.memif_budget.is_some(),
                max_flows: Some(options.max_flows),
            },
            observability: if options.flows {
                ObservabilityLevel::Packets
            } else {
                ObservabilityLevel::Off
            },
            reads_kernel: true,
        };
        let mut programs = BpfDatapath::load(&options.pins, unused_programs(&options), load)?;
        programs.clsact = options.clsact || !has_tcx();
        let mut router = Self {
            workers: WorkerPool::new(&options)?,
            interfaces: vec![None; interfaces],
            sockets: vec![Vec::new(); interfaces],
            programs,
            options,
            busy_timeout: STARTUP_BUSY_TIMEOUT,
            vxlan_devices: [None; 2],
            gateway_devices: [None; 2],
            retired: RetiredCounters::new(interfaces),
            upcalls: UpcallVeths::default(),
            memif: None,
            lease_programs: Vec::new(),
        };
        router
            .workers
            .start(&router.options, &router.programs, readers)?;
        let (programs, workers) = (&mut router.programs, &mut router.workers);
        router.upcalls.create(&router.options, programs, workers)?;
        router.start_memif();
        Ok(router)
    }

    /// Lets the workers forward the flows that XDP or tc steers to them. Returns their programs.
    fn start_leases(&mut self) -> Result<Vec<Arc<LeaseProgram>>, String> {
        if self.lease_programs.is_empty() {
            self.lease_programs = self.programs.load_lease_programs(self.workers.len())?;
            for (worker, program) in self.workers.iter().zip(&self.lease_programs) {
                let leases = Leases::new(Arc::clone(program), 0, leases::SLOTS);
                let _ = worker.shared.leases.push(leases);
            }
        }
        Ok(self.lease_programs.clone())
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
        self.options.fast_path && kernel_at_least(5, 14)
    }

    /// Completes startup. Call this once all interfaces are attached and the maps are filled.
    ///
    /// Replaces the previous agent's programs, which have kept forwarding until now, and removes
    /// its links from other interfaces. Returns the number of links removed, and any takeover
    /// errors.
    pub fn finish_startup(&mut self) -> (usize, Vec<RouterError>) {
        // Use the shorter timeout from now on.
        self.busy_timeout = BUSY_TIMEOUT;
        let mut failed = self.programs.take_over_connections();
        let interfaces = (0..).map(InterfaceId).take(self.interfaces.len());
        failed.extend(interfaces.filter_map(|it| self.start_admitting(it).err()));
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
        let interfaces = (0u16..).map(InterfaceId).zip(self.interfaces.clone());
        for (interface, attached) in interfaces {
            // If an entry cannot be updated, packets that still go to a worker are lost when it
            // exits.
            let closed = attached.map_or(Ok(()), |it| self.set_device(interface, &it, false));
            drop(closed);
        }
        // Removing the underlay also drains the pods' queues.
        let underlay = AttachedInterface::at_tc("the underlay", 0, None);
        self.workers
            .remove_interface(InterfaceId::UNDERLAY, &underlay);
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

    /// Returns the state of the interface `interface`, or `None` if that interface is not attached
    /// to the datapath.
    pub fn attached(&self, interface: InterfaceId) -> Option<&AttachedInterface> {
        self.interfaces.get(usize::from(interface.0))?.as_ref()
    }
}

impl Drop for Router {
    /// Releases the eBPF programs first so that no more packets arrive, and then stops the workers.
    /// Programs inherited from a previous agent stay attached unless
    /// [`detach_all`](BpfDatapath::detach_all) was called. As a result, the host is unchanged if this
    /// agent fails to start.
    fn drop(&mut self) {
        self.memif = None;
        self.programs.release_attachments();
        self.interfaces
            .iter()
            .flatten()
            .for_each(AttachedInterface::restore_offloads);
        self.workers.stop();
    }
}
