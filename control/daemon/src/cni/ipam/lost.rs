//! Keeps containers out of the prefixes that the other nodes do not route to this node.

use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_reconciler::sources::LostPrefix;

use crate::orchestrator::StateSnapshot;

/// Returns the reason why no container may get `address`, if it lies in a lost prefix.
pub(crate) fn lost_address(
    state: &StateSnapshot,
    network: usize,
    address: IpAddr,
) -> Option<String> {
    lost_whole(state, network, address.into())
}

/// Returns the lost prefixes of a network.
pub(crate) fn lost_prefixes(state: &StateSnapshot, network: usize) -> Vec<IpNet> {
    let lost = state.merged.wanted.lost.iter();
    let lost = lost.filter(|it| it.network == network);
    lost.map(|it| it.prefix).collect()
}

/// Returns the reason why no container may get any address in `range`.
fn lost_whole(state: &StateSnapshot, network: usize, range: IpNet) -> Option<String> {
    let mut lost = state.merged.wanted.lost.iter();
    let LostPrefix { prefix, why, .. } =
        lost.find(|it| it.network == network && it.prefix.contains(&range))?;
    Some(format!(
        "this node assigns no addresses from {prefix}: {why}"
    ))
}

/// Returns the reason why a network has no usable prefix in one of its IP families.
pub(crate) fn lost_family(state: &StateSnapshot, network: usize) -> Option<String> {
    let prefixes = &state.desired.config().networks[network].pod_prefixes;
    [true, false].into_iter().find_map(|v4| {
        let family = prefixes.iter().filter(|it| it.addr().is_ipv4() == v4);
        let reasons = family.map(|it| lost_whole(state, network, *it));
        reasons.collect::<Option<Vec<_>>>()?.pop()
    })
}
