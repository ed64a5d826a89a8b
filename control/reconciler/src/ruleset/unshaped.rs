//! The nftables rules that block a pod whose bandwidth limit cannot be applied.

use viaduct_nftables::Field::{Iifname, Oifname};
use viaduct_nftables::{Chain, Hook, Rule, RuleDrop, Table, Value, priority};

/// The comment of a [`table`].
pub(crate) const TABLE_COMMENT: &str = "bandwidth limits";

/// Returns a table with only these rules, for a node without the kernel fallback.
pub(crate) fn table(interfaces: &[String]) -> Table {
    let mut table = Table::new(TABLE_COMMENT.to_owned());
    let names: Vec<_> = interfaces.iter().map(String::as_str).collect();
    fill(&mut table, &names);
    table
}

/// Adds the chains that drop the packets from and to `interfaces`, if there are any.
pub(super) fn fill(table: &mut Table, interfaces: &[&str]) {
    if interfaces.is_empty() {
        return;
    }
    for (name, hook, field) in [
        ("unshaped_in", Hook::Prerouting, Iifname),
        ("unshaped_out", Hook::Postrouting, Oifname),
    ] {
        let names = interfaces.iter().copied().map(Value::interface);
        let rule = Rule::new().is_any_of(field, names).drop(RuleDrop::Unshaped);
        table.add_chain(name, Chain::filter(hook, priority::RAW, [rule]));
    }
}
