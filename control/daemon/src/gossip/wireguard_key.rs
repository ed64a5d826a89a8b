//! A node's WireGuard public key in its gossip record.
//!
//! The key is the name in the only delegation of a placeholder network, in lower-case Base32. Nodes
//! ignore networks that they do not have, so every release accepts and relays such a record.
//!
//! The network's MAC is the start of the key, so that a copied key is [held back](super::new_macs)
//! like a copied MAC.
//!
//! Each moved IPv6 address of that network is the text of a range of hostPorts, padded with spaces.

use std::net::IpAddr;

use data_encoding::BASE32_NOPAD;
use ipnet::IpNet;
use viaduct_config::WIREGUARD_KEY_VNI;
use viaduct_gossip::{Delegation, NetworkPart};
use viaduct_wireguard::PublicKey;

use crate::advertisement::Advertisement;

pub(crate) fn encode(Advertisement { key, host_ports }: Advertisement) -> NetworkPart {
    let ranges = host_ports.into_iter().filter_map(|text| {
        let bytes = <[u8; 16]>::try_from(format!("{text:16}").as_bytes()).ok()?;
        Some(IpNet::from(IpAddr::from(bytes)))
    });
    let mut mac = [0x02; 6];
    mac[1..].copy_from_slice(&key.0[..5]);
    NetworkPart {
        vni: WIREGUARD_KEY_VNI,
        port: 0,
        mac,
        mac6: [0; 6],
        prefixes: Vec::new(),
        moved: ranges.collect(),
        delegated: vec![delegation(key)],
    }
}

fn delegation(key: PublicKey) -> Delegation {
    Delegation {
        prefix: IpNet::default(),
        to: BASE32_NOPAD.encode(&key.0).to_ascii_lowercase(),
    }
}

/// Replaces the key in `network` with one that repeats its MAC, and whose private key is unknown.
/// Without a key, peers might send plaintext.
pub(super) fn withhold(network: &mut NetworkPart) {
    let key = PublicKey(std::array::from_fn(|at| network.mac[at % 6]));
    network.delegated = vec![delegation(key)];
}

/// Finds the key among the networks of a node's record.
pub(crate) fn decode(networks: &[NetworkPart]) -> Option<PublicKey> {
    let network = networks.iter().find(|it| it.vni == WIREGUARD_KEY_VNI)?;
    let text = network.delegated.first()?.to.to_ascii_uppercase();
    let bytes = BASE32_NOPAD.decode(text.as_bytes()).ok()?;
    bytes.try_into().ok().map(PublicKey)
}

/// Finds the ranges of hostPorts among the networks of a node's record.
pub(crate) fn host_ports(networks: &[NetworkPart]) -> Vec<String> {
    let networks = networks.iter().filter(|it| it.vni == WIREGUARD_KEY_VNI);
    let ranges = networks
        .flat_map(|it| &it.moved)
        .filter_map(|it| match it.addr() {
            IpAddr::V6(it) => String::from_utf8(it.octets().trim_ascii_end().to_vec()).ok(),
            IpAddr::V4(_) => None,
        });
    ranges.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_is_a_valid_node_name_in_a_fixed_format() {
        let key = PublicKey(std::array::from_fn(|at| {
            u8::try_from(at * 8).expect("small")
        }));
        let fixture = include_str!("../../../../tests/compat/version-1.host-ports").lines();
        let (ranges, addresses): (Vec<_>, Vec<_>) = fixture
            .map(|it| it.split_once(' ').expect("two columns"))
            .unzip();
        let network = encode(Advertisement {
            key,
            host_ports: ranges.iter().copied().map(str::to_owned).collect(),
        });
        // Other releases read this format.
        let name = "aaebagbafaydqqcikbmga2dqpcaireeyuculbogazdinryhi6d4a";
        assert_eq!((network.vni, &*network.delegated[0].to), (16_777_214, name));
        assert!(viaduct_gossip::is_valid_node_name(name));
        let moved: Vec<_> = network.moved.iter().map(ToString::to_string).collect();
        assert_eq!(moved, addresses);
        assert_eq!(host_ports(std::slice::from_ref(&network)), ranges);
        assert_eq!(decode(&[network]), Some(key));
    }
}
