//! MAC addresses, and the derivation of a VTEP's default MAC.

use std::fmt;
use std::str::FromStr;

/// An Ethernet (EUI-48) address, in transmission order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// Returns whether the address is unicast: not all zeros, and without the group bit (the lowest
    /// bit of the first octet, IEEE 802-2014 section 8.2.2).
    pub fn is_unicast(self) -> bool {
        self.0[0] & 1 == 0 && self.0 != [0; 6]
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, octet) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str(":")?;
            }
            write!(f, "{octet:02x}")?;
        }
        Ok(())
    }
}

/// The error for a string that is not six colon-separated pairs of hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a MAC address; write six pairs of hexadecimal digits, like 02:00:5e:10:00:01")]
pub struct ParseMacError;

impl FromStr for Mac {
    type Err = ParseMacError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut octets = [0; 6];
        let mut pairs = text.split(':');
        for octet in &mut octets {
            let pair = pairs.next().ok_or(ParseMacError)?;
            // `from_str_radix` alone would accept "+1".
            if pair.len() != 2 || !pair.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                return Err(ParseMacError);
            }
            *octet = u8::from_str_radix(pair, 16).map_err(|_| ParseMacError)?;
        }
        if pairs.next().is_some() {
            Err(ParseMacError)
        } else {
            Ok(Self(octets))
        }
    }
}

/// Derives a node's default VTEP MAC from the node name and the VNI. The MAC is therefore stable
/// across restarts, and other nodes can compute it. The algorithm is part of the wire protocol and
/// must never change:
///
/// 1. Compute 64-bit FNV-1a over the bytes of `node`, a zero byte, and `vni` as four big-endian
///    bytes.
/// 2. XOR the top 16 bits into the low 48 bits. These are the octets, most significant first.
/// 3. In the first octet, clear the group bit and set the locally administered bit.
///
/// The hash and the folding follow draft-eastlake-fnv, sections 2 and 3.
///
/// ```
/// assert_eq!(viaduct_config::derive_vtep_mac("demo-a", 1).to_string(), "9a:07:57:4c:7b:5e");
/// ```
pub fn derive_vtep_mac(node: &str, vni: u32) -> Mac {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;
    let vni = vni.to_be_bytes();
    let hash = node
        .bytes()
        .chain([0])
        .chain(vni)
        .fold(OFFSET_BASIS, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(PRIME)
        });
    let [_, _, mut octets @ ..] = (hash ^ (hash >> 48)).to_be_bytes();
    octets[0] = (octets[0] & !0b01) | 0b10;
    Mac(octets)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn rejects_malformed_macs() {
        for text in [
            "",
            "02",
            "02:00:00:00:00",
            "02:00:00:00:00:00:00",
            "+2:00:00:00:00:00",
            "02-00-00-00-00-00",
            "é2:00:00:00:00:00",
        ] {
            assert_eq!(text.parse::<Mac>(), Err(ParseMacError), "{text}");
        }
    }

    proptest! {
        #[test]
        fn display_and_parse_are_inverse(octets: [u8; 6]) {
            prop_assert_eq!(Mac(octets).to_string().parse(), Ok(Mac(octets)));
        }

        #[test]
        fn derived_is_local_unicast_and_depends_on_both(node in "[a-z0-9-]{1,63}", vni in 1u32..0xff_ffff) {
            let mac = derive_vtep_mac(&node, vni);
            prop_assert!(mac.is_unicast() && mac.0[0] & 0b10 != 0);
            prop_assert_ne!(mac, derive_vtep_mac(&node, vni + 1));
            prop_assert_ne!(mac, derive_vtep_mac(&format!("{node}0"), vni));
        }
    }
}
