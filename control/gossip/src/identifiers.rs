//! Encodes a node's VTEP MACs and WireGuard key as claims, so that the disputes and ballots on
//! prefixes decide about these identifiers too. See "Disputes" in docs/internals/gossip-protocol.md.
//!
//! Such a claim is in no record. Its prefix is the identifier as a /128, and its VNI has a bit set
//! that no real VNI has. Its timestamp is that of the node's oldest prefix claim.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;

use crate::node::ClaimAges;
use crate::record::{MAX_SECONDS, NameHash, NetworkPart, NodeRecord};

/// Identifies the claim to a prefix or an identifier, by VNI and prefix.
pub(super) type ClaimKey = (u32, IpNet);

const IDENTIFIER_BIT: u32 = 1 << 24;
/// The dummy network whose delegation has the WireGuard key as its name.
const WIREGUARD_KEY_VNI: u32 = 0xff_fffe;

/// Returns the key under which [`ClaimAges`] has the age of a VTEP MAC in network `vni`.
pub fn mac_claim_key(vni: u32, mac: [u8; 6]) -> ClaimKey {
    claim_key(vni, mac_number(mac))
}

/// Returns the time from which a node counts as having its WireGuard key.
pub fn wireguard_key_age(ages: &ClaimAges) -> Option<u64> {
    let keys = ages
        .iter()
        .filter(|(it, _)| it.0 == WIREGUARD_KEY_VNI | IDENTIFIER_BIT);
    keys.map(|(_, age)| *age).max()
}

fn claim_key(vni: u32, identifier: u64) -> ClaimKey {
    let address = IpAddr::from(Ipv6Addr::from(u128::from(identifier)));
    (vni | IDENTIFIER_BIT, address.into())
}

fn mac_number(mac: [u8; 6]) -> u64 {
    mac.iter().fold(0, |all, it| (all << 8) | u64::from(*it))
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
            let key = claim_key(network.vni, identifier);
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
    [network.mac, network.mac6].map(mac_number)
}
