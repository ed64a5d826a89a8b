//! Computes this node's peers, and the routes for each. No I/O.
//!
//! A node that is not ready keeps its routes, but adds none. [`attraction`] decides about each
//! load-balancer IP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_bgp::{Attributes, NextHops, Peer, Routes, bfd};
use viaduct_config::{BgpAdvertisementConfig, BgpConfig, BgpPeerConfig, LoadBalancerConfig};
use viaduct_model::{Node, ObjectName, Objects, Service};

use crate::load_balancer::attraction::{Attraction, Channel, LocalFacts, attraction};
use crate::load_balancer::{AssignedServices, BackendTracker, NodeBackends, local_services};
use crate::orchestrator::StateSnapshot;

type Services = Objects<ObjectName, Service>;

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

/// Everything on which the [`Plan`] depends, apart from this node's backends. Changes to other nodes
/// and to endpoints leave it equal.
#[derive(PartialEq)]
struct Inputs {
    bgp: BgpConfig,
    balancer: Option<LoadBalancerConfig>,
    /// This node, or `None` if it has been deleted.
    node: Option<Arc<Node>>,
    pod_cidrs: Vec<IpNet>,
    next_hops: NextHops,
    assigned: Arc<AssignedServices>,
    /// The egress IPs that this node holds.
    egress_ips: BTreeSet<IpAddr>,
    facts: LocalFacts,
}

/// Keeps a [`Plan`] up to date with successive states.
#[derive(Default)]
pub(super) struct Planner {
    known: Option<(Inputs, NodeBackends)>,
    backends: BackendTracker,
    /// Whether a missing Node counts as deleted. Manifests need not have one.
    expects_node: bool,
}

impl Planner {
    /// Updates the `plan` of the previous call. Returns whether its inputs have changed.
    pub(super) fn update(
        &mut self,
        plan: &mut Plan,
        state: &StateSnapshot,
        addresses: &[IpAddr],
        facts: LocalFacts,
    ) -> bool {
        let new = self.collect(state, addresses, facts);
        let old = std::mem::replace(&mut self.known, new);
        match (&old, &self.known) {
            (Some((old, before)), Some((new, after))) if old == new => {
                new.amend(plan, before, after);
            }
            (_, Some((new, backends))) => *plan = new.plan(&new.assigned.services, backends),
            (_, None) => *plan = Plan::default(),
        }
        old != self.known
    }

    /// Collects the inputs for a node with these underlay addresses. Returns `None` if BGP is off.
    fn collect(
        &mut self,
        state: &StateSnapshot,
        addresses: &[IpAddr],
        facts: LocalFacts,
    ) -> Option<(Inputs, NodeBackends)> {
        let config = state.desired.config();
        let bgp = config.bgp.clone()?;
        let mut pod_cidrs = config.networks.first()?.pod_prefixes.clone();
        if facts.exclusion.is_some() {
            pod_cidrs.clear();
        }
        let (mut node, mut backends) = (None, NodeBackends::default());
        if let Some(source) = &state.cluster {
            node = source.cluster.nodes.get(&config.node.name).cloned();
            self.expects_node |= node.is_some() || (source.synced && config.has_api_servers());
            backends = self.backends.update(config, source);
        }
        let inputs = Inputs {
            bgp,
            balancer: config.load_balancer.clone(),
            node: node.or_else(|| (!self.expects_node).then(Arc::default)),
            pod_cidrs,
            next_hops: addresses
                .iter()
                .copied()
                .rfold(NextHops::default(), NextHops::with),
            assigned: Arc::clone(&state.assigned),
            egress_ips: state.egress.plan.held.clone(),
            facts,
        };
        Some((inputs, backends))
    }
}

impl Inputs {
    /// Recomputes only the routes that a change of backends can affect: those within the widest
    /// aggregate of each of their IPs.
    fn amend(&self, plan: &mut Plan, before: &NodeBackends, after: &NodeBackends) {
        let ips = before
            .changes(after)
            .flat_map(|it| self.assigned.local_ips(it));
        let scopes = ips.filter_map(|ip| {
            let all = self.bgp.advertisements.iter();
            let lengths = all.map(|it| it.aggregation_lengths[usize::from(ip.is_ipv6())]);
            Some(IpNet::new(*ip, lengths.min()?).ok()?.trunc())
        });
        for scope in scopes.collect::<BTreeSet<_>>() {
            let range = scope..=IpNet::from(scope.broadcast());
            let part = self.plan(&self.assigned.within([scope]), after);
            for (session, part) in plan.sessions.iter_mut().zip(part.sessions) {
                let routes = Arc::make_mut(&mut session.routes);
                while let Some((&prefix, _)) = routes.range(range.clone()).next() {
                    routes.remove(&prefix);
                }
                let new = part.routes.range(range.clone());
                routes.extend(new.map(|(prefix, it)| (*prefix, Arc::clone(it))));
            }
        }
    }

    fn plan(&self, services: &Services, backends: &NodeBackends) -> Plan {
        let Some(node) = &self.node else {
            return Plan {
                lacks_node: true,
                ..Plan::default()
            };
        };
        let attracted = self.attracted(node, services, backends);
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
                routes: Arc::new(self.routes(peer, node, services, &attracted)),
            });
        }
        plan
    }

    /// Returns the IPs that this node attracts, each with whether it is only a last resort.
    fn attracted(
        &self,
        node: &Node,
        services: &Services,
        backends: &NodeBackends,
    ) -> BTreeMap<IpAddr, bool> {
        let all = local_services(services).into_iter();
        all.filter_map(|(address, local)| {
            let (config, backends) = (self.balancer.as_ref()?, backends.get(address, &local));
            match attraction(config, Channel::Bgp, node, self.facts, backends) {
                Attraction::Preferred => Some((address, false)),
                Attraction::LastResort(_) => Some((address, true)),
                Attraction::Withdrawn(_) => None,
            }
        })
        .collect()
    }

    fn routes(
        &self,
        peer: &BgpPeerConfig,
        node: &Node,
        services: &Services,
        attracted: &BTreeMap<IpAddr, bool>,
    ) -> Routes {
        let mut routes = Routes::new();
        let selected = self.bgp.advertisements.iter().filter(|it| {
            (it.peers.is_empty() || it.peers.contains(&peer.name))
                && it.node_selectors.matches(&node.labels)
        });
        for advertisement in selected.clone().filter(|it| it.pod_cidrs) {
            add_routes(&mut routes, self.pod_cidrs.clone(), advertisement, false);
        }
        // Only one node has an egress IP's connections, so the IP is never aggregated.
        for advertisement in selected.clone().filter(|it| !it.pod_cidrs) {
            let ranges = self.ranges(advertisement);
            let in_pool = |ip: &&IpAddr| ranges.iter().any(|it| (it.0..=it.1).contains(*ip));
            let prefixes = self
                .egress_ips
                .iter()
                .filter(in_pool)
                .map(|it| IpNet::from(*it));
            add_routes(&mut routes, prefixes.collect(), advertisement, false);
        }
        // An aggregate's first IP decides whether it is a last resort. `Local` Services come last,
        // because their host routes take precedence over it.
        for (local, last_resort) in [(false, false), (false, true), (true, false), (true, true)] {
            for advertisement in selected.clone().filter(|it| !it.pod_cidrs) {
                let includes = |it: &IpAddr| attracted.get(it) == Some(&last_resort);
                let prefixes = self.service_prefixes(advertisement, services, local, includes);
                add_routes(&mut routes, prefixes, advertisement, last_resort);
            }
        }
        routes
    }

    /// Returns the address ranges of an advertisement's pools.
    fn ranges(&self, advertisement: &BgpAdvertisementConfig) -> Vec<&(IpAddr, IpAddr)> {
        let pools = self.balancer.iter().flat_map(|it| &it.pools);
        let pools = pools.filter(|it| advertisement.has_pool(&it.name));
        pools.flat_map(|it| &it.addresses).collect()
    }

    /// Returns an advertisement's prefixes for the IPs that `includes` accepts, of either the
    /// `Local` Services or the others.
    fn service_prefixes(
        &self,
        advertisement: &BgpAdvertisementConfig,
        services: &Services,
        local: bool,
        includes: impl Fn(&IpAddr) -> bool,
    ) -> Vec<IpNet> {
        let ranges = self.ranges(advertisement);
        let services = services.values().filter(|service| {
            let request = service.balancing.as_ref();
            service.local_outside == local
                && request.is_some_and(|it| advertisement.service_selectors.matches(&it.labels))
        });
        let mut prefixes = Vec::new();
        for service in services {
            for &address in service.balanced.iter().filter(|it| includes(it)) {
                let in_pool = ranges.iter().any(|it| (it.0..=it.1).contains(&address));
                if in_pool {
                    let length = advertisement.aggregation_lengths[usize::from(address.is_ipv6())];
                    prefixes.extend(IpNet::new(address, length).map(|it| it.trunc()));
                    // The aggregate alone would also attract clients to nodes without backends.
                    prefixes.extend(local.then_some(IpNet::from(address)));
                } else if advertisement.ip_address_pools.is_empty() {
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
        bfd: peer.bfd.as_ref().map(|it| bfd::Profile {
            receive_interval_ms: it.receive_interval_ms,
            transmit_interval_ms: it.transmit_interval_ms,
            detect_multiplier: it.detect_multiplier,
            passive: it.passive_mode,
        }),
    }
}
