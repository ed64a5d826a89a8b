//! Compiles long lists of `ipBlock` peers and ports into nftables interval sets, so that the lookup
//! cost does not grow with their length.
//!
//! The blocks of many small rules share sets of address and port pairs. A large rule gets separate
//! sets for its addresses and its ports, so that its size is their sum and not their product.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_fib::{PolicyPortRange, Protocol};
use viaduct_nftables::{Elements, Table, format_prefix, raw_payload_value};

use super::names::{FAMILIES, NameAllocator};
use crate::address_ranges::{AddressRange, AddressRanges};

/// The maximum number of `ipBlock` peers that are rendered as plain rules instead of a set. A set
/// lookup costs about as much as evaluating this many rules.
const MAX_INLINE_BLOCKS: usize = 4;
/// The maximum number of elements in the sets that several rules share. With overlapping port
/// ranges, the number of elements can grow quadratically.
const MAX_ELEMENTS: usize = 20_000;

/// An `ipBlock` match: the CIDR, its exceptions, and the ports (`None` for all).
pub(super) type IpBlockMatch<'a> = (IpNet, &'a [IpNet], Option<&'a [PolicyPortRange]>);

/// The nftables sets for `ipBlock` peers and ports, keyed by their contents.
#[derive(Debug, Default)]
pub(super) struct BlockSets {
    numbers: NameAllocator,
    elements: BTreeMap<Arc<str>, (String, Elements)>,
    needed: BTreeSet<Arc<str>>,
}

/// A reference to one nftables set of `ipBlock` addresses.
pub(super) struct BlockSetRef {
    pub(super) name: String,
    pub(super) family: usize,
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
        for (family, (_, _, address)) in FAMILIES.iter().enumerate() {
            let mut whole = Vec::new();
            let mut by_port = BTreeMap::<Protocol, Vec<(&PolicyPortRange, IpNet)>>::new();
            let blocks = blocks.iter();
            for (prefix, except, ports) in
                blocks.filter(|it| it.0.addr().is_ipv6() == (family == 1))
            {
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
            let whole = IpNet::aggregate(&whole)
                .iter()
                .map(format_prefix)
                .collect::<Vec<_>>();
            if !whole.is_empty() {
                all.push((
                    family,
                    None,
                    format!("type {address}; flags interval"),
                    whole,
                ));
            }
            for (protocol, ports) in by_port {
                let elements = disjoint(&ports, &mut budget)?;
                let declaration = format!("type {address} . inet_service; flags interval");
                all.push((family, Some(protocol), declaration, elements));
            }
        }
        let found = all
            .into_iter()
            .map(|(family, protocol, declaration, elements)| BlockSetRef {
                name: self.register_set(declaration, elements),
                family,
                protocol,
            });
        Some(found.collect())
    }

    /// Returns one nftables set for each address family in `addresses`. Creates the sets that do
    /// not exist yet.
    pub(super) fn address_sets(&mut self, addresses: &AddressRanges) -> Vec<BlockSetRef> {
        let mut sets = Vec::new();
        for (family, (_, _, address)) in FAMILIES.iter().enumerate() {
            let ranges = addresses.ranges().iter().copied();
            let ranges = ranges.filter(|it| it.0.is_ipv6() == (family == 1));
            let elements: Vec<_> = ranges.map(format_range).collect();
            if !elements.is_empty() {
                let declaration = format!("type {address}; flags interval");
                sets.push(BlockSetRef {
                    name: self.register_set(declaration, elements),
                    family,
                    protocol: None,
                });
            }
        }
        sets
    }

    /// Returns the name of the nftables set that holds the port `ranges`, and creates the set if it
    /// does not exist. The ranges must not overlap or be adjacent.
    pub(super) fn port_set(&mut self, ranges: Vec<String>) -> String {
        self.register_set("type inet_service; flags interval".to_owned(), ranges)
    }

    fn register_set(&mut self, declaration: String, elements: Vec<String>) -> String {
        let key: Arc<str> = format!("{declaration} {}", elements.join(", ")).into();
        let number = self.numbers.number(&key);
        self.needed.insert(Arc::clone(&key));
        self.elements.entry(key).or_insert_with(|| {
            let elements = elements.into_iter().map(Arc::from);
            (declaration, elements.collect())
        });
        format!("policy_blocks_{number}")
    }

    /// Drops the nftables sets that no rule has requested since the previous call to this method.
    pub(super) fn retain_needed(&mut self) {
        self.numbers.retain(&self.needed);
        self.elements.retain(|key, _| self.needed.contains(key));
        self.needed.clear();
    }

    pub(super) fn fill(&self, table: &mut Table) {
        for (key, number) in &self.numbers.numbers {
            if let Some((declaration, elements)) = self.elements.get(key) {
                let name = format!("policy_blocks_{number}");
                table.add_transient_set(&name, declaration);
                table.set_elements(&name, elements);
            }
        }
    }
}

/// Formats an address range as `nft` lists it. A range that equals a CIDR prefix is written as that
/// prefix, and any other range is written as `FIRST-LAST`.
fn format_range((first, last): AddressRange) -> String {
    let host_bits = (raw_payload_value(first) ^ raw_payload_value(last)).count_ones();
    match enclosing_prefix(first, host_bits) {
        Some(it) if (it.network(), it.broadcast()) == (first, last) => format_prefix(&it),
        _ => format!("{first}-{last}"),
    }
}

fn enclosing_prefix(address: IpAddr, host_bits: u32) -> Option<IpNet> {
    let length = IpNet::from(address).max_prefix_len();
    IpNet::new(address, length.checked_sub(host_bits.try_into().ok()?)?).ok()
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
fn disjoint(pairs: &[(&PolicyPortRange, IpNet)], budget: &mut usize) -> Option<Vec<String>> {
    // Sweep over the ports at which a range starts, or just after one ends.
    let mut changes = BTreeMap::<u32, Vec<(bool, IpNet)>>::new();
    for (ports, prefix) in pairs {
        let (first, behind) = (u32::from(ports.first), u32::from(ports.last) + 1);
        changes.entry(first).or_default().push((true, *prefix));
        changes.entry(behind).or_default().push((false, *prefix));
    }
    let mut open = BTreeMap::<IpNet, usize>::new();
    let mut elements = Vec::new();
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
        let last = behind - 1;
        let ports = if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        };
        *budget = budget.checked_sub(open.len())?;
        let prefixes = IpNet::aggregate(&open.keys().copied().collect());
        elements.extend(
            prefixes
                .iter()
                .map(|it| format!("{} . {ports}", format_prefix(it))),
        );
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
        assert_eq!(
            disjoint(&pairs, &mut 100).expect("few"),
            [
                "10.0.0.0/8 . 80-84",
                "10.0.0.0/8 . 85",
                "192.0.2.1 . 85",
                "10.0.0.0/8 . 86-90"
            ]
        );
        let pairs = [(all, prefix("::/0"))];
        assert_eq!(disjoint(&pairs, &mut 1).expect("one"), ["::/0 . 0-65535"]);
        assert_eq!(disjoint(&pairs, &mut 0), None);
    }

    #[test]
    fn ranges_are_formatted_as_nft_lists_them() {
        for (first, last, expected) in [
            ("10.0.0.1", "10.0.0.1", "10.0.0.1"),
            ("10.0.0.0", "10.0.1.255", "10.0.0.0/23"),
            ("10.0.0.1", "10.0.0.2", "10.0.0.1-10.0.0.2"),
            ("10.0.0.0", "10.0.0.2", "10.0.0.0-10.0.0.2"),
            ("0.0.0.0", "255.255.255.255", "0.0.0.0/0"),
            ("fd00::", "fd00::ffff", "fd00::/112"),
        ] {
            let [first, last] = [first, last].map(|it| it.parse::<IpAddr>().expect("an address"));
            assert_eq!(format_range((first, last)), expected);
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
