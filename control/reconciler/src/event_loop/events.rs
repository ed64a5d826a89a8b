//! Handles netlink, firewall and path MTU events by marking the affected state as dirty.

use std::time::Instant;

use ipnet::IpNet;
use tracing::{debug, warn};
use viaduct_netlink::{
    KernelChange, KernelEvent, NetlinkMonitor, PathMtuReport, path_mtu_lifetime,
};
use viaduct_nftables::ReconcileUrgency;

use super::Agent;
use crate::data_plane::DataPlane;
use crate::firewall::FirewallEvent;

/// The number of remote VTEPs whose kernel routes are checked in each periodic resync.
const VTEPS_PER_RESYNC: usize = 200;

impl<D: DataPlane> Agent<D> {
    /// Handles the netlink event `first` and all events queued behind it, so that a burst of events
    /// causes only one resync. `first` is `None` if the event socket has failed.
    pub(super) fn drain_events(&mut self, first: Option<KernelChange>) {
        let mut event = first;
        if event.is_none() {
            warn!("the netlink event socket failed; reopening it");
            self.events = None;
            self.handle_event(KernelEvent::Resync.into());
        }
        while let Some(this) = event {
            self.handle_event(this);
            event = self.events.as_mut().and_then(NetlinkMonitor::try_next);
        }
    }

    fn handle_event(&mut self, change: KernelChange) {
        debug!(?change, "netlink event");
        if self.notify_fallback(&change) {
            self.schedule_fallback_sync();
        }
        let event = change.event;
        match event {
            KernelEvent::LinkChanged(link) => self.mark_link_dirty(&link.name, link.index),
            KernelEvent::LinkRemoved { index, name } => {
                self.mark_link_dirty(&name, index);
                self.reconciler.link_removed(index, Instant::now());
            }
            KernelEvent::FdbChanged { .. } => {}
            KernelEvent::AddressChanged { interface } => {
                self.dirty.host = true;
                if interface == self.reconciler.underlay.link().index() {
                    self.dirty.underlay = true;
                    // The kernel removes an address's routes without an event for each.
                    self.dirty.all_vteps = true;
                }
                self.dirty
                    .vteps
                    .extend(self.reconciler.route_index.vteps_via_interface(interface));
            }
            KernelEvent::RouteChanged { destination, .. } => {
                self.dirty.routes.insert(destination);
            }
            KernelEvent::RuleChanged => self.dirty.all_vteps = true,
            KernelEvent::NeighbourChanged { interface, address } => {
                if interface == self.reconciler.underlay.index() {
                    let behind = self.reconciler.route_index.vteps_via_neighbour(address);
                    self.dirty.vteps.extend(behind);
                }
                self.dirty
                    .interfaces
                    .extend(self.reconciler.interfaces.by_ifindex(interface));
            }
            KernelEvent::Resync => self.mark_all_dirty(),
        }
    }

    /// Passes a change in the kernel's state to the kernel fallback, the component that configures
    /// the kernel to forward pod traffic. Returns whether the fallback must reconcile its
    /// configuration as a result.
    fn notify_fallback(&mut self, change: &KernelChange) -> bool {
        let foreign_route = match change.event {
            KernelEvent::RouteChanged {
                destination,
                ours: false,
            } => Some((destination, self.overlaps_cluster_cidr(destination))),
            _ => None,
        };
        let Some(fallback) = &mut self.fallback else {
            return false;
        };
        let entry = change.entry.as_ref();
        let entry_changed = entry.is_some_and(|entry| fallback.on_entry_change(entry));
        match &change.event {
            KernelEvent::LinkChanged(link) => fallback.on_link_change(link),
            KernelEvent::LinkRemoved { index, .. } => fallback.on_link_removed(*index),
            KernelEvent::AddressChanged { .. } => fallback.host_changed(),
            _ => {}
        }
        if let Some((destination, _)) = foreign_route {
            fallback.on_foreign_route(destination);
            fallback.host_changed();
        }
        let host = matches!(
            change.event,
            KernelEvent::LinkChanged(_)
                | KernelEvent::LinkRemoved { .. }
                | KernelEvent::AddressChanged { .. }
        );
        // Foreign routes matter only if they overlap a cluster CIDR.
        entry_changed || host || foreign_route.is_some_and(|(_, concerns)| concerns)
    }

    /// Marks the state that depends on an interface as dirty, so that the next resync rereads it.
    /// The interface is looked up by both name and ifindex, because either might have changed.
    fn mark_link_dirty(&mut self, name: &str, index: u32) {
        let options = self.reconciler.options();
        if name == options.underlay.name || index == self.reconciler.underlay.link().index() {
            self.dirty.underlay = true;
            self.dirty.all_vteps = true;
        }
        // The kernel disables and restores routes along with their interface, without an event.
        self.dirty
            .vteps
            .extend(self.reconciler.route_index.vteps_via_interface(index));
        self.dirty
            .interfaces
            .extend(self.reconciler.interfaces.by_interface(name));
        self.dirty
            .interfaces
            .extend(self.reconciler.interfaces.by_ifindex(index));
    }

    pub(super) fn handle_firewall_event(&mut self, event: Option<FirewallEvent>) {
        match self
            .fallback
            .as_mut()
            .and_then(|path| path.handle_event(event))
        {
            Some(ReconcileUrgency::Now) => self.fallback_sync_at = Some(Instant::now()),
            Some(ReconcileUrgency::Later) => self.schedule_fallback_sync(),
            None => {}
        }
    }

    /// Marks all state as dirty, so that the next resync rereads it from the kernel. This is needed
    /// after netlink events have been lost.
    pub(super) fn mark_all_dirty(&mut self) {
        self.mark_periodic_resync();
        self.dirty.all_vteps = true;
    }

    /// Marks two kinds of state as dirty, so that the periodic resync rereads them: state that can
    /// change without a netlink event, and the kernel's routes to the next batch of remote VTEPs.
    /// VTEPs are checked in batches because thousands of route lookups take about a second.
    pub(super) fn mark_periodic_resync(&mut self) {
        let last = self.vtep_cursor;
        let next = self
            .reconciler
            .route_index
            .vteps_after(last)
            .take(VTEPS_PER_RESYNC);
        let next: Vec<_> = next.collect();
        self.vtep_cursor = next
            .last()
            .copied()
            .filter(|_| next.len() == VTEPS_PER_RESYNC);
        self.dirty.vteps.extend(next);
        self.dirty.underlay = true;
        self.dirty.host = true;
        if let Some(fallback) = &mut self.fallback {
            fallback.request_resync();
        }
        self.schedule_fallback_sync();
        self.dirty
            .interfaces
            .extend(self.reconciler.interfaces.ids());
        if self.path_mtus.is_none() {
            self.path_mtu_ifindex = 0;
        }
    }

    /// Returns whether the prefix `destination` overlaps a cluster CIDR of the default network.
    fn overlaps_cluster_cidr(&self, destination: IpNet) -> bool {
        let networks = &self.reconciler.options().networks;
        let clusters = networks.first().map(|network| &network.cluster_prefixes);
        let mut clusters = clusters.into_iter().flatten();
        // Default routes do not count.
        destination.prefix_len() > 0
            && clusters
                .any(|cluster| cluster.contains(&destination) || destination.contains(cluster))
    }

    pub(super) fn handle_path_mtu(&mut self, report: &PathMtuReport) {
        debug!(news = ?report, "received an ICMP path MTU update");
        let (lifetime, now) = (path_mtu_lifetime(), Instant::now());
        if self.reconciler.record_path_mtu(report, lifetime, now) {
            self.dirty.vteps.insert(report.destination);
        }
    }
}

/// Waits for an event, or for ever if it has no source.
pub(super) async fn or_pending<T>(event: Option<impl Future<Output = T>>) -> T {
    match event {
        Some(event) => event.await,
        None => std::future::pending().await,
    }
}
