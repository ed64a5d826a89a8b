//! Counts the used and free pod addresses of this node.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;

use crate::kubernetes::cluster::pod_addresses;
use crate::orchestrator::{StateSnapshot, since_boot};
use crate::state::desired::DesiredState;

/// The address usage of one of this node's pod prefixes.
#[derive(Debug)]
pub(crate) struct PrefixUsage {
    /// The pod prefix.
    pub(crate) prefix: IpNet,
    /// The number of allocatable addresses in the prefix.
    pub(crate) addresses: u64,
    /// The number of addresses that can be allocated right away.
    pub(crate) free: u64,
    /// The number of addresses that were released too recently to be allocated again.
    pub(crate) cooling_down: usize,
}

/// Returns the address usage of each pod prefix of a network.
pub(crate) fn prefix_usage(state: &StateSnapshot, network: usize) -> Vec<PrefixUsage> {
    let taken = addresses_in_use(state, network);
    let cooling = addresses_in_cool_down(&state.desired, network, since_boot());
    let config = state.desired.config();
    let prefixes = config.networks[network].pod_prefixes.iter();
    let space = |&prefix: &IpNet| {
        let cooling_down = cooling
            .iter()
            .filter(|it| is_allocatable(prefix, **it))
            .count();
        let taken = taken
            .difference(&cooling)
            .filter(|it| is_allocatable(prefix, **it));
        let gone = (taken.count() + cooling_down) as u128;
        let count = |of: u128| u64::try_from(of).unwrap_or(u64::MAX);
        PrefixUsage {
            prefix,
            addresses: count(allocatable_count(prefix)),
            free: count(allocatable_count(prefix).saturating_sub(gone)),
            cooling_down,
        }
    };
    prefixes.map(space).collect()
}

/// Returns an error message if the node is at its pod limit or the network has no free address in
/// some IP family.
pub(crate) fn capacity_error(state: &StateSnapshot, network: usize) -> Option<String> {
    let config = state.desired.config();
    let max_pods = config.workers.max_pods;
    if config.pods.len() >= max_pods {
        return Some(format!(
            "this node has {max_pods} pods, as many as `workers.max_pods` allows"
        ));
    }
    let spaces = prefix_usage(state, network);
    let is_full = |v4: bool| {
        let mut family = spaces.iter().filter(|it| it.prefix.addr().is_ipv4() == v4);
        family.next().is_some_and(|first| first.free == 0) && family.all(|it| it.free == 0)
    };
    let family = [true, false].into_iter().find(|&v4| is_full(v4))?;
    Some(exhaustion_message(state, network, family))
}

/// Formats the error message for an IP family that has no free address.
pub(crate) fn exhaustion_message(state: &StateSnapshot, network: usize, v4: bool) -> String {
    let mut spaces = prefix_usage(state, network);
    spaces.retain(|it| it.prefix.addr().is_ipv4() == v4);
    let prefixes: Vec<_> = spaces.iter().map(|it| it.prefix.to_string()).collect();
    let addresses: u64 = spaces.iter().map(|it| it.addresses).sum();
    let cooling: usize = spaces.iter().map(|it| it.cooling_down).sum();
    format!(
        "all {addresses} pod addresses in this node's {} are taken, {cooling} of them by \
         containers that exited less than {} seconds ago",
        prefixes.join(", "),
        state.desired.config().containers.cool_down.as_secs()
    )
}

/// The number of a delegation's addresses that the allocator skips. An ADD that gets a later one is
/// refused, and the runtime's next attempt gets the following address.
const MAX_SKIPPED: usize = 4096;

/// Returns the pod addresses in use in a network, including those of pods that have moved to other
/// nodes.
pub(crate) fn addresses_in_use(state: &StateSnapshot, network: usize) -> HashSet<IpAddr> {
    let config = state.desired.config();
    let pods = config.pods.iter().filter(|pod| pod.network == network);
    let mut taken: HashSet<_> = pods.flat_map(|pod| &pod.addresses).copied().collect();
    // A container that the configuration rejects still has its addresses.
    let name = &config.networks[network].name;
    for (pod, container) in state.desired.containers() {
        if pod.network.as_ref().is_none_or(|it| it == name) {
            taken.extend(container.attached.addresses.iter().map(|(it, _)| *it));
        }
    }
    let moved = config.delegations.iter().filter(|it| it.network == network);
    for prefix in moved.map(|it| it.prefix) {
        taken.extend([prefix.network(), prefix.broadcast()]);
        taken.extend(prefix.hosts().take(MAX_SKIPPED));
    }
    // The node may still run pods that another CNI plugin connected.
    if network == 0 {
        taken.extend(pod_addresses(&state.pods));
    }
    taken
}

/// Returns the pod addresses that cannot be allocated again yet, because the configured `cool_down`
/// period has not elapsed since they were released. `now` is in seconds since boot.
pub(crate) fn addresses_in_cool_down(
    desired: &DesiredState,
    network: usize,
    now: u64,
) -> HashSet<IpAddr> {
    let config = desired.config();
    let name = &config.networks[network].name;
    let cool_down: Duration = config.containers.cool_down;
    let released = desired.released().iter();
    let cooling = released.filter(|it| it.network == *name && now < it.at + cool_down.as_secs());
    cooling.map(|it| it.address).collect()
}

/// Returns the number of allocatable addresses in a prefix. The first two addresses are reserved
/// for the node's overlay address and the pod gateway. The last one is IPv4's broadcast address,
/// and the node may SNAT granted sources to it.
pub(crate) fn allocatable_count(prefix: IpNet) -> u128 {
    let bits = u32::from(prefix.max_prefix_len() - prefix.prefix_len());
    let size = 1_u128.checked_shl(bits).unwrap_or(u128::MAX);
    size.saturating_sub(3)
}

/// Checks whether `address` is in `prefix` and is not one of its reserved addresses.
pub(crate) fn is_allocatable(prefix: IpNet, address: IpAddr) -> bool {
    let (first, it): (u128, u128) = match (prefix.network(), address) {
        (IpAddr::V4(first), IpAddr::V4(it)) => (first.to_bits().into(), it.to_bits().into()),
        (IpAddr::V6(first), IpAddr::V6(it)) => (first.to_bits(), it.to_bits()),
        _ => return false,
    };
    let offset = it.wrapping_sub(first);
    offset >= 2 && offset - 2 < allocatable_count(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_addresses_are_not_allocatable() {
        for (prefix, usable) in [("10.244.1.0/29", 2..=6_u8), ("fd00::/125", 2..=6)] {
            let prefix: IpNet = prefix.parse().expect("a prefix");
            let given = prefix.hosts().filter(|it| is_allocatable(prefix, *it));
            let last = |it: IpAddr| match it {
                IpAddr::V4(it) => it.octets()[3],
                IpAddr::V6(it) => it.octets()[15],
            };
            assert!(given.map(last).eq(usable), "{prefix}");
            for outside in ["10.244.0.255", "10.244.1.8", "fd00::8"] {
                assert!(!is_allocatable(
                    prefix,
                    outside.parse().expect("an address")
                ));
            }
        }
    }
}
