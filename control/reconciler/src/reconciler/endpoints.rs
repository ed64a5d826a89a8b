//! Reconciles local pods: their FIB entries, datapath attachments and steering filters.
//!
//! A pod enters the FIB before its packets can reach a worker, and leaves the FIB only after they
//! cannot.

use std::collections::BTreeSet;
use std::time::Instant;

use tracing::{error, info, warn};
use viaduct_encap::MacAddr;
use viaduct_fib::{BandwidthLimits, FibUpdate, InterfaceId, NetworkId};
use viaduct_netlink::LinkInfo;
use viaduct_nftables::check_interface_name;

use super::Reconciler;
use super::backoff::InterfaceBackoff;
use super::endpoint::{
    DownReason, Endpoint, EndpointState, check_attachable, check_binding, check_link,
};
use super::tracked_link::TrackedLink;
use crate::data_plane::{DataPlane, PodAttachParams};
use crate::observe::ObservedInterface;
use crate::options::{InterfaceOptions, NetworkOptions};

/// Records which steps of attaching a pod have completed, so that they can be undone if a later
/// step fails.
#[derive(Default)]
struct AttachProgress {
    attached: bool,
    /// The number of filters added so far to steer packets for the pod's addresses to the datapath.
    /// The filters are added in the order of those addresses.
    filters_added: usize,
}

impl<D: DataPlane> Reconciler<D> {
    /// Reconciles a pod with the observed state of its interface.
    pub(crate) fn observe_interface(
        &mut self,
        id: InterfaceId,
        observed: &ObservedInterface,
        now: Instant,
    ) {
        let Some(interface) = self.interfaces.get_mut(id) else {
            return;
        };
        interface.observe_veth(observed);
        if let Some(link) = &observed.link {
            if let Err(reason) = check_binding(&interface.options, link) {
                interface.link = TrackedLink::default();
                self.keep_down(id, reason, now);
                return;
            }
            interface.options.binding.update_from_link(link);
            self.status_stale |= interface.link.track(link, &interface.options.interface);
            // Without its nftables rules a pod could spoof addresses and evade policies.
            if self.options.fallback.is_some()
                && let Err(error) = check_interface_name(&link.name)
            {
                self.keep_down(id, DownReason::Name(error), now);
                return;
            }
        }
        if self.apply_policy_change(id, observed, now) {
            return;
        }
        let seen = observed.link.as_ref().map(|link| link.index);
        let attached = self.interfaces.get(id).and_then(Endpoint::attached);
        if attached.is_some() && attached == seen {
            if let Some(Err(reason)) = observed.link.as_ref().map(check_link) {
                self.bring_down(id, reason, now);
                return;
            }
            self.update_attached(id, observed, now);
            return;
        }
        if attached.is_some() {
            self.bring_down(id, DownReason::NoInterface, now);
        }
        self.try_bring_up(id, observed, now);
    }

    /// Handles the removal of the interface with ifindex `index`. The datapath's sockets on that
    /// interface are treated as lost, even if an interface with the same name and ifindex has been
    /// created afterwards.
    pub(crate) fn link_removed(&mut self, index: u32, now: Instant) {
        self.underlay_removed(index, now);
        let Some(id) = self.interfaces.by_ifindex(index) else {
            return;
        };
        if let Some(interface) = self.interfaces.get_mut(id) {
            interface.link.link_removed(index);
            interface.options.binding.link_removed(index);
            if interface.attached() == Some(index) {
                self.bring_down(id, DownReason::NoInterface, now);
            }
        }
    }

    /// Returns the ifindexes of the interfaces on which replies to NATed connections return through
    /// the kernel. On each of these interfaces, either the datapath tracks NATed connections, or
    /// the kernel evaluates the pod's traffic against network policies.
    pub(crate) fn nat_tracked_interfaces(&self) -> BTreeSet<u32> {
        let isolated = self
            .interfaces
            .values()
            .filter_map(Endpoint::policy_enforced_ifindex);
        let mut followed = self.data_plane.nat_tracked_interfaces();
        followed.extend(isolated);
        followed
    }

    /// Replaces the list of desired pods. A pod whose options have changed is removed and added
    /// again. Returns the IDs of the new pods. Each new pod stays down until the state of its
    /// interface has been read from the kernel.
    pub(super) fn set_interfaces(
        &mut self,
        desired: &[InterfaceOptions],
        now: Instant,
    ) -> Vec<InterfaceId> {
        let matches = self.interfaces.iter().map(|(&id, interface)| {
            (
                id,
                desired.iter().find(|it| it.is_same_pod(&interface.options)),
            )
        });
        let mut ids = Vec::new();
        for (id, wanted) in matches.collect::<Vec<_>>() {
            if let Some(wanted) = wanted {
                self.set_af_xdp(id, wanted.af_xdp, now);
                continue;
            }
            if self
                .interfaces
                .get(id)
                .and_then(Endpoint::attached)
                .is_some()
            {
                self.bring_down(id, DownReason::Removed, now);
            } else {
                info!(pod = self.interfaces.pod_name(id), "the pod was removed");
            }
            ids.extend(self.interfaces.remove_or_renew(id, desired));
            self.data_plane.forget_interface(id);
        }
        ids.extend(self.interfaces.upsert(desired));
        // A removed pod's client must be gone before another pod comes up with its ID.
        self.data_plane
            .set_memif_pods(&self.interfaces.memif_pods());
        ids
    }

    fn set_af_xdp(&mut self, id: InterfaceId, af_xdp: bool, now: Instant) {
        let Some(interface) = self
            .interfaces
            .get_mut(id)
            .filter(|it| it.options.af_xdp != af_xdp)
        else {
            return;
        };
        interface.options.af_xdp = af_xdp;
        self.status_stale = true;
        if let Some(index) = interface
            .attached()
            .filter(|_| !interface.options.has_limit())
            && let Err(error) = self.data_plane.set_af_xdp(id, af_xdp)
        {
            self.bring_down(id, error.into(), now);
            if let Some(interface) = self.interfaces.get_mut(id) {
                interface.backoff.schedule_retry(index, now);
            }
        }
    }

    /// Detaches all pods, so that the kernel forwards their packets.
    pub(super) fn release_interfaces(&mut self) {
        let attached = self.interfaces.iter().rev();
        let attached = attached.filter(|(_, interface)| interface.attached().is_some());
        let up: Vec<InterfaceId> = attached.map(|(&id, _)| id).collect();
        for &id in &up {
            self.remove_steering_filters(id, usize::MAX);
        }
        self.data_plane.quiesce();
        for &id in &up {
            self.detach(id);
            self.set_state(id, EndpointState::Down(DownReason::Stopping));
        }
    }

    fn try_bring_up(&mut self, id: InterfaceId, observed: &ObservedInterface, now: Instant) {
        let index = observed.link.as_ref().map_or(0, |link| link.index);
        let Some(interface) = self.interfaces.get(id) else {
            return;
        };
        let cleared_by_event =
            check_attachable(observed).is_err_and(|reason| reason.is_cleared_by_event());
        if observed.link.is_some() && !cleared_by_event && !interface.backoff.permits(index, now) {
            return;
        }
        let Err(reason) = self.bring_up(id, observed, now) else {
            return;
        };
        self.interfaces.log_down(id, &reason);
        self.set_state(id, EndpointState::Down(reason));
        if let Some(interface) = self.interfaces.get_mut(id) {
            if cleared_by_event {
                interface.backoff = InterfaceBackoff::default();
            } else {
                interface.backoff.schedule_retry(index, now);
            }
        }
    }

    /// Marks a pod as down and cancels its retry timer, so that the pod stays down until its
    /// interface changes.
    fn keep_down(&mut self, id: InterfaceId, reason: DownReason, now: Instant) {
        let Some(interface) = self.interfaces.get_mut(id) else {
            return;
        };
        interface.backoff = InterfaceBackoff::default();
        if interface.attached().is_some() {
            self.bring_down(id, reason, now);
        } else {
            self.interfaces.log_down(id, &reason);
            self.set_state(id, EndpointState::Down(reason));
        }
    }

    /// Brings a pod up, first in the FIB and then in the datapath.
    fn bring_up(
        &mut self,
        id: InterfaceId,
        observed: &ObservedInterface,
        now: Instant,
    ) -> Result<(), DownReason> {
        let wanted = self.interfaces.get(id).ok_or(DownReason::New)?;
        let (link, gateway_mac, mac) = check_attachable(observed)?;
        let endpoint = viaduct_fib::PodInterface {
            policy_enforced: self.policies.selects(&wanted.options),
            ..fib_interface(
                wanted.network,
                wanted.options.limits(),
                mac,
                gateway_mac,
                link,
            )
        };
        let mut progress = AttachProgress::default();
        if let Err(reason) = self.attach_endpoint(id, link, endpoint, &mut progress) {
            self.undo_attach(id, &progress, now);
            return Err(reason);
        }
        info!(pod = self.interfaces.pod_name(id), interface = %link.name, %mac, "the pod is up");
        let index = link.index;
        self.set_state(
            id,
            EndpointState::Up {
                index,
                interface: endpoint,
            },
        );
        if let Some(endpoint) = self.interfaces.get_mut(id) {
            // The pod's setup may be unfinished: its end can change its MAC without an event.
            endpoint.backoff = InterfaceBackoff::default();
            endpoint.backoff.schedule_retry(index, now);
            endpoint.own_xdp = false;
        }
        self.sync_own_xdp(id, observed.own_xdp);
        Ok(())
    }

    /// Tells the datapath when a pod starts or stops running its own XDP program. `has` is `true`
    /// if the pod currently runs one.
    fn sync_own_xdp(&mut self, id: InterfaceId, has: bool) {
        let Some(interface) = self
            .interfaces
            .get_mut(id)
            .filter(|interface| interface.own_xdp != has)
        else {
            return;
        };
        interface.own_xdp = has;
        let pod = &interface.options.name;
        info!(pod, has, "the pod attached or detached its own XDP program");
        if let Err(error) = self.data_plane.set_own_xdp(id, has) {
            warn!(%error, "the pod's own XDP program may not see its packets");
        }
    }

    pub(super) fn bring_down(&mut self, id: InterfaceId, reason: DownReason, now: Instant) {
        info!(pod = self.interfaces.pod_name(id), %reason, "taking the pod down");
        let all = AttachProgress {
            attached: true,
            filters_added: usize::MAX,
        };
        self.undo_attach(id, &all, now);
        self.set_state(id, EndpointState::Down(reason));
        if let Some(interface) = self.interfaces.get_mut(id) {
            interface.backoff = InterfaceBackoff::default();
        }
    }

    fn attach_endpoint(
        &mut self,
        id: InterfaceId,
        link: &LinkInfo,
        interface: viaduct_fib::PodInterface,
        progress: &mut AttachProgress,
    ) -> Result<(), DownReason> {
        let Some((network, options)) = self.pod(id) else {
            return Ok(());
        };
        let vni = network.vni;
        let carried = options.network == 0;
        let addresses = options.addresses.clone();
        let granted_sources = options.granted_sources.clone();
        let container = options.container;
        let af_xdp = options.af_xdp && !options.has_limit();
        let bypasses_workers =
            interface.policy_enforced || options.needs_kernel(self.options.fallback.is_some());
        self.fib.stage(FibUpdate::PutInterface { id, interface })?;
        for &address in &addresses {
            self.fib.stage(FibUpdate::PutLocal {
                network: interface.network,
                address,
                interface: id,
            })?;
        }
        self.fib.publish(&mut self.data_plane)?;
        let pod = PodAttachParams {
            vni,
            mac: interface.mac,
            addresses: &addresses,
            granted_sources: &granted_sources,
            has_fallback: carried,
            bypasses_workers,
            af_xdp,
            container,
        };
        self.data_plane.attach_interface(id, pod, link)?;
        progress.attached = true;
        // Without steering filters, the kernel receives the pod's packets from other nodes.
        let admitted = addresses.iter().filter(|_| !bypasses_workers);
        for &address in admitted {
            self.data_plane.add_steering_filter(vni, address)?;
            progress.filters_added += 1;
        }
        Ok(())
    }

    /// Starts or stops enforcing policies on an attached pod. Its programs stay attached, because
    /// the kernel drops the packets to a pod while its clsact qdisc is removed or added.
    pub(super) fn set_policy_enforced(
        &mut self,
        id: InterfaceId,
        enforced: bool,
    ) -> Result<(), DownReason> {
        let state = self.interfaces.get(id).map(|it| &it.state);
        let Some((
            &EndpointState::Up {
                index,
                mut interface,
            },
            (network, options),
        )) = state.zip(self.pod(id))
        else {
            return Ok(());
        };
        let (vni, addresses) = (network.vni, options.addresses.clone());
        let needs_kernel = options.needs_kernel(self.options.fallback.is_some());
        // The workers get only admitted packets while the FIB marks the pod as policy-enforced.
        if enforced {
            self.remove_steering_filters(id, usize::MAX);
            self.data_plane.set_bypasses_workers(id, true)?;
            self.data_plane.quiesce();
        }
        interface.policy_enforced = enforced;
        self.fib.stage(FibUpdate::PutInterface { id, interface })?;
        self.fib.publish(&mut self.data_plane)?;
        if !enforced && !needs_kernel {
            self.data_plane.set_bypasses_workers(id, false)?;
            for address in addresses {
                self.data_plane.add_steering_filter(vni, address)?;
            }
        }
        self.set_state(id, EndpointState::Up { index, interface });
        Ok(())
    }

    /// Undoes the completed steps of [`attach_endpoint`](Self::attach_endpoint), in reverse order.
    fn undo_attach(&mut self, id: InterfaceId, progress: &AttachProgress, now: Instant) {
        self.remove_steering_filters(id, progress.filters_added);
        if progress.attached {
            self.detach(id);
        }
        self.remove_from_fib(id);
        // It is safe to continue if a stuck worker delays this: the ID never refers to another pod.
        self.fib.publish_or_retry(&mut self.data_plane, now);
    }

    /// Removes the filters that steer packets for a pod's addresses to the datapath. Only the
    /// filters for the pod's first `count` addresses are removed.
    fn remove_steering_filters(&mut self, id: InterfaceId, count: usize) {
        let Some((network, options)) = self.pod(id) else {
            return;
        };
        let vni = network.vni;
        let admitted: Vec<_> = options.addresses.iter().take(count).copied().collect();
        for &address in admitted.iter().rev() {
            if let Err(error) = self.data_plane.remove_steering_filter(vni, address) {
                warn!(pod = self.interfaces.pod_name(id), %address, %error, "cannot remove the pod's steering filter");
            }
        }
    }

    fn detach(&mut self, id: InterfaceId) {
        if let Err(error) = self.data_plane.detach_interface(id) {
            warn!(pod = self.interfaces.pod_name(id), %error, "cannot detach completely from the pod's interface");
        }
    }

    /// Stages FIB updates that remove a pod's entries. It is safe to call this function even if
    /// only some of the pod's entries were added.
    fn remove_from_fib(&mut self, id: InterfaceId) {
        let Some((_, options)) = self.pod(id) else {
            return;
        };
        let fib = self.fib.table();
        let Some(network) = fib.interface(id).map(|interface| interface.network) else {
            return;
        };
        let here = options.addresses.iter().copied();
        let mut updates: Vec<_> = here
            .filter(|&address| fib.local(network, address) == Some(id))
            .map(|address| FibUpdate::RemoveLocal { network, address })
            .collect();
        updates.push(FibUpdate::RemoveInterface { id });
        for update in updates {
            if let Err(error) = self.fib.stage(update) {
                error!(pod = self.interfaces.pod_name(id), %error, "the forwarding table is inconsistent with the pod's state");
            }
        }
    }

    /// Updates the FIB and the datapath from the observed state of an attached interface.
    fn update_attached(&mut self, id: InterfaceId, observed: &ObservedInterface, now: Instant) {
        self.sync_own_xdp(id, observed.own_xdp);
        let Some(Endpoint {
            options,
            state,
            backoff,
            ..
        }) = self.interfaces.get_mut(id)
        else {
            return;
        };
        let (
            EndpointState::Up {
                interface: endpoint,
                ..
            },
            Some(link),
        ) = (state, &observed.link)
        else {
            return;
        };
        backoff.schedule_recheck(link.index, now);
        // Keep the previous MACs if they cannot be observed.
        let mac = observed.mac.unwrap_or(endpoint.mac);
        let gateway_mac = link.mac.unwrap_or(endpoint.gateway_mac);
        let seen = viaduct_fib::PodInterface {
            policy_enforced: endpoint.policy_enforced,
            ..fib_interface(endpoint.network, endpoint.limits, mac, gateway_mac, link)
        };
        if seen == *endpoint {
            return;
        }
        let mac_changed = mac != endpoint.mac;
        *endpoint = seen;
        let update = FibUpdate::PutInterface {
            id,
            interface: seen,
        };
        let pod = options.name.as_str();
        info!(pod, interface = %link.name, %mac, mtu = seen.mtu, "the pod's interface changed");
        match self.fib.stage(update) {
            Ok(()) => self.fib.publish_soon(now),
            Err(error) => error!(%error, "the forwarding table rejected an update"),
        }
        if mac_changed && let Err(error) = self.data_plane.set_interface_mac(id, mac) {
            warn!(%error, "cannot update the pod's MAC in the datapath; the kernel may not receive its \
                 packets");
        }
    }

    pub(super) fn set_state(&mut self, id: InterfaceId, state: EndpointState) {
        if let Some(interface) = self.interfaces.get_mut(id) {
            interface.state = state;
            self.status_stale = true;
        }
    }

    fn pod(&self, id: InterfaceId) -> Option<(&NetworkOptions, &InterfaceOptions)> {
        let options = self.interfaces.options(id)?;
        let network = self.options.networks.get(options.network)?;
        Some((network, options))
    }
}

fn fib_interface(
    network: NetworkId,
    limits: BandwidthLimits,
    mac: MacAddr,
    gateway_mac: MacAddr,
    link: &LinkInfo,
) -> viaduct_fib::PodInterface {
    viaduct_fib::PodInterface {
        network,
        mac,
        gateway_mac,
        mtu: u16::try_from(link.mtu).unwrap_or(u16::MAX),
        identity: 0,
        limits,
        policy_enforced: false,
    }
}
