//! A node's WireGuard public key in its gossip record.
//!
//! The key is the name in the only delegation of a placeholder network, in lower-case Base32. Nodes
//! ignore networks that they do not have, so every release accepts and relays such a record.

use data_encoding::BASE32_NOPAD;
use ipnet::IpNet;
use viaduct_config::WIREGUARD_KEY_VNI;
use viaduct_gossip::{Delegation, NetworkPart};
use viaduct_wireguard::PublicKey;

pub(crate) fn encode(key: PublicKey) -> NetworkPart {
    NetworkPart {
        vni: WIREGUARD_KEY_VNI,
        port: 0,
        mac: [0; 6],
        mac6: [0; 6],
        prefixes: Vec::new(),
        moved: Vec::new(),
        delegated: vec![Delegation {
            prefix: IpNet::default(),
            to: BASE32_NOPAD.encode(&key.0).to_ascii_lowercase(),
        }],
    }
}

/// Finds the key among the networks of a node's record.
pub(crate) fn decode(networks: &[NetworkPart]) -> Option<PublicKey> {
    let network = networks.iter().find(|it| it.vni == WIREGUARD_KEY_VNI)?;
    let text = network.delegated.first()?.to.to_ascii_uppercase();
    let bytes = BASE32_NOPAD.decode(text.as_bytes()).ok()?;
    bytes.try_into().ok().map(PublicKey)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_is_a_valid_node_name_in_a_fixed_format() {
        let key = PublicKey(std::array::from_fn(|at| {
            u8::try_from(at * 8).expect("small")
        }));
        let network = encode(key);
        // Other releases read this format.
        let name = "aaebagbafaydqqcikbmga2dqpcaireeyuculbogazdinryhi6d4a";
        assert_eq!((network.vni, &*network.delegated[0].to), (16_777_214, name));
        assert!(viaduct_gossip::is_valid_node_name(name));
        assert_eq!(decode(&[network]), Some(key));
    }
}
