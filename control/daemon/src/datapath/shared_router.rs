//! Shares the [`Router`] within the control plane, and implements [`DataPlane`] on top of it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::sync::watch;
use viaduct_encap::{MacAddr, Vni};
use viaduct_fib::{FibUpdate, InterfaceId};
use viaduct_ir::{Policer, PolicyTables, Shaper};
use viaduct_netlink::LinkInfo;
use viaduct_reconciler::egress::GatewayTunnel;
use viaduct_reconciler::{
    DataPlane, DataPlaneError, MemifPod, PodAttachParams, TrackedFlows, UnderlayAddresses,
};
use viaduct_router::memif::MemifEndpoint;
use viaduct_router::{
    AttachedInterface, ClusterPrefix, NativeChange, Router, RouterError, XdpMode,
};
use viaduct_services::ServiceNode;
use viaduct_services::ruleset::ServiceRuleset;

use super::programmed::ProgrammedServices;

/// How long a new pod waits for its memif socket.
const MEMIF_TIMEOUT: Duration = Duration::from_secs(2);

/// The [`Router`] behind a mutex, shared by the control plane's tasks. Workers never take the lock.
#[derive(Clone)]
pub(crate) struct SharedRouter(Arc<Mutex<Router>>);

impl SharedRouter {
    pub(crate) fn new(router: Router) -> Self {
        Self(Arc::new(Mutex::new(router)))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Router> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a pod's memif socket, if it has one, listens or has failed. DPDK tries to
    /// connect only once, so the pod must not start earlier.
    pub(crate) async fn await_memif(&self, id: InterfaceId) {
        let is_starting = || {
            let status = self.lock().memif_status(id);
            status.is_some_and(|it| !it.listening && it.error.is_none())
        };
        let started = Instant::now();
        while is_starting() && started.elapsed() < MEMIF_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

/// The flow table, for background tasks that must not keep the [`Router`] alive.
#[derive(Debug)]
struct RouterFlows(Weak<Mutex<Router>>);

impl TrackedFlows for RouterFlows {
    fn forget(&self, addresses: &BTreeSet<IpAddr>) -> std::io::Result<()> {
        let router = self.0.upgrade().map(SharedRouter);
        router.map_or(Ok(()), |it| it.lock().programs.forget_flows(addresses))
    }
}

/// The reconciler's Services, for the task that writes their BPF maps.
#[derive(Clone, Default)]
pub(crate) struct ServiceInput {
    pub(crate) node: ServiceNode,
    pub(crate) ruleset: Arc<ServiceRuleset>,
    /// Whether nftables has `ruleset`.
    pub(crate) is_installed: bool,
    pub(crate) programmed: watch::Sender<ProgrammedServices>,
}

/// The implementation of [`DataPlane`] through which the reconciler programs the [`Router`].
pub(crate) struct RouterDataPlane {
    pub(crate) router: SharedRouter,
    pub(crate) services: watch::Sender<ServiceInput>,
    /// The configured IP prefixes of the cluster. Packets that pods send to these prefixes are
    /// redirected to the userspace workers.
    pub(crate) cluster: Vec<ClusterPrefix>,
    /// The VNI of the default network, which the host itself belongs to.
    pub(crate) host: Option<Vni>,
    /// The VXLAN UDP ports of all networks.
    pub(crate) ports: BTreeSet<u16>,
    /// The problems that the last check found in the BPF maps.
    pub(crate) problems: Vec<String>,
}

impl RouterDataPlane {
    /// Applies `change` under the router's lock.
    fn write<T>(
        &self,
        change: impl FnOnce(&mut Router) -> Result<T, RouterError>,
    ) -> Result<T, DataPlaneError> {
        change(&mut self.router.lock()).map_err(DataPlaneError::new)
    }

    /// Returns every combination of one of the given IP addresses with the VXLAN UDP port of an
    /// overlay network.
    fn with_vxlan_ports(
        &self,
        addresses: impl Iterator<Item = IpAddr>,
    ) -> impl Iterator<Item = (IpAddr, u16)> {
        addresses.flat_map(|address| self.ports.iter().map(move |&port| (address, port)))
    }
}

/// Logs the reason if an interface is attached at tc although XDP was wanted.
fn warn_if_degraded(attached: &AttachedInterface) {
    if let Some(why) = attached.reason.as_ref().filter(|_| !attached.has_sockets()) {
        let interface = &attached.interface;
        tracing::warn!(interface, why, "attached at tc instead of XDP");
    }
}

/// Describes an interface's eBPF attachment point for the log.
fn hook_name(attached: &AttachedInterface) -> &'static str {
    match attached.attachment.xdp_mode() {
        Some(XdpMode::Native) => "xdp",
        Some(XdpMode::Generic) => "xdp, generic",
        None => "tc",
    }
}

fn contains(prefix: &ClusterPrefix, address: IpAddr) -> bool {
    IpNet::new(prefix.address, prefix.length).is_ok_and(|prefix| prefix.contains(&address))
}

impl DataPlane for RouterDataPlane {
    fn attach_underlay(&mut self, link: &LinkInfo) -> Result<(), DataPlaneError> {
        let attached =
            self.write(|it| it.attach(InterfaceId::UNDERLAY, &link.name, link.index, None))?;
        // Until the MAC is set, the XDP program does not check the destination MAC of frames.
        if let Some(mac) = link.mac
            && let Err(error) = self.set_interface_mac(InterfaceId::UNDERLAY, mac)
        {
            tracing::warn!(interface = link.name, %mac, %error, "the XDP program does not have the underlay's MAC yet");
        }
        tracing::info!(
            interface = attached.interface,
            hook = hook_name(&attached),
            queues = attached.queues,
            zero_copy = attached.zero_copy,
            not_zero_copy = attached.not_zero_copy,
            "underlay attached"
        );
        warn_if_degraded(&attached);
        Ok(())
    }

    fn detach_underlay(&mut self) -> Result<(), DataPlaneError> {
        self.write(|it| it.detach(InterfaceId::UNDERLAY))
    }

    fn underlay_queues_match(&self) -> bool {
        self.router.lock().queues_unchanged(InterfaceId::UNDERLAY)
    }

    fn set_own_addresses(&mut self, addresses: UnderlayAddresses) -> Result<(), DataPlaneError> {
        let endpoints = self.with_vxlan_ports(addresses.iter());
        self.write(|it| it.programs.set_vteps(endpoints))
    }

    fn attach_interface(
        &mut self,
        id: InterfaceId,
        pod: PodAttachParams<'_>,
        link: &LinkInfo,
    ) -> Result<(), DataPlaneError> {
        let pod = viaduct_router::PodAttachment {
            vni: pod.vni,
            mac: pod.mac,
            addresses: pod.addresses.to_vec(),
            granted_sources: pod.granted_sources.to_vec(),
            kernel_fallback: pod.has_fallback,
            bypasses_workers: pod.bypasses_workers,
            af_xdp: pod.af_xdp,
            container: pod.container,
        };
        let attached = self.write(|it| it.attach(id, &link.name, link.index, Some(pod)))?;
        tracing::debug!(
            interface = link.name,
            hook = hook_name(&attached),
            queues = attached.queues,
            zero_copy = attached.zero_copy,
            "pod interface attached"
        );
        warn_if_degraded(&attached);
        Ok(())
    }

    fn set_interface_mac(&mut self, id: InterfaceId, mac: MacAddr) -> Result<(), DataPlaneError> {
        self.write(|it| it.set_mac(id, mac))
    }

    fn set_bypasses_workers(
        &mut self,
        id: InterfaceId,
        bypasses: bool,
    ) -> Result<(), DataPlaneError> {
        self.write(|it| it.set_bypasses_workers(id, bypasses))
    }

    fn set_af_xdp(&mut self, id: InterfaceId, af_xdp: bool) -> Result<(), DataPlaneError> {
        self.write(|it| it.set_af_xdp(id, af_xdp))
    }

    fn set_memif_pods(&mut self, pods: &[MemifPod<'_>]) {
        let interfaces = pods.iter().filter_map(|pod| {
            let ports = pod.endpoint.memif_ports.clone()?;
            let prefixes = ports.granted.then(|| pod.granted_sources.to_vec());
            Some(MemifEndpoint {
                interface: pod.id,
                ifindex: pod.veth.ifindex,
                namespace: pod.endpoint.netns.clone()?,
                mac: pod.veth.mac,
                gateway_mac: pod.veth.gateway_mac,
                client_mac: ports.mac.map_or(pod.veth.mac, |it| MacAddr(it.0)),
                addresses: pod.endpoint.addresses.clone(),
                tcp: ports.tcp,
                udp: ports.udp,
                sctp: ports.sctp,
                protocols: ports.protocols,
                prefixes: prefixes.unwrap_or_default(),
            })
        });
        self.router.lock().set_memif_ports(interfaces.collect());
    }

    fn nat_tracked_interfaces(&self) -> BTreeSet<u32> {
        self.router.lock().programs.nat_tracked_devices()
    }

    fn tracked_flows(&self) -> Option<Arc<dyn TrackedFlows>> {
        Some(Arc::new(RouterFlows(Arc::downgrade(&self.router.0))))
    }

    fn can_offload_policy_flows(&self) -> bool {
        self.router.lock().can_offload_connections()
    }

    fn set_policies(
        &mut self,
        generation: u32,
        tables: Option<&PolicyTables>,
    ) -> Result<(), DataPlaneError> {
        self.write(|it| it.programs.policies.set(generation, tables))
    }

    fn set_ruleset_epoch(&mut self, epoch: u32) {
        let programs = &mut self.router.lock().programs;
        programs.set_ruleset_epoch(epoch);
        if let Err(error) = programs.correct_reset_timeouts() {
            tracing::warn!("{error}");
        }
    }

    fn set_quota_sees_flows(&mut self, is_needed: bool) {
        self.router.lock().programs.pause_udp_flows(is_needed);
    }

    fn set_services(
        &mut self,
        rules: &Arc<ServiceRuleset>,
        installed: bool,
        host: &[IpAddr],
        has_flowtable: bool,
    ) {
        let host = host.iter().copied().collect();
        let has_changed = self.services.send_if_modified(|it| {
            let is_same = Arc::ptr_eq(&it.ruleset, rules)
                && (it.is_installed, &it.node.host_addresses) == (installed, &host)
                && it.node.has_flowtable == has_flowtable;
            it.programmed
                .send_modify(|known| known.retract(&it.ruleset.services, &rules.services));
            (it.ruleset, it.is_installed) = (Arc::clone(rules), installed);
            (it.node.host_addresses, it.node.has_flowtable) = (host, has_flowtable);
            !is_same
        });
        // The task resumes the UDP Services once it has written the change.
        if has_changed {
            self.router.lock().programs.allow_udp_services(false);
        }
    }

    fn set_interlocked(
        &mut self,
        interfaces: &BTreeSet<u32>,
        selected: &BTreeSet<u32>,
    ) -> Result<(), DataPlaneError> {
        self.write(|it| it.set_interlocked(interfaces, selected))
    }

    fn set_shapers(&mut self, shapers: &[Shaper]) -> Result<Vec<bool>, DataPlaneError> {
        self.write(|it| it.programs.set_shapers(shapers))
    }

    fn set_policers(&mut self, policers: &[Policer]) -> Result<Vec<Option<u64>>, DataPlaneError> {
        self.write(|it| it.programs.set_policers(policers))
    }

    fn set_own_xdp(&mut self, id: InterfaceId, has: bool) -> Result<(), DataPlaneError> {
        self.write(|it| it.programs.fast_path.set_by_veth(id, has))
    }

    fn set_source_vtep(
        &mut self,
        vni: Vni,
        prefix: IpNet,
        vtep: Option<IpAddr>,
    ) -> Result<(), DataPlaneError> {
        let prefix = (prefix.network(), prefix.prefix_len());
        self.write(|it| it.programs.set_origin(vni, prefix, vtep))
    }

    fn set_nodes(&mut self, addresses: &BTreeSet<IpAddr>) -> Result<(), DataPlaneError> {
        let endpoints = self.with_vxlan_ports(addresses.iter().copied());
        self.write(|it| it.programs.set_nodes(endpoints))
    }

    fn forget_interface(&mut self, id: InterfaceId) {
        self.router.lock().retire(id);
    }

    fn detach_interface(&mut self, id: InterfaceId) -> Result<(), DataPlaneError> {
        self.write(|it| it.detach(id))
    }

    fn add_steering_filter(&mut self, vni: Vni, address: IpAddr) -> Result<(), DataPlaneError> {
        self.write(|it| it.programs.add_pod(vni, address))
    }

    fn remove_steering_filter(&mut self, vni: Vni, address: IpAddr) -> Result<(), DataPlaneError> {
        self.write(|it| it.programs.remove_pod(vni, address))
    }

    fn set_host_addresses(&mut self, addresses: &[IpAddr]) -> Result<(), DataPlaneError> {
        let inside = |it: &ClusterPrefix| {
            let mut prefixes = self.cluster.iter();
            prefixes.any(|prefix| prefix.vni == it.vni && contains(prefix, it.address))
        };
        let host = self.host.into_iter().flat_map(|vni| {
            addresses.iter().map(move |&address| ClusterPrefix {
                vni,
                address,
                length: IpNet::from(address).prefix_len(),
                to_workers: false,
            })
        });
        let host: Vec<_> = host.filter(inside).collect();
        self.write(|it| it.programs.set_cluster(self.cluster.iter().chain(&host)))
    }

    fn set_overlay_devices(&mut self, devices: [Option<u32>; 2]) -> Result<(), DataPlaneError> {
        self.write(|it| it.set_overlay_devices(devices))
    }

    fn set_gateway_tunnel(&mut self, tunnel: &GatewayTunnel) -> Result<(), DataPlaneError> {
        self.write(|it| it.set_gateway_tunnel(tunnel.devices, &tunnel.tags))
    }

    fn invalidate_fast_path(&mut self, changes: &[FibUpdate]) {
        let mut router = self.router.lock();
        for change in changes {
            if let Err(error) = router.programs.fast_path.withdraw(change) {
                tracing::warn!(%error, "cannot remove a fast-path entry; it may be used until it is repaired");
            }
        }
        // The workers may hold packets that XDP has admitted without the new policy.
        let enforces = |it: &FibUpdate| matches!(it, FibUpdate::PutInterface { interface, .. } if interface.policy_enforced);
        if changes.iter().any(enforces) {
            router.workers.quiesce();
        }
    }

    fn update_fast_path(&mut self, changes: &[FibUpdate]) {
        if changes.is_empty() {
            return;
        }
        let mut router = self.router.lock();
        // Drain the workers first, so that the fast path cannot overtake their packets of a flow.
        router.workers.quiesce();
        for change in changes {
            if let Err(error) = router.offload(change) {
                tracing::warn!(%error, "cannot update the fast path; the workers forward this traffic");
            }
        }
    }

    fn maintain(&mut self) {
        let mut router = self.router.lock();
        let repaired = router.maintain();
        let problems = router.programs.problems();
        let native_changes = router.probe_native_paths();
        drop(router);
        for NativeChange { vtep, ipv6, proven } in native_changes {
            if proven {
                tracing::info!(%vtep, ipv6, "routing natively to the node");
            } else {
                tracing::info!(%vtep, ipv6, "the node does not respond to probes; using VXLAN");
            }
        }
        if repaired > 0 {
            tracing::warn!(
                entries = repaired,
                "repaired BPF maps or eBPF programs that another process had changed"
            );
        }
        for problem in problems.iter().filter(|it| !self.problems.contains(it)) {
            tracing::warn!("{problem}");
        }
        if problems.is_empty() && !self.problems.is_empty() {
            tracing::info!("all BPF maps are in sync again");
        }
        self.problems = problems;
    }

    fn quiesce(&mut self) {
        self.router.lock().workers.quiesce();
    }
}
