//! The port lists of policy rules, in one nftables set.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use viaduct_nftables::Field::Dport;
use viaduct_nftables::{Field, ListSet, Rule, Table};

use super::names::PORTS;

/// Lists of single ports. Rules with equal ports share a list.
#[derive(Debug)]
pub(super) struct PortLists {
    lists: ListSet,
    numbers: BTreeMap<Vec<u16>, u32>,
    /// The numbers of the lists that were requested since the last [`Self::take_requested`].
    requested: BTreeSet<u32>,
}

impl Default for PortLists {
    fn default() -> Self {
        Self {
            lists: ListSet::new(Dport),
            numbers: BTreeMap::new(),
            requested: BTreeSet::new(),
        }
    }
}

impl PortLists {
    /// Returns the match that looks the field `port` up in `ports`, and creates the list if needed.
    pub(super) fn lookup(&mut self, port: Field, ports: Vec<u16>) -> Rule {
        let number = *self.numbers.entry(ports).or_insert_with_key(|ports| {
            let number = self.lists.add_list();
            for &port in ports {
                self.lists.insert(number, port);
            }
            number
        });
        self.requested.insert(number);
        Rule::new().in_set(ListSet::key(number, port), PORTS)
    }

    /// Returns the numbers of the lists that were requested since the previous call.
    pub(super) fn take_requested(&mut self) -> BTreeSet<u32> {
        mem::take(&mut self.requested)
    }

    /// Drops the lists whose numbers are not in `needed`.
    pub(super) fn retain(&mut self, needed: &BTreeSet<u32>) {
        self.numbers.retain(|_, number| {
            if !needed.contains(number) {
                self.lists.remove_list(*number);
            }
            needed.contains(number)
        });
    }

    pub(super) fn add_to(&self, table: &mut Table) {
        table.add_set(PORTS, self.lists.set());
    }
}
