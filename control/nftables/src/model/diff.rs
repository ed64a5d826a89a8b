//! Computes the transactions that turn one table into another.

use imbl::ordset::DiffItem;

use super::set::{Element, Set};
use super::table::{Chain, Table};

/// One operation of a transaction. The first field names the chain or set.
#[derive(Debug)]
pub(crate) enum Change<'a> {
    /// Deletes the table if it exists.
    DeleteTable,
    /// Creates the table, with this comment.
    AddTable(&'a str),
    /// Creates a chain without its rules.
    AddChain(&'a str, &'a Chain),
    AddRules(&'a str, &'a Chain),
    DeleteRules(&'a str),
    DeleteChain(&'a str),
    /// Creates a set without its elements.
    AddSet(&'a str, &'a Set),
    AddElements(&'a str, &'a Set, Vec<&'a Element>),
    DeleteElements(&'a str, &'a Set, Vec<&'a Element>),
    DeleteSet(&'a str),
}

/// A list of operations that the kernel applies atomically.
pub(crate) type Transaction<'a> = Vec<Change<'a>>;

/// Returns the transaction that replaces whatever table the kernel has with `table`.
pub(crate) fn rewrite(table: &Table) -> Transaction<'_> {
    let mut changes = vec![Change::DeleteTable, Change::AddTable(&table.comment)];
    changes.extend(additions(&Table::default(), table));
    changes
}

/// Returns the transactions that turn `installed` into `desired`, or `None` if that takes a
/// [`rewrite`]: if the comment, a base chain's attachment or a set's declaration differs.
///
/// New chains and sets get a transaction of their own, in which nothing uses them yet. A packet
/// uses the rules from the moment it entered the base chain, but sees current set elements
/// (`nft_do_chain`, `net/netfilter/nf_tables_core.c`). With a single transaction, a packet in
/// flight could jump to a new chain, find it empty, and bypass a policy or miss its Service.
pub(crate) fn update<'a>(installed: &'a Table, desired: &'a Table) -> Option<Vec<Transaction<'a>>> {
    let attachments = |table: &'a Table| {
        let chains = table.attached_chains();
        chains.map(|(name, chain)| (name, chain.attachment))
    };
    if installed.comment != desired.comment || attachments(installed).ne(attachments(desired)) {
        return None;
    }
    let mut changes = Vec::new();
    for (name, set) in &desired.sets {
        match installed.sets.get(name) {
            Some(old) if !old.has_declaration_of(set) => return None,
            Some(old) if set.dynamic_size.is_none() => {
                changes.extend(element_changes(name, old, set));
            }
            _ => {}
        }
    }
    let mut unused_chains = Vec::new();
    for (name, old) in &installed.chains {
        match desired.chains.get(name) {
            Some(chain) if chain == old => {}
            Some(chain) => {
                changes.extend([Change::DeleteRules(name), Change::AddRules(name, chain)]);
            }
            None => {
                changes.push(Change::DeleteRules(name));
                unused_chains.push(Change::DeleteChain(name));
            }
        }
    }
    // The kernel refuses to delete what is in use: rules use sets, and verdict maps use chains.
    let sets = installed.sets.keys();
    let unused_sets = sets.filter(|name| !desired.sets.contains_key(*name));
    changes.extend(unused_sets.map(|name| Change::DeleteSet(name)));
    changes.extend(unused_chains);
    let mut transactions = vec![additions(installed, desired), changes];
    transactions.retain(|it| !it.is_empty());
    Some(transactions)
}

/// Returns the operations that create the chains and sets that only `desired` has.
fn additions<'a>(installed: &Table, desired: &'a Table) -> Transaction<'a> {
    let chains = desired.chains_in_order();
    let chains = chains.filter(|(name, _)| !installed.chains.contains_key(*name));
    let empty_chains = chains.clone();
    let mut changes: Vec<_> = (empty_chains.map(|(name, it)| Change::AddChain(name, it))).collect();
    for (name, set) in &desired.sets {
        if !installed.sets.contains_key(name) {
            changes.push(Change::AddSet(name, set));
            if !set.elements.is_empty() {
                changes.push(Change::AddElements(
                    name,
                    set,
                    set.elements.iter().collect(),
                ));
            }
        }
    }
    changes.extend(chains.map(|(name, chain)| Change::AddRules(name, chain)));
    changes
}

fn element_changes<'a>(
    name: &'a str,
    old: &'a Set,
    new: &'a Set,
) -> impl Iterator<Item = Change<'a>> {
    let (mut deleted, mut added) = (Vec::new(), Vec::new());
    for item in old.elements.diff(&new.elements) {
        match item {
            DiffItem::Remove(element) => deleted.push(element),
            DiffItem::Add(element) => added.push(element),
        }
    }
    // Deletions come first, because a new element may reuse a key.
    let deleted = (!deleted.is_empty()).then_some(Change::DeleteElements(name, old, deleted));
    let added = (!added.is_empty()).then_some(Change::AddElements(name, new, added));
    deleted.into_iter().chain(added)
}
