//! The kernel fallback: configures the host's kernel to forward the default network's traffic, as
//! flannel does. The kernel forwards the packets that the datapath's userspace workers do not
//! handle. While the workers are down, the kernel also forwards all the traffic that they normally
//! handle.
//!
//! Start at [`Fallback::reconcile`], which compares the kernel's state with the desired state and
//! applies the difference. It is idempotent, and restores whatever another program removed. Both
//! states are cached ([`desired_entries`], [`entry_cache`]), so the cost of a pass is proportional
//! to the change.

mod address_owners;
mod closed_connections;
mod desired_entries;
pub(crate) mod device;
mod egress_entries;
mod egress_uplinks;
mod entry_cache;
mod error;
mod expected_flows;
mod inputs;
#[cfg(test)]
mod kernel_tests;
mod leftovers;
mod overlap_watch;
mod plan;
mod pod_to_node;
mod preflight;
mod quota_samples;
pub(crate) mod shaping;
mod stale_conntrack;
mod sync;
mod sync_entries;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use ipnet::IpNet;
use tokio::sync::watch;
use tracing::{debug, info, warn};
use viaduct_ir::DnsFallbacks;
use viaduct_netlink::{
    EntryChange, Kernel, KernelEntry, KernelEntryKey, KernelError, LinkInfo, VxlanDevice,
};
use viaduct_nftables::{ReconcileUrgency, Table, UPDATE_TIMEOUT, query};
use viaduct_policy::ruleset::PolicyRuleset;
use viaduct_services::ruleset::ServiceRuleset;

use self::address_owners::{AddressOwners, PodState};
use self::desired_entries::DesiredEntries;
use self::entry_cache::EntryCache;
pub use self::error::FallbackError;
use self::expected_flows::ExpectedFlows;
pub use self::leftovers::{Leftovers, LeftoversError};
use self::overlap_watch::OverlapWatch;
pub use self::plan::{GATEWAY_V4, GATEWAY_V6};
pub use self::preflight::preflight_problems;
use self::stale_conntrack::StaleConntrack;
use self::sync_entries::remove_entries;
use crate::cidr_overlaps::CidrOverlaps;
use crate::data_plane::TrackedFlows;
use crate::egress::{EgressPlan, GatewayTunnel};
use crate::firewall::{Firewall, FirewallEvent};
use crate::host_firewall::Flowtables;
use crate::options::{AgentOptions, FallbackOptions};
use crate::rules_first::{PodGate, RulesetEvent, RulesetState};
use crate::ruleset;
use crate::ruleset::antispoof::PodMacs;
use crate::ruleset::node_sets::NodeSets;
use crate::status::{FallbackStatus, NarrowPaths};
use crate::sysctls::store::SysctlStore;

/// Maintains the VXLAN devices, routes, sysctls and nftables table that the kernel needs to forward
/// the traffic of the default pod network.
#[derive(Debug)]
pub(crate) struct Fallback {
    /// This node's name. The agent stores the name on each device that it creates, to mark this
    /// node as the device's owner.
    node: String,
    sysctls: SysctlStore,
    /// The ifindexes of the VXLAN devices.
    devices: BTreeSet<u32>,
    by_family: inputs::VxlanIfindexes,
    /// The devices of the tunnel to egress gateways.
    egress_devices: inputs::VxlanIfindexes,
    uplinks: egress_uplinks::Uplinks,
    /// The ifindexes of the VXLAN devices and of the pod interfaces that are up.
    interfaces: BTreeSet<u32>,
    /// The addresses, routes, neighbours and FDB entries that the kernel should have. The `cache`
    /// field holds the ones that the kernel actually has.
    desired: DesiredEntries,
    cache: EntryCache,
    narrow_paths: NarrowPaths,
    /// The nftables set elements for other nodes.
    nodes: NodeSets,
    /// The Service rules, if this node implements Services.
    services: Option<Arc<ServiceRuleset>>,
    stale_conntrack: StaleConntrack,
    expected_flows: ExpectedFlows,
    pub(crate) shaping: shaping::Shaping,
    /// The network policy rules, if policies are enforced.
    policies: Option<Arc<PolicyRuleset>>,
    /// The servers that replace the agent's DNS server while it is down.
    pub(crate) dns: DnsFallbacks,
    /// The load-balancer prefixes that routers send to the nodes.
    pub(crate) routed_prefixes: Vec<IpNet>,
    /// The state for egress IPs, if they are on.
    pub(crate) egress: Option<Arc<EgressPlan>>,
    /// Whether the kernel lacks support for conntrack zones. If so, the nftables rules for DNS must
    /// not use zones.
    lacks_zones: bool,
    owners: AddressOwners,
    pub(crate) tracked_flows: Option<Arc<dyn TrackedFlows>>,
    /// The conntrack quota's state. `None` before the start.
    quota: Option<watch::Receiver<quota_samples::QuotaState>>,
    /// Tracks whether the nftables table in the kernel enforces the current network policies yet.
    state: RulesetState,
    /// Tracks the host's routes and addresses that overlap the cluster prefixes.
    overlaps: OverlapWatch,
    firewall: Box<Firewall>,
    /// Watches the host's flowtables, if policies are enforced.
    flowtables: Option<Flowtables>,
    /// Records for each pod interface whether the agent is allowed to install kernel routes to it.
    /// The map is keyed by ifindex, so a renamed interface keeps its routes.
    gates: BTreeMap<u32, PodGate>,
    /// The pods' MACs, for the anti-spoofing rules.
    macs: PodMacs,
    /// The ifindexes of interfaces whose eBPF programs track connections that the kernel NATs.
    nat_tracked: BTreeSet<u32>,
    /// The entries that could not be added to the kernel, each with the error that occurred. The
    /// errors are remembered so that each one is logged only once.
    failed_entries: BTreeMap<KernelEntry, String>,
    status: FallbackStatus,
    /// The start of the current series of sync passes that have failed without updating the
    /// nftables table. `None` if the last pass succeeded.
    failing_since: Option<Instant>,
}

impl Fallback {
    /// Creates the state for managing the kernel's forwarding of pod traffic, and loads the
    /// original sysctl values that a previous agent saved. This function changes nothing in the
    /// kernel. Call [`start`](Self::start) next.
    pub(crate) fn new(options: &FallbackOptions, overlaps: CidrOverlaps) -> Self {
        let mut stale_conntrack = StaleConntrack::default();
        if let Some(ruleset) = &options.services {
            stale_conntrack.update(&ruleset.services);
        }
        Self {
            node: options.node.clone(),
            sysctls: SysctlStore::load(options.saved_sysctls.clone(), options.netns.clone()),
            devices: BTreeSet::new(),
            shaping: shaping::Shaping::default(),
            by_family: inputs::VxlanIfindexes::default(),
            egress_devices: inputs::VxlanIfindexes::default(),
            uplinks: egress_uplinks::Uplinks::default(),
            interfaces: BTreeSet::new(),
            desired: DesiredEntries::default(),
            cache: EntryCache::new(),
            narrow_paths: NarrowPaths::default(),
            nodes: NodeSets::default(),
            services: options.services.clone(),
            stale_conntrack,
            expected_flows: ExpectedFlows::new(options.learned_addresses.clone()),
            policies: options.policies.clone(),
            dns: options.dns_fallbacks.clone(),
            routed_prefixes: options.routed_prefixes.clone(),
            egress: options.egress.clone(),
            lacks_zones: false,
            owners: AddressOwners::default(),
            tracked_flows: None,
            quota: None,
            state: RulesetState::Starting,
            overlaps: OverlapWatch::new(overlaps),
            firewall: Box::new(Firewall::new(options.learned_addresses.clone())),
            flowtables: None,
            gates: BTreeMap::new(),
            macs: PodMacs::new(),
            nat_tracked: BTreeSet::new(),
            failed_entries: BTreeMap::new(),
            status: FallbackStatus::default(),
            failing_since: None,
        }
    }

    /// Handles a netlink notification about a kernel entry, such as a route or an address. Returns
    /// whether the kernel must be synced with the desired state.
    pub(crate) fn on_entry_change(&mut self, change: &EntryChange) -> bool {
        self.cache
            .apply_change(change, &self.desired, &self.interfaces)
    }

    /// Handles the addition, change or removal of a route that Viaduct did not create. Such a route
    /// can replace one of Viaduct's routes, and the kernel sends no notification that the replaced
    /// route was removed.
    pub(crate) fn on_foreign_route(&mut self, destination: IpNet) {
        let wanted = |refusing| {
            self.desired
                .get(&KernelEntryKey::Route(destination, refusing))
        };
        if wanted(false).or_else(|| wanted(true)).is_some() {
            self.cache.invalidate();
        }
    }

    /// Handles a link change notification.
    pub(crate) fn on_link_change(&mut self, link: &LinkInfo) {
        if !link.up && self.interfaces.contains(&link.index) {
            self.cache.on_link_down(link.index);
        }
    }

    /// Handles the removal of an interface.
    pub(crate) fn on_link_removed(&mut self, index: u32) {
        self.cache.on_link_removed(index);
    }

    /// Makes the next sync compare all state with the kernel, because events may have been lost.
    pub(crate) fn request_resync(&mut self) {
        self.cache.invalidate();
        self.firewall.request_resync();
        self.sysctls.clear_cache();
    }

    /// Sets the MTUs of the routes to other nodes, and returns whether they changed.
    pub(crate) fn set_narrow_paths(&mut self, paths: &NarrowPaths) -> bool {
        std::mem::replace(&mut self.narrow_paths, Arc::clone(paths)) != *paths
    }

    /// Sets the pods' MACs, and returns whether they changed.
    pub(crate) fn set_macs(&mut self, macs: PodMacs) -> bool {
        std::mem::replace(&mut self.macs, macs) != self.macs
    }

    /// Records the interfaces on which eBPF programs track kernel-NATed connections. Returns
    /// whether the set of interfaces changed.
    pub(crate) fn set_nat_tracked(&mut self, ifindexes: BTreeSet<u32>) -> bool {
        std::mem::replace(&mut self.nat_tracked, ifindexes) != self.nat_tracked
    }

    /// Returns whether pods' connections have to be kept out of a flowtable.
    pub(crate) fn has_flowtable(&self) -> bool {
        (self.flowtables.as_ref()).is_some_and(|it| *it.found.borrow())
    }

    /// Updates the Services and starts writing their nftables rules. Returns `true` if a full sync
    /// is needed to apply the change. Every change needs a full sync until the first one has
    /// completed.
    pub(crate) fn set_services(&mut self, ruleset: Arc<ServiceRuleset>) -> bool {
        let Some(current) = self.services.as_mut().filter(|it| **it != ruleset) else {
            return false;
        };
        self.stale_conntrack.update(&ruleset.services);
        if self.state.has_synced() {
            let replace = |table: &mut Table| table.replace_part(&current.table, &ruleset.table);
            self.firewall.table.amend(replace, Instant::now());
        }
        *current = ruleset;
        !self.state.has_synced()
    }

    /// Returns the Services' rules, and whether the kernel's table has them.
    pub(crate) fn services(&self) -> Option<(&Arc<ServiceRuleset>, bool)> {
        let is_installed = self.state.has_synced() && self.firewall.table.is_in_sync();
        Some((self.services.as_ref()?, is_installed))
    }

    /// Updates the network policies, and returns whether they changed.
    pub(crate) fn set_policies(&mut self, ruleset: Arc<PolicyRuleset>) -> bool {
        let Some(current) = self.policies.as_mut().filter(|it| **it != ruleset) else {
            return false;
        };
        *current = ruleset;
        self.state = self.state.next(RulesetEvent::PoliciesChanged);
        true
    }

    /// Returns the compiled network policies.
    pub(crate) const fn policies(&self) -> Option<&Arc<PolicyRuleset>> {
        self.policies.as_ref()
    }

    /// Checks whether the kernel's nftables table matches the desired table, updates the stored
    /// `RulesetState` accordingly, and returns the new state.
    pub(crate) fn refresh_ruleset_state(&mut self) -> RulesetState {
        self.state = self.state.next(if self.firewall.table.is_in_sync() {
            RulesetEvent::TableInSync
        } else {
            RulesetEvent::TableOutOfSync
        });
        self.state
    }

    /// Returns the nftables table that the kernel has, if that is known.
    pub(crate) const fn installed_table(&self) -> Option<&Table> {
        self.firewall.table.installed()
    }

    /// Returns the number of completed nftables transactions.
    pub(crate) const fn ruleset_epoch(&self) -> u32 {
        self.firewall.table.writes()
    }

    /// Returns the ifindexes of the VXLAN devices for the IPv4 and the IPv6 underlay.
    pub(crate) const fn vxlan_ifindexes(&self) -> [Option<u32>; 2] {
        [self.by_family.v4, self.by_family.v6]
    }

    pub(crate) fn gateway_tunnel(&self) -> GatewayTunnel {
        let tunnels = self.egress.iter().flat_map(|it| it.tunnels.values());
        let tags = tunnels.map(|(tag, node)| (*tag, [node.overlay, node.vtep]));
        GatewayTunnel {
            devices: [self.egress_devices.v4, self.egress_devices.v6],
            tags: tags.collect(),
        }
    }

    pub(crate) fn status(&self) -> &FallbackStatus {
        &self.status
    }

    /// Returns whether the conntrack quota has to see every new flow.
    pub(crate) fn is_conntrack_crowded(&self) -> bool {
        self.quota.as_ref().is_some_and(|it| it.borrow().is_crowded)
    }

    /// Updates the conntrack quota's status, and deletes the state of ended pods. Returns whether a
    /// sync is needed.
    pub(crate) async fn maintain(&mut self) -> bool {
        if let Some(quota) = &self.quota {
            self.status.over_quota.clone_from(&quota.borrow().denied);
        }
        self.owners.maintain(PodState::of(self)).await
    }

    /// Runs the first [`reconcile`](Self::reconcile) pass. Unlike later passes, this pass waits
    /// until the nftables table has been written.
    ///
    /// # Errors
    ///
    /// Fails if the VXLAN devices cannot be set up. Lesser problems are reported in the status.
    pub(crate) async fn start(
        &mut self,
        kernel: &Kernel,
        options: &AgentOptions,
    ) -> Result<(), FallbackError> {
        if self.policies.is_some() || options.fallback.as_ref().is_some_and(|it| it.dns) {
            // One unsupported rule would make the kernel reject the whole table.
            self.lacks_zones = query::is_unsupported(ruleset::dns::zone_probe()).await;
            if self.lacks_zones {
                warn!(
                    "the kernel has no conntrack zones (CONFIG_NF_CONNTRACK_ZONES), so only new \
                     DNS sockets fall back while the agent is down"
                );
            }
        }
        let sets = self.firewall.table.kernel_sets();
        self.owners.load(kernel, &sets).await;
        self.quota = Some(quota_samples::spawn(sets));
        if self.policies.is_some() {
            self.flowtables = Some(Flowtables::start().await);
        }
        let accepts = options
            .fallback
            .as_ref()
            .is_some_and(|it| it.accept_forward);
        self.firewall.forward_rule.start(accepts).await;
        let result = self.reconcile(kernel, options).await;
        self.state = self.state.next(RulesetEvent::StartEnded);
        result
    }

    /// Adds all missing kernel state, and removes Viaduct's state that is not needed.
    ///
    /// # Errors
    ///
    /// Fails if no VXLAN device can be set up. Lesser problems are reported in the status.
    pub(crate) async fn reconcile(
        &mut self,
        kernel: &Kernel,
        options: &AgentOptions,
    ) -> Result<(), FallbackError> {
        let (Some(fallback_options), Some(network)) =
            (&options.fallback, options.default_network())
        else {
            return Ok(());
        };
        let result = Box::pin(self.sync(kernel, options, fallback_options, network)).await;
        let now = Instant::now();
        if self.state.has_synced() {
            // A pass that failed early has not started a due repair.
            self.firewall.table.write(now);
        }
        let mut overdue = self.firewall.overdue(now);
        let mut problems = match &result {
            Ok(problems) => {
                self.failing_since = None;
                let notes = self.overlaps.found.notes.iter().cloned();
                self.status.notes = notes.chain(self.firewall.notes()).collect();
                problems.clone()
            }
            Err(error) => {
                // Until one pass succeeds, the table is written before anything else.
                let since = *self.failing_since.get_or_insert(now);
                if self.state.has_synced() && now - since >= UPDATE_TIMEOUT {
                    overdue = Some(format!("updates of the nftables table are stuck: {error}"));
                }
                vec![error.to_string()]
            }
        };
        let unlisted = overdue.clone().filter(|it| !problems.contains(it));
        problems.extend(unlisted);
        self.set_problems(problems);
        self.status.only_stale = overdue.is_some() && self.firewall.table.is_intact();
        self.status.not_ready = overdue;
        result.map(drop)
    }

    fn set_problems(&mut self, problems: Vec<String>) {
        for problem in &problems {
            if !self.status.problems.contains(problem) {
                warn!(%problem, "kernel fallback problem");
            }
        }
        self.status.problems = problems;
    }

    /// Waits for the next firewall event and returns it. This function also wakes up, and returns
    /// `None`, when a flowtable appears, or when a CIDR overlap check finishes or becomes due. That
    /// check compares the host's networks with the cluster CIDRs. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<FirewallEvent> {
        let flowtables = self.flowtables.as_mut();
        tokio::select! {
            biased;
            event = self.firewall.next() => Some(event),
            () = self.overlaps.next() => None,
            Some(()) = async { flowtables?.found.changed().await.ok() } => None,
        }
    }

    /// Handles an event from [`Self::next`], and returns how soon [`reconcile`](Self::reconcile)
    /// must run, if at all.
    pub(crate) fn handle_event(
        &mut self,
        event: Option<FirewallEvent>,
    ) -> Option<ReconcileUrgency> {
        match event {
            Some(event) => {
                let soon = self.firewall.handle_event(event);
                if soon.is_none() && self.firewall.table.is_settled() {
                    self.stale_conntrack.flush();
                }
                soon
            }
            None => Some(ReconcileUrgency::Now),
        }
    }

    /// Returns the next deadline for timer-driven work.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.firewall.next_due()
    }

    /// Schedules a CIDR overlap check because the host's routes or addresses changed.
    pub(crate) fn host_changed(&mut self) {
        self.overlaps.changed();
    }

    /// Returns whether the last nftables update has been applied or has failed.
    pub(crate) fn is_settled(&self) -> bool {
        self.firewall.table.is_settled()
    }

    /// Waits until the last nftables update has been applied or has failed.
    pub(crate) async fn wait_until_settled(&mut self) {
        self.firewall.wait_until_settled().await;
    }

    /// Logs that the object described by `what` was added to the kernel. Also counts the addition
    /// if the first sync has completed. `routine` is `true` if the object was added for a new pod
    /// or route. Such an addition is logged only at debug level, because new pods and routes have
    /// their own log messages.
    fn record_added(&mut self, what: &str, routine: bool) {
        if self.state.has_synced() {
            self.status.added += 1;
        }
        if self.state.has_synced() && !routine {
            info!(what, "added");
        } else {
            debug!(what, "added");
        }
    }

    /// Removes everything that Viaduct created in the kernel, and restores the sysctls.
    pub(crate) async fn remove(mut self, kernel: &Kernel) -> Result<(), KernelError> {
        if let Err(error) = self.firewall.table.remove().await {
            debug!(%error, "cannot remove the nftables table");
        }
        self.firewall.forward_rule.remove().await;
        remove_entries(kernel).await?;
        self.sysctls.restore();
        Ok(())
    }
}

/// Returns whether the kernel has devices, routes or other entries that a Viaduct agent created so
/// that the kernel can forward pod traffic. That agent does not have to be running.
///
/// # Errors
///
/// Fails if a netlink dump fails.
pub async fn has_fallback(kernel: &Kernel) -> Result<bool, KernelError> {
    let (_, devices) = kernel.links().await?;
    let entries = kernel.entries(&BTreeSet::new()).await?;
    Ok(devices.iter().any(VxlanDevice::is_ours) || entries.values().any(|ours| *ours))
}
