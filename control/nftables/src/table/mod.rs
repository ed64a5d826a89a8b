//! The desired state of an nftables table, and the `nft` scripts that create or update it.
//!
//! The fixed chains and set declarations are the table's shape. A change of shape rewrites the
//! whole table in one transaction. A change of elements needs only `add element` or
//! `delete element`, so its cost is proportional to the change. Transient chains and sets are added
//! and deleted without a rewrite, but the rules or declaration behind one name never change.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use imbl::OrdSet;
use imbl::ordset::DiffItem;

use crate::ifname::as_written;
use crate::listing::{Listing, protocol_field_index, with_protocol_name};
use crate::syntax::canonical;

/// The name of Viaduct's nftables table, in family `inet`.
pub const TABLE: &str = "viaduct";

/// The contents of an nftables table: chains, sets and elements. Equal tables behave identically in
/// the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    comment: String,
    chains: String,
    /// The rules of each transient chain, by chain name. A transient chain can be added and deleted
    /// without rewriting the table.
    transient_chains: BTreeMap<String, Arc<str>>,
    sets: BTreeMap<String, NftSet>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct NftSet {
    /// The keyword `set` or `map`.
    kind: &'static str,
    declaration: String,
    /// Whether the set can be added and deleted without rewriting the table.
    transient: bool,
    elements: Elements,
}

/// The elements to delete from and add to one set.
#[derive(Debug)]
pub(crate) struct SetChange<'a> {
    pub(crate) name: &'a str,
    pub(crate) declaration: &'a str,
    pub(crate) removed: Vec<&'a Arc<str>>,
    pub new: Vec<&'a Arc<str>>,
}

/// The elements of an nftables set. Clones share their structure, so copies and diffs are cheap.
pub type Elements = OrdSet<Arc<str>>;

impl Table {
    /// Creates an empty table. `comment` identifies its owner (see [`owner_comment`]).
    pub fn new(comment: String) -> Self {
        Self {
            comment,
            ..Self::default()
        }
    }

    /// Appends chains, given in `nft` syntax, to the fixed part of the table. Any change to these
    /// chains requires rewriting the whole table.
    pub fn add_chains(&mut self, text: &str) {
        self.chains += text;
    }

    /// Adds a transient chain, which can be created and deleted without rewriting the table.
    /// `rules` is its body in `nft` syntax.
    pub fn add_transient_chain(&mut self, name: String, rules: &Arc<str>) {
        self.transient_chains.insert(name, Arc::clone(rules));
    }

    /// Declares a transient set, which can be created and deleted without rewriting the table.
    /// `declaration` holds the set's `type` or `typeof` clause and its flags.
    pub fn add_transient_set(&mut self, name: &str, declaration: &str) {
        self.declare("set", name.to_owned(), declaration);
        if let Some(set) = self.sets.get_mut(name) {
            set.transient = true;
        }
    }

    /// Declares a set. `declaration` holds the set's `type` or `typeof` clause and its flags.
    pub fn set(&mut self, name: impl Into<String>, declaration: &str) {
        self.declare("set", name.into(), declaration);
    }

    /// Declares a map. `declaration` holds the map's `type` or `typeof` clause and its flags.
    pub fn map(&mut self, name: impl Into<String>, declaration: &str) {
        self.declare("map", name.into(), declaration);
    }

    fn declare(&mut self, kind: &'static str, name: String, declaration: &str) {
        let set = self.sets.entry(name).or_default();
        set.kind = kind;
        declaration.clone_into(&mut set.declaration);
    }

    /// Adds an element to a set. Does nothing if the set has not been declared.
    pub fn put(&mut self, set: &str, element: &str) {
        if let Some(set) = self.sets.get_mut(set) {
            set.elements.insert(canonical(element).into());
        }
    }

    /// Replaces the elements of a declared set with a cheap clone of `elements`, which must be in
    /// [`canonical`] form.
    pub fn set_elements(&mut self, set: &str, elements: &Elements) {
        if let Some(set) = self.sets.get_mut(set) {
            set.elements.clone_from(elements);
        }
    }

    /// Returns whether the named set contains `element`.
    pub fn has(&self, set: &str, element: &str) -> bool {
        let set = self.sets.get(set);
        set.is_some_and(|set| set.elements.contains(&*canonical(element)))
    }

    /// Returns the total number of elements in all sets.
    pub(crate) fn element_count(&self) -> usize {
        self.sets.values().map(|set| set.elements.len()).sum()
    }

    /// Returns whether one table can be turned into the other without a full rewrite. That is the
    /// case if they differ only in set elements and in which transient chains and sets exist.
    pub(crate) fn same_shape(&self, other: &Self) -> bool {
        let same = |one: &NftSet, other: &NftSet| {
            (one.kind, one.transient) == (other.kind, other.transient)
                && one.declaration == other.declaration
        };
        let fits = |here: &Self, there: &Self| {
            here.sets.iter().all(|(name, set)| {
                let other = there.sets.get(name);
                other.map_or(set.transient, |other| same(other, set))
            })
        };
        let mut chains = self.transient_chains.iter();
        self.comment == other.comment
            && self.chains == other.chains
            && chains.all(|(name, it)| {
                other
                    .transient_chains
                    .get(name)
                    .is_none_or(|other| it == other)
            })
            && fits(self, other)
            && fits(other, self)
    }

    /// Returns whether both tables have the same chains and sets, ignoring elements.
    pub(crate) fn same_outline(&self, other: &Self) -> bool {
        self.same_shape(other)
            && self
                .transient_chains
                .keys()
                .eq(other.transient_chains.keys())
            && self.sets.keys().eq(other.sets.keys())
    }

    /// Returns the `nft` script that replaces any existing table with this one.
    pub fn script(&self) -> String {
        let mut text = delete_table_script();
        let _ = writeln!(
            text,
            "table inet {TABLE} {{\n  comment \"{}\"",
            self.comment
        );
        declare(&mut text, self.sets.iter());
        text += &self.chains;
        chains(&mut text, self.transient_chains.iter());
        text += "}\n";
        for (name, set) in &self.sets {
            elements(&mut text, "add", name, set.elements.iter());
        }
        text
    }

    /// Returns a copy of the `installed` table, extended with the chains and sets that exist only
    /// in `self`. Returns `None` if `installed` already has every chain of `self`.
    ///
    /// This intermediate table must be committed before any element jumps to a new chain. A packet
    /// uses the rules from the moment it entered the base chain, but sees current set elements
    /// (`nft_do_chain`, `net/netfilter/nf_tables_core.c`). With a single transaction, a packet in
    /// flight could find the new chain empty, and bypass a policy or miss its Service.
    pub(crate) fn with_new_chains_staged(&self, installed: &Self) -> Option<Self> {
        let mut chains = self.transient_chains.keys();
        if chains.all(|name| installed.transient_chains.contains_key(name)) {
            return None;
        }
        let mut both = self.clone();
        both.transient_chains
            .extend(installed.transient_chains.clone());
        both.sets.extend(installed.sets.clone());
        Some(both)
    }

    /// Returns the `nft` script that turns the `installed` table into `self`, or `None` if the
    /// change needs a [full rewrite](Self::script).
    pub fn script_from(&self, installed: &Self) -> Option<String> {
        if !self.same_shape(installed) {
            return None;
        }
        let mut text = String::new();
        let sets = (self.sets.iter()).filter(|(name, _)| !installed.sets.contains_key(*name));
        let new = self.transient_chains.iter();
        let new = new.filter(|(name, _)| !installed.transient_chains.contains_key(*name));
        declare(&mut text, sets);
        chains(&mut text, new);
        if !text.is_empty() {
            text = format!("table inet {TABLE} {{\n{text}}}\n");
        }
        for set in self.set_changes(installed) {
            elements(&mut text, "delete", set.name, set.removed.into_iter());
            elements(&mut text, "add", set.name, set.new.into_iter());
        }
        // Obsolete chains may still jump to each other, so flush them all before deleting any.
        let gone = installed.transient_chains.keys();
        let gone = gone.filter(|name| !self.transient_chains.contains_key(*name));
        for what in ["flush", "delete"] {
            for name in gone.clone() {
                let _ = writeln!(text, "{what} chain inet {TABLE} {name}");
            }
        }
        for name in installed
            .sets
            .keys()
            .filter(|name| !self.sets.contains_key(*name))
        {
            let _ = writeln!(text, "delete set inet {TABLE} {name}");
        }
        Some(text)
    }

    /// Returns the set element changes that turn the `installed` table into `self`, or `None` if
    /// the tables also differ in their chains or sets.
    pub(crate) fn elements_from<'a>(&'a self, installed: &'a Self) -> Option<Vec<SetChange<'a>>> {
        let changes = self
            .same_outline(installed)
            .then(|| self.set_changes(installed));
        changes.map(Iterator::collect)
    }

    fn set_changes<'a>(&'a self, installed: &'a Self) -> impl Iterator<Item = SetChange<'a>> {
        let changes = self.sets.iter().map(|(name, set)| {
            let mut change = SetChange {
                name,
                declaration: &set.declaration,
                removed: Vec::new(),
                new: Vec::new(),
            };
            let Some(old) = installed.sets.get(name) else {
                change.new.extend(&set.elements);
                return change;
            };
            for item in old.elements.diff(&set.elements) {
                match item {
                    DiffItem::Remove(element) => change.removed.push(element),
                    DiffItem::Add(element) => change.new.push(element),
                }
            }
            change
        });
        changes.filter(|it| !(it.removed.is_empty() && it.new.is_empty()))
    }

    /// Returns the name of the first nftables set whose elements in this table differ from its
    /// elements in `listing`, which was read from the kernel.
    ///
    /// `before` is the table when the listing began, and elements changed since then are ignored.
    /// So are the table's shape and dynamic sets, which rules fill.
    pub(crate) fn first_drifted_set(&self, listing: &Listing<'_>, before: &Self) -> Option<&str> {
        let none = (Elements::default(), Vec::new());
        let mut sets = self.sets.iter();
        let other = sets.find(|&(name, set)| {
            if set.declaration.contains("dynamic") {
                return false;
            }
            let listed_elements = listing.elements.get(&**name).unwrap_or(&none.1);
            let old = before.sets.get(name).map_or(&none.0, |it| &it.elements);
            let new = old.diff(&set.elements);
            let new = new.filter(|it| matches!(it, DiffItem::Add(_))).count();
            let (in_both, mut seen) = (set.elements.len() - new, 0);
            let protocol = protocol_field_index(&set.declaration);
            let known = listed_elements.iter().all(|element| {
                let element = canonical(&with_protocol_name(&as_written(element), protocol));
                let is_new = !old.contains(&*element);
                let is_wanted = set.elements.contains(&*element);
                if is_wanted && !is_new {
                    seen += 1;
                }
                is_wanted || !is_new
            });
            !(known && seen == in_both)
        });
        other.map(|(name, _)| &**name)
    }
}

/// Returns the table comment that marks `node` as the owner.
pub fn owner_comment(node: &str) -> String {
    format!("node {node}")
}

/// Parses the owning node's name from a table comment.
pub fn owner(comment: &str) -> Option<&str> {
    comment.strip_prefix("node ")
}

/// Returns the `nft` script that deletes the table. The script succeeds even if the table does not
/// exist.
pub fn delete_table_script() -> String {
    format!("add table inet {TABLE}\ndelete table inet {TABLE}\n")
}

fn declare<'a>(text: &mut String, sets: impl Iterator<Item = (&'a String, &'a NftSet)>) {
    for (name, set) in sets {
        let _ = writeln!(text, "  {} {name} {{ {}; }}", set.kind, set.declaration);
    }
}

fn chains<'a>(text: &mut String, chains: impl Iterator<Item = (&'a String, &'a Arc<str>)>) {
    for (name, rules) in chains {
        let _ = write!(text, "  chain {name} {{\n{rules}  }}\n");
    }
}

fn elements<'a>(text: &mut String, verb: &str, set: &str, all: impl Iterator<Item = &'a Arc<str>>) {
    let mut all = all.peekable();
    if all.peek().is_none() {
        return;
    }
    let _ = write!(text, "{verb} element inet {TABLE} {set} {{ ");
    for element in all {
        let _ = write!(text, "{element}, ");
    }
    *text += "}\n";
}

#[cfg(test)]
mod tests;
