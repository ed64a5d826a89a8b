//! Allocates pod addresses round-robin, skipping those that are in use, reserved or recently
//! released.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ipnet::IpNet;
use viaduct_cni::protocol::{CniError, code};

use super::capacity::{
    addresses_in_cool_down, addresses_in_use, allocatable_count, exhaustion_message,
};
use super::lost::{lost_family, lost_prefixes};
use crate::orchestrator::StateSnapshot;

/// The pod address allocator. It tracks the addresses that are reserved for CNI ADD requests that
/// are still in progress.
#[derive(Clone, Default)]
pub(crate) struct IpamPool(Arc<Mutex<IpamState>>);

#[derive(Default)]
struct IpamState {
    reserved: HashSet<(usize, IpAddr)>,
    /// The offset of the most recently allocated address within each pod prefix, keyed by network
    /// index and prefix.
    last: BTreeMap<(usize, IpNet), u128>,
}

/// A guard that keeps addresses reserved until it is dropped.
pub(crate) struct IpReservation {
    pool: IpamPool,
    network: usize,
    pub(crate) addresses: Vec<IpAddr>,
}

impl Drop for IpReservation {
    fn drop(&mut self) {
        let mut pool = self.pool.lock();
        for &address in &self.addresses {
            pool.reserved.remove(&(self.network, address));
        }
    }
}

impl IpamPool {
    fn lock(&self) -> MutexGuard<'_, IpamState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves specific addresses. Fails if another ADD has already reserved one of them.
    pub(crate) fn reserve(
        &self,
        network: usize,
        addresses: &[IpAddr],
    ) -> Result<IpReservation, CniError> {
        let mut pool = self.lock();
        if let Some(taken) = (addresses.iter()).find(|it| pool.reserved.contains(&(network, **it)))
        {
            let text = format!("{taken} is being assigned to another container");
            return Err(CniError::new(code::TRY_AGAIN_LATER, text));
        }
        pool.reserved
            .extend(addresses.iter().map(|&address| (network, address)));
        Ok(IpReservation {
            pool: self.clone(),
            network,
            addresses: addresses.to_vec(),
        })
    }

    /// Reserves one free address for each IP family in which the node has a prefix. `now` is in
    /// seconds since boot.
    pub(crate) fn allocate(
        &self,
        network: usize,
        state: &StateSnapshot,
        now: u64,
    ) -> Result<IpReservation, CniError> {
        if let Some(why) = lost_family(state, network) {
            return Err(CniError::new(code::TRY_AGAIN_LATER, why));
        }
        let desired = &state.desired;
        let config = desired.config();
        let mut pool = self.lock();
        let mut taken = addresses_in_use(state, network);
        taken.extend(addresses_in_cool_down(desired, network, now));
        taken.extend(
            pool.reserved
                .iter()
                .filter(|(of, _)| *of == network)
                .map(|(_, it)| it),
        );
        let prefixes = &config.networks[network].pod_prefixes;
        let excluded = lost_prefixes(state, network);
        let mut addresses = Vec::new();
        for v4 in [true, false] {
            let mut all = prefixes
                .iter()
                .filter(|it| it.addr().is_ipv4() == v4)
                .peekable();
            if all.peek().is_none() {
                continue;
            }
            let found = all.find_map(|&prefix| {
                let last = pool.last.entry((network, prefix)).or_insert(0);
                next_free(prefix, last, &taken, &excluded)
            });
            addresses.push(found.ok_or_else(|| {
                CniError::new(
                    code::TRY_AGAIN_LATER,
                    exhaustion_message(state, network, v4),
                )
            })?);
        }
        pool.reserved
            .extend(addresses.iter().map(|&address| (network, address)));
        drop(pool);
        Ok(IpReservation {
            pool: self.clone(),
            network,
            addresses,
        })
    }
}

/// Returns the next free address in `prefix`. The search starts after the offset `last` within the
/// prefix, skips the `excluded` ranges, and wraps around at the end. `last` is set to the offset of
/// the returned address.
fn next_free(
    prefix: IpNet,
    last: &mut u128,
    taken: &HashSet<IpAddr>,
    excluded: &[IpNet],
) -> Option<IpAddr> {
    let usable = allocatable_count(prefix);
    // Each failed try passes a taken address or an excluded range.
    let tries = usable.min((taken.len() + excluded.len()) as u128 + 1);
    for _ in 0..tries {
        *last = if *last < 2 || *last > usable {
            2
        } else {
            *last + 1
        };
        let address = match prefix.network() {
            IpAddr::V4(base) => {
                let offset = u32::try_from(*last).ok()?;
                Ipv4Addr::from_bits(base.to_bits() + offset).into()
            }
            IpAddr::V6(base) => Ipv6Addr::from_bits(base.to_bits() + *last).into(),
        };
        if let Some(range) = excluded.iter().find(|it| it.contains(&address)) {
            *last = last.saturating_add(bits(range.broadcast()) - bits(address));
        } else if !taken.contains(&address) {
            return Some(address);
        }
    }
    None
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(it) => it.to_bits().into(),
        IpAddr::V6(it) => it.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(prefix: &str, taken: &[&str], count: usize) -> Vec<String> {
        let prefix = prefix.parse().expect("a prefix");
        let taken = taken.iter().map(|it| it.parse().expect("an address"));
        let mut taken: HashSet<IpAddr> = taken.collect();
        let mut last = 0;
        let next = || {
            let address = next_free(prefix, &mut last, &taken, &[])?;
            taken.insert(address);
            Some(address.to_string())
        };
        std::iter::from_fn(next).take(count).collect()
    }

    #[test]
    fn each_address_is_allocated_once() {
        assert_eq!(
            all("10.244.1.0/29", &["10.244.1.3"], 9),
            ["10.244.1.2", "10.244.1.4", "10.244.1.5", "10.244.1.6"]
        );
        assert_eq!(all("fd00::/126", &[], 9), ["fd00::2"]);
        assert_eq!(all("fd00::/64", &["fd00::2"], 2), ["fd00::3", "fd00::4"]);
        for none in ["10.244.1.0/32", "10.244.1.0/31", "10.244.1.0/30"] {
            assert_eq!(
                all(none, &[], 9).len(),
                usize::from(none.ends_with("30")),
                "{none}"
            );
        }
        assert_eq!(all("10.0.0.0/24", &[], 999).len(), 253);
    }

    #[test]
    fn only_the_lost_part_of_a_prefix_is_skipped() {
        let first = |prefix: &str, lost: &[&str]| {
            let lost: Vec<_> = lost
                .iter()
                .map(|it| it.parse().expect("a prefix"))
                .collect();
            let prefix = prefix.parse().expect("a prefix");
            next_free(prefix, &mut 0, &HashSet::new(), &lost).map(|it| it.to_string())
        };
        let halves = ["10.244.0.0/24", "10.244.1.0/24"];
        let free = first("10.244.0.0/22", &halves);
        assert_eq!(free.as_deref(), Some("10.244.2.0"));
        assert_eq!(first("10.244.0.0/23", &halves), None);
        let free = first("fd00::/48", &["fd00::/64"]);
        assert_eq!(free.as_deref(), Some("fd00:0:0:1::"));
    }

    #[test]
    fn released_addresses_are_reused_last() {
        let prefix = "10.244.1.0/24".parse().expect("a prefix");
        let (mut last, none) = (0, HashSet::new());
        let next = || next_free(prefix, &mut last, &none, &[]).expect("free");
        let given: HashSet<_> = std::iter::repeat_with(next).take(253).collect();
        assert_eq!(given.len(), 253);
    }
}
