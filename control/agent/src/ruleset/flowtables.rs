//! The nftables rules that keep local pods' connections out of the host's
//! flowtables (`host_firewall/flowtables.rs`).

use viaduct_nftables::Field::{Daddr, Iifname, Oifname, Saddr};
use viaduct_nftables::{Chain, Family, Hook, Rule, Table, priority};

use super::antispoof::pod_set;

/// Adds the chain. It runs just before SNAT, so that the host's rules can assign their conntrack
/// helpers first.
pub(super) fn fill(table: &mut Table) {
    let rules = Family::ALL.into_iter().flat_map(|family| {
        [[Iifname, Saddr(family)], [Oifname, Daddr(family)]].map(|end| {
            Rule::new()
                .in_set(end, pod_set(family))
                .exempt_from_flowtables()
        })
    });
    let chain = Chain::filter(Hook::Postrouting, priority::SRCNAT - 10, rules);
    table.add_chain("flowtable_exempt", chain);
}
