//! Keeps a node that changes its VTEP MAC or WireGuard key from taking another node's.
//!
//! A record does not show the age of a MAC, so peers without a witness leave a shared MAC to the older
//! node. The node itself knows that its MAC is new, from the file `NODE.macs`. It announces a
//! placeholder until it has the cluster's records and none of them has that MAC. The placeholder
//! frees the previous MAC, so two nodes can swap theirs.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use viaduct_config::WIREGUARD_KEY_VNI;
use viaduct_encap::MacAddr;
use viaduct_gossip::{GossipNodes, NameHash, NetworkPart, NodeRecord};
use viaduct_mounts::state_files;

use super::wireguard_key;

/// The file's first line. Each further line has a VNI, and its MACs for IPv4 and IPv6.
const HEADER: &str = "viaduct macs 1\n";

/// Returns the records of the other nodes, or `None` while node `me` is still waiting for them.
pub(super) fn peer_records<'a>(nodes: &'a GossipNodes, me: &str) -> Option<Vec<&'a NodeRecord>> {
    let has_joined = !nodes.get(me)?.is_joining;
    let others = nodes.iter().filter(|(name, _)| *name != me);
    has_joined.then(|| others.map(|(_, it)| &*it.record).collect())
}

/// Returns whether `record` has a placeholder instead of a MAC.
pub(super) fn has_placeholder(record: &NodeRecord) -> bool {
    let mut macs = record.networks().iter().flat_map(|it| [it.mac, it.mac6]);
    let placeholder = placeholder(&record.name);
    macs.any(|it| it == placeholder)
}

/// Returns a locally administered MAC that is unique to a node.
fn placeholder(node: &str) -> [u8; 6] {
    let mut mac = [0x06; 6];
    mac[1..].copy_from_slice(&NameHash::of(node).0.to_be_bytes()[..5]);
    mac
}

/// Replaces each new MAC in `networks` that one of the `peers` may have, and persists the result.
pub(super) fn hold_back(
    directory: &Path,
    me: &str,
    networks: &mut [NetworkPart],
    peers: Option<&[&NodeRecord]>,
) {
    let path = directory.join(format!("{me}.macs"));
    let before = fs::read_to_string(&path).unwrap_or_default();
    let lines = before.strip_prefix(HEADER).unwrap_or_default();
    let mut after = HEADER.to_owned();
    for network in networks {
        let vni = network.vni;
        let start = format!("{vni} ");
        let line = lines.lines().find_map(|it| it.strip_prefix(&start));
        let announced = line.into_iter().flat_map(|it| it.split(' '));
        let macs = [&mut network.mac, &mut network.mac6].into_iter();
        for (family, (mac, last)) in macs.zip(announced).enumerate() {
            let has_mac = |it: &NetworkPart| it.vni == vni && [it.mac, it.mac6][family] == *mac;
            let is_taken =
                |all: &[&NodeRecord]| all.iter().flat_map(|it| it.networks()).any(has_mac);
            if MacAddr(*mac).to_string() != last && peers.is_none_or(is_taken) {
                *mac = placeholder(me);
            }
        }
        if vni == WIREGUARD_KEY_VNI && network.mac == placeholder(me) {
            wireguard_key::withhold(network);
        }
        let _ = writeln!(
            after,
            "{vni} {} {}",
            MacAddr(network.mac),
            MacAddr(network.mac6)
        );
    }
    if after != before
        && let Err(error) = state_files::store(&path, after.as_bytes(), 0o600)
    {
        tracing::warn!("cannot write {}: {error}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_and_written() {
        let fixture = include_str!("../../../../tests/compat/version-1.macs");
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("a.macs");
        let [first, second, changed] = [1, 2, 3].map(|n| [2, 0, 0, 0, 0, n]);
        let announce = |mac6, peers: Option<&[&NodeRecord]>| {
            let mut networks = [NetworkPart {
                vni: 1,
                port: 8472,
                mac: first,
                mac6,
                prefixes: Vec::new(),
                moved: Vec::new(),
                delegated: Vec::new(),
            }];
            hold_back(directory.path(), "a", &mut networks, peers);
            [networks[0].mac, networks[0].mac6]
        };
        assert_eq!(announce(second, None), [first, second]);
        assert_eq!(fs::read_to_string(file).expect("written"), fixture);
        assert_eq!(announce(second, None), [first, second]);
        assert_eq!(announce(changed, None), [first, placeholder("a")]);
        assert_eq!(announce(changed, Some(&[])), [first, changed]);
        assert_eq!(announce(changed, None), [first, changed]);
    }
}
