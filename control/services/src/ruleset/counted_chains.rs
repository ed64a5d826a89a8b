//! Reference-counted chains, which several Service frontends share.

use std::collections::BTreeMap;

use viaduct_nftables::{Chain, Name, Table};

/// A collection of nftables chains. A chain stays until its last reference is released.
#[derive(Debug, Default)]
pub(super) struct RefCountedChains {
    /// Each chain, with its number of references.
    chains: BTreeMap<Name, (Chain, usize)>,
}

impl RefCountedChains {
    /// Adds a reference to the chain `name`. Calls `build` to create the chain if it is new.
    pub(super) fn acquire(&mut self, name: Name, build: impl FnOnce() -> Chain) {
        let (_, references) = self.chains.entry(name).or_insert_with(|| (build(), 0));
        *references += 1;
    }

    /// Drops a reference to the chain `name`. Removes the chain if that was its last reference.
    pub(super) fn release(&mut self, name: &str) {
        match self.chains.get_mut(name) {
            Some((_, references)) if *references > 1 => *references -= 1,
            _ => {
                self.chains.remove(name);
            }
        }
    }

    /// Adds the chains to `table`.
    pub(super) fn add_to(&self, table: &mut Table) {
        for (name, (chain, _)) in &self.chains {
            table.add_chain(Name::clone(name), chain.clone());
        }
    }
}
