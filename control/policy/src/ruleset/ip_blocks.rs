//! Compiles long lists of `ipBlock` peers and ports into nftables interval sets, so that the lookup
//! cost does not grow with their length.
//!
//! The blocks of many small rules share sets of address and port pairs. A large rule gets separate
//! sets for its addresses and its ports, so that its size is their sum and not their product.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use ipnet::IpNet;
use viaduct_ir::{PolicyPortRange, Protocol};
use viaduct_nftables::Field::{Dport, Saddr};
use viaduct_nftables::{Element, Elements, Family, Field, Key, Rule, Set, Table, Value};

use super::names::NameAllocator;
use crate::address_ranges::AddressRanges;

/// The maximum number of `ipBlock` peers that are rendered as plain rules instead of a set. A set
/// lookup costs about as much as evaluating this many rules.
const MAX_INLINE_BLOCKS: usize = 4;
/// The maximum number of elements in the sets that several rules share. With overlapping port
/// ranges, the number of elements can grow quadratically.
const MAX_ELEMENTS: usize = 20_000;
const SET_PREFIX: &str = "policy_blocks_";

/// An `ipBlock` match: the CIDR, its exceptions, and the ports (`None` for all).
pub(super) type IpBlockMatch<'a> = (IpNet, &'a [IpNet], Option<&'a [PolicyPortRange]>);

/// The nftables sets for `ipBlock` peers and ports, keyed by their contents.
#[derive(Debug, Default)]
pub(super) struct BlockSets {
    sets: NameAllocator<Set>,
    /// The numbers of the sets that were requested since the last [`Self::take_requested`].
    requested: BTreeSet<u64>,
}

/// A reference to one nftables set of `ipBlock` addresses.
pub(super) struct BlockSetRef {
    pub(super) name: String,
    pub(super) family: Family,
    /// The L4 protocol of the ports, if the nftables set holds pairs of address and port. `None` if
    /// the set holds only addresses.
    pub(super) protocol: Option<Protocol>,
}

impl BlockSets {
    /// Returns the nftables sets that together cover `blocks`, and creates any that are missing.
    /// Returns `None` if there are too few blocks to be worth a set, or if the sets would be too
    /// large.
    pub(super) fn sets_for(&mut self, blocks: &[IpBlockMatch<'_>]) -> Option<Vec<BlockSetRef>> {
        if blocks.len() <= MAX_INLINE_BLOCKS {
            return None;
        }
        let (mut pair_budget, mut budget) = (MAX_ELEMENTS, MAX_ELEMENTS);
        let mut all = Vec::new();
        for family in Family::ALL {
            let mut whole = Vec::new();
            let mut by_port = BTreeMap::<Protocol, Vec<(&PolicyPortRange, IpNet)>>::new();
            let blocks = blocks.iter();
            for (prefix, except, ports) in blocks.filter(|it| Family::of(it.0.addr()) == family) {
                let prefixes = subtract(*prefix, except);
                let pairs = prefixes.len() * ports.map_or(1, <[_]>::len);
                pair_budget = pair_budget.checked_sub(pairs)?;
                match ports {
                    None => whole.extend(prefixes),
                    Some(ports) => {
                        for it in *ports {
                            let pairs = prefixes.iter().map(|prefix| (it, *prefix));
                            by_port.entry(it.protocol).or_default().extend(pairs);
                        }
                    }
                }
            }
            if !whole.is_empty() {
                let elements = IpNet::aggregate(&whole).into_iter().map(Element::new);
                all.push((
                    family,
                    None,
                    interval_set(&[Saddr(family)], elements.collect()),
                ));
            }
            for (protocol, ports) in by_port {
                let set = interval_set(&[Saddr(family), Dport], disjoint(&ports, &mut budget)?);
                all.push((family, Some(protocol), set));
            }
        }
        let found = all.into_iter().map(|(family, protocol, set)| BlockSetRef {
            name: self.request(set),
            family,
            protocol,
        });
        Some(found.collect())
    }

    /// Returns one nftables set for each address family in `addresses`. Creates the sets that do
    /// not exist yet.
    pub(super) fn address_sets(&mut self, addresses: &AddressRanges) -> Vec<BlockSetRef> {
        let mut sets = Vec::new();
        for family in Family::ALL {
            let ranges = addresses.ranges().iter();
            let ranges = ranges.filter(|it| Family::of(it.0) == family);
            let elements: Elements = ranges
                .map(|&(first, last)| Element::new(Value::range(first, last)))
                .collect();
            if !elements.is_empty() {
                sets.push(BlockSetRef {
                    name: self.request(interval_set(&[Saddr(family)], elements)),
                    family,
                    protocol: None,
                });
            }
        }
        sets
    }

    /// Returns the name of the nftables set that holds the port `ranges`, and creates the set if it
    /// does not exist. The ranges must not overlap or be adjacent.
    pub(super) fn port_set(&mut self, ranges: impl Iterator<Item = Value>) -> String {
        self.request(interval_set(&[Dport], ranges.map(Element::new).collect()))
    }

    /// Returns the name of the [canary](Set::canary), if one of `rules` uses an interval set.
    pub(super) fn canary_for(&mut self, rules: &[Rule]) -> Option<String> {
        let is_needed = |rule: &Rule| rule.needs_intervals(|set| set.starts_with(SET_PREFIX));
        (rules.iter().any(is_needed)).then(|| self.request(Set::canary()))
    }

    /// Returns the name of `set`, and creates the set if no equal one exists.
    fn request(&mut self, set: Set) -> String {
        let number = self.sets.number(set);
        self.requested.insert(number);
        set_name(number)
    }

    /// Returns the numbers of the sets that were requested since the previous call.
    pub(super) fn take_requested(&mut self) -> BTreeSet<u64> {
        mem::take(&mut self.requested)
    }

    /// Drops the sets whose numbers are not in `needed`.
    pub(super) fn retain(&mut self, needed: &BTreeSet<u64>) {
        self.sets.retain(needed);
    }

    pub(super) fn add_to(&self, table: &mut Table) {
        for (set, number) in self.sets.iter() {
            table.add_set(set_name(number), set.clone());
        }
    }
}

fn set_name(number: u64) -> String {
    format!("{SET_PREFIX}{number}")
}

fn interval_set(key: &[Field], elements: Elements) -> Set {
    Set::new(key).with_intervals().with_elements(elements)
}

/// Returns the prefixes that cover `prefix` minus `except`.
fn subtract(prefix: IpNet, except: &[IpNet]) -> Vec<IpNet> {
    if except.iter().any(|it| it.contains(&prefix)) {
        return Vec::new();
    }
    if !except.iter().any(|it| prefix.contains(it)) {
        return vec![prefix];
    }
    let halves = prefix.subnets(prefix.prefix_len() + 1);
    let halves = halves.into_iter().flatten();
    halves.flat_map(|half| subtract(half, except)).collect()
}

/// Converts pairs of port range and prefix into set elements that do not overlap, as nftables
/// requires. `budget` is the number of elements that can still be created. Returns `None` if more
/// elements than that are needed.
fn disjoint(pairs: &[(&PolicyPortRange, IpNet)], budget: &mut usize) -> Option<Elements> {
    // Sweep over the ports at which a range starts, or just after one ends.
    let mut changes = BTreeMap::<u32, Vec<(bool, IpNet)>>::new();
    for (ports, prefix) in pairs {
        let (first, behind) = (u32::from(ports.first), u32::from(ports.last) + 1);
        changes.entry(first).or_default().push((true, *prefix));
        changes.entry(behind).or_default().push((false, *prefix));
    }
    let mut open = BTreeMap::<IpNet, usize>::new();
    let mut elements = Elements::new();
    let mut changes = changes.into_iter().peekable();
    while let Some((first, changed)) = changes.next() {
        for (begins, prefix) in changed {
            let count = open.entry(prefix).or_default();
            *count = if begins {
                *count + 1
            } else {
                count.saturating_sub(1)
            };
        }
        open.retain(|_, count| *count > 0);
        let Some((behind, _)) = changes.peek() else {
            break;
        };
        let ports = Value::range(u16::try_from(first).ok()?, u16::try_from(behind - 1).ok()?);
        *budget = budget.checked_sub(open.len())?;
        for prefix in IpNet::aggregate(&open.keys().copied().collect()) {
            elements.insert(Key::new(prefix).and(ports).element());
        }
    }
    Some(elements)
}

#[cfg(test)]
mod tests {
    use super::super::testing::tcp;
    use super::*;

    fn prefix(text: &str) -> IpNet {
        text.parse().expect("a prefix")
    }

    #[test]
    fn elements_do_not_overlap() {
        let ports = [tcp(80, 90), tcp(85, 85), tcp(0, u16::MAX)];
        let [web, one, all] = &ports;
        let pairs = [
            (web, prefix("10.0.0.0/9")),
            (web, prefix("10.128.0.0/9")),
            (one, prefix("10.1.0.0/16")),
            (one, prefix("192.0.2.1/32")),
        ];
        let element = |cidr: &str, first: u16, last: u16| {
            Key::new(prefix(cidr))
                .and(Value::range(first, last))
                .element()
        };
        let expected: Elements = [
            element("10.0.0.0/8", 80, 84),
            element("10.0.0.0/8", 85, 85),
            element("192.0.2.1/32", 85, 85),
            element("10.0.0.0/8", 86, 90),
        ]
        .into_iter()
        .collect();
        assert_eq!(disjoint(&pairs, &mut 100), Some(expected));
        let pairs = [(all, prefix("::/0"))];
        let expected = Elements::unit(element("::/0", 0, u16::MAX));
        assert_eq!(disjoint(&pairs, &mut 1), Some(expected));
        assert_eq!(disjoint(&pairs, &mut 0), None);
    }

    #[test]
    fn adjacent_blocks_become_one_element() {
        for (cidrs, expected) in [
            (&["10.0.0.1/32"][..], "10.0.0.1"),
            (&["10.0.0.0/24", "10.0.1.0/24"], "10.0.0.0/23"),
            (&["10.0.0.1/32", "10.0.0.2/32"], "10.0.0.1-10.0.0.2"),
            (&["10.0.0.0/31", "10.0.0.2/32"], "10.0.0.0-10.0.0.2"),
            (&["0.0.0.0/0"], "0.0.0.0/0"),
            (&["fd00::/112"], "fd00::/112"),
        ] {
            let no_exceptions: &[IpNet] = &[];
            let blocks = cidrs.iter().map(|it| (prefix(it), no_exceptions));
            let (mut sets, mut table) = (BlockSets::default(), Table::default());
            let created = sets.address_sets(&AddressRanges::new(blocks));
            sets.add_to(&mut table);
            assert!(table.has(&created[0].name, expected), "{}", table.script());
        }
    }

    #[test]
    fn exceptions_are_subtracted() {
        let except = ["10.0.0.0/10", "10.64.0.1/32", "fd00::/8"].map(prefix);
        let found = subtract(prefix("10.0.0.0/9"), &except);
        let has = |address: &str| found.iter().any(|it| it.contains(&prefix(address)));
        assert!(has("10.64.0.0/32") && has("10.64.0.2/32") && has("10.127.0.0/16"));
        assert!(!has("10.64.0.1/32") && !has("10.63.255.255/32"));
        assert_eq!(subtract(prefix("10.0.0.0/16"), &except), []);
    }
}
