//! Allocates the IPs of `LoadBalancer` Services. Announces the IPs for which this node is elected
//! by ARP and NDP, and exports the IPs that this node can serve to a routing table.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use viaduct_balancer::{Announcer, AnnouncerRoles};
use viaduct_config::{BgpConfig, Config, LoadBalancerConfig};
use viaduct_gossip::GossipHandle;
use viaduct_ir::changes;
use viaduct_kubernetes::LbStatusUpdates;
use viaduct_model::{Cluster, ObjectName, ObjectRef, Problem};
use viaduct_netlink::Kernel;
use viaduct_reconciler::{AgentHandle, StatusHandle};

use super::maps::ServiceMaps;
use super::pmtu_relay::PmtuRelay;
use crate::load_balancer::attraction::{Departure, LocalFacts};
use crate::load_balancer::{
    AssignedServices, BackendTracker, Election, JOIN_DELAYS, LiveNodes, NodeBackends,
    ServiceAddresses, Unannounced, allocation, exclusion_problem, live_nodes, routed_prefixes,
    service_of, service_ref,
};
use crate::orchestrator::StateSnapshot;
use crate::util::watch::wait_for_change;

/// The interval between checks of the configuration and of the interface on which load-balancer IPs
/// are announced.
const RESYNC_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between repairs of the routing table to which load-balancer IPs are exported.
const REPAIR: Duration = Duration::from_secs(15);
/// How long updates are collected before they are processed together. Batching helps because
/// endpoint changes come in bursts.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// How long the election waits for the datapath to get a new frontend or backend. A node whose
/// rules are stuck must still announce the IPs that it serves.
const PROGRAMMING_TIMEOUT: Duration = Duration::from_secs(3);
/// The same limit for a starting agent, which also loads the Services' eBPF programs.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// The status of load-balancer IP allocation and announcement on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct L2AnnouncerStatus {
    /// The number of Services that have a load-balancer IP.
    pub(crate) services: usize,
    /// The IPs for which this node answers ARP and NDP requests.
    pub(crate) announced: BTreeSet<IpAddr>,
    /// The IPs for which this node is not elected, and that are not in its `route_table`.
    pub(crate) unannounced: Arc<BTreeMap<IpAddr, Unannounced>>,
    /// The Services that have no load-balancer IP, or whose IP violates the rules of the IP pools.
    /// Each entry holds the Service and the reason why it has no valid IP.
    pub(crate) lacking: Vec<(ObjectRef, String)>,
    /// The problems reported for Services whose load-balancer IP is not announced by any node.
    pub(crate) problems: Vec<Problem>,
    /// The errors that prevent load-balancer IPs from being announced, exported to a routing table,
    /// or persisted.
    pub(crate) faults: Vec<String>,
    /// The IPs to write to the Service statuses.
    pub(crate) balanced: LbStatusUpdates,
}

impl L2AnnouncerStatus {
    /// Returns the unannounced IPs, except those that this node has adopted from another.
    pub(crate) fn withheld(&self) -> impl Iterator<Item = (&IpAddr, &Unannounced)> {
        let all = self.unannounced.iter();
        all.filter(|(ip, _)| !self.announced.contains(*ip))
    }
}

/// The sources of the election's inputs.
pub(crate) struct Sources<'a> {
    pub(crate) states: watch::Receiver<StateSnapshot>,
    pub(crate) departure: watch::Receiver<Option<Departure>>,
    pub(crate) gossip: Option<&'a GossipHandle>,
    pub(crate) maps: &'a ServiceMaps,
    pub(crate) status: &'a StatusHandle,
}

/// Runs the loop that allocates load-balancer IPs. The loop also announces each IP for which this
/// node is elected as the announcing node.
pub(crate) async fn run(
    sources: Sources<'_>,
    agent: &AgentHandle,
    report: &watch::Sender<Arc<L2AnnouncerStatus>>,
) -> Infallible {
    let (mut backends, mut routed) = (BackendTracker::default(), None);
    let (mut states, mut departure, maps) = (sources.states, sources.departure, sources.maps);
    let mut nodes = sources.gossip.map(GossipHandle::nodes);
    let mut balancer = L2Controller::default();
    let started = Instant::now();
    let (mut joining_since, mut was_cut_off) = (started, false);
    let mut waiting_since = None;
    loop {
        let state = states.borrow_and_update().clone();
        let config = &state.desired;
        if let Some(cluster_state) = &state.cluster
            && cluster_state.synced
            && config.config().load_balancer.is_some()
        {
            let departs = departure.borrow().is_some();
            if departs || maps.await_frontends(state.services.as_deref()).await {
                waiting_since = None;
                balancer.has_datapath = true;
            } else if !balancer.has_datapath {
                // The announcer listens meanwhile, because a rolling update stops the next agent.
                balancer.has_datapath = started.elapsed() >= STARTUP_TIMEOUT;
            } else if waiting_since.get_or_insert_with(Instant::now).elapsed() < PROGRAMMING_TIMEOUT
            {
                continue;
            }
            let nodes = nodes.as_mut().map(|it| it.borrow_and_update().clone());
            let me = &config.config().node.name;
            let exit = *departure.borrow_and_update();
            let facts = LocalFacts::new(&sources.status.get(), &state.merged, exit);
            let is_cut_off = facts.underlay_down || facts.exclusion.is_some();
            if std::mem::replace(&mut was_cut_off, is_cut_off) || was_cut_off {
                joining_since = Instant::now();
            }
            let joined = nodes.as_ref().is_none_or(|nodes| {
                let has_peer = nodes.iter().any(|(name, it)| name != me && it.answers);
                joining_since.elapsed() >= JOIN_DELAYS[usize::from(!has_peer)]
            });
            let inputs = ElectionInputs {
                live: live_nodes(config.config(), &cluster_state.cluster, nodes.as_ref()),
                backends: backends.update(config.config(), cluster_state),
                facts,
                bgp: config.config().bgp.clone(),
                cluster: Arc::clone(&cluster_state.cluster),
                assigned: Arc::clone(&state.assigned),
                balancer: config.config().load_balancer.clone(),
                joined: joined && balancer.has_datapath,
            };
            balancer.set_egress_ips(&state.egress.plan.held);
            let new = balancer.reconcile(config.config(), inputs, &states).await;
            if routed.as_ref() != Some(&balancer.routed) {
                routed = Some(balancer.routed.clone());
                // This fails only if the reconciler has exited, and then the agent exits too.
                let _ = agent.set_routed_prefixes(balancer.routed.clone()).await;
            }
            report.send_if_modified(|known| {
                let changed = **known != new;
                if changed {
                    *known = Arc::new(new);
                }
                changed
            });
            if !balancer.has_datapath {
                continue;
            }
        }
        tokio::select! {
            Ok(()) = states.changed() => sleep(DEBOUNCE).await,
            Ok(()) = departure.changed() => {}
            () = wait_for_change(nodes.as_mut()) => {}
            () = sleep(RESYNC_INTERVAL) => {}
        }
    }
}

/// The inputs from which load-balancer IPs are allocated, and from which the node that announces
/// each IP is elected.
struct ElectionInputs {
    cluster: Arc<Cluster>,
    assigned: Arc<AssignedServices>,
    balancer: Option<LoadBalancerConfig>,
    bgp: Option<BgpConfig>,
    backends: NodeBackends,
    facts: LocalFacts,
    live: LiveNodes,
    /// Whether this node has its datapath, and has had time to discover its peers.
    joined: bool,
}

impl ElectionInputs {
    /// Returns the IPs whose election can differ in `other`. Returns `None` if all can, and so can
    /// the allocation.
    fn changed_ips(&self, other: &Self) -> Option<BTreeSet<IpAddr>> {
        let is_same = self.cluster.services == other.cluster.services
            && self.cluster.nodes == other.cluster.nodes
            && self.assigned == other.assigned
            && self.balancer == other.balancer
            && self.bgp == other.bgp
            && self.facts == other.facts
            && self.live == other.live
            && self.joined == other.joined;
        let slices = changes(&self.cluster.slices, &other.cluster.slices);
        let services = slices
            .flat_map(|(name, old, new)| {
                old.into_iter()
                    .chain(new)
                    .map(move |it| service_of(name, it))
            })
            .chain(self.backends.changes(&other.backends).cloned());
        let ips = services.flat_map(|it| self.assigned.local_ips(&it));
        is_same.then(|| ips.copied().collect())
    }
}

/// The IPs that an election covers. `None` means all.
#[derive(Clone, Copy)]
struct Scope<'a>(Option<&'a BTreeSet<IpAddr>>);

impl Scope<'_> {
    fn update_set(self, known: &mut BTreeSet<IpAddr>, new: BTreeSet<IpAddr>) {
        let Some(ips) = self.0 else {
            *known = new;
            return;
        };
        for ip in ips {
            known.remove(ip);
            known.extend(new.get(ip));
        }
    }

    fn update_map<T>(self, known: &mut BTreeMap<IpAddr, T>, mut new: BTreeMap<IpAddr, T>) {
        let Some(ips) = self.0 else {
            *known = new;
            return;
        };
        for ip in ips {
            known.remove(ip);
            known.extend(new.remove_entry(ip));
        }
    }
}

#[derive(Default)]
struct L2Controller {
    /// Whether the wait for the first Services to reach the datapath is over.
    has_datapath: bool,
    /// The inputs from which `outcome` was computed.
    inputs: Option<ElectionInputs>,
    outcome: L2AnnouncerStatus,
    /// The load-balancer IPs that this node allocated most recently. They are used for Services
    /// that have no status yet.
    chosen: ServiceAddresses,
    exported: BTreeSet<IpAddr>,
    /// The egress IPs that this node holds, which are exported too.
    egress_ips: BTreeSet<IpAddr>,
    /// The IPs that only nodes with the exclusion label could announce.
    excluded: BTreeSet<IpAddr>,
    /// The load-balancer prefixes that routers send to the nodes.
    routed: Vec<IpNet>,
    relay: Option<PmtuRelay>,
    /// This node's roles in announcing load-balancer IPs by ARP and NDP. There are no roles if the
    /// `layer2` setting is off.
    roles: AnnouncerRoles,
    announcer: Option<Announcer>,
    kernel: Option<Kernel>,
    published: Option<Instant>,
}

impl L2Controller {
    fn set_egress_ips(&mut self, held: &BTreeSet<IpAddr>) {
        if self.egress_ips != *held {
            (self.egress_ips, self.published) = (held.clone(), None);
        }
    }

    async fn reconcile(
        &mut self,
        config: &Config,
        inputs: ElectionInputs,
        states: &watch::Receiver<StateSnapshot>,
    ) -> L2AnnouncerStatus {
        let mut faults = inputs.assigned.faults();
        let departs = inputs.facts.departure.is_some();
        if let Some(announcer) = self.announcer.take_if(|_| departs) {
            // Dropping the announcer sends the stop notices.
            self.roles.hands_over = true;
            announcer.set(self.roles.clone());
        }
        let changed = self.inputs.as_ref().and_then(|it| it.changed_ips(&inputs));
        if changed.is_none() {
            self.allocate(config, &inputs);
            self.routed = routed_prefixes(config, &inputs.assigned);
            if self.routed.is_empty() {
                self.relay = None;
            } else if self.relay.is_none() {
                self.relay = Some(PmtuRelay::start(config, states));
            }
        }
        if changed.as_ref().is_none_or(|it| !it.is_empty()) {
            self.elect(config, &inputs, Scope(changed.as_ref()));
            self.published = None;
        }
        self.inputs = Some(inputs);
        faults.extend(self.announce(config));
        faults.extend(self.publish(config).await);
        faults.extend(self.relay.as_ref().and_then(|it| it.fault.clone()));
        let mut outcome = self.outcome.clone();
        outcome.faults = faults;
        outcome
            .announced
            .extend(self.announcer.iter().flat_map(Announcer::adopted));
        outcome
    }

    /// Allocates the IPs.
    fn allocate(&mut self, config: &Config, inputs: &ElectionInputs) {
        let Some(balancer) = &inputs.balancer else {
            return;
        };
        let (cluster, live) = (&inputs.cluster, &inputs.live);
        let me = &config.node.name;
        let find_service = |name: &ObjectName| cluster.services.get(name);
        let mut statuses = LbStatusUpdates::default();
        let lacking = if config.uses_manifests() {
            inputs.assigned.lacking.clone()
        } else {
            let mut wanted = allocation(balancer, &inputs.assigned, &self.chosen);
            if inputs.joined {
                self.chosen.clone_from(&wanted.addresses);
                (wanted.addresses).retain(|name, wanted| {
                    find_service(name).is_some_and(|it| it.balanced != *wanted)
                });
                statuses = LbStatusUpdates {
                    addresses: Arc::new(wanted.addresses),
                    writer_rank: writer_rank(&live.eligible, me),
                };
            }
            wanted.problems
        };
        let lacking = lacking.into_iter();
        let lacking =
            lacking.filter_map(|(name, why)| Some((service_ref(&name, find_service(&name)?), why)));
        self.outcome.lacking = lacking.collect();
        self.outcome.balanced = statuses;
        let all = inputs.assigned.services.values();
        let served = all.filter(|it| it.balancing.is_some() && !it.balanced.is_empty());
        self.outcome.services = served.count();
    }

    /// Runs the election for the IPs in `scope`.
    fn elect(&mut self, config: &Config, inputs: &ElectionInputs, scope: Scope<'_>) {
        let Some(balancer) = &inputs.balancer else {
            return;
        };
        let election = Election {
            config: balancer,
            cluster: &inputs.cluster,
            live: &inputs.live,
            me: &config.node.name,
            facts: inputs.facts,
            backends: &inputs.backends,
        };
        let assigned = &inputs.assigned;
        let part = scope.0.map(|it| assigned.within(it.iter().copied()));
        let mut share = election.run(part.as_ref().unwrap_or(&assigned.services));
        let mut roles = share.roles;
        if !balancer.layer2 || inputs.facts.departure.is_some() || inputs.facts.exclusion.is_some()
        {
            roles = AnnouncerRoles::default();
        } else if !inputs.joined {
            roles.elected.clear();
            roles.inherited.clear();
        }
        share.reasons.retain(|ip, _| {
            let is_exported = balancer.route_table.is_some() && share.exported.contains(ip);
            !is_exported && !roles.elected.contains(ip)
        });
        scope.update_set(&mut self.outcome.announced, roles.elected.clone());
        scope.update_set(&mut self.roles.elected, roles.elected);
        scope.update_set(&mut self.roles.standby, roles.standby);
        scope.update_set(&mut self.roles.reachable, roles.reachable);
        scope.update_set(&mut self.roles.next_in_line, roles.next_in_line);
        scope.update_map(&mut self.roles.inherited, roles.inherited);
        scope.update_set(&mut self.exported, share.exported);
        scope.update_set(&mut self.excluded, share.excluded);
        scope.update_map(Arc::make_mut(&mut self.outcome.unannounced), share.reasons);
        if let Some(relay) = &self.relay {
            relay
                .nodes
                .send_modify(|it| scope.update_map(it, share.entry_nodes));
        }
        let is_routed = balancer.route_table.is_some() || config.bgp.is_some();
        let announces = inputs.joined && (balancer.layer2 || is_routed);
        let excluded = assigned.within(self.excluded.iter().copied());
        self.outcome.problems = (excluded.iter())
            .filter(|(_, it)| announces && it.balancing.is_some())
            .map(|(name, it)| exclusion_problem(name, it))
            .collect();
    }

    /// Announces the load-balancer IPs for which this node is elected as the announcing node.
    /// Returns the error message if that fails.
    fn announce(&mut self, config: &Config) -> Option<String> {
        let here = &self.roles.elected;
        let roles = [&self.roles.reachable, &self.roles.standby];
        if self.announcer.is_none() && roles.iter().any(|it| !it.is_empty()) {
            match Announcer::start(config.underlay.interface.clone()) {
                Ok(announcer) => self.announcer = Some(announcer),
                Err(error) => {
                    return Some(format!("cannot announce load-balancer IPs: {error}"));
                }
            }
        }
        let announcer = self.announcer.as_ref()?;
        announcer.set(self.roles.clone());
        announcer.problem().filter(|_| !here.is_empty())
    }

    /// Adds routes to the configured routing table for the load-balancer IPs that this node can
    /// serve. Returns the error message if that fails.
    async fn publish(&mut self, config: &Config) -> Option<String> {
        if !self.has_datapath || self.published.is_some_and(|at| at.elapsed() < REPAIR) {
            return None;
        }
        let table = config.load_balancer.as_ref()?.route_table;
        let published = async {
            let kernel = match self.kernel.take() {
                Some(kernel) => kernel,
                None => Kernel::open()?,
            };
            let kernel = self.kernel.insert(kernel);
            kernel
                .export_routes(table, &(&self.exported | &self.egress_ips))
                .await
        };
        match published.await {
            Ok(_) => {
                self.published = Some(Instant::now());
                None
            }
            Err(error) => Some(format!(
                "cannot sync the routing table of load-balancer IPs: {error}"
            )),
        }
    }
}

/// Returns the position of this node, `me`, among the `live` nodes sorted by name. The position
/// determines the order in which nodes write Service statuses to the API server.
fn writer_rank(live: &BTreeSet<String>, me: &str) -> u32 {
    let before = live.iter().take_while(|name| name.as_str() < me).count();
    u32::try_from(before).unwrap_or(u32::MAX)
}
