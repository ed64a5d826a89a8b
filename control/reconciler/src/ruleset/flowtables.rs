//! The nftables rules that keep local pods' connections out of the host's
//! flowtables (`host_firewall/flowtables.rs`).

use viaduct_nftables::Field::{Daddr, Iifname, Oifname, Saddr};
use viaduct_nftables::{Chain, Family, Hook, Rule, Table, priority};

use super::antispoof::pod_set;
use super::egress;
use super::source_grants::{received, sent};
use crate::options::InterfaceOptions;

/// Adds the chain. It runs just before SNAT, so that the host's rules can assign their conntrack
/// helpers first.
pub(super) fn fill(table: &mut Table, pods: &[InterfaceOptions], has_egress: bool) {
    let rules = Family::ALL.into_iter().flat_map(|family| {
        let own = [[Iifname, Saddr(family)], [Oifname, Daddr(family)]]
            .map(|end| Rule::new().in_set(end, pod_set(family)));
        let granted = sent(pods, family).chain(received(pods, family));
        own.into_iter()
            .chain(granted)
            .map(Rule::exempt_from_flowtables)
    });
    // A flowtable would route a gateway's replies without their mark.
    let tunnelled = has_egress.then(|| Rule::new().is(Iifname, egress::tunnel()));
    let rules = rules.chain(tunnelled.map(Rule::exempt_from_flowtables));
    let chain = Chain::filter(Hook::Postrouting, priority::SRCNAT - 10, rules);
    table.add_chain("flowtable_exempt", chain);
}
