//! Many lists of values in one nftables set.
//!
//! The kernel finds a set by walking all sets of the table (`nft_set_lookup`), both to create a set
//! and to add a rule that uses one. Thousands of sets therefore take many seconds to write.

use super::field::{Expr, Field};
use super::set::{Key, Set};
use super::value::Value;

/// A hash set whose keys are a list's number and one of its values. Values cannot be ranges.
#[derive(Debug)]
pub struct ListSet {
    set: Set,
    last_number: u32,
}

impl ListSet {
    /// Declares a set without lists. Their values have the type of `field`.
    pub fn new(field: Field) -> Self {
        Self {
            set: Set::new([Field::INDEX, field]),
            last_number: 0,
        }
    }

    /// Returns the key that looks `field` up in the list with this number.
    pub fn key(list: u32, field: Field) -> Expr {
        [Field::Constant(list), field].into()
    }

    /// Adds an empty list, and returns its number. Numbers are reused only after they wrap around.
    pub fn add_list(&mut self) -> u32 {
        loop {
            self.last_number = self.last_number.wrapping_add(1);
            if self.set.lists.insert(self.last_number).is_none() {
                return self.last_number;
            }
        }
    }

    /// Removes a list and its values.
    pub fn remove_list(&mut self, list: u32) {
        self.set.lists.remove(&list);
        for element in self.set.list_elements(list) {
            self.set.elements.remove(&element);
        }
    }

    /// Adds `value` to a list.
    pub fn insert(&mut self, list: u32, value: impl Into<Value>) {
        let element = Key::new(list).and(value).element();
        self.set.elements.insert(element);
    }

    /// Removes `value` from a list.
    pub fn remove(&mut self, list: u32, value: impl Into<Value>) {
        let element = Key::new(list).and(value).element();
        self.set.elements.remove(&element);
    }

    /// Returns the set with all lists. The cost does not depend on their size.
    pub fn set(&self) -> Set {
        self.set.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::super::diff::{Change, update};
    use super::super::{Family, Table};
    use super::*;

    fn table(lists: &ListSet) -> Table {
        let mut table = Table::default();
        table.add_set("lists", lists.set());
        table
    }

    fn address(first: u8) -> std::net::IpAddr {
        [first, 0, 0, 1].into()
    }

    /// A packet in flight may still run the rules that use a removed list. A value that leaves a
    /// remaining list must go at once, with the other changes of its update.
    #[test]
    fn a_removed_list_is_emptied_in_a_later_transaction() {
        let mut lists = ListSet::new(Field::Saddr(Family::V4));
        let [removed, emptied, kept] = [(); 3].map(|()| lists.add_list());
        for (list, first) in [(removed, 1), (removed, 255), (emptied, 1), (kept, 1)] {
            lists.insert(list, address(first));
        }
        let before = table(&lists);
        lists.remove_list(removed);
        lists.remove(emptied, address(1));
        let after = table(&lists);
        let transactions = update(&before, &after).expect("an update in place");
        let deleted = transactions.iter().map(|changes| match &changes[..] {
            [Change::DeleteElements(_, _, elements)] => elements.len(),
            other => panic!("{other:?}"),
        });
        assert_eq!(deleted.collect::<Vec<_>>(), [1, 2]);
        assert!(after.has("lists", "3 . 1.0.0.1"), "{}", after.script());
    }

    #[test]
    fn numbers_in_use_are_skipped_after_wrapping_around() {
        let mut lists = ListSet::new(Field::Dport);
        assert_eq!(lists.add_list(), 1);
        lists.last_number = u32::MAX;
        assert_eq!([lists.add_list(), lists.add_list()], [0, 2]);
    }
}
