//! The slots of all policies, with the nodes that can serve each. No I/O.
//!
//! Gateways with the same `egressIP` share a slot, and so do those with the same interface and
//! node selector.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_balancer::{ElectionCandidate, hash};
use viaduct_config::LoadBalancerConfig;
use viaduct_encap::MacAddr;
use viaduct_model::egress::{EgressGateway, EgressPolicy, EgressSource};
use viaduct_model::{Labels, Node, ObjectName, Objects, Problem};

use crate::load_balancer::is_in_pool;

/// The most slots in a cluster. One node's claims to all of them fit a gossip record or a Node.
pub(super) const MAX_SLOTS: usize = 1024;
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// A hash that identifies a slot on all nodes, and in all releases.
pub(super) type SlotId = u64;

/// One gateway, which one node serves at a time.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) source: EgressSource,
    /// The `egressIP`, if it is from a pool and so moves with the slot.
    pub(super) floating: Option<IpAddr>,
    /// The selected nodes.
    pub(super) candidates: Arc<BTreeSet<String>>,
}

impl Slot {
    /// Returns a key that sorts the preferred node first: by the load balancer's election for a
    /// floating IP, and otherwise by name, as in Cilium.
    pub(super) fn rank<'a>(&self, node: &'a str) -> (u64, &'a str) {
        let score = (self.floating).map(|it| ElectionCandidate::new(node).score(it));
        (!score.unwrap_or_default(), node)
    }
}

fn id(gateway: &EgressGateway) -> SlotId {
    let nodes = || serde_json::to_string(&gateway.nodes).unwrap_or_default();
    let text = match &gateway.source {
        EgressSource::Ip(address) => address.to_string(),
        EgressSource::Interface(name) => format!("{name} {}", nodes()),
        EgressSource::DefaultRoute => nodes(),
    };
    hash(text.as_bytes())
}

/// Returns the tag of a slot on `node`: a locally administered multicast MAC.
pub(super) fn tag(slot: SlotId, node: &str) -> MacAddr {
    let [a, b, c, d, e, f, ..] = hash(format!("{slot:016x} {node}").as_bytes()).to_be_bytes();
    MacAddr([a | 3, b, c, d, e, f])
}

/// Returns a node's labels. Manifests need no Node object to select a node by its name.
pub(super) fn node_labels<'a>(nodes: &'a Objects<String, Node>, name: &str) -> Cow<'a, Labels> {
    let known = nodes.get(name).map(|it| Cow::Borrowed(&it.labels));
    let mut labels = known.unwrap_or_default();
    if !labels.contains_key(HOSTNAME_LABEL) {
        (labels.to_mut()).insert(HOSTNAME_LABEL.to_owned(), name.to_owned());
    }
    labels
}

/// A policy with the slots of its gateways.
#[derive(Debug)]
pub(super) struct SlottedPolicy {
    pub(super) name: String,
    pub(super) object: Arc<EgressPolicy>,
    pub(super) slots: Vec<SlotId>,
}

/// The present holders of addresses, which keep them whatever the policies' ages.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Incumbents {
    /// The Services that hold an `egressIP`.
    pub(super) services: BTreeMap<IpAddr, ObjectName>,
    /// The nodes that claim the slots.
    pub(super) nodes: BTreeMap<SlotId, String>,
}

/// All policies and slots.
#[derive(Debug, Default)]
pub(super) struct Slots {
    /// The policies in order of precedence: valid ones first, then by age.
    pub(super) policies: Vec<SlottedPolicy>,
    pub(super) all: BTreeMap<SlotId, Slot>,
    pub(super) problems: Vec<Problem>,
}

impl Slots {
    /// Collects the slots. `names` are all known nodes.
    pub(super) fn new(
        policies: &Objects<String, EgressPolicy>,
        nodes: &Objects<String, Node>,
        names: &BTreeSet<&str>,
        balancer: Option<&LoadBalancerConfig>,
        incumbents: &Incumbents,
    ) -> Self {
        let labels = names.iter().map(|it| (*it, node_labels(nodes, it)));
        let labels: Vec<_> = labels.collect();
        let mut policies: Vec<_> = policies.iter().collect();
        policies.sort_by_key(|(_, it)| (it.mistake.is_some(), it.created));
        let (mut this, mut selections) = (Self::default(), BTreeMap::new());
        // The nodes of the oldest gateway that selects a slot's holder.
        let mut serving = BTreeMap::new();
        for gateway in policies.iter().flat_map(|&(_, it)| &it.gateways) {
            let candidates = selections.entry(&gateway.nodes).or_insert_with(|| {
                let selected = (labels.iter()).filter(|it| gateway.nodes.selects(&it.1, false));
                Arc::new(selected.map(|it| it.0.to_owned()).collect::<BTreeSet<_>>())
            });
            let id = id(gateway);
            if (incumbents.nodes.get(&id)).is_some_and(|it| candidates.contains(it)) {
                serving.entry(id).or_insert_with(|| Arc::clone(candidates));
            }
        }
        for (name, policy) in policies {
            // Only the stand-in for a rejected manifest has such a name, and its file reports it.
            if !name.starts_with("invalid_") {
                this.problems.extend(policy.problem(name));
            }
            let mut slots = Vec::new();
            for gateway in &policy.gateways {
                let (id, selected) = (id(gateway), &selections[&gateway.nodes]);
                let floating = match gateway.source {
                    EgressSource::Ip(it) => Some(it).filter(|it| is_in_pool(balancer, *it)),
                    _ => None,
                };
                if let Some((ip, service)) =
                    floating.and_then(|it| incumbents.services.get_key_value(&it))
                {
                    this.problems.push(Problem::new(
                        policy.reference(name),
                        "spec.egressGateway",
                        format!("{ip} is an IP of Service {service}"),
                        "traffic that no other gateway of the policy can take is dropped",
                        "use a free IP, or give the Service another one",
                    ));
                    continue;
                }
                let slot = Slot {
                    source: gateway.source.clone(),
                    floating,
                    candidates: Arc::clone(serving.get(&id).unwrap_or(selected)),
                };
                slots.extend(this.add(name, policy, id, slot, selected));
            }
            this.policies.push(SlottedPolicy {
                name: name.clone(),
                object: Arc::clone(policy),
                slots,
            });
        }
        this
    }

    /// Adds a slot unless it exists. Returns its ID, or `None` if there is no room. `selected` are
    /// the nodes that the policy's gateway selects.
    fn add(
        &mut self,
        name: &str,
        policy: &EgressPolicy,
        id: SlotId,
        slot: Slot,
        selected: &Arc<BTreeSet<String>>,
    ) -> Option<SlotId> {
        let problem = |cause: String, effect: &str, fix: &str| {
            Problem::new(
                policy.reference(name),
                "spec.egressGateway",
                cause,
                effect,
                fix,
            )
        };
        if self.all.len() >= MAX_SLOTS && !self.all.contains_key(&id) {
            self.problems.push(problem(
                format!("the cluster has more than {MAX_SLOTS} different gateways"),
                "this gateway is not used",
                "let policies share gateways",
            ));
            return None;
        }
        let slot = self.all.entry(id).or_insert(slot);
        if slot.candidates != *selected {
            self.problems.push(problem(
                format!("an older gateway selects other nodes for {}", slot.source),
                "the older gateway's nodes are used",
                "give all gateways of one egressIP the same nodeSelector",
            ));
        }
        Some(id)
    }
}
