//! The inputs of a node's plan.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_gossip::{GossipHandle, GossipNodes, PodsByNode};
use viaduct_kubernetes::ClusterState;
use viaduct_model::{Node, Objects};
use viaduct_reconciler::UnderlayAddresses;

use crate::kubernetes::node_ip::NodeMachine;
use crate::state::desired::DesiredState;
use crate::state::merge::MergeResult;
use crate::util::host_addresses::HostAddresses;

/// The state from which a node's plan is derived. Clones share the large parts.
#[derive(Clone)]
pub(crate) struct Inputs {
    /// The configuration, and the pods and routes from commands and CNI.
    pub(crate) desired: Arc<DesiredState>,
    /// A requested change, which replaces `desired` unless gossip or the reconciler rejects it.
    pub(crate) next: Option<Arc<DesiredState>>,
    /// The Kubernetes objects. `None` if the configuration has no `[kubernetes]`.
    pub(crate) cluster: Option<ClusterState>,
    /// The nodes' gossip records. `None` without gossip.
    pub(crate) gossip: Option<Arc<GossipNodes>>,
    /// The pods that other nodes advertise. `None` without gossip, and with API servers.
    pub(crate) gossip_pods: Option<Arc<PodsByNode>>,
    /// The underlay addresses that this node advertises.
    pub(crate) underlay: UnderlayAddresses,
    /// Whether the underlay interface is usable.
    pub(crate) has_underlay: bool,
    pub(crate) host: Arc<HostAddresses>,
    pub(super) machine: NodeMachine,
    /// Whether `host` includes the interface of the default route.
    pub(crate) reads_default_interface: bool,
    /// The addresses at which the node-local DNS server responds.
    pub(crate) dns: Vec<IpAddr>,
    /// The probe targets of the installed plan that do not reply.
    pub(crate) unreachable: BTreeSet<IpAddr>,
}

impl Inputs {
    /// Creates the inputs of a node that has read no source yet.
    pub(crate) fn new(desired: DesiredState, underlay: UnderlayAddresses) -> Self {
        Self {
            desired: Arc::new(desired),
            next: None,
            cluster: None,
            gossip: None,
            gossip_pods: None,
            underlay,
            has_underlay: true,
            host: Arc::default(),
            machine: NodeMachine::Unknown,
            reads_default_interface: false,
            dns: Vec::new(),
            unreachable: BTreeSet::new(),
        }
    }

    /// Returns the state whose pods and routes the plan has.
    pub(super) fn target(&self) -> &Arc<DesiredState> {
        self.next.as_ref().unwrap_or(&self.desired)
    }

    pub(super) fn nodes(&self) -> Option<&Objects<String, Node>> {
        self.cluster.as_ref().map(|it| &it.cluster.nodes)
    }

    pub(super) fn awaits_votes(&self) -> bool {
        let cluster = self.cluster.as_ref();
        self.gossip.is_some() && cluster.is_some_and(|it| it.awaits_votes)
    }

    /// Merges the pods and routes of `desired` with those from gossip and the Node objects.
    pub(super) fn merge(&self, desired: &DesiredState) -> MergeResult {
        let gossip = self.gossip.as_deref();
        let mut merged = MergeResult::new(desired, self.underlay, gossip, self.cluster.as_ref());
        merged.awaits_votes = self.awaits_votes();
        if let NodeMachine::Other(vtep) = self.machine {
            merged.yield_node(desired.config(), vtep);
        }
        merged
    }

    /// Replaces the Kubernetes objects, and logs their source's new problems.
    pub(crate) fn set_cluster(&mut self, cluster: Option<ClusterState>) {
        let known = self.cluster.as_ref().map_or(&[][..], |it| &it.problems);
        let problems = cluster.iter().flat_map(|it| &it.problems);
        for problem in problems.filter(|it| !known.contains(it)) {
            tracing::warn!("{problem}");
        }
        self.cluster = cluster;
        self.identify_machine();
    }

    fn identify_machine(&mut self) {
        let config = self.desired.config();
        if config.has_api_servers() && self.machine != NodeMachine::ThisHost {
            let node = self.nodes().and_then(|it| it.get(&config.node.name));
            let machine = node.map(|it| NodeMachine::identify(it, HostAddresses::read));
            self.machine = machine.unwrap_or_default();
        }
    }

    pub(crate) fn read_gossip(&mut self, gossip: Option<&GossipHandle>) {
        let Some(gossip) = gossip else { return };
        refresh(&mut self.gossip, &*gossip.nodes().borrow());
        if !self.desired.config().has_api_servers() {
            refresh(&mut self.gossip_pods, &*gossip.pods().borrow());
        }
    }

    /// Reads the host's addresses, if the plan depends on them. After a failure, the last ones stay.
    pub(crate) fn read_host(&mut self) {
        self.identify_machine();
        let config = self.desired.config();
        let is_needed = config.policies
            || config.load_balancer.is_some()
            || !config.node_port_addresses.is_empty();
        if !is_needed && !self.host.all.is_empty() {
            self.host = Arc::default();
        }
        if is_needed && let Some(mut host) = HostAddresses::read() {
            if self.reads_default_interface {
                host.default_interface = viaduct_process::config::default_interface();
            }
            if host != *self.host {
                self.host = Arc::new(host);
            }
        }
    }
}

/// Copies `latest`, unless `input` equals it.
fn refresh<T: Clone + Eq>(input: &mut Option<Arc<T>>, latest: &T) {
    if input.as_deref() != Some(latest) {
        *input = Some(Arc::new(latest.clone()));
    }
}
