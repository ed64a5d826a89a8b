//! Encodes a node's VTEP MACs and WireGuard key as claims, so that the disputes and ballots on
//! prefixes decide about these identifiers too. See "Disputes" in docs/internals/gossip-protocol.md.
//!
//! Such a claim is in no record. Its prefix is the identifier as a /128, and its VNI has a bit set
//! that no real VNI has. Its timestamp is that of the node's oldest prefix claim.

use std::net::{IpAddr, Ipv6Addr};

use crate::claims::ClaimKey;
use crate::node::ClaimAges;
use crate::record::{MAX_SECONDS, NameHash, NetworkPart, NodeRecord};

const IDENTIFIER_BIT: u32 = 1 << 24;
/// The dummy network whose delegation has the WireGuard key as its name.
const WIREGUARD_KEY_VNI: u32 = 0xff_fffe;

/// Returns the time from which a node counts as having its VTEP MACs in network `vni`, or the
/// WireGuard key in that dummy network. Of two nodes with one identifier, the earlier keeps it.
pub fn identifier_age(ages: &ClaimAges, vni: u32) -> Option<u64> {
    let of_network = ages.iter().filter(|(it, _)| it.0 == vni | IDENTIFIER_BIT);
    of_network.map(|(_, age)| *age).max()
}

pub(super) const fn is_identifier((vni, _): ClaimKey) -> bool {
    vni & IDENTIFIER_BIT != 0
}

/// Returns the claims to the prefixes and identifiers in `record`, with their timestamps.
pub(super) fn all_claims(record: &NodeRecord) -> Vec<(ClaimKey, u64)> {
    let mut all = Vec::new();
    for network in record.networks() {
        let prefixes = network.prefixes.iter();
        all.extend(prefixes.map(|it| ((network.vni, it.prefix), it.since)));
    }
    let oldest = all.iter().map(|(_, since)| *since).min();
    for network in record.networks() {
        for identifier in identifiers(network).into_iter().filter(|it| *it != 0) {
            let address = IpAddr::from(Ipv6Addr::from(u128::from(identifier)));
            let key = (network.vni | IDENTIFIER_BIT, address.into());
            all.push((key, oldest.unwrap_or(MAX_SECONDS)));
        }
    }
    all
}

/// Returns the MACs of `network`, or the hash of its key. Zero stands for none.
fn identifiers(network: &NetworkPart) -> [u64; 2] {
    if network.vni == WIREGUARD_KEY_VNI {
        let key = network.delegated.first();
        return [key.map_or(0, |it| NameHash::of(&it.to).0), 0];
    }
    [network.mac, network.mac6].map(|mac| mac.iter().fold(0, |all, it| all << 8 | u64::from(*it)))
}
