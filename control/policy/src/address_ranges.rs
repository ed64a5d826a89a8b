//! The union of `ipBlock` peers as sorted address ranges. A block with `n` exceptions needs at most
//! `n + 1` ranges, but up to 128 times as many prefixes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// The first and the last address of a range. Both have the same family.
pub(crate) type AddressRange = (IpAddr, IpAddr);

/// A set of addresses, as sorted ranges that neither overlap nor touch. IPv4 sorts first.
#[derive(Clone, Debug, Default)]
pub(crate) struct AddressRanges(Vec<AddressRange>);

impl AddressRanges {
    /// Returns the union of `blocks`, each of which is a CIDR and its exceptions.
    pub(crate) fn new<'a>(blocks: impl Iterator<Item = (IpNet, &'a [IpNet])>) -> Self {
        let mut all = Vec::new();
        for (prefix, except) in blocks {
            subtract(prefix, except, &mut all);
        }
        all.sort_unstable();
        let mut merged = Vec::<AddressRange>::new();
        for (first, last) in all {
            match merged.last_mut() {
                Some((_, end)) if first <= *end || Some(first) == next(*end) => {
                    *end = last.max(*end);
                }
                _ => merged.push((first, last)),
            }
        }
        Self(merged)
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        let index = self.0.partition_point(|(_, last)| *last < address);
        self.0.get(index).is_some_and(|it| it.0 <= address)
    }

    pub(crate) fn ranges(&self) -> &[AddressRange] {
        &self.0
    }
}

/// Appends the ranges that cover `prefix` minus `except` to `ranges`.
fn subtract(prefix: IpNet, except: &[IpNet], ranges: &mut Vec<AddressRange>) {
    if except.iter().any(|it| it.contains(&prefix)) {
        return;
    }
    let inside = except.iter().filter(|it| prefix.contains(*it));
    let mut holes: Vec<_> = inside.map(|it| (it.network(), it.broadcast())).collect();
    holes.sort_unstable();
    let mut first = prefix.network();
    for (hole_first, hole_last) in holes {
        let before = previous(hole_first).filter(|it| first <= *it);
        ranges.extend(before.map(|last| (first, last)));
        let Some(after) = next(hole_last) else {
            return;
        };
        first = first.max(after);
    }
    if first <= prefix.broadcast() {
        ranges.push((first, prefix.broadcast()));
    }
}

/// Returns the address after `address`, or `None` if `address` is the last address of its IP
/// family.
fn next(address: IpAddr) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(it) => Ipv4Addr::from_bits(it.to_bits().checked_add(1)?).into(),
        IpAddr::V6(it) => Ipv6Addr::from_bits(it.to_bits().checked_add(1)?).into(),
    })
}

/// Returns the address before `address`, or `None` if `address` is the first address of its IP
/// family.
fn previous(address: IpAddr) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(it) => Ipv4Addr::from_bits(it.to_bits().checked_sub(1)?).into(),
        IpAddr::V6(it) => Ipv6Addr::from_bits(it.to_bits().checked_sub(1)?).into(),
    })
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Checks that the ranges built from random `ipBlock`s contain exactly the addresses that those
    /// blocks match. The test uses the lowest and the highest addresses of IPv4 and IPv6.
    #[test]
    fn ranges_hold_exactly_the_addresses_of_the_blocks() {
        let addresses = (0..16_u8).flat_map(|n| -> [IpAddr; 4] {
            [
                Ipv4Addr::from_bits(n.into()).into(),
                Ipv4Addr::from_bits(!u32::from(n)).into(),
                Ipv6Addr::from_bits(n.into()).into(),
                Ipv6Addr::from_bits(!u128::from(n)).into(),
            ]
        });
        let addresses: Vec<IpAddr> = addresses.collect();
        let mut rng = StdRng::seed_from_u64(1);
        let mut prefix = |host_bits: u8| {
            let address = addresses[rng.random_range(0..addresses.len())];
            let length = IpNet::from(address).prefix_len() - rng.random_range(0..=host_bits);
            IpNet::new(address, length).expect("a length").trunc()
        };
        for _ in 0..500 {
            let mut block = || (prefix(5), [(); 12].map(|()| prefix(2)));
            let blocks = [(); 6].map(|()| block());
            let union = AddressRanges::new(blocks.iter().map(|it| (it.0, &it.1[..])));
            for address in &addresses {
                let expected = blocks.iter().any(|(prefix, except)| {
                    prefix.contains(address) && !except.iter().any(|it| it.contains(address))
                });
                assert_eq!(union.contains(*address), expected, "{address} {blocks:?}");
            }
            for pair in union.ranges().windows(2) {
                assert!(pair[0].1 < pair[1].0 && next(pair[0].1) != Some(pair[1].0));
            }
        }
    }
}
