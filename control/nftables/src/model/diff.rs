//! Computes the transactions that turn one table into another.

use imbl::ordset::DiffItem;

use super::rule::Statement;
use super::set::{Element, Set};
use super::table::{Chain, Table};

/// One operation of a transaction. The first field names the chain or set.
#[derive(Debug)]
pub(crate) enum Change<'a> {
    /// Deletes the table if it exists.
    DeleteTable,
    /// Creates the table, with this comment.
    AddTable(&'a str),
    /// Creates the object that [`Statement::ExemptFromFlowtables`] refers to.
    AddExpectation,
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
    let mut rules = table.attached_chains().flat_map(|(_, chain)| chain.rules());
    if rules.any(|it| it.statements.contains(&Statement::ExemptFromFlowtables)) {
        changes.push(Change::AddExpectation);
    }
    changes.extend(additions(&Table::default(), table));
    changes
}

/// Returns the transactions that turn `installed` into `desired`, or `None` if that takes a
/// [`rewrite`]: if the comment, a base chain's attachment or a set's declaration differs.
///
/// New chains and sets get a transaction of their own, in which nothing uses them yet. A packet
/// uses the rules from the moment it entered the base chain, but sees current set elements
/// (`nft_do_chain`, `net/netfilter/nf_tables_core.c`). With a single transaction, a packet in
/// flight could jump to a new chain, find it empty, and bypass a policy or miss its Service. For
/// the same reason, a last transaction empties the lists that a [`ListSet`](super::ListSet) loses.
pub(crate) fn update<'a>(installed: &'a Table, desired: &'a Table) -> Option<Vec<Transaction<'a>>> {
    let attachments = |table: &'a Table| {
        let chains = table.attached_chains();
        chains.map(|(name, chain)| (name, chain.attachment))
    };
    if installed.comment != desired.comment || attachments(installed).ne(attachments(desired)) {
        return None;
    }
    let (mut changes, mut cleanup) = (Vec::new(), Vec::new());
    for (name, set) in &desired.sets {
        match installed.sets.get(name) {
            Some(old) if !old.has_declaration_of(set) => return None,
            Some(old) if set.dynamic_size.is_none() => {
                change_elements(name, old, set, &mut changes, &mut cleanup);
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
    let mut transactions = vec![additions(installed, desired), changes, cleanup];
    transactions.retain(|it| !it.is_empty());
    Some(transactions)
}

/// Returns the operations that create the chains and sets that only `desired` has.
fn additions<'a>(installed: &Table, desired: &'a Table) -> Transaction<'a> {
    let chains = desired.chains_in_order();
    let chains = chains.filter(|(name, _)| !installed.chains.contains_key(*name));
    let empty_chains = chains.clone();
    let mut changes: Vec<_> = (empty_chains.map(|(name, it)| Change::AddChain(name, it))).collect();
    // The kernel searches sets in the order of their creation, and most rules use sets of lists.
    let mut sets: Vec<_> = desired.sets.iter().collect();
    sets.sort_by_key(|(_, set)| set.lists.is_empty());
    let mut canaries = Vec::new();
    for (name, set) in sets {
        if !installed.sets.contains_key(name) {
            changes.push(Change::AddSet(name, set));
            let elements = Change::AddElements(name, set, set.elements.iter().collect());
            if set.is_canary() {
                canaries.push(elements);
            } else if !set.elements.is_empty() {
                changes.push(elements);
            }
        }
    }
    changes.extend(chains.map(|(name, chain)| Change::AddRules(name, chain)));
    // The rules bring anonymous interval sets, which a canary has to follow too.
    changes.extend(canaries);
    changes
}

/// Appends the operations that turn the elements of `old` into those of `new` to `changes`, except
/// that the deletions from removed lists go to `cleanup`.
fn change_elements<'a>(
    name: &'a str,
    old: &'a Set,
    new: &'a Set,
    changes: &mut Transaction<'a>,
    cleanup: &mut Transaction<'a>,
) {
    let is_removed = |list| old.lists.contains(&list) && !new.lists.contains(&list);
    let (mut deleted, mut added, mut unused) = (Vec::new(), Vec::new(), Vec::new());
    for item in old.elements.diff(&new.elements) {
        match item {
            DiffItem::Remove(it) if it.list().is_some_and(is_removed) => unused.push(it),
            DiffItem::Remove(it) => deleted.push(it),
            DiffItem::Add(it) => added.push(it),
        }
    }
    // Deletions come first, because a new element may reuse a key.
    changes.extend((!deleted.is_empty()).then_some(Change::DeleteElements(name, old, deleted)));
    changes.extend((!added.is_empty()).then_some(Change::AddElements(name, new, added)));
    cleanup.extend((!unused.is_empty()).then_some(Change::DeleteElements(name, old, unused)));
}
