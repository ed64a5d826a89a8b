//! The nftables sets that describe other nodes. They hold each node's underlay IPs, and the inner
//! source addresses that the node is allowed to use in VXLAN packets. When a route changes, only
//! the elements of the affected nodes are updated.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_nftables::Field::{Payload, Saddr};
use viaduct_nftables::{Element, Expr, Family, Field, Key, RefCountedSet, Rule, Set, Table};

use crate::options::RouteOptions;
use crate::route_diff::{RouteDiff, diff_routes};

/// The offset of a VXLAN packet's inner IP header from its outer UDP header, in bytes: 8 of UDP, 8
/// of VXLAN and 14 of Ethernet (RFC 7348, section 5).
const INNER_IP_OFFSET: u8 = 8 + 8 + 14;
/// The inner `EtherType` of a VXLAN packet.
const INNER_ETHER_TYPE: Field = Payload {
    offset: INNER_IP_OFFSET - 2,
    size: 2,
};

/// The nftables set elements for other nodes, derived from the latest routes.
#[derive(Debug, Default)]
pub(crate) struct NodeSets {
    routes: Arc<Vec<RouteOptions>>,
    /// The nodes' underlay addresses.
    underlay: AddressSets,
    /// The nodes' overlay addresses in the default network.
    overlay: AddressSets,
    /// The inner source prefixes that other nodes are allowed to use in the default network's VXLAN
    /// packets, keyed by nftables set name.
    origins: BTreeMap<String, SourceSet>,
}

/// Returns the name of the nftables set that holds the nodes' underlay IPs of one family.
pub(super) const fn node_set(family: Family) -> &'static str {
    match family {
        Family::V4 => "nodes_ip",
        Family::V6 => "nodes_ip6",
    }
}

impl NodeSets {
    #[cfg(test)]
    pub(super) fn from_routes(routes: &[RouteOptions]) -> Self {
        let mut nodes = Self::default();
        nodes.update(&Arc::new(routes.to_vec()));
        nodes
    }

    /// Updates the sets incrementally to match `routes`.
    pub(crate) fn update(&mut self, routes: &Arc<Vec<RouteOptions>>) {
        let old = std::mem::replace(&mut self.routes, Arc::clone(routes));
        let RouteDiff { removed, added, .. } = diff_routes(&old, routes);
        for route in added {
            self.add(route);
        }
        for route in removed {
            self.remove(route);
        }
        self.origins
            .retain(|_, set| !set.sources.elements().is_empty());
    }

    /// Adds the sets of underlay IPs and of allowed inner sources to `table`.
    pub(super) fn fill(&self, table: &mut Table) {
        for family in Family::ALL {
            table.add_set(node_set(family), self.underlay.set(family));
        }
        for (name, set) in &self.origins {
            let elements = set.sources.elements().clone();
            table.add_set(
                name.as_str(),
                set.declaration.clone().with_elements(elements),
            );
        }
    }

    /// Returns the rules that accept a VXLAN packet whose inner source belongs to its sender.
    pub(super) fn accept_known_sources(&self) -> impl Iterator<Item = Rule> {
        self.origins.values().map(|set| set.rule.clone())
    }

    /// Returns the set of the nodes' overlay addresses of one family.
    pub(super) fn overlay_addresses(&self, family: Family) -> Set {
        self.overlay.set(family)
    }

    fn add(&mut self, route: &RouteOptions) {
        for address in route.ips().in_cluster() {
            self.underlay.add(address);
        }
        for address in overlay_addresses(route) {
            self.overlay.add(address);
        }
        for source in sources(route) {
            let entry = self.origins.entry(source_set_name(route.vtep, source));
            let set = entry.or_insert_with(|| SourceSet::new(route.vtep, source));
            set.sources.add(&source_element(route.vtep, source));
        }
    }

    fn remove(&mut self, route: &RouteOptions) {
        for address in route.ips().in_cluster() {
            self.underlay.remove(address);
        }
        for address in overlay_addresses(route) {
            self.overlay.remove(address);
        }
        for source in sources(route) {
            if let Some(set) = self.origins.get_mut(&source_set_name(route.vtep, source)) {
                set.sources.remove(&source_element(route.vtep, source));
            }
        }
    }
}

/// Returns a remote node's overlay addresses, which are the first address of each prefix in
/// `route`. A /32 or /128 prefix is skipped, because it belongs to a pod that has moved to that
/// node.
fn overlay_addresses(route: &RouteOptions) -> impl Iterator<Item = IpAddr> {
    let prefixes = route.prefixes.iter().filter(|_| route.network == 0);
    let subnets = prefixes.filter(|it| it.prefix_len() < it.max_prefix_len());
    subnets.map(IpNet::network)
}

/// Returns the inner source prefixes that a remote node is allowed to use in the default network's
/// VXLAN packets. They are the node's pod prefixes and its own addresses.
fn sources(route: &RouteOptions) -> impl Iterator<Item = IpNet> {
    let own = route.ips().all().map(IpNet::from);
    let all = route.prefixes.iter().copied().chain(own);
    all.filter(|_| route.network == 0)
}

/// Reference-counted IPs, in one set per family.
#[derive(Debug, Default)]
struct AddressSets([RefCountedSet; 2]);

impl AddressSets {
    fn add(&mut self, address: IpAddr) {
        self.0[Family::of(address) as usize].add(&Element::new(address));
    }

    fn remove(&mut self, address: IpAddr) {
        self.0[Family::of(address) as usize].remove(&Element::new(address));
    }

    fn set(&self, family: Family) -> Set {
        Set::new([Saddr(family)]).with_elements(self.0[family as usize].elements().clone())
    }
}

/// An nftables set of (node IP, inner source prefix) pairs in which all prefixes have the same
/// length. A /0 prefix matches every address, so its set holds only node IPs.
#[derive(Debug)]
struct SourceSet {
    /// The set without its elements.
    declaration: Set,
    /// The rule that accepts packets found in the set.
    rule: Rule,
    sources: RefCountedSet,
}

impl SourceSet {
    /// Creates the empty set for pairs with the families and prefix length of `vtep` and `source`.
    fn new(vtep: IpAddr, source: IpNet) -> Self {
        let (ether_type, offset, size) = match source {
            IpNet::V4(_) => (0x0800_u16, INNER_IP_OFFSET + 12, 4),
            IpNet::V6(_) => (0x86dd_u16, INNER_IP_OFFSET + 8, 16),
        };
        let (outer, inner) = (Saddr(Family::of(vtep)), Payload { offset, size });
        let (declaration, key) = if source.prefix_len() == 0 {
            (Set::new([outer]), Expr::from(outer))
        } else if source.prefix_len() == source.max_prefix_len() {
            (Set::new([outer, inner]), Expr::from([outer, inner]))
        } else {
            // The whole address is loaded and masked, because a prefix may end within a byte.
            let network = inner.masked(source.netmask());
            (Set::new([outer, inner]), Expr::from(outer).concat(network))
        };
        let rule = Rule::new()
            .is(INNER_ETHER_TYPE, ether_type)
            .in_set(key, source_set_name(vtep, source))
            .accept();
        Self {
            declaration,
            rule,
            sources: RefCountedSet::default(),
        }
    }
}

/// Returns the name of the [`SourceSet`] in which the pair of `vtep` and `source` belongs.
fn source_set_name(vtep: IpAddr, source: IpNet) -> String {
    let version = |address: IpAddr| if address.is_ipv4() { 4 } else { 6 };
    let (outer, inner) = (version(vtep), version(source.addr()));
    format!("origins{outer}_{inner}_{}", source.prefix_len())
}

/// Returns the element that allows the node `vtep` to send VXLAN packets whose inner source IP is
/// in `source`.
fn source_element(vtep: IpAddr, source: IpNet) -> Element {
    match source.prefix_len() {
        0 => Element::new(vtep),
        _ => Key::new(vtep).and(source.network()).element(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    /// Returns a table with all the sets of `nodes`.
    fn table_of(nodes: &NodeSets) -> Table {
        let mut table = Table::default();
        nodes.fill(&mut table);
        for family in Family::ALL {
            table.add_set(format!("overlay_{family}"), nodes.overlay_addresses(family));
        }
        table
    }

    proptest::proptest! {
        #[test]
        fn incremental_updates_match_a_rebuild(
            lists in proptest::collection::vec(testing::route_lists(), 1..6)
        ) {
            let mut nodes = NodeSets::default();
            for routes in lists {
                nodes.update(&Arc::new(routes.clone()));
                let rebuilt = NodeSets::from_routes(&routes);
                proptest::prop_assert_eq!(table_of(&nodes), table_of(&rebuilt));
            }
        }
    }

    #[test]
    fn inner_sources_are_looked_up_by_their_network() {
        for (source, key, value) in [
            (
                "10.244.2.0/24",
                " . @th,336,32 & 0xffffff00",
                " . 0xaf40200",
            ),
            (
                "10.244.8.0/21",
                " . @th,336,32 & 0xfffff800",
                " . 0xaf40800",
            ),
            ("192.0.2.2/32", " . @th,336,32", " . 0xc0000202"),
            (
                "fd00:10:244:2::/64",
                " . @th,304,128 & 0xffffffffffffffff0000000000000000",
                " . 0xfd000010024400020000000000000000",
            ),
            ("0.0.0.0/0", "", ""),
            ("::/0", "", ""),
        ] {
            let source: IpNet = source.parse().unwrap();
            let mut route = testing::route(2);
            route.prefixes = vec![source];
            let name = source_set_name(route.vtep, source);
            let nodes = NodeSets::from_routes(&[route]);
            let rule = nodes.origins[&name].rule.to_string();
            assert!(
                rule.ends_with(&format!(" ip saddr{key} @{name} accept")),
                "{rule}"
            );
            let table = table_of(&nodes);
            assert!(
                table.has(&name, &format!("192.0.2.2{value}")),
                "{}",
                table.script()
            );
        }
    }
}
