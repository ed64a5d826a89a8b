//! The nftables rules that keep one pod from filling the conntrack table.
//!
//! `ct count` walks its list of connections for each new one. A pod's connections are therefore
//! spread over many short lists, each with its share of the quota.
//!
//! That makes the quota approximate: the first drops occur at about 85 % of it.

use std::net::IpAddr;

use viaduct_nftables::Field::{CtStatus, Random, Saddr};
use viaduct_nftables::{Chain, Family, Hook, Rule, Set, Table, Value, priority};

use super::node_sets::NodeSets;
use super::of_family;
use crate::options::NetworkOptions;

/// The chain that drops and counts the connections above the quota.
pub(crate) const CHAIN: &str = "conntrack_quota";
/// The number of lists per pod address.
const LISTS: u32 = 256;

/// Adds a set to `table`, and returns a rule that matches if a source has used up its quota in a
/// conntrack table of `table_size` entries.
fn over_quota(table: &mut Table, family: Family, table_size: u32) -> Rule {
    // Three eighths per address, so that a dual-stack pod leaves a quarter of the table. The fast
    // path may use half of that quarter (`router/src/bpf/udp_flows.rs`).
    let per_list = (table_size / 8 * 3 / LISTS).max(1);
    // An element keeps the limit that it was created with, so a new limit needs a new set.
    let name = format!("connections{}_{per_list}", family.suffix());
    let key = [Saddr(family), Random(LISTS)];
    table.add_set(
        &*name,
        Set::new(key).counting_connections(table_size, per_list),
    );
    Rule::new().has_more_connections(name, key, per_list)
}

/// Returns a table for probing whether the kernel supports `ct count` (`CONFIG_NFT_CONNLIMIT`).
pub(crate) fn probe() -> Table {
    let mut table = Table::default();
    let rule = over_quota(&mut table, Family::V4, 1);
    table.add_chain(CHAIN, Chain::new([rule]));
    table
}

/// Adds the quota for local and remote pods. Nodes are exempt, because they SNAT many clients to
/// their own overlay addresses.
pub(super) fn fill(table: &mut Table, network: &NetworkOptions, nodes: &NodeSets, table_size: u32) {
    let mut rules = Vec::new();
    for family in network.own_addresses().map(Family::of) {
        let exempt = format!("node_overlay_ip{}", family.suffix());
        table.add_set(&*exempt, nodes.overlay_addresses(family));
        // A gateway address differs from its node's overlay address only in the last bit.
        let source = match (network.snat_to_gateway, family) {
            (false, _) => Saddr(family).into(),
            (true, Family::V4) => Saddr(family).masked(IpAddr::from((!1_u32).to_be_bytes())),
            (true, Family::V6) => Saddr(family).masked(IpAddr::from((!1_u128).to_be_bytes())),
        };
        // Only a connection's first packet has an unconfirmed entry.
        let first_packet = Rule::new()
            .is_not(CtStatus.masked(Value::CONFIRMED), Value::CONFIRMED)
            .is_any_of(Saddr(family), of_family(&network.cluster_prefixes, family))
            .not_in_set(source, exempt);
        let rule = first_packet.then(&over_quota(table, family, table_size));
        rules.push(rule.counter().drop());
    }
    table.add_chain(
        CHAIN,
        Chain::filter(Hook::Prerouting, priority::MANGLE + 1, rules),
    );
}
