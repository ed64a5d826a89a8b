//! Computes this node's peers, and the routes for each. No I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_bgp::{Attributes, NextHops, Peer, Routes};
use viaduct_config::{BgpAdvertisementConfig, BgpConfig, BgpPeerConfig, LoadBalancerConfig};
use viaduct_model::{Cluster, Node};

use crate::load_balancer::ready_nodes;
use crate::orchestrator::StateSnapshot;

/// The sessions that this node should have.
#[derive(Clone, Default)]
pub(super) struct Plan {
    pub(super) sessions: Vec<PlannedSession>,
    /// The names of the peers that are skipped, because an earlier one has the same address.
    pub(super) duplicates: Vec<String>,
}

#[derive(Clone)]
pub(super) struct PlannedSession {
    pub(super) name: String,
    pub(super) peer: Peer,
    pub(super) routes: Arc<Routes>,
}

impl Plan {
    /// Removes the sessions and prefixes that `other` lacks.
    pub(super) fn restrict_to(&mut self, other: &Self) {
        self.sessions.retain_mut(|session| {
            let mut others = other.sessions.iter();
            let Some(other) = others.find(|it| it.peer.address == session.peer.address) else {
                return false;
            };
            Arc::make_mut(&mut session.routes)
                .retain(|prefix, _| other.routes.contains_key(prefix));
            true
        });
    }
}

/// Everything on which the [`Plan`] depends.
#[derive(PartialEq)]
pub(super) struct Inputs {
    bgp: BgpConfig,
    balancer: Option<LoadBalancerConfig>,
    node_name: String,
    pod_cidrs: Vec<IpNet>,
    next_hops: NextHops,
    /// The Nodes, the EndpointSlices, and the Services with the addresses that they may use.
    cluster: Cluster,
}

impl Inputs {
    /// Collects the inputs for a node with these underlay addresses. Returns `None` if BGP is off.
    pub(super) fn new(state: &StateSnapshot, addresses: &[IpAddr]) -> Option<Self> {
        let config = state.desired.config();
        let bgp = config.bgp.clone()?;
        let cluster = state.cluster.as_ref().map(|it| Cluster {
            nodes: it.cluster.nodes.clone(),
            slices: it.cluster.slices.clone(),
            services: state.assigned.services.clone(),
            ..Cluster::default()
        });
        Some(Self {
            bgp,
            balancer: config.load_balancer.clone(),
            node_name: config.node.name.clone(),
            pod_cidrs: config.networks.first()?.pod_prefixes.clone(),
            next_hops: addresses
                .iter()
                .copied()
                .rfold(NextHops::default(), NextHops::with),
            cluster: cluster.unwrap_or_default(),
        })
    }

    pub(super) fn plan(&self) -> Plan {
        let node = self
            .cluster
            .nodes
            .get(&self.node_name)
            .cloned()
            .unwrap_or_default();
        let unserved = self.unserved_addresses();
        let mut plan = Plan::default();
        for peer in self
            .bgp
            .peers
            .iter()
            .filter(|it| it.node_selectors.matches(&node.labels))
        {
            if plan
                .sessions
                .iter()
                .any(|it| it.peer.address == peer.address)
            {
                plan.duplicates.push(peer.name.clone());
                continue;
            }
            plan.sessions.push(PlannedSession {
                name: peer.name.clone(),
                peer: settings(peer, self.next_hops),
                routes: Arc::new(self.routes(peer, &node, &unserved)),
            });
        }
        plan
    }

    /// Returns the IPs of the `externalTrafficPolicy: Local` Services without a ready backend here.
    fn unserved_addresses(&self) -> BTreeSet<IpAddr> {
        let ready = ready_nodes(&self.cluster);
        let unserved = self.cluster.services.iter().filter(|(name, service)| {
            service.local_outside
                && service.balancing.is_some()
                && !ready
                    .get(name)
                    .is_some_and(|it| it.contains(&*self.node_name))
        });
        unserved
            .flat_map(|(_, it)| it.balanced.iter().copied())
            .collect()
    }

    fn routes(&self, peer: &BgpPeerConfig, node: &Node, unserved: &BTreeSet<IpAddr>) -> Routes {
        let mut routes = Routes::new();
        for advertisement in &self.bgp.advertisements {
            let selects = |node: &Node| {
                (advertisement.peers.is_empty() || advertisement.peers.contains(&peer.name))
                    && peer.node_selectors.matches(&node.labels)
                    && advertisement.node_selectors.matches(&node.labels)
                    && (advertisement.pod_cidrs || !self.is_excluded(node))
            };
            if !selects(node) {
                continue;
            }
            let prefixes = if advertisement.pod_cidrs {
                self.pod_cidrs.clone()
            } else {
                // Cordoning the last node that announces to this peer must not cause an outage.
                let mut nodes = self.cluster.nodes.values();
                let drained = is_draining(node) && nodes.any(|it| can_take_over(it) && selects(it));
                self.service_prefixes(advertisement, unserved, drained)
            };
            add_routes(&mut routes, prefixes, advertisement);
        }
        routes
    }

    fn is_excluded(&self, node: &Node) -> bool {
        node.excluded
            && !self
                .balancer
                .as_ref()
                .is_some_and(|it| it.ignore_exclude_label)
    }

    /// Returns the prefixes of an advertisement's load-balancer IPs. A `drained` node keeps only
    /// those of `Local` Services, which follow their backends.
    fn service_prefixes(
        &self,
        advertisement: &BgpAdvertisementConfig,
        unserved: &BTreeSet<IpAddr>,
        drained: bool,
    ) -> Vec<IpNet> {
        let pools = self.balancer.iter().flat_map(|it| &it.pools);
        let pools = pools.filter(|it| advertisement.has_pool(&it.name));
        let ranges: Vec<_> = pools.flat_map(|it| &it.addresses).collect();
        let services = self.cluster.services.values().filter(|service| {
            let request = service.balancing.as_ref();
            request.is_some_and(|it| advertisement.service_selectors.matches(&it.labels))
                && (service.local_outside || !drained)
        });
        let mut prefixes = Vec::new();
        for service in services {
            for &address in service.balanced.iter().filter(|it| !unserved.contains(it)) {
                let in_pool = ranges.iter().any(|it| (it.0..=it.1).contains(&address));
                // An aggregate would attract a `Local` Service's clients to nodes without backends.
                if in_pool && !service.local_outside {
                    let length = advertisement.aggregation_lengths[usize::from(address.is_ipv6())];
                    prefixes.extend(IpNet::new(address, length).map(|it| it.trunc()));
                } else if in_pool || advertisement.ip_address_pools.is_empty() {
                    prefixes.push(address.into());
                }
            }
        }
        prefixes
    }
}

fn is_draining(node: &Node) -> bool {
    node.unschedulable || node.leaving
}

/// Returns whether a node is in service. flannel's VTEP annotations have no port.
fn can_take_over(node: &Node) -> bool {
    let runs_viaduct = node.vtep.as_ref().is_some_and(|it| it.port.is_some());
    runs_viaduct && !is_draining(node) && node.ready != Some(false) && node.network != Some(false)
}

/// Adds an advertisement's routes. A prefix of several advertisements gets all their communities,
/// and the highest local preference.
fn add_routes(routes: &mut Routes, prefixes: Vec<IpNet>, advertisement: &BgpAdvertisementConfig) {
    let new = Arc::new(Attributes {
        communities: advertisement.communities.clone(),
        large_communities: advertisement.large_communities.clone(),
        local_pref: advertisement.local_pref,
    });
    for prefix in prefixes {
        let known = routes.entry(prefix).or_insert_with(|| Arc::clone(&new));
        if *known != new {
            let merged = Arc::make_mut(known);
            merged.communities.extend(&new.communities);
            merged.large_communities.extend(&new.large_communities);
            merged.local_pref = merged.local_pref.max(new.local_pref);
        }
    }
}

fn settings(peer: &BgpPeerConfig, next_hops: NextHops) -> Peer {
    Peer {
        address: peer.address,
        source: peer.source_address,
        local_asn: peer.my_asn,
        remote_asn: peer.peer_asn,
        router_id: peer.router_id,
        next_hops,
        hold_time: peer.hold_time,
        keepalive_time: peer.keepalive_time,
        restart_time: peer.restart_time,
        multihop: peer.ebgp_multihop,
        password_file: peer.password_file.clone(),
    }
}
