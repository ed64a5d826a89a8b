//! `ClientIP` session affinity. A dynamic map in the kernel remembers a mark for each client, and
//! the mark identifies the client's backend.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use viaduct_nftables::Field::{self, AddressHash, Dport, L4Proto, Mark};
use viaduct_nftables::{Family, Name, Set};

/// The capacity of the client map of each IP family.
const MAX_CLIENTS: u32 = 65_536;
/// The bit that is set in every affinity mark, so that none is 0, which means unmarked.
const MARK_BIT: u32 = 1 << 31;

/// The seed and the size in bits of the hash of a client's and a frontend's addresses.
const HASH_SEED: u32 = 0x7664_7578;
const HASH_BITS: u32 = 30;

/// Returns the name of the map that holds the session affinity of an IP family's clients.
pub fn client_map_name(family: Family) -> Name {
    format!("sticky{}", family.suffix()).into()
}

/// Declares the map from a [`client_key`] to the mark of the client's backend. All Services of an
/// IP family share it, so its entries survive a Service's move to another load-balancing chain.
pub(super) fn client_map() -> Set {
    Set::map([Field::INDEX, L4Proto, Dport], [Mark]).dynamic(MAX_CLIENTS)
}

/// Returns the fields that identify a client of a frontend.
///
/// The addresses are hashed into one register, because `nft` 1.0 fails on rules that add to a map
/// with a longer key. Two clients whose hashes collide share a backend, which is harmless.
pub(super) const fn client_key(family: Family) -> [Field; 3] {
    let addresses = AddressHash {
        family,
        modulus: 1 << HASH_BITS,
        seed: HASH_SEED,
    };
    [addresses, L4Proto, Dport]
}

/// Returns the bytes with which a client's keys for a frontend address start in that map. They come
/// from the kernel's `jhash`, which is Bob Jenkins' lookup3.
pub fn client_hash(client: IpAddr, frontend: IpAddr) -> [u8; 4] {
    let octets = |address| match address {
        IpAddr::V4(it) => it.octets().to_vec(),
        IpAddr::V6(it) => it.octets().to_vec(),
    };
    let bytes = [octets(client), octets(frontend)].concat();
    let length = if client.is_ipv4() { 8 } else { 32 };
    let mut state = [0xdead_beef_u32.wrapping_add(HASH_SEED + length); 3];
    for block in bytes.chunks(12) {
        for (sum, word) in state.iter_mut().zip(block.chunks(4)) {
            *sum = sum.wrapping_add(word.try_into().map_or(0, u32::from_le_bytes));
        }
        // Only the last block is shorter.
        if block.len() == 12 {
            for bits in [4, 6, 8, 16, 19, 4] {
                let [a, b, c] = state;
                state = [
                    b,
                    c.wrapping_add(b),
                    a.wrapping_sub(c) ^ c.rotate_left(bits),
                ];
            }
        }
    }
    for bits in [14, 11, 25, 16, 4, 14, 24] {
        let [a, b, c] = state;
        state = [b, (c ^ b).wrapping_sub(b.rotate_left(bits)), a];
    }
    (state[1] >> (u32::BITS - HASH_BITS)).to_ne_bytes()
}

/// Assigns each backend a unique session affinity mark.
///
/// A mark is a hash of the backend, so it survives changes to the other backends, unless their
/// hashes collide. Collisions are resolved here, because a duplicate key would fail the whole
/// nftables transaction.
pub(super) fn assign_marks(backends: &[SocketAddr]) -> HashMap<SocketAddr, u32> {
    let mut taken = HashSet::new();
    // Sort first, so that the result does not depend on the input order.
    let marks = BTreeSet::from_iter(backends).into_iter().map(|backend| {
        let mut mark = preferred_mark(*backend);
        while !taken.insert(mark) {
            mark = mark.wrapping_add(1) | MARK_BIT;
        }
        (*backend, mark)
    });
    marks.collect()
}

/// Returns the mark that a backend gets unless it collides with the mark of another backend.
///
/// The kernel keeps clients' marks across upgrades, so this function must never change. With a CRC,
/// backends on the same port cannot collide if their IPs differ only in the last 29 bits.
fn preferred_mark(backend: SocketAddr) -> u32 {
    let crc = match backend.ip() {
        IpAddr::V4(ip) => crc32c::crc32c(&ip.octets()),
        IpAddr::V6(ip) => crc32c::crc32c(&ip.octets()),
    };
    crc32c::crc32c_append(crc, &backend.port().to_be_bytes()) | MARK_BIT
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backend(text: &str) -> SocketAddr {
        text.parse().expect("an address and a port")
    }

    #[test]
    fn marks_are_the_same_in_every_release() {
        assert_eq!(preferred_mark(backend("10.244.1.2:8080")), 0x99a2_ee4e);
        assert_eq!(preferred_mark(backend("[fd00::2]:8080")), 0xe2f7_d638);
    }

    #[test]
    fn sequential_ips_do_not_collide() {
        let hosts = (0..4_096_u16).map(u16::to_be_bytes);
        let backends = hosts.map(|[c, d]| SocketAddr::from(([10, 244, c, d], 8080)));
        let marks: HashSet<u32> = backends.map(preferred_mark).collect();
        assert_eq!(marks.len(), 4_096);
    }

    #[test]
    fn colliding_backends_get_distinct_affinity_marks() {
        // The hashes of the first two collide.
        let backends = ["10.244.1.5:8080", "10.244.127.211:3910", "10.244.1.8:80"].map(backend);
        assert_eq!(preferred_mark(backends[0]), preferred_mark(backends[1]));
        let marks: HashSet<u32> = assign_marks(&backends).into_values().collect();
        assert_eq!(marks.len(), 3);
    }
}
