//! Computes this node's peers, and the routes for each. No I/O.
//!
//! A node that is not ready keeps its routes, but adds none. On a node that is cordoned or being
//! deleted, the IPs of `Cluster` Services get a prepended AS path, or local preference 0.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_bgp::{Attributes, NextHops, Peer, Routes};
use viaduct_config::{BgpAdvertisementConfig, BgpConfig, BgpPeerConfig, LoadBalancerConfig};
use viaduct_model::{Node, ObjectName, Objects, Service};

use super::backends::LocalBackends;
use crate::orchestrator::StateSnapshot;

/// The sessions that this node should have.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) sessions: Vec<PlannedSession>,
    /// The names of the peers that are skipped, because an earlier one has the same address.
    pub(super) duplicates: Vec<String>,
    /// Whether there are no sessions because this node's Node object is missing.
    pub(super) lacks_node: bool,
}

pub(super) struct PlannedSession {
    pub(super) name: String,
    pub(super) peer: Peer,
    pub(super) routes: Arc<Routes>,
}

/// Everything on which the [`Plan`] depends. Changes to other nodes and their endpoints leave it
/// equal.
#[derive(PartialEq)]
pub(super) struct Inputs {
    bgp: BgpConfig,
    balancer: Option<LoadBalancerConfig>,
    /// This node, or `None` if it has been deleted.
    node: Option<Arc<Node>>,
    pod_cidrs: Vec<IpNet>,
    next_hops: NextHops,
    /// The Services, with the addresses that they may use.
    services: Objects<ObjectName, Service>,
    /// The `externalTrafficPolicy: Local` Services with a ready backend here.
    served: BTreeSet<ObjectName>,
}

/// Extracts the [`Inputs`] from successive states.
#[derive(Default)]
pub(super) struct InputTracker {
    backends: LocalBackends,
    /// Whether a missing Node counts as deleted. Manifests need not have one.
    expects_node: bool,
}

impl InputTracker {
    /// Collects the inputs for a node with these underlay addresses. Returns `None` if BGP is off.
    pub(super) fn update(&mut self, state: &StateSnapshot, addresses: &[IpAddr]) -> Option<Inputs> {
        let config = state.desired.config();
        let bgp = config.bgp.clone()?;
        let pod_cidrs = config.networks.first()?.pod_prefixes.clone();
        let (mut node, mut served) = (None, BTreeSet::new());
        if let Some(source) = &state.cluster {
            node = source.cluster.nodes.get(&config.node.name).cloned();
            self.expects_node |= node.is_some() || (source.synced && config.has_api_servers());
            // A stale cache lists the pods from before a reboot. `hostNetwork` pods never attach.
            let exists = |address: &IpAddr| {
                source.stale_since.is_none()
                    || !pod_cidrs.iter().any(|it| it.contains(address))
                    || config.pods.iter().any(|it| it.addresses.contains(address))
            };
            served = self
                .backends
                .served(&source.cluster, &config.node.name, exists);
        }
        Some(Inputs {
            bgp,
            balancer: config.load_balancer.clone(),
            node: node.or_else(|| (!self.expects_node).then(Arc::default)),
            pod_cidrs,
            next_hops: addresses
                .iter()
                .copied()
                .rfold(NextHops::default(), NextHops::with),
            services: state.assigned.services.clone(),
            served,
        })
    }
}

impl Inputs {
    pub(super) fn plan(&self) -> Plan {
        let Some(node) = &self.node else {
            return Plan {
                lacks_node: true,
                ..Plan::default()
            };
        };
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
                routes: Arc::new(self.routes(peer, node, &unserved)),
            });
        }
        plan
    }

    /// Returns the IPs of the `externalTrafficPolicy: Local` Services without a ready backend here.
    fn unserved_addresses(&self) -> BTreeSet<IpAddr> {
        let unserved = self.services.iter().filter(|(name, service)| {
            service.local_outside && service.balancing.is_some() && !self.served.contains(*name)
        });
        unserved
            .flat_map(|(_, it)| it.balanced.iter().copied())
            .collect()
    }

    fn routes(&self, peer: &BgpPeerConfig, node: &Node, unserved: &BTreeSet<IpAddr>) -> Routes {
        let mut routes = Routes::new();
        for advertisement in &self.bgp.advertisements {
            let is_selected = (advertisement.peers.is_empty()
                || advertisement.peers.contains(&peer.name))
                && advertisement.node_selectors.matches(&node.labels);
            if is_selected && advertisement.pod_cidrs {
                add_routes(&mut routes, self.pod_cidrs.clone(), advertisement, false);
            } else if is_selected && !self.is_excluded(node) {
                // A draining node does not withdraw: only the router knows whether another node
                // has a session. `Local` Services follow their backends.
                for (local, last_resort) in
                    [(true, false), (false, node.unschedulable || node.leaving)]
                {
                    let prefixes = self.service_prefixes(advertisement, unserved, local);
                    add_routes(&mut routes, prefixes, advertisement, last_resort);
                }
            }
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

    /// Returns the prefixes of an advertisement's `Local` Services, or those of its other Services.
    fn service_prefixes(
        &self,
        advertisement: &BgpAdvertisementConfig,
        unserved: &BTreeSet<IpAddr>,
        local: bool,
    ) -> Vec<IpNet> {
        let pools = self.balancer.iter().flat_map(|it| &it.pools);
        let pools = pools.filter(|it| advertisement.has_pool(&it.name));
        let ranges: Vec<_> = pools.flat_map(|it| &it.addresses).collect();
        let services = self.services.values().filter(|service| {
            let request = service.balancing.as_ref();
            service.local_outside == local
                && request.is_some_and(|it| advertisement.service_selectors.matches(&it.labels))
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

/// Adds an advertisement's routes. A prefix of several advertisements gets all their communities,
/// and the highest local preference.
fn add_routes(
    routes: &mut Routes,
    prefixes: Vec<IpNet>,
    advertisement: &BgpAdvertisementConfig,
    last_resort: bool,
) {
    let new = Arc::new(Attributes {
        communities: advertisement.communities.clone(),
        large_communities: advertisement.large_communities.clone(),
        local_pref: advertisement.local_pref,
        last_resort,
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
