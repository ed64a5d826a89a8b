//! Derives a node's plan from the inputs and the time.
//!
//! Planning does no I/O. It is incremental: a stage runs only if its inputs have changed, and a part
//! that is unchanged keeps its `Arc`.
//!
//! The load balancer and the egress election also depend on their own past decisions. They load
//! those when they are created, and add the new content of their state files to the plan.

mod policies;
mod services;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use viaduct_config::Config;
use viaduct_gossip::PodGroup;
use viaduct_ir::{DnsFallbacks, Policies, Services};
use viaduct_kubernetes::ClusterState;
use viaduct_model::{Cluster, ObjectName, Objects, Pod, PodSubset};
use viaduct_reconciler::egress::EgressPlan;

use self::policies::PolicyPlanner;
use self::services::ServicePlanner;
pub(crate) use self::services::node_port_addresses;
use super::inputs::Inputs;
use crate::egress::EgressState;
use crate::gossip::announcer::RecordParts;
use crate::gossip::peers::seed_peers;
use crate::gossip::refusals;
use crate::kubernetes::dns_service::select_failover_nodes;
use crate::load_balancer::{AddressAssigner, AssignedServices};
use crate::state::local_pods::{advertised_pods, labelled_pods};
use crate::state::merge::{MergeResult, is_annotated};
use crate::state::remote_pods::RemotePods;
use crate::util::files::StateFiles;
use crate::util::host_addresses::HostAddresses;

/// Everything that a node installs and advertises.
#[derive(Clone, Default)]
pub(crate) struct NodePlan {
    /// Whether the plan has the pods and routes of a requested change.
    pub(super) is_change: bool,
    /// The state files whose content has changed since the start.
    pub(crate) files: StateFiles,
    /// The addresses to ping. The results arrive in [`Inputs::unreachable`].
    pub(crate) probe_targets: BTreeSet<IpAddr>,
    /// The host's addresses that the plan was derived from. Empty if it depends on none.
    pub(crate) host: Arc<HostAddresses>,
    /// The pods and routes from all sources.
    pub(crate) merged: Arc<MergeResult>,
    pub(super) seed_peers: Vec<(String, u16)>,
    /// The Kubernetes objects, with the pods that other nodes advertise.
    pub(crate) cluster: Option<ClusterState>,
    /// This node's pods, so that no reader has to scan those of the whole cluster.
    pub(crate) pods: Objects<ObjectName, Pod>,
    /// `None` if nodes learn about pods from the API servers.
    pub(crate) advertised_pods: Option<Arc<Vec<PodGroup>>>,
    /// The Services, each with only the IP addresses that it is allowed to use.
    pub(crate) assigned: Arc<AssignedServices>,
    /// `None` if this node does not proxy Services.
    pub(crate) services: Option<Arc<Services>>,
    /// The other nodes whose DNS servers stand in for this node's.
    pub(super) dns_failover: Vec<IpAddr>,
    /// The servers that replace the node-local DNS server while it is down.
    pub(super) dns_fallbacks: DnsFallbacks,
    pub(crate) egress: Arc<EgressState>,
    /// `None` if egress IPs are off.
    pub(crate) egress_rules: Option<Arc<EgressPlan>>,
    pub(crate) record_parts: RecordParts,
    /// The view of the cluster that `policies` were compiled from.
    pub(super) policy_cluster: Option<Arc<Cluster>>,
    /// `None` if this node does not enforce policies.
    pub(super) policies: Option<Arc<Policies>>,
    /// The time of the next plan, if a feature needs it sooner than in a second.
    pub(crate) deadline: Option<Instant>,
}

impl NodePlan {
    /// Returns whether readers of snapshots would see no difference, given the same desired state.
    pub(super) fn is_same_for_readers(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.merged, &other.merged)
            && Arc::ptr_eq(&self.host, &other.host)
            && Arc::ptr_eq(&self.assigned, &other.assigned)
            && Arc::ptr_eq(&self.egress, &other.egress)
            && is_same(self.services.as_ref(), other.services.as_ref())
            && is_same(self.policy_cluster.as_ref(), other.policy_cluster.as_ref())
            && is_same_state(self.cluster.as_ref(), other.cluster.as_ref())
    }
}

/// A feature's stages of planning. They run on the compile thread.
pub(crate) trait FeaturePlanner: Send {
    /// Adds the previous agent's decisions, which gossip starts with.
    fn restore(&self, _: &mut NodePlan) {}

    /// Updates the feature's parts of a plan that has its routes and Services. Runs for every plan.
    fn plan(&mut self, _: &Inputs, _now: Instant, _: &mut NodePlan) {}

    /// Adds to the view of the cluster that policies are about to be compiled from.
    fn extend_policies(&mut self, _: &Config, _: &NodePlan, _: &mut Cluster) {}
}

/// Derives plans, and caches intermediate results between them.
#[derive(Default)]
pub(crate) struct Planner {
    /// The inputs of `plan`, or `None` before the first plan.
    inputs: Option<Inputs>,
    plan: NodePlan,
    /// This node's pods that have a datapath or memif annotation.
    annotated_pods: PodSubset,
    local_pods: PodSubset,
    remote_pods: RemotePods,
    services: ServicePlanner,
    policies: PolicyPlanner,
    features: Vec<Box<dyn FeaturePlanner>>,
}

impl Planner {
    /// Creates a planner that continues from the previous agent's decisions.
    pub(crate) fn load(config: &Config, features: Vec<Box<dyn FeaturePlanner>>) -> Self {
        let mut services = ServicePlanner::default();
        services.assigner = AddressAssigner::load(config);
        Self {
            services,
            features,
            ..Self::default()
        }
    }

    /// Returns the pods and record parts that gossip starts with. The first full plan needs
    /// gossip's cached records.
    pub(crate) fn first_advertisement(&mut self, inputs: &Inputs) -> NodePlan {
        self.plan.cluster.clone_from(&inputs.cluster);
        self.plan_pods(inputs);
        self.plan_refusals(inputs);
        for feature in &self.features {
            feature.restore(&mut self.plan);
        }
        self.plan.clone()
    }

    /// Derives the plan. Each stage may use the results of those before it.
    pub(super) fn plan(&mut self, inputs: &Inputs, now: Instant) -> NodePlan {
        let last = self.inputs.replace(inputs.clone());
        // A new desired state invalidates every stage that uses pods or routes.
        let before = (last.as_ref()).filter(|it| Arc::ptr_eq(it.target(), inputs.target()));
        self.plan.is_change = inputs.next.is_some();
        self.plan.deadline = None;
        self.plan.host = Arc::clone(&inputs.host);

        let has_new_routes = self.plan_routes(inputs, before);
        let has_new_cluster = self.plan_cluster(inputs, before);
        if has_new_cluster {
            self.plan_pods(inputs);
            self.plan_refusals(inputs);
        }
        let config = inputs.desired.config();
        if let Some(nodes) = inputs.nodes().filter(|_| config.dns.is_some())
            && last.as_ref().and_then(Inputs::nodes) != Some(nodes)
        {
            self.plan.dns_failover = select_failover_nodes(&config.node.name, nodes);
        }
        self.services.plan(inputs, &mut self.plan);
        for feature in &mut self.features {
            feature.plan(inputs, now, &mut self.plan);
        }
        let has_new_host = before.is_none_or(|it| it.host != inputs.host);
        if has_new_routes || has_new_cluster || has_new_host {
            (self.policies).plan(inputs, &mut self.features, &mut self.plan);
        }
        self.plan.clone()
    }

    /// Merges the pods and routes, and returns whether the result has changed. Of the Kubernetes
    /// objects, the merge depends only on Nodes and annotated pods, which change least often.
    fn plan_routes(&mut self, inputs: &Inputs, before: Option<&Inputs>) -> bool {
        let desired = inputs.target();
        let config = desired.config();
        let cluster = inputs.cluster.as_ref().map(|it| &*it.cluster);
        let annotated = &mut self.annotated_pods;
        let has_new_annotations =
            cluster.is_some_and(|it| annotated.update(&it.pods, |pod| is_annotated(config, pod)));
        let has_same_nodes = before.is_some_and(|before| {
            before.nodes() == inputs.nodes()
                && before.awaits_votes() == inputs.awaits_votes()
                && before.gossip == inputs.gossip
                && before.underlay == inputs.underlay
                && before.machine == inputs.machine
        });
        if has_same_nodes && !has_new_annotations {
            return false;
        }
        self.plan.seed_peers = seed_peers(config, cluster);
        let mut merged = inputs.merge(desired);
        merged.apply_annotations(desired, annotated.matching());
        let has_changed = merged != *self.plan.merged;
        if has_changed {
            self.plan.merged = Arc::new(merged);
        }
        has_changed
    }

    /// Adds the pods that other nodes advertise to the Kubernetes objects, and returns whether the
    /// result may have changed. A pod's address counts only if it is routed to the advertising node.
    fn plan_cluster(&mut self, inputs: &Inputs, before: Option<&Inputs>) -> bool {
        let advertised = inputs.gossip_pods.as_ref();
        let has_new_pods =
            advertised.is_some_and(|it| self.remote_pods.update(it, &self.plan.merged));
        let cluster = inputs.cluster.as_ref();
        if !has_new_pods && before.is_some_and(|it| is_same_state(it.cluster.as_ref(), cluster)) {
            return false;
        }
        self.plan.cluster = cluster.map(|it| self.remote_pods.merge_into(it.clone()));
        true
    }

    /// Finds this node's pods: those with a Pod object, and those whose labels come from the
    /// configuration, a command or CNI.
    fn plan_pods(&mut self, inputs: &Inputs) {
        let desired = inputs.target();
        let cluster = self.plan.cluster.as_ref().map(|it| &*it.cluster);
        if let Some(cluster) = cluster {
            let is_here = |pod: &Pod| pod.is_on(&desired.config().node.name);
            self.local_pods.update(&cluster.pods, is_here);
        }
        let mut pods = self.local_pods.matching().clone();
        let labelled = labelled_pods(desired, cluster).into_iter();
        pods.extend(labelled.map(|(name, pod)| (name, Arc::new(pod))));
        self.plan.advertised_pods = advertised_pods(desired, cluster, &pods).map(Arc::new);
        self.plan.pods = pods;
    }

    fn plan_refusals(&mut self, inputs: &Inputs) {
        let config = inputs.desired.config();
        let is_shared = config.uses_manifests() && config.gossip.is_some();
        if let Some(state) = inputs.cluster.as_ref().filter(|_| is_shared) {
            let part = refusals::encode(&state.votes);
            self.plan.record_parts.insert("refusals", part);
        }
    }
}

/// Returns whether both are the same allocation, or both are absent.
pub(super) fn is_same<T>(one: Option<&Arc<T>>, other: Option<&Arc<T>>) -> bool {
    one.map(Arc::as_ptr) == other.map(Arc::as_ptr)
}

/// Returns whether one state is a clone of the other, without comparing their objects.
fn is_same_state(one: Option<&ClusterState>, other: Option<&ClusterState>) -> bool {
    is_same(one.map(|it| &it.cluster), other.map(|it| &it.cluster)) && one == other
}
