//! Compares the nodes' [`attraction`] for layer 2 and `route_table`, where no router does it.
//!
//! The election uses only the facts that all nodes share, so that they agree.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use viaduct_balancer::{AnnouncerRoles, ElectionCandidate, elect};
use viaduct_config::{Config, LoadBalancerConfig};
use viaduct_gossip::{GossipNodes, RecordContent};
use viaduct_model::{Cluster, Node, ObjectName, Objects, Service};

use super::attraction::{Attraction, Backends, Channel, LocalFacts, attraction, is_drained};
use super::backends::{NodeBackends, local_services, service_of};

/// The names of the nodes whose agents are running.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LiveNodes {
    /// The nodes that are allowed to announce load-balancer IPs.
    pub(crate) eligible: BTreeSet<String>,
    /// The nodes that are not allowed to announce load-balancer IPs, because a label excludes them.
    excluded: BTreeSet<String>,
    /// The otherwise eligible nodes that have just stopped responding to gossip, with their
    /// addresses.
    absent: BTreeMap<String, IpAddr>,
}

/// Returns the live nodes. With gossip, these are the nodes that gossip considers alive. Without
/// gossip, they are the ready Viaduct nodes. This node counts as alive.
pub(crate) fn live_nodes(
    config: &Config,
    cluster: &Cluster,
    gossip: Option<&GossipNodes>,
) -> LiveNodes {
    let names: Vec<&String> = if let Some(nodes) = gossip {
        let nodes = nodes.iter().filter(|(_, node)| node.answers);
        nodes.map(|(name, _)| name).collect()
    } else {
        let nodes = cluster.nodes.iter().filter(|(_, node)| {
            let viaducts = node.vtep.as_ref().is_some_and(|vtep| vtep.port.is_some());
            viaducts && node.ready != Some(false)
        });
        nodes.map(|(name, _)| name).collect()
    };
    let balancer = config.load_balancer.as_ref();
    let ignores_label = balancer.is_some_and(|it| it.ignore_exclude_label);
    let has_label = |name: &str| cluster.nodes.get(name).is_some_and(|it| it.excluded);
    let all = names.into_iter().chain([&config.node.name]).cloned();
    let (eligible, excluded) = all.partition(|name: &String| ignores_label || !has_label(name));
    let absent = gossip.into_iter().flatten().filter_map(|(name, node)| {
        let RecordContent::Here { gossip, .. } = &node.record.content else {
            return None;
        };
        let is_recent = !node.answers && !node.overdue;
        (is_recent && (ignores_label || !has_label(name))).then(|| (name.clone(), gossip.ip()))
    });
    LiveNodes {
        eligible,
        excluded,
        absent: absent.collect(),
    }
}

/// The nodes at which each IP's connections can enter. `None` means any node.
pub(crate) type EntryNodes = BTreeMap<IpAddr, Option<BTreeSet<String>>>;

/// An IP that this node announces neither at layer 2 nor in `route_table`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unannounced {
    pub(crate) reason: String,
    pub(crate) by_bgp: Attraction,
}

/// The load-balancer IPs for which one node is responsible.
#[derive(Debug, Default)]
pub(crate) struct NodeAssignment {
    pub(crate) roles: AnnouncerRoles,
    /// The IPs for `route_table`.
    pub(crate) exported: BTreeSet<IpAddr>,
    /// The explanation for each IP, in case this node does not announce it.
    pub(crate) reasons: BTreeMap<IpAddr, Unannounced>,
    /// The IPs that only nodes with the exclusion label could announce.
    pub(crate) excluded: BTreeSet<IpAddr>,
    pub(crate) entry_nodes: EntryNodes,
}

/// The inputs of the election on the node `me`.
pub(crate) struct Election<'a> {
    pub(crate) config: &'a LoadBalancerConfig,
    pub(crate) cluster: &'a Cluster,
    pub(crate) live: &'a LiveNodes,
    pub(crate) me: &'a str,
    pub(crate) facts: LocalFacts,
    pub(crate) backends: &'a NodeBackends,
}

struct Candidate<'a> {
    id: ElectionCandidate<'a>,
    node: &'a Node,
    backends: &'a NodeBackends,
}

/// A load-balancer IP and its `Local` Services.
type Ip<'a> = (IpAddr, &'a [&'a ObjectName]);

impl<'a> Election<'a> {
    /// Returns this node's share of the IPs of `services`.
    pub(crate) fn run(&self, services: &Objects<ObjectName, Service>) -> NodeAssignment {
        let (live, me) = (self.live, self.me);
        let (unknown, none) = (Node::default(), NodeBackends::default());
        let backends = backends_by_node(self.cluster, services);
        let candidate = |name: &'a str| Candidate {
            id: ElectionCandidate::new(name),
            node: self.cluster.nodes.get(name).map_or(&unknown, |it| &**it),
            backends: backends.get(name).unwrap_or(&none),
        };
        let eligible: Vec<_> = live.eligible.iter().map(|it| candidate(it)).collect();
        let excluded: Vec<_> = live.excluded.iter().map(|it| candidate(it)).collect();
        let absent: Vec<_> = live.absent.keys().map(|it| candidate(it)).collect();
        let own = candidate(me);
        let mut share = NodeAssignment::default();
        for (address, local) in local_services(services) {
            let ip = (address, &local[..]);
            let serves = |it: &NodeBackends| it.get(address, &local) != Backends::None;
            let here = self.backends.get(address, &local);
            let [mine, by_bgp] = [Channel::Other, Channel::Bgp]
                .map(|it| attraction(self.config, it, own.node, self.facts, here));
            let elected = self.best(ip, eligible.iter());
            let others = eligible.iter().filter(|it| Some(it.id.name()) != elected);
            // A drained node may be down already, and still count as live.
            let staying = others.clone().filter(|it| !is_drained(it.node));
            let next = self
                .best(ip, staying)
                .or_else(|| self.best(ip, others.clone()));
            let roles = &mut share.roles;
            if !matches!(mine, Attraction::Withdrawn(_)) {
                roles.reachable.insert(address);
                if elected == Some(me) {
                    roles.elected.insert(address);
                    let owner = self.best(ip, absent.iter().chain([&own]));
                    let host = owner.and_then(|it| live.absent.get(it));
                    roles.inherited.extend(host.map(|it| (address, *it)));
                } else if next == Some(me) {
                    roles.next_in_line.insert(address);
                }
                if mine == Attraction::Preferred || !eligible.iter().any(|it| self.relieves(ip, it))
                {
                    share.exported.insert(address);
                }
            }
            let serving = backends.iter().filter(|(_, it)| serves(it));
            let serving = serving.map(|(name, _)| (*name).to_owned());
            let only: Option<BTreeSet<_>> = (!local.is_empty()).then(|| serving.collect());
            // A standby attracts no traffic, so it needs no endpoint and may be an excluded node.
            // Some node must have an endpoint, though its agent may be down.
            let standby = elect(address, others.map(|it| &it.id))
                .or_else(|| elect(address, excluded.iter().map(|it| &it.id)));
            if standby == Some(me) && only.as_ref().is_none_or(|it| !it.is_empty()) {
                roles.standby.insert(address);
            }
            if elected.is_none() && excluded.iter().any(|it| serves(it.backends)) {
                share.excluded.insert(address);
            }
            let reason = match (mine, elected.filter(|it| *it != me)) {
                (Attraction::Withdrawn(why) | Attraction::LastResort(why), _) => why.to_owned(),
                _ if !self.config.layer2 => "`layer2` is off".to_owned(),
                (_, Some(other)) => format!("{other} is elected"),
                (_, None) => "the agent waits for its datapath or gossip peers".to_owned(),
            };
            share
                .reasons
                .insert(address, Unannounced { reason, by_bgp });
            share.entry_nodes.insert(address, only);
        }
        share
    }

    fn attraction_of(&self, (address, local): Ip<'_>, it: &Candidate<'_>) -> Attraction {
        let (facts, backends) = (LocalFacts::default(), it.backends.get(address, local));
        attraction(self.config, Channel::Other, it.node, facts, backends)
    }

    /// Elects a preferred node, or else a last resort.
    fn best<'n>(
        &self,
        ip: Ip<'_>,
        nodes: impl Iterator<Item = &'n Candidate<'n>> + Clone,
    ) -> Option<&'n str> {
        let all = nodes.map(|it| (&it.id, self.attraction_of(ip, it)));
        let preferred = all.clone().filter(|it| it.1 == Attraction::Preferred);
        let rest = all.filter(|it| matches!(it.1, Attraction::LastResort(_)));
        elect(ip.0, preferred.map(|it| it.0)).or_else(|| elect(ip.0, rest.map(|it| it.0)))
    }

    /// Returns whether this node can leave an IP to `other`. A drained node's agent may have
    /// stopped, and removed its route.
    fn relieves(&self, ip: Ip<'_>, other: &Candidate<'_>) -> bool {
        other.id.name() != self.me
            && !is_drained(other.node)
            && self.attraction_of(ip, other) == Attraction::Preferred
    }
}

fn backends_by_node<'a>(
    cluster: &'a Cluster,
    services: &Objects<ObjectName, Service>,
) -> BTreeMap<&'a str, NodeBackends> {
    let mut all = BTreeMap::<_, NodeBackends>::new();
    for (name, slice) in &cluster.slices {
        let service = service_of(name, slice);
        if services.get(&service).is_some_and(|it| it.local_outside) {
            for it in &slice.endpoints {
                if let Some(node) = it.node.as_deref() {
                    all.entry(node)
                        .or_default()
                        .add(&service, it.address, Backends::of(it));
                }
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_service_has_a_standby_only_while_it_has_an_endpoint() {
        let live = LiveNodes {
            eligible: ["b".to_owned()].into(),
            excluded: BTreeSet::new(),
            absent: BTreeMap::new(),
        };
        for (endpoints, expected) in [("{addresses: [10.244.1.2], nodeName: a}", 1), ("", 0)] {
            let text = format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: web, namespace: shop}}, \
                 spec: {{type: LoadBalancer, clusterIP: 10.96.0.1, ports: [{{port: 80}}], \
                 externalTrafficPolicy: Local}}, \
                 status: {{loadBalancer: {{ingress: [{{ip: 192.0.2.100}}]}}}}}}\n---\n\
                 {{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, \
                 metadata: {{name: web, namespace: shop, \
                 labels: {{kubernetes.io/service-name: web}}}}, endpoints: [{endpoints}]}}\n"
            );
            let cluster = viaduct_kubernetes::decode_manifest(&text).expect("valid");
            let election = Election {
                config: &LoadBalancerConfig {
                    layer2: true,
                    ignore_exclude_label: false,
                    on_cordon: viaduct_config::OnCordon::default(),
                    route_table: None,
                    pools: Vec::new(),
                },
                cluster: &cluster,
                live: &live,
                me: "b",
                facts: LocalFacts::default(),
                backends: &NodeBackends::default(),
            };
            let roles = election.run(&cluster.services).roles;
            assert_eq!((roles.elected.len(), roles.standby.len()), (0, expected));
        }
    }
}
