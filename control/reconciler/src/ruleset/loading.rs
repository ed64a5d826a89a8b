//! Drops received packets while a long list of cluster CIDRs is still empty.
//!
//! Most rules compare the CIDRs directly. A longer list becomes an interval set in each rule, which
//! the kernel fills milliseconds after it activates the rule ([`Set::canary`]). The list changes
//! only at the agent's start, with a rewrite of the table.

use ipnet::IpNet;
use viaduct_nftables::{Chain, Family, Field, Hook, Rule, RuleDrop, Set, Table, priority};

use super::of_family;

const CANARY: &str = "cluster_canary";

/// Adds a chain that runs before all others, if `cluster` needs interval sets.
pub(super) fn fill(table: &mut Table, cluster: &[IpNet]) {
    let needs_set = |family| {
        let inside = Rule::new().is_any_of(Field::Saddr(family), of_family(cluster, family));
        inside.needs_intervals(|_| false)
    };
    if Family::ALL.into_iter().any(needs_set) {
        table.add_set(CANARY, Set::canary());
        let too_early = (Rule::new().before_canary(CANARY)).drop(RuleDrop::RulesLoading);
        let chain = Chain::filter(Hook::Prerouting, priority::RAW - 20, [too_early]);
        table.add_chain("loading", chain);
    }
}
