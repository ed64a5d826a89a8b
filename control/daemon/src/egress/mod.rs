//! Egress IPs: elects the gateways of CiliumEgressGatewayPolicies, and compiles this node's part.
//!
//! [`viaduct_reconciler::egress`] describes slots and the datapath. Start reading at
//! [`Egress::update`].

mod addresses;
mod claims;
mod election;
mod nodes;
mod plan;
mod pods;
mod probe;
mod ranges;
mod slots;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use viaduct_api::status::EgressGateway;
use viaduct_config::{Config, LoadBalancerConfig, RuntimeConfig};
use viaduct_gossip::GossipNodes;
use viaduct_kubernetes::ClusterState;
use viaduct_model::egress::EgressPolicy;
use viaduct_model::{Cluster, Node, Objects, PodSubset, Problem, in_namespace};
use viaduct_reconciler::egress::{EgressPlan, TunnelEnd};

pub(crate) use self::claims::Claims;
use self::election::{Election, Holder, View};
use self::nodes::Channel;
pub(crate) use self::nodes::held_ips;
pub(crate) use self::plan::Decision;
use self::plan::{Decisions, PlanInputs};
pub(crate) use self::probe::Probes;
use self::slots::{Incumbents, SlotId, Slots, SlottedPolicy, node_labels};
use self::store::Stored;
use crate::load_balancer::{AssignedServices, JOIN_DELAYS, is_in_pool};
use crate::state::desired::DesiredState;
use crate::state::merge::MergeResult;
use crate::util::host_addresses::HostAddresses;

/// How long a slot may lack a node before that is reported. A failover takes less.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// Peers that fall silent within this time may have one cause.
const SIMULTANEOUS: Duration = Duration::from_secs(30);
/// Up to this many selected nodes probe a slot's holder all the time, which saves them a second.
const MAX_WATCHERS: usize = 8;

/// The egress IPs, as one node sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EgressState {
    pub(crate) plan: Arc<EgressPlan>,
    /// The claims to advertise.
    pub(crate) claims: Claims,
    /// The other nodes that still claim an IP that this node holds.
    pub(crate) contenders: BTreeSet<String>,
    pub(crate) gateways: Arc<[EgressGateway]>,
    pub(crate) problems: Vec<Problem>,
    decisions: BTreeMap<IpAddr, Decisions>,
}

impl EgressState {
    /// Returns the decision for a local pod's connection to an address outside the cluster, if a
    /// policy selects it.
    pub(crate) fn decision(&self, from: IpAddr, to: IpAddr) -> Option<&Decision> {
        let mut ranges = self.decisions.get(&from)?.iter();
        let range = ranges.find(|it| (it.0..=it.1).contains(&to))?;
        (!self.plan.api_servers.contains(&to)).then_some(&*range.2)
    }
}

/// The state from which egress IPs are computed.
pub(crate) struct Sources<'a> {
    pub(crate) desired: &'a DesiredState,
    /// The state that is about to replace `desired`. The pods of both are covered.
    pub(crate) next: Option<&'a DesiredState>,
    pub(crate) merged: &'a Arc<MergeResult>,
    pub(crate) cluster: &'a ClusterState,
    pub(crate) assigned: &'a AssignedServices,
    pub(crate) gossip: Option<&'a GossipNodes>,
    pub(crate) host: &'a HostAddresses,
    /// The addresses of [`Egress::probe_targets`] that do not reply.
    pub(crate) unreachable: &'a BTreeSet<IpAddr>,
    pub(crate) has_underlay: bool,
    pub(crate) now: Instant,
}

type SlotInputs = (
    Objects<String, EgressPolicy>,
    Objects<String, Node>,
    Option<LoadBalancerConfig>,
    Incumbents,
);

/// Keeps an [`EgressState`] up to date. Only [`Self::load`] does I/O.
#[derive(Debug)]
pub(crate) struct Egress {
    path: PathBuf,
    stored: Stored,
    /// The content of the file.
    saved: Stored,
    /// The agent's start, or the last time that the node was cut off.
    joined: Instant,
    /// Whether a gossip peer or an API server has responded since then.
    has_contact: bool,
    slot_inputs: Option<(SlotInputs, Arc<MergeResult>)>,
    slots: Slots,
    tunnels: BTreeMap<String, TunnelEnd>,
    local_pods: PodSubset,
    election: Election,
    /// The overlay addresses of the gateways to probe.
    pub(crate) probe_targets: BTreeSet<IpAddr>,
    /// The slots without a holder, and since when.
    unserved: BTreeMap<SlotId, Instant>,
    plan_inputs: Option<PlanInputs>,
    state: Arc<EgressState>,
}

/// Returns the path of the state file.
pub(crate) fn state_path(runtime: &RuntimeConfig, node: &str) -> PathBuf {
    runtime.directory.join(format!("{node}.egress"))
}

impl Egress {
    /// Loads the previous agent's state.
    pub(crate) fn load(config: &Config) -> Self {
        let path = state_path(&config.runtime, &config.node.name);
        let stored = Stored::read(&path);
        let state = EgressState {
            claims: stored.claims.clone(),
            ..EgressState::default()
        };
        Self {
            path,
            saved: stored.clone(),
            stored,
            joined: Instant::now(),
            has_contact: false,
            slot_inputs: None,
            slots: Slots::default(),
            tunnels: BTreeMap::new(),
            local_pods: PodSubset::default(),
            election: Election::default(),
            probe_targets: BTreeSet::new(),
            unserved: BTreeMap::new(),
            plan_inputs: None,
            state: Arc::new(state),
        }
    }

    /// Returns the result of the last update.
    pub(crate) fn state(&self) -> Arc<EgressState> {
        Arc::clone(&self.state)
    }

    /// Returns whether a failover may be under way, so that updates should be frequent.
    pub(crate) const fn is_waiting(&self) -> bool {
        self.election.is_waiting
    }

    /// Runs the election, and compiles the plan again if its inputs have changed.
    pub(crate) fn update(&mut self, sources: &Sources<'_>) -> Arc<EgressState> {
        let (config, cluster) = (sources.desired.config(), &*sources.cluster.cluster);
        let me = &config.node.name;
        self.update_slots(sources);
        let is_member = sources.merged.exclusion.is_none();
        let able = if is_member {
            self.able(config, sources.host)
        } else {
            BTreeMap::new()
        };
        let holders = self.elect(sources, &able);
        self.local_pods.update(&cluster.pods, |it| it.is_on(me));
        let states = [sources.desired].into_iter().chain(sources.next);
        let pods = states.flat_map(|it| pods::identities(it, cluster, self.local_pods.matching()));
        let tunnel = |it: &Holder| Some((it.node.clone(), *self.tunnels.get(&it.node)?));
        let inputs = PlanInputs {
            me: me.clone(),
            labels: node_labels(&cluster.nodes, me).into_owned(),
            pods: pods.collect(),
            tunnels: holders.values().filter_map(tunnel).collect(),
            holders,
            able,
            api_servers: api_servers(cluster),
        };
        let mut state = EgressState::clone(&self.state);
        if self.plan_inputs.as_ref() != Some(&inputs) {
            let (plan, decisions) = inputs.compile(&self.slots, &mut self.stored);
            if plan != *state.plan {
                state.plan = Arc::new(plan);
            }
            (state.decisions, state.gateways) = (decisions, self.gateways(&inputs.holders));
        }
        state.problems = self.problems(&inputs.holders, sources.now);
        self.plan_inputs = Some(inputs);
        state.claims = self.stored.claims.clone();
        let rivals = self.election.rivals.iter();
        let rivals = rivals.filter(|it| state.claims.0.contains_key(it.0));
        state.contenders = rivals.map(|it| it.1.0.clone()).collect();
        if state != *self.state {
            self.state = Arc::new(state);
        }
        self.state()
    }

    fn update_slots(&mut self, sources: &Sources<'_>) {
        let (config, merged) = (sources.desired.config(), sources.merged);
        let cluster = &*sources.cluster.cluster;
        let channel = (sources.gossip).map_or(Channel::Nodes(cluster), Channel::Gossip);
        let (policies, me) = (&cluster.egress.policies, &*config.node.name);
        let inputs = (
            policies.clone(),
            cluster.nodes.clone(),
            config.load_balancer.clone(),
            Incumbents {
                services: sources.assigned.refused_egress_ips.clone(),
                nodes: channel.claimants(me, &self.stored.claims),
            },
        );
        let known = self.slot_inputs.as_ref();
        if !known.is_some_and(|it| it.0 == inputs && Arc::ptr_eq(&it.1, merged)) {
            self.tunnels = nodes::tunnels(merged, &cluster.nodes, me);
            let names = cluster.nodes.keys().chain(self.tunnels.keys());
            let names = names.map(String::as_str).chain([me]).collect();
            let (_, _, balancer, incumbents) = &inputs;
            self.slots = Slots::new(
                policies,
                &cluster.nodes,
                &names,
                balancer.as_ref(),
                incumbents,
            );
            self.plan_inputs = None;
        }
        // The newest maps share their structure with the next ones, which makes comparing cheap.
        self.slot_inputs = Some((inputs, Arc::clone(merged)));
    }

    /// Returns the addresses with which this node could serve each slot.
    fn able(&self, config: &Config, host: &HostAddresses) -> BTreeMap<SlotId, Vec<IpAddr>> {
        let is_floating = |it| is_in_pool(config.load_balancer.as_ref(), it);
        let mut able = BTreeMap::new();
        let all = self.slots.all.iter();
        for (id, slot) in all.filter(|it| it.1.candidates.contains(&config.node.name)) {
            let addresses = match slot.floating {
                Some(ip) => vec![ip],
                None => addresses::of_source(&slot.source, host, is_floating),
            };
            if !addresses.is_empty() {
                able.insert(*id, addresses);
            }
        }
        able
    }

    /// Returns whether this node has had time to learn the others' claims and liveness.
    fn is_informed(&mut self, sources: &Sources<'_>) -> bool {
        let Some(all) = sources.gossip else {
            self.has_contact |= sources.cluster.stale_since.is_none();
            return self.has_contact && sources.has_underlay;
        };
        let me = &sources.desired.config().node.name;
        let has_peer = all.iter().any(|(name, it)| name != me && it.answers);
        // A node that loses all of several peers at once is itself the one that has failed.
        let losses = all.values().filter_map(|it| it.silent_since);
        let last = losses.clone().max();
        let together = losses.filter(|it| Some(*it + SIMULTANEOUS) > last).count();
        let is_cut_off = !has_peer && together > 1 && !self.election.rivals.is_empty();
        if is_cut_off || !sources.has_underlay || sources.merged.exclusion.is_some() {
            self.joined = sources.now;
        }
        self.has_contact = has_peer || (self.has_contact && !is_cut_off && sources.has_underlay);
        let is_alone = !self.has_contact && !self.tunnels.is_empty();
        sources.now >= self.joined + JOIN_DELAYS[usize::from(is_alone)]
    }

    fn elect(
        &mut self,
        sources: &Sources<'_>,
        able: &BTreeMap<SlotId, Vec<IpAddr>>,
    ) -> BTreeMap<SlotId, Holder> {
        let config = sources.desired.config();
        let me = &*config.node.name;
        let channel = match sources.gossip {
            Some(all) => Channel::Gossip(all),
            None if config.has_api_servers() => Channel::Nodes(&sources.cluster.cluster),
            None => return election::by_rank(&self.slots, me, able),
        };
        let may_claim = self.is_informed(sources);
        if !sources.cluster.synced {
            return BTreeMap::new();
        }
        let overlay = |node: &str| self.tunnels.get(node).map(|it| it.overlay);
        let is_silent =
            |node: &str| overlay(node).is_none_or(|it| sources.unreachable.contains(&it));
        let view = View {
            me,
            others: &channel.claims(me),
            able,
            is_live: &|it| channel.is_live(it),
            is_down: &|it| !channel.is_live(it) && is_silent(it),
            may_claim,
            now: sources.now,
        };
        let holders = (self.election).run(&self.slots, &mut self.stored.claims, &view);
        let is_watched = |id: &SlotId| {
            let slot = self.slots.all.get(id);
            able.contains_key(id) && slot.is_some_and(|it| it.candidates.len() <= MAX_WATCHERS)
        };
        let rivals = self.election.rivals.iter();
        let probed = rivals.filter(|(id, it)| is_watched(id) || !channel.is_live(&it.0));
        self.probe_targets = probed.filter_map(|(_, it)| overlay(&it.0)).collect();
        holders
    }

    fn gateways(&self, holders: &BTreeMap<SlotId, Holder>) -> Arc<[EgressGateway]> {
        let all = self.slots.policies.iter().flat_map(|policy| {
            policy.slots.iter().map(|id| {
                let holder = holders.get(id);
                EgressGateway {
                    policy: policy.name.clone(),
                    node: holder.map(|it| it.node.clone()),
                    addresses: holder.map(|it| it.addresses.clone()).unwrap_or_default(),
                }
            })
        });
        all.collect()
    }

    fn problems(&mut self, holders: &BTreeMap<SlotId, Holder>, now: Instant) -> Vec<Problem> {
        let unserved = self.slots.all.keys().filter(|it| !holders.contains_key(it));
        let since = |id: &SlotId| (*id, self.unserved.get(id).copied().unwrap_or(now));
        self.unserved = unserved.map(since).collect();
        let mut all = self.slots.problems.clone();
        for policy in &self.slots.policies {
            let lacks = policy.slots.iter().filter_map(|it| self.lack(*it, now));
            for (cause, fix) in lacks.chain(lacking_family(policy, holders)) {
                let object = policy.object.reference(&policy.name);
                let effect = "traffic that no other gateway of the policy can take is dropped";
                all.push(Problem::new(
                    object,
                    "spec.egressGateway",
                    cause,
                    effect,
                    fix,
                ));
            }
        }
        all
    }

    /// Returns the cause and the fix, if a slot has no holder.
    fn lack(&self, id: SlotId, now: Instant) -> Option<(String, &'static str)> {
        let (since, slot) = (self.unserved.get(&id)?, self.slots.all.get(&id)?);
        if slot.candidates.is_empty() {
            let cause = "the nodeSelector selects no node".to_owned();
            return Some((cause, "label a node, or correct the selector"));
        }
        (now >= *since + REPORT_DELAY).then(|| match slot.floating {
            Some(ip) => (
                format!("no selected node is up to hold {ip}"),
                "start or select a node",
            ),
            None => (
                format!("no selected node is up and has {}", slot.source),
                "configure the address on a selected node, or use an egressIP from a pool",
            ),
        })
    }

    /// Returns the path and content of the state file, if it has changed since the last call.
    pub(crate) fn changed_file(&mut self) -> Option<(PathBuf, Arc<[u8]>)> {
        (self.saved != self.stored).then(|| {
            self.saved.clone_from(&self.stored);
            (self.path.clone(), self.stored.encode().into())
        })
    }
}

/// Returns the cause and the fix, if a policy's gateways work but lack a family that it selects.
fn lacking_family(
    policy: &SlottedPolicy,
    holders: &BTreeMap<SlotId, Holder>,
) -> Option<(String, &'static str)> {
    let holders: Option<Vec<_>> = policy.slots.iter().map(|it| holders.get(it)).collect();
    let holders = holders.filter(|all| all.iter().all(|it| !it.addresses.is_empty()))?;
    let addresses = holders.iter().flat_map(|it| &it.addresses);
    let families: BTreeSet<_> = addresses.map(IpAddr::is_ipv6).collect();
    let mut destinations = policy.object.destinations.iter();
    let lacking = destinations.find(|it| !families.contains(&it.addr().is_ipv6()))?;
    let cause = format!("no gateway has an IP in the family of {lacking}");
    (!holders.is_empty()).then_some((cause, "add a gateway for that family to egressGateways"))
}

fn api_servers(cluster: &Cluster) -> BTreeSet<IpAddr> {
    let slices = in_namespace(&cluster.slices, "default");
    let slices = slices.filter(|it| &*it.1.service == "kubernetes");
    let endpoints = slices.flat_map(|it| &it.1.endpoints);
    endpoints.map(|it| it.address).collect()
}
