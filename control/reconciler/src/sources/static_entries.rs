//! Validates the static pods and routes: first those of the configuration file, then those added by
//! CLI commands.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_encap::MacAddr;

use super::prefix_map::PrefixMap;
use super::{Merger, PrefixOwner, RouteOrigin, Source, StaticRoute};
use crate::options::{InterfaceOptions, MAX_NODE_ROUTES, unusable_vtep};

/// A node that is the target of static routes.
#[derive(Debug)]
pub(super) struct StaticNode {
    pub(super) source: Source,
    pub(super) name: Option<String>,
    /// The node's VTEP MACs. Each element holds a network index, a flag that is `true` for an IPv4
    /// underlay, and the MAC.
    pub(super) macs: BTreeSet<(usize, bool, MacAddr)>,
}

/// The prefixes, addresses and MACs that static routes have reserved.
#[derive(Debug, Default)]
pub(super) struct StaticReservations {
    /// For each network, a map from prefixes to their owners. The map contains this node's own
    /// prefixes and the prefixes of the static routes.
    pub(super) prefix_owners: Vec<PrefixMap<PrefixOwner>>,
    pub(super) nodes: Vec<StaticNode>,
    /// Maps each underlay address to its node's index in `nodes`.
    pub(super) addresses: BTreeMap<IpAddr, usize>,
    /// Maps each node address in a static route to that route's VTEP IP. The keys include both the
    /// VTEP IP itself and the route's additional addresses.
    pub(super) vtep_by_address: BTreeMap<IpAddr, IpAddr>,
    /// Maps each VTEP MAC to its VTEP IP. Each map key holds a network index, a flag that is `true`
    /// for an IPv4 underlay, and the MAC.
    pub(super) macs: BTreeMap<(usize, bool, MacAddr), IpAddr>,
    vteps: BTreeMap<(usize, IpAddr), MacAddr>,
    prefixes: BTreeSet<(usize, IpNet)>,
}

impl StaticReservations {
    /// Returns the node to which static routes assign `address`.
    pub(super) fn node_at(&self, address: IpAddr) -> Option<&StaticNode> {
        self.nodes.get(*self.addresses.get(&address)?)
    }

    /// Returns whether a route to `vtep` is allowed to use `address`. This is the case unless a
    /// static route to another VTEP uses that address.
    pub(super) fn may_have(&self, vtep: IpAddr, address: IpAddr) -> bool {
        self.vtep_by_address
            .get(&address)
            .is_none_or(|end| *end == vtep)
    }

    /// Returns the MAC that static routes assign to `vtep` in `network`.
    pub(super) fn mac_of(&self, network: usize, vtep: IpAddr) -> Option<MacAddr> {
        self.vteps.get(&(network, vtep)).copied()
    }

    /// Returns the index of the known node that has the address `vtep` or the name `name`. Adds a
    /// new node if no such node is known.
    fn find_or_add_node(&mut self, source: Source, name: Option<&str>, vtep: IpAddr) -> usize {
        let named = |node: &StaticNode| name.is_some() && node.name.as_deref() == name;
        let known = self.addresses.get(&vtep).copied();
        known
            .or_else(|| self.nodes.iter().position(named))
            .unwrap_or_else(|| {
                self.nodes.push(StaticNode {
                    source,
                    name: name.map(str::to_owned),
                    macs: BTreeSet::new(),
                });
                self.nodes.len() - 1
            })
    }
}

impl Merger<'_> {
    /// Validates and adds the pods from the configuration file, and then the pods that were added
    /// by CLI commands.
    pub(super) fn merge_pods(&mut self) {
        let sources = self.sources;
        let mut names = BTreeSet::new();
        let mut interfaces = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        let both = [
            (Source::File, &sources.file),
            (Source::Command, &sources.command),
        ];
        for (source, entries) in both {
            for endpoint in &entries.interfaces {
                let own = || endpoint.addresses.iter().map(|a| (endpoint.network, *a));
                let why = if endpoint.network >= sources.networks.len() {
                    Some("its network does not exist".to_owned())
                } else if self.merged.interfaces.len() >= sources.max_pods {
                    let most = sources.max_pods;
                    Some(format!(
                        "the limit of {most} pods (workers.max_pods) is reached"
                    ))
                } else if names.contains(&endpoint.name) {
                    Some("another pod has its name".to_owned())
                } else if interfaces.contains(&endpoint.interface) {
                    let interface = &endpoint.interface;
                    Some(format!("its interface {interface} is another pod's"))
                } else {
                    let taken = own().find(|address| addresses.contains(address));
                    taken.map(|(_, address)| format!("{address} is another pod's"))
                };
                if let Some(why) = why {
                    self.reject_static(source, &endpoint.name, why, "port");
                    continue;
                }
                names.insert(&endpoint.name);
                interfaces.insert(&endpoint.interface);
                addresses.extend(own());
                self.pods
                    .extend(own().map(|(network, a)| (network, IpNet::from(a))));
                self.merged
                    .interfaces
                    .push(InterfaceOptions::clone(endpoint));
            }
        }
    }

    /// Records that a statically configured pod or route is rejected. If the pod or route was added
    /// by a CLI command, the rejection suggests the command that deletes it.
    fn reject_static(&mut self, source: Source, what: &str, why: String, kind: &str) {
        let node = self.sources.node.clone();
        self.reject(source, &node, &what, why);
        if source == Source::Command
            && let Some(refused) = self.rejected.last_mut()
        {
            refused.mend = Some(format!("viaduct {kind} del {what}"));
        }
    }

    /// Validates and adds the routes from the configuration file, and then the routes added by CLI
    /// commands. Returns the prefixes, addresses and MACs that these routes reserve.
    pub(super) fn merge_static_routes(&mut self) -> StaticReservations {
        let sources = self.sources;
        let mut statics = StaticReservations::default();
        for network in &sources.networks {
            let mut space = PrefixMap::default();
            for prefix in &network.pod_prefixes {
                space.insert(*prefix, PrefixOwner::Local);
            }
            statics.prefix_owners.push(space);
        }
        let both = [
            (Source::File, &sources.file),
            (Source::Command, &sources.command),
        ];
        for (source, entries) in both {
            for route in &entries.routes {
                self.add_static_route(source, route, &mut statics);
            }
        }
        // One route's VTEP cannot be an additional address of another route.
        let vteps: BTreeSet<_> = self.merged.routes.iter().map(|r| r.vtep).collect();
        for route in &mut self.merged.routes {
            route.addresses.retain(|address| !vteps.contains(address));
            let all = std::iter::once(&route.vtep).chain(&route.addresses);
            statics
                .vtep_by_address
                .extend(all.map(|address| (*address, route.vtep)));
        }
        statics
    }

    fn add_static_route(
        &mut self,
        source: Source,
        entry: &StaticRoute,
        statics: &mut StaticReservations,
    ) {
        let mut route = entry.route.clone();
        if let Some(why) = self.check_vtep(entry, statics) {
            let first = route.prefixes.first();
            let what = first.map_or_else(|| route.vtep.to_string(), ToString::to_string);
            self.reject_static(source, &what, why, "route");
            return;
        }
        let mut prefixes = Vec::new();
        for prefix in route.prefixes {
            if let Some(why) = self.check_prefix(route.network, prefix, statics) {
                self.reject_static(source, &prefix.to_string(), why, "route");
                continue;
            }
            statics.prefixes.insert((route.network, prefix));
            prefixes.push(prefix);
        }
        if prefixes.is_empty() {
            return;
        }
        route.prefixes = prefixes;
        let key = (route.network, route.vtep.is_ipv4(), route.vtep_mac);
        statics.macs.insert(key, route.vtep);
        statics
            .vteps
            .insert((route.network, route.vtep), route.vtep_mac);
        let node = statics.find_or_add_node(source, entry.node.as_deref(), route.vtep);
        statics.addresses.entry(route.vtep).or_insert(node);
        if let Some(node) = statics.nodes.get_mut(node) {
            node.macs.insert(key);
        }
        let mut addresses = Vec::new();
        for address in route.addresses {
            if let Some(why) = self.check_address(address, node, statics) {
                self.reject_static(source, &address.to_string(), why, "route");
            } else if statics.addresses.insert(address, node).is_none() {
                addresses.push(address);
            }
        }
        route.addresses = addresses;
        if let Some(space) = statics.prefix_owners.get_mut(route.network) {
            for prefix in &route.prefixes {
                space.insert(*prefix, PrefixOwner::Static(source));
            }
        }
        self.merged.routes.push(route);
        self.merged.origins.push(RouteOrigin {
            source,
            node: entry.node.clone(),
        });
    }

    /// Returns the reason why a static route's VTEP is unusable, or `None` if it is valid.
    fn check_vtep(&self, entry: &StaticRoute, statics: &StaticReservations) -> Option<String> {
        let route = &entry.route;
        let vtep = route.vtep;
        let Some(network) = self.sources.networks.get(route.network) else {
            return Some("its network does not exist".to_owned());
        };
        if let Some(kind) = unusable_vtep(vtep) {
            return Some(format!("its VTEP {vtep} is {kind}"));
        }
        if self.sources.own.same_family_as(vtep) == Some(vtep) {
            return Some(format!("its VTEP {vtep} is this node's own address"));
        }
        if let Some(cluster) = self.cluster_prefix_of(vtep) {
            return Some(format!(
                "its VTEP {vtep} is inside the cluster prefix {cluster}"
            ));
        }
        if route.vtep_mac == network.vtep_macs.for_underlay(vtep) {
            return Some(format!("{} is this node's own VTEP MAC", route.vtep_mac));
        }
        if self.merged.routes.len() >= MAX_NODE_ROUTES {
            return Some(format!("there are {MAX_NODE_ROUTES} routes already"));
        }
        let mac = statics.vteps.get(&(route.network, vtep));
        if let Some(mac) = mac.filter(|mac| **mac != route.vtep_mac) {
            return Some(format!(
                "VTEP {vtep} has the MAC {mac} in another route of network {}: a VTEP can have \
                 only one MAC",
                network.name
            ));
        }
        let key = (route.network, vtep.is_ipv4(), route.vtep_mac);
        let other = statics.macs.get(&key).filter(|other| **other != vtep);
        other.map(|other| {
            let (mac, name) = (route.vtep_mac, &network.name);
            format!(
                "VTEP {other} already has the MAC {mac} in network {name}: each VTEP needs its \
                 own MAC"
            )
        })
    }

    fn check_prefix(
        &self,
        network: usize,
        prefix: IpNet,
        statics: &StaticReservations,
    ) -> Option<String> {
        let own = self.sources.networks.get(network)?;
        let meets = |one: &&IpNet| one.contains(&prefix) || prefix.contains(*one);
        if !(own.cluster_prefixes.iter()).any(|cluster| cluster.contains(&prefix)) {
            Some("it lies outside the cluster's prefixes".to_owned())
        } else if let Some(mine) = own.pod_prefixes.iter().find(meets) {
            Some(format!("it overlaps this node's own {mine}"))
        } else if statics.prefixes.contains(&(network, prefix)) {
            Some("another route has this prefix".to_owned())
        } else if self.is_local_pod(network, prefix) {
            Some("a pod of this node has this address".to_owned())
        } else {
            None
        }
    }

    fn check_address(
        &self,
        address: IpAddr,
        node: usize,
        statics: &StaticReservations,
    ) -> Option<String> {
        if let Some(kind) = unusable_vtep(address) {
            Some(format!("it is {kind}"))
        } else if self.sources.own.same_family_as(address) == Some(address) {
            Some("it is this node's own address".to_owned())
        } else if let Some(cluster) = self.cluster_prefix_of(address) {
            Some(format!("it is inside the cluster prefix {cluster}"))
        } else {
            let other = statics.addresses.get(&address);
            let other = other.is_some_and(|other| *other != node);
            other.then(|| "another route's node has this address".to_owned())
        }
    }
}
