//! The addresses by which policies identify nodes.

use std::net::IpAddr;

use imbl::OrdSet;
use ipnet::IpNet;
use viaduct_model::{Node, Objects, Selector};

/// A selection of nodes that a rule refers to.
#[derive(Debug)]
pub(crate) enum NodeSet {
    /// The addresses in the status of the nodes that match a selector.
    Listed(Selector),
    /// Every address of the named node.
    Only(String),
    /// Every address of the nodes that match a selector, except the named node.
    Except(String, Selector),
    /// Every address of every node.
    All,
}

impl NodeSet {
    pub(crate) fn addresses(&self, nodes: &Objects<String, Node>) -> OrdSet<IpAddr> {
        let nodes = nodes.iter().filter(|(name, node)| match self {
            Self::Listed(selector) => selector.selects(&node.labels, false),
            Self::Only(it) => it == *name,
            Self::Except(it, selector) => it != *name && selector.selects(&node.labels, false),
            Self::All => true,
        });
        match self {
            Self::Listed(_) => nodes.flat_map(|it| it.1.ips().listed()).collect(),
            _ => nodes.flat_map(|it| all_addresses(it.1)).collect(),
        }
    }
}

/// Returns a node's own addresses, its overlay addresses and its pods' gateways.
fn all_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let first = |ipv6| node.prefixes.iter().find(|it| it.addr().is_ipv6() == ipv6);
    let inner = [false, true]
        .map(first)
        .into_iter()
        .flatten()
        .flat_map(|prefix: &IpNet| {
            let gateway = prefix.hosts().find(|it| *it != prefix.network());
            gateway.into_iter().chain([prefix.network()])
        });
    node.ips().all().chain(inner)
}

/// A node's own address, and the overlay address that pods on other nodes see as the source of that
/// node's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeSource {
    pub(crate) node_ip: IpAddr,
    pub(crate) overlay_ip: IpAddr,
}

/// Pairs each node address with the node's overlay address. The overlay address is the first
/// address of the node's first podCIDR in the same IP family (`AgentOptions`).
pub(crate) fn node_sources(nodes: &Objects<String, Node>) -> Vec<NodeSource> {
    let of = |node: &Node| {
        let own = node.addresses.iter().filter_map(|own| {
            let mut prefixes = node.prefixes.iter();
            let prefix = prefixes.find(|it| it.addr().is_ipv4() == own.is_ipv4())?;
            Some(NodeSource {
                node_ip: *own,
                overlay_ip: prefix.network(),
            })
        });
        own.collect::<Vec<_>>()
    };
    nodes.values().flat_map(|node| of(node)).collect()
}
