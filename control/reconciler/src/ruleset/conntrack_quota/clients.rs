//! The clients that have a share of the [conntrack quota](super): each pod IP, and each granted
//! prefix as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_nftables::Direction::Original;
use viaduct_nftables::Field::{CtSaddr, Saddr};
use viaduct_nftables::{Expr, Family, Field, Rule, Table};

use super::named;
use crate::options::{InterfaceOptions, NetworkOptions};
use crate::ruleset::node_sets::NodeSets;
use crate::ruleset::of_family;

/// The clients of one family whose keys have the same prefix length.
pub(super) struct Clients {
    pub(super) family: Family,
    prefixes: Vec<IpNet>,
    /// The length of the prefixes, if they are granted ones.
    granted: Option<u8>,
    /// The match that excludes the nodes.
    no_node: Rule,
}

impl Clients {
    /// Returns the granted prefixes, and then the pods of each family.
    pub(super) fn all(
        table: &mut Table,
        network: &NetworkOptions,
        nodes: &NodeSets,
        pods: &[InterfaceOptions],
    ) -> Vec<Self> {
        let mut all = Vec::new();
        let granted: BTreeSet<_> = pods.iter().flat_map(|it| &it.granted_sources).collect();
        let is_widest = |net: &&&IpNet| !granted.iter().any(|it| it != *net && it.contains(**net));
        let widest: Vec<_> = granted.iter().filter(is_widest).map(|it| **it).collect();
        for family in network.own_addresses().map(Family::of) {
            let mut by_length = BTreeMap::<_, Vec<_>>::new();
            for prefix in of_family(&widest, family) {
                (by_length.entry(prefix.prefix_len()).or_default()).push(prefix);
            }
            all.extend(by_length.into_iter().map(|(length, prefixes)| Self {
                family,
                prefixes,
                granted: Some(length),
                no_node: Rule::new(),
            }));
        }
        all.extend(network.own_addresses().map(|own| Self {
            family: Family::of(own),
            prefixes: of_family(&network.cluster_prefixes, Family::of(own)).collect(),
            granted: None,
            no_node: no_node(table, network, nodes, own),
        }));
        all
    }

    pub(super) const fn is_granted(&self) -> bool {
        self.granted.is_some()
    }

    /// Returns the name of these clients' variant of a chain.
    pub(super) fn chain(&self, name: &str) -> String {
        let length = self.granted.map(|it| format!("_prefix{it}"));
        named(name, self.family) + &length.unwrap_or_default()
    }

    /// Matches the flows that these clients have opened.
    pub(super) fn opened(&self) -> Rule {
        self.contain(CtSaddr(Original, self.family))
            .then(&self.no_node)
    }

    /// Matches the packets that these clients send.
    pub(super) fn sent(&self) -> Rule {
        self.contain(Saddr(self.family))
    }

    /// Returns the key of a flow's client.
    pub(super) fn opener(&self) -> Expr {
        self.key(CtSaddr(Original, self.family))
    }

    /// Returns the key of a packet's sender.
    pub(super) fn sender(&self) -> Expr {
        self.key(Saddr(self.family))
    }

    fn contain(&self, address: Field) -> Rule {
        Rule::new().is_any_of(address, self.prefixes.iter().copied())
    }

    fn key(&self, address: Field) -> Expr {
        match self.granted.and(self.prefixes.first()) {
            Some(prefix) => address.masked(prefix.netmask()),
            None => address.into(),
        }
    }
}

/// Matches the flows that no node has opened, in the family of this node's overlay address `own`.
/// Nodes are exempt, because they SNAT many clients to their overlay addresses.
fn no_node(table: &mut Table, network: &NetworkOptions, nodes: &NodeSets, own: IpAddr) -> Rule {
    let family = Family::of(own);
    let (client, exempt) = (CtSaddr(Original, family), named("node_overlay_ip", family));
    table.add_set(&*exempt, nodes.overlay_addresses(family));
    // A gateway address differs from its node's overlay address only in the last bit.
    let node = match (network.snat_to_gateway, family) {
        (false, _) => client.into(),
        (true, Family::V4) => client.masked(IpAddr::from((!1_u32).to_be_bytes())),
        (true, Family::V6) => client.masked(IpAddr::from((!1_u128).to_be_bytes())),
    };
    Rule::new().is_not(client, own).not_in_set(node, exempt)
}
