//! Accessors for the counters of the workers, the eBPF programs and the AF_XDP sockets.

use std::io;
use std::sync::Arc;

use viaduct_fib::InterfaceId;

use super::Router;
use crate::bpf::FastPathCounters;
use crate::counters::{InterfaceTotals, SocketTotals};
use crate::observer::Observer;
use crate::xsk::statistics;

/// An interface ID's counters at the time when it was last released for reuse.
#[derive(Clone, Default)]
struct Baseline {
    workers: InterfaceTotals,
    /// Each worker's transmissions when the attachment last changed, and those by upcall until then.
    sent_by_each: Vec<[u64; 2]>,
    sent_by_upcall: [u64; 2],
    fast_path: FastPathCounters,
    generation: u32,
}

/// The counters of removed interfaces, by interface ID.
pub struct RetiredCounters(Vec<Baseline>);

impl RetiredCounters {
    pub(super) fn new(interfaces: usize) -> Self {
        Self(vec![Baseline::default(); interfaces])
    }

    /// Returns how many times this interface ID has been released for reuse. If the number changes,
    /// the interface's counters have restarted at zero.
    pub fn generation(&self, interface: InterfaceId) -> u32 {
        self.0
            .get(usize::from(interface.0))
            .map_or(0, |it| it.generation)
    }

    /// Returns the workers' packet counters, summed over all interfaces that have been removed.
    pub fn totals(&self) -> InterfaceTotals {
        let mut sum = InterfaceTotals::default();
        for interface in &self.0 {
            sum.accumulate(&interface.workers);
        }
        sum
    }

    /// Returns the fast-path counters, summed over all interfaces that have been removed.
    pub fn fast_path_totals(&self) -> FastPathCounters {
        let retired = self.0.iter().map(|it| it.fast_path);
        retired.fold(FastPathCounters::default(), FastPathCounters::plus)
    }
}

impl Router {
    /// Takes the observer, which reads flow counters, captured packets and records of dropped
    /// packets. Returns `None` if the observer was already taken, or if
    /// [`RouterOptions::flows`](super::RouterOptions::flows) is off.
    ///
    /// # Errors
    /// Fails if the file descriptors that the observer waits on cannot be created.
    pub fn take_observer(&mut self) -> io::Result<Option<Observer>> {
        let workers = self.workers.iter().map(|it| Arc::clone(&it.shared));
        let observed = self.programs.observed.take_if(|_| self.options.flows);
        observed
            .map(|(flows, samples)| Observer::new(flows, samples, workers.collect()))
            .transpose()
    }

    /// Releases the ID of a removed interface for reuse. The interface's counters are added to
    /// the totals for removed interfaces, and the counters for this ID restart at zero.
    pub fn retire(&mut self, interface: InterfaceId) {
        let fast_path = self.raw_fast_path_totals(interface);
        if let Some(base) = self.retired.0.get_mut(usize::from(interface.0)) {
            base.generation = base.generation.wrapping_add(1);
            base.fast_path = fast_path;
            base.workers = self.workers.raw_totals(interface);
            base.sent_by_each = self.workers.sent_by_each(interface);
            base.sent_by_upcall = [0, 0];
        }
    }

    /// Returns the workers' packet counters since the agent started, summed over all pods,
    /// including removed pods.
    pub fn pod_totals(&self) -> InterfaceTotals {
        let mut sum = InterfaceTotals::default();
        for interface in self.pod_interface_ids() {
            sum.accumulate(&self.workers.raw_totals(interface));
        }
        sum
    }

    /// Returns the IDs of all interfaces except the underlay interface.
    fn pod_interface_ids(&self) -> impl Iterator<Item = InterfaceId> {
        (0u16..)
            .map(InterfaceId)
            .take(self.interfaces.len())
            .skip(1)
    }

    /// Returns the workers' packet counters for the interface `interface`. The counters start from
    /// zero when the agent starts and whenever the interface ID is released for reuse.
    pub fn interface_totals(&self, interface: InterfaceId) -> InterfaceTotals {
        let totals = self.workers.raw_totals(interface);
        match self.retired.0.get(usize::from(interface.0)) {
            Some(base) => totals.since(&base.workers),
            None => totals,
        }
    }

    /// Returns the kernel's counters for the AF_XDP sockets of the interface `interface`. The
    /// counters cover the time since the interface was attached.
    pub fn socket_totals(&self, interface: InterfaceId) -> SocketTotals {
        let mut totals = SocketTotals::default();
        let sockets = self.sockets.get(usize::from(interface.0));
        for s in sockets
            .into_iter()
            .flatten()
            .filter_map(|fd| statistics(*fd).ok())
        {
            totals.rx_dropped += s.rx_dropped;
            totals.rx_ring_full += s.rx_ring_full;
            totals.fill_ring_empty += s.rx_fill_ring_empty_descs;
            totals.invalid_descriptors += s.rx_invalid_descs + s.tx_invalid_descs;
        }
        totals
    }

    /// Returns the fast-path counters for the interface `interface`, or zeros if their BPF map
    /// cannot be read. The counters start from zero when the agent starts and whenever the
    /// interface ID is released for reuse.
    pub fn fast_path_totals(&self, interface: InterfaceId) -> FastPathCounters {
        let base = self.retired.0.get(usize::from(interface.0));
        let base = base.map(|it| it.fast_path).unwrap_or_default();
        self.raw_fast_path_totals(interface).since(base)
    }

    /// Returns the number of packets and bytes that `bpf_redirect_peer` has delivered to a pod. The
    /// transmit counters on the host end of the pod's veth pair do not include this traffic.
    pub fn bypassed_veth(&self, interface: InterfaceId) -> [u64; 2] {
        if self.programs.fast_path.is_by_veth(interface) {
            return [0, 0];
        }
        let fast_path = self.fast_path_totals(interface);
        let [packets, bytes] = self.sent_by_upcall(interface);
        [fast_path.tx_packets + packets, fast_path.tx_bytes + bytes]
    }

    /// Keeps [`bypassed_veth`](Self::bypassed_veth) continuous across a change of attachment.
    pub(super) fn rebase_bypassed_veth(&mut self, interface: InterfaceId) {
        let sent = self.sent_by_upcall(interface);
        if let Some(base) = self.retired.0.get_mut(usize::from(interface.0)) {
            (base.sent_by_upcall, base.sent_by_each) = (sent, self.workers.sent_by_each(interface));
        }
    }

    fn sent_by_upcall(&self, interface: InterfaceId) -> [u64; 2] {
        let (attached, base) = (
            self.attached(interface),
            self.retired.0.get(usize::from(interface.0)),
        );
        let mut sum = base.map_or([0, 0], |it| it.sent_by_upcall);
        for (worker, sent) in self.workers.sent_by_each(interface).into_iter().enumerate() {
            // A worker with a socket on the veth transmits on the veth itself.
            if attached.is_none_or(|it| it.sends_by_upcall(worker, self.workers.len())) {
                let base = base.and_then(|it| it.sent_by_each.get(worker));
                let base = base.copied().unwrap_or_default();
                sum = [0, 1].map(|n| sum[n] + sent[n].saturating_sub(base[n]));
            }
        }
        sum
    }

    fn raw_fast_path_totals(&self, interface: InterfaceId) -> FastPathCounters {
        self.programs
            .fast_path
            .interface_counters(interface)
            .unwrap_or_default()
    }

    /// Returns the fast-path counters of all pods since the agent started, including removed pods.
    pub fn pod_fast_path_totals(&self) -> FastPathCounters {
        let per_pod = self
            .pod_interface_ids()
            .map(|interface| self.raw_fast_path_totals(interface));
        per_pod.fold(FastPathCounters::default(), FastPathCounters::plus)
    }

    /// Returns the IP packets and bytes that the kernel has taken from pods, or from hosts to pods.
    pub fn left_to_kernel_by_pods(&self) -> (u64, u64) {
        self.programs
            .fast_path
            .passed_from_pods()
            .unwrap_or_default()
    }

    /// Returns the number of packets and bytes that arrived through the kernel's VXLAN devices and
    /// were left for the kernel to forward. Returns `None` if those devices have no eBPF program
    /// attached, in which case the kernel forwarded all of their packets.
    pub fn left_to_kernel(&self) -> Option<(u64, u64)> {
        let hooked = self.vxlan_devices.iter().any(Option::is_some);
        hooked
            .then(|| self.programs.fast_path.passed_to_kernel().ok())
            .flatten()
    }
}
