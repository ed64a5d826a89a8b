//! The addresses by which policies identify nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdSet;
use ipnet::IpNet;
use viaduct_ir::{changes, gateway_address, last_address};
use viaduct_model::{Node, Objects, Selector};

use crate::Direction;

/// A selection of nodes that a rule refers to.
#[derive(Debug)]
pub(crate) enum NodeSet {
    /// The addresses in the status of the nodes that match a selector.
    Listed(Selector),
    /// Every address of the named node.
    Only(String),
    /// The addresses of the nodes that match a selector, except the named node. At ingress, a
    /// gateway address is not its node's.
    Except(String, Selector, Direction),
    /// The gateway and last addresses of one family, which stand for SNATed external clients.
    Gateways {
        ipv6: bool,
        except: BTreeSet<IpAddr>,
    },
    /// Every address of every node.
    All,
}

impl NodeSet {
    pub(crate) fn addresses(&self, nodes: &Objects<String, Node>) -> OrdSet<IpAddr> {
        let nodes = nodes.iter().filter(|(name, node)| match self {
            Self::Listed(selector) => selector.selects(&node.labels, false),
            Self::Only(it) => it == *name,
            Self::Except(it, selector, _) => it != *name && selector.selects(&node.labels, false),
            Self::Gateways { .. } | Self::All => true,
        });
        match self {
            Self::Listed(_) => nodes.flat_map(|it| it.1.ips().listed()).collect(),
            Self::Except(.., Direction::Ingress) => nodes.flat_map(|it| sources(it.1)).collect(),
            Self::Gateways { ipv6, except } => nodes
                .flat_map(|it| snat_addresses(it.1, *ipv6))
                .filter(|it| !except.contains(it))
                .collect(),
            _ => nodes.flat_map(|it| all_addresses(it.1)).collect(),
        }
    }
}

/// The addresses of the Nodes that have changed, and all Nodes that have one of them.
pub(crate) struct NodeChange {
    addresses: BTreeSet<IpAddr>,
    owners: Objects<String, Node>,
}

impl NodeChange {
    pub(crate) fn new(old: &Objects<String, Node>, new: &Objects<String, Node>) -> Self {
        let changed = changes(old, new).flat_map(|it| it.1.into_iter().chain(it.2));
        let addresses: BTreeSet<_> = changed.flat_map(|it| all_addresses(it)).collect();
        let owners = new
            .iter()
            .filter(|it| all_addresses(it.1).any(|it| addresses.contains(&it)));
        let owners = owners.map(|it| (it.0.clone(), Arc::clone(it.1))).collect();
        Self { addresses, owners }
    }

    /// Updates the `members` of `set`.
    pub(crate) fn apply(&self, set: &NodeSet, members: &mut OrdSet<IpAddr>) {
        let selected = set.addresses(&self.owners);
        for address in &self.addresses {
            match (members.contains(address), selected.contains(address)) {
                (false, true) => members.insert(*address),
                (true, false) => members.remove(address),
                _ => None,
            };
        }
    }
}

/// Returns a node's own addresses and its overlay addresses.
fn sources(node: &Node) -> impl Iterator<Item = IpAddr> {
    let firsts = || node.prefixes.iter().map(IpNet::network);
    let overlay = |ipv6| firsts().find(|it| it.is_ipv6() == ipv6);
    node.ips().all().chain(overlay(false)).chain(overlay(true))
}

fn all_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let snat = |ipv6| snat_addresses(node, ipv6);
    sources(node).chain(snat(false)).chain(snat(true))
}

fn snat_addresses(node: &Node, ipv6: bool) -> impl Iterator<Item = IpAddr> {
    let gateway = gateway_address(&node.prefixes, ipv6);
    gateway
        .into_iter()
        .chain(last_address(&node.prefixes, ipv6))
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
