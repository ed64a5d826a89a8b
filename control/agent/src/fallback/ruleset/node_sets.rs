//! The nftables sets that describe other nodes. They hold each node's underlay IPs, and the inner
//! source addresses that the node is allowed to use in VXLAN packets. When a route changes, only
//! the elements of the affected nodes are updated.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_nftables::{RefCountedSet, raw_payload_value};

use crate::options::RouteOptions;
use crate::route_diff::{RouteDiff, diff_routes};

/// The bit offset of the inner `EtherType` from the start of the outer UDP header. The layout is 8
/// bytes of UDP, 8 of VXLAN, 14 of Ethernet, then IP (RFC 7348, section 5).
const ETHER_TYPE_BIT: u32 = 224;
const V4_SOURCE_BIT: u32 = (8 + 8 + 14 + 12) * 8;
const V6_SOURCE_BIT: u32 = (8 + 8 + 14 + 8) * 8;

/// The nftables set elements for other nodes, derived from the latest routes.
#[derive(Debug, Default)]
pub(in crate::fallback) struct NodeSets {
    routes: Arc<Vec<RouteOptions>>,
    /// The nodes' IPv4 underlay addresses.
    pub(super) addresses: RefCountedSet,
    pub(super) addresses6: RefCountedSet,
    /// The nodes' overlay addresses in the default network: IPv4, then IPv6.
    pub(super) overlay: [RefCountedSet; 2],
    /// The inner source prefixes that other nodes are allowed to use in the default network's VXLAN
    /// packets, keyed by nftables set name.
    pub(super) origins: BTreeMap<String, SourceSet>,
}

/// An nftables set of (node IP, inner source prefix) pairs in which all prefixes have the same
/// length.
#[derive(Debug)]
pub(super) struct SourceSet {
    pub(super) declaration: String,
    /// The rule that accepts packets found in the set.
    pub(super) rule: String,
    pub(super) sources: RefCountedSet,
}

/// Returns the name of the nftables set that holds the node IPs of the same address family as
/// `node`.
pub(super) fn node_set(node: IpAddr) -> &'static str {
    if node.is_ipv4() {
        "nodes_ip"
    } else {
        "nodes_ip6"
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
    pub(in crate::fallback) fn update(&mut self, routes: &Arc<Vec<RouteOptions>>) {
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

    fn add(&mut self, route: &RouteOptions) {
        for &node in addresses(route) {
            self.addresses_for(node).add(&node.to_string());
        }
        for own in overlay_addresses(route) {
            self.overlay[usize::from(own.is_ipv6())].add(&own.to_string());
        }
        for source in sources(route) {
            let SourceElement {
                set,
                declaration,
                rule,
                element,
            } = SourceElement::new(route.vtep, source);
            let origins = self.origins.entry(set).or_insert_with(|| SourceSet {
                declaration,
                rule,
                sources: RefCountedSet::default(),
            });
            origins.sources.add(&element);
        }
    }

    fn remove(&mut self, route: &RouteOptions) {
        for &node in addresses(route) {
            self.addresses_for(node).remove(&node.to_string());
        }
        for own in overlay_addresses(route) {
            self.overlay[usize::from(own.is_ipv6())].remove(&own.to_string());
        }
        for source in sources(route) {
            let SourceElement { set, element, .. } = SourceElement::new(route.vtep, source);
            if let Some(origins) = self.origins.get_mut(&set) {
                origins.sources.remove(&element);
            }
        }
    }

    fn addresses_for(&mut self, node: IpAddr) -> &mut RefCountedSet {
        if node.is_ipv4() {
            &mut self.addresses
        } else {
            &mut self.addresses6
        }
    }
}

fn addresses(route: &RouteOptions) -> impl Iterator<Item = &IpAddr> {
    route.addresses.iter().chain([&route.vtep])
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
    let own = addresses(route).chain(&route.secondary_addresses);
    let own = own.map(|&address| IpNet::from(address));
    let all = route.prefixes.iter().copied().chain(own);
    all.filter(|_| route.network == 0)
}

/// An nftables set element that allows a node to send VXLAN packets whose inner source IP is in a
/// given prefix. This struct also holds the name and declaration of the element's set, and the rule
/// that looks up packets in that set.
struct SourceElement {
    set: String,
    declaration: String,
    rule: String,
    element: String,
}

impl SourceElement {
    fn new(vtep: IpAddr, source: IpNet) -> Self {
        let family = |v4: bool| if v4 { 4 } else { 6 };
        let (outer, inner) = (family(vtep.is_ipv4()), family(source.addr().is_ipv4()));
        let set = format!("origins{outer}_{inner}_{}", source.prefix_len());
        let outer = if vtep.is_ipv4() { "ip" } else { "ip6" };
        let (key, value) = inner_source(source);
        let (declaration, element) = match (inner_field(source), value) {
            (Some(field), Some(value)) => (
                format!("typeof {outer} saddr . {field}"),
                format!("{vtep} . {value:#x}"),
            ),
            _ => (format!("typeof {outer} saddr"), vtep.to_string()),
        };
        let (ether_type, bits) = (ether_type(source), key.unwrap_or_default());
        let rule = format!(
            "    @th,{ETHER_TYPE_BIT},16 {ether_type:#06x} {outer} saddr{bits} @{set} accept\n"
        );
        Self {
            set,
            declaration,
            rule,
            element,
        }
    }
}

fn ether_type(source: IpNet) -> u16 {
    if source.addr().is_ipv4() {
        0x0800
    } else {
        0x86dd
    }
}

/// Returns the nftables raw payload expression that reads the inner source IP of a VXLAN packet.
/// Returns `None` if `source` is a /0 prefix, which matches every address.
fn inner_field(source: IpNet) -> Option<String> {
    let field = match source {
        IpNet::V4(_) => format!("@th,{V4_SOURCE_BIT},32"),
        IpNet::V6(_) => format!("@th,{V6_SOURCE_BIT},128"),
    };
    (source.prefix_len() > 0).then_some(field)
}

/// Returns the two parts of an nftables lookup that matches a VXLAN packet's inner source IP
/// against `source`. The first is the expression that appends the masked IP to the lookup key. The
/// second is the network address that the masked IP must equal.
///
/// The whole address is loaded and masked. A partial load that is not byte-aligned would be
/// shifted, and kernel versions differ in how.
fn inner_source(source: IpNet) -> (Option<String>, Option<u128>) {
    let (mask, value) = (
        raw_payload_value(source.netmask()),
        raw_payload_value(source.network()),
    );
    let Some(field) = inner_field(source) else {
        return (None, None);
    };
    let mask = if source.prefix_len() == source.max_prefix_len() {
        String::new()
    } else {
        format!(" & {mask:#x}")
    };
    (Some(format!(" . {field}{mask}")), Some(value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    /// Returns the name and the elements of each nftables set in `nodes` that holds allowed inner
    /// source prefixes or node IPs.
    fn dump_sets(nodes: &NodeSets) -> Vec<(String, Vec<String>)> {
        let text =
            |counted: &RefCountedSet| counted.elements().iter().map(ToString::to_string).collect();
        let origins = nodes.origins.iter();
        let mut all: Vec<_> = origins
            .map(|(name, set)| (name.clone(), text(&set.sources)))
            .collect();
        all.push(("nodes_ip".into(), text(&nodes.addresses)));
        all.push(("nodes_ip6".into(), text(&nodes.addresses6)));
        all
    }

    proptest::proptest! {
        #[test]
        fn incremental_updates_match_a_rebuild(
            lists in proptest::collection::vec(testing::route_lists(), 1..6)
        ) {
            let mut nodes = NodeSets::default();
            for routes in lists {
                nodes.update(&Arc::new(routes.clone()));
                proptest::prop_assert_eq!(dump_sets(&nodes), dump_sets(&NodeSets::from_routes(&routes)));
            }
        }
    }

    #[test]
    fn inner_sources_are_looked_up_by_their_network() {
        for (source, expected) in [
            (
                "10.244.2.0/24",
                Some((" . @th,336,32 & 0xffffff00", 0x0af4_0200)),
            ),
            (
                "10.244.8.0/21",
                Some((" . @th,336,32 & 0xfffff800", 0x0af4_0800)),
            ),
            ("192.0.2.2/32", Some((" . @th,336,32", 0xc000_0202))),
            (
                "fd00:10:244:2::/64",
                Some((
                    " . @th,304,128 & 0xffffffffffffffff0000000000000000",
                    0xfd00_0010_0244_0002 << 64,
                )),
            ),
            ("0.0.0.0/0", None),
            ("::/0", None),
        ] {
            let (key, value) = inner_source(source.parse().unwrap());
            assert_eq!(key.as_deref(), expected.map(|(key, _)| key));
            assert_eq!(value, expected.map(|(_, value)| value));
        }
    }
}
