//! The options of a [`Router`](super::Router), and the memory that they need.

use std::path::PathBuf;
use std::time::Duration;

use super::AttachHook;
use super::nic::NicProperties;
use super::numa::choose_cpus;
use crate::bpf::{MAX_WORKERS, XdpMode};
use crate::error::RouterError;
use crate::flow_cache::cache_bytes;
use crate::frame::FRAME_SIZE;
use crate::worker::PrivateUmem;
use crate::xsk::{
    NicRings, QUEUE_BYTES_PER_FRAME, UNDERLAY_FRAMES, UPCALL_FRAMES, ZERO_COPY_FRAME_SIZE,
};

/// The configuration of a [`Router`](super::Router).
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub struct RouterOptions {
    /// Number of worker threads, 1 to 64.
    pub workers: usize,
    /// The CPU to pin each worker to. `None` leaves the workers unpinned, except in AF_XDP mode.
    pub cpus: Option<Vec<usize>>,
    /// Whether idle workers sleep. Otherwise they busy-poll.
    pub adaptive: bool,
    /// How long a worker sleeps between batches at high packet rates, so that packets accumulate.
    /// Applies only if `adaptive` is set, and must be under a second. Zero disables these sleeps.
    pub batch_delay: Duration,
    /// Maximum number of pod interfaces attached at once.
    pub max_pods: usize,
    /// Capacity of each worker's flow cache, in IPv4 flows. Zero disables the cache.
    pub flow_cache: usize,
    /// How long a worker can go without a heartbeat before the eBPF programs treat it as dead.
    pub heartbeat_timeout: Duration,
    /// The underlay's XDP mode. `None` selects generic mode for a veth, and otherwise native mode.
    pub xdp_mode: Option<XdpMode>,
    /// Whether to request zero-copy mode for the underlay's AF_XDP sockets.
    pub zero_copy: bool,
    /// The underlay NIC, for which the workers' memory and CPUs are chosen.
    pub nic: NicProperties,
    /// The maximum number of the underlay's RX queues that get an AF_XDP socket.
    pub max_queues: Option<u32>,
    /// Whether to drop a dead worker's packets instead of passing them to the kernel.
    pub fail_closed: bool,
    /// The bpffs directory in which links are pinned.
    pub pins: PathBuf,
    /// The hook at which the underlay is attached. XDP requires the fast path.
    pub underlay: AttachHook,
    /// The reason why that hook is tc, if XDP was wanted.
    pub not_xdp: Option<&'static str>,
    /// Whether pods have AF_XDP sockets by default.
    pub af_xdp: bool,
    /// Whether a network has no kernel fallback.
    pub lacks_fallback: bool,
    /// Whether the tc programs forward packets themselves. Otherwise they steer all to the workers.
    pub fast_path: bool,
    /// Whether to attach tc programs as clsact filters even if the kernel supports tcx.
    pub clsact: bool,
    /// Whether the eBPF programs keep per-flow counters.
    pub flows: bool,
    /// Whether the fast path may exchange unencapsulated packets with on-link nodes.
    pub native_routing: bool,
    /// Whether the fast path may open external clients' connections to Services.
    pub fast_node_ports: bool,
    /// The number of entries in the flow table.
    pub max_flows: u32,
    /// Whether the kernel may forward pods' packets only while Viaduct's nftables table exists.
    pub locks_all_pods: bool,
    /// The most bytes of all memif clients' regions. `None` turns memif off.
    pub memif_budget: Option<u64>,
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

    /// Fills in the choices that are left to the datapath.
    pub(super) fn resolve(&mut self) {
        if self.af_xdp && self.cpus.is_none() {
            let allowed = core_affinity::get_core_ids().unwrap_or_default();
            let allowed: Vec<_> = allowed.iter().map(|it| it.id).collect();
            self.cpus = Some(choose_cpus(&allowed, &self.nic.local_cpus, self.workers));
        }
    }

    /// Returns the number of interface IDs: the pods', the underlay's and the upcall veth's.
    pub(super) const fn interface_ids(&self) -> usize {
        self.max_pods + 2
    }

    /// Returns the size of a UMEM frame in bytes.
    pub(super) const fn frame_size(&self) -> u32 {
        if self.zero_copy {
            ZERO_COPY_FRAME_SIZE
        } else {
            FRAME_SIZE
        }
    }

    /// Returns the NIC's rings that get frames, if zero-copy mode is wanted and fits its budget.
    fn zero_copy_rings(&self) -> Option<NicRings> {
        let mut rings = self.nic.rings.filter(|_| self.zero_copy)?;
        rings.queues = rings.queues.min(self.max_queues.unwrap_or(u32::MAX));
        rings.sizes(self.workers).fits_budget().then_some(rings)
    }

    /// Returns the number of frames in a worker's UMEM. Pods' sockets have their own UMEMs.
    pub(super) fn frames(&self) -> usize {
        match (self.underlay, self.zero_copy_rings()) {
            (AttachHook::Tc, _) => UPCALL_FRAMES,
            (AttachHook::Xdp, None) => UNDERLAY_FRAMES,
            (AttachHook::Xdp, Some(rings)) => rings.sizes(self.workers).umem_frames,
        }
    }

    /// Returns the size of one worker's UMEM in bytes. It counts as locked memory.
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
        // One anchor socket per worker, and the underlay's queues.
        let underlay = self.zero_copy_rings().map_or(1, |it| it.queues);
        let queues = workers.saturating_add(underlay.into());
        let private = if self.af_xdp { pods } else { 0 };
        let each = u64::from(PrivateUmem::FRAMES) * (u64::from(FRAME_SIZE) + QUEUE_BYTES_PER_FRAME);
        let own = own.saturating_add(each.saturating_mul(private as u64));
        // The table of the smallest default size is left out, like the other maps.
        let entries = self.max_flows.saturating_sub(crate::MIN_DEFAULT_FLOWS);
        let own = own.saturating_add(u64::from(entries).saturating_mul(300));
        let frames = self.frames() as u64;
        own.saturating_add(queues.saturating_mul(frames.saturating_mul(QUEUE_BYTES_PER_FRAME)))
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
