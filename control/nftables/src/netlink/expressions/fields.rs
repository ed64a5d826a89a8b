//! Loads the fields of a packet into registers, after matching the headers that contain them.

use super::{
    CT_MARK, META_MARK, META_PKTTYPE, META_PRIORITY, Register, RuleEncoder, ct_attributes,
};
use crate::model::{Direction, Expr, Family, Field, Operator, Value};

// `enum nft_payload_bases`.
const LINK_HEADER: u32 = 0;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
/// `NFT_META_IIFTYPE`.
const META_IIFTYPE: u32 = 8;
/// `ARPHRD_ETHER`.
const ETHERNET: u16 = 1;

impl RuleEncoder {
    /// Matches the IP family or the transport protocol, unless an earlier match has done so.
    pub(super) fn require(&mut self, field: Field, value: Value) {
        let established = match field {
            Field::IpFamily => &mut self.family,
            _ => &mut self.protocol,
        };
        if established.replace(value) != Some(value) {
            self.load(field, Register::FIRST);
            self.compare_register(Operator::Equal, value.first());
        }
    }

    /// Matches the headers that `expr` reads. These checks use the first register, so they must all
    /// precede the loads.
    pub(super) fn require_headers(&mut self, expr: &Expr) {
        let field = match expr {
            Expr::Value(_) => return,
            Expr::Concat(parts) => return parts.iter().for_each(|it| self.require_headers(it)),
            Expr::Map(key, _) => return self.require_headers(key),
            Expr::Field(it) | Expr::And(it, _) | Expr::Or(it, _) | Expr::InlineMap(it, _) => *it,
        };
        let (family, protocol) = match field {
            Field::Saddr(family) | Field::Daddr(family) | Field::AddressHash { family, .. } => {
                (Some(family), None)
            }
            Field::NextHeader | Field::HopLimit => (Some(Family::V6), None),
            Field::UdpDport => (None, Some(Value::UDP)),
            Field::TcpFlags | Field::SequenceHash { .. } => (None, Some(Value::TCP)),
            Field::IcmpType | Field::IcmpCode => (Some(Family::V4), Some(Value::ICMP)),
            Field::Icmpv6Type => (Some(Family::V6), Some(Value::ICMPV6)),
            Field::SourceMac | Field::DestinationMac if !self.is_ethernet => {
                self.is_ethernet = true;
                self.load_meta(META_IIFTYPE, Register::FIRST);
                return self.compare_register(Operator::Equal, &ETHERNET.to_ne_bytes());
            }
            // The kernel itself checks the family of a conntrack tuple.
            _ => (None, None),
        };
        if let Some(family) = family {
            self.require(Field::IpFamily, family.into());
        }
        if let Some(protocol) = protocol {
            self.require(Field::L4Proto, protocol);
        }
    }

    pub(super) fn load(&mut self, field: Field, to: Register) {
        let size = field.data_type().size();
        let by_family = |family, v4, v6| if family == Family::V4 { v4 } else { v6 };
        let (base, offset) = match field {
            Field::DestinationMac => (LINK_HEADER, 0),
            Field::SourceMac => (LINK_HEADER, 6),
            Field::Saddr(family) => (NETWORK_HEADER, by_family(family, 12, 8)),
            Field::Daddr(family) => (NETWORK_HEADER, by_family(family, 16, 24)),
            Field::NextHeader => (NETWORK_HEADER, 6),
            Field::HopLimit => (NETWORK_HEADER, 7),
            Field::IcmpType | Field::Icmpv6Type | Field::Sport => (TRANSPORT_HEADER, 0),
            Field::IcmpCode => (TRANSPORT_HEADER, 1),
            Field::Dport | Field::UdpDport => (TRANSPORT_HEADER, 2),
            Field::TcpFlags => (TRANSPORT_HEADER, 13),
            Field::Payload { offset, .. } => (TRANSPORT_HEADER, offset.into()),
            Field::Priority => return self.load_meta(META_PRIORITY, to),
            Field::Mark => return self.load_meta(META_MARK, to),
            Field::Iifname => return self.load_meta(6, to),
            Field::Oifname => return self.load_meta(7, to),
            Field::IpFamily => return self.load_meta(15, to),
            Field::L4Proto => return self.load_meta(16, to),
            Field::PacketType => return self.load_meta(META_PKTTYPE, to),
            Field::Iifkind => return self.load_meta(26, to),
            Field::CtState => return self.load_ct(0, None, to),
            Field::CtDirection => return self.load_ct(1, None, to),
            Field::CtStatus => return self.load_ct(2, None, to),
            Field::CtMark => return self.load_ct(CT_MARK, None, to),
            Field::CtId => return self.load_ct(23, None, to),
            Field::CtSport(tuple) => return self.load_ct(11, Some(tuple), to),
            Field::CtDport(tuple) => return self.load_ct(12, Some(tuple), to),
            Field::CtSaddr(tuple, ip) => {
                return self.load_ct(by_family(ip, 19, 21), Some(tuple), to);
            }
            Field::CtDaddr(tuple, ip) => {
                return self.load_ct(by_family(ip, 20, 22), Some(tuple), to);
            }
            // `NFTA_FIB_F_SADDR` and `NFTA_FIB_F_DADDR`.
            Field::SaddrType => return self.load_route_type(1, to),
            Field::DaddrType => return self.load_route_type(2, to),
            Field::Random(modulus) => return self.load_random(modulus, 0, to),
            Field::Constant(number) => return self.load_random(1, number, to),
            Field::AddressHash {
                family,
                modulus,
                seed,
            } => {
                let size = Field::Saddr(family).data_type().size();
                self.load(Field::Saddr(family), Register::SCRATCH);
                self.load(Field::Daddr(family), Register::SCRATCH.after(size));
                return self.hash(Register::SCRATCH, 2 * size, modulus, seed, to);
            }
            Field::CtTupleHash(family) => {
                // An IPv6 tuple does not fit the scratch registers.
                let (from, mut size) = (to.after(16), 0);
                for part in Field::original_tuple(family) {
                    self.load(part, from.after(size));
                    size += part.data_type().size().next_multiple_of(4);
                }
                return self.hash(from, size, u32::MAX, 1, to);
            }
            Field::SequenceHash { modulus, seed } => {
                self.load_payload(TRANSPORT_HEADER, 4, 4, Register::SCRATCH);
                return self.hash(Register::SCRATCH, 4, modulus, seed, to);
            }
        };
        self.load_payload(base, offset, size, to);
    }

    fn load_payload(&mut self, base: u32, offset: u32, size: usize, to: Register) {
        let (destination, header, start, length) = (1, 2, 3, 4);
        self.expression("payload", |it| {
            it.size(destination, to.number()).u32(header, base);
            it.u32(start, offset).size(length, size)
        });
    }

    fn load_meta(&mut self, meta_key: u32, to: Register) {
        let (destination, key) = (1, 2);
        self.expression("meta", |it| {
            it.size(destination, to.number()).u32(key, meta_key)
        });
    }

    fn load_ct(&mut self, ct_key: u32, tuple: Option<Direction>, to: Register) {
        let destination = 1;
        self.expression("ct", |it| {
            ct_attributes(it.size(destination, to.number()), ct_key, tuple)
        });
    }

    /// Loads the milliseconds until the conntrack entry expires. They are converted to network byte
    /// order, because the kernel compares bytes.
    pub(super) fn load_expiration(&mut self, to: Register) {
        self.load_ct(5, None, to);
        let (source, destination, operation, length, size, hton) = (1, 2, 3, 4, 5, 1);
        self.expression("byteorder", |it| {
            it.size(source, to.number()).size(destination, to.number());
            it.u32(operation, hton).u32(length, 4).u32(size, 4)
        });
    }

    fn load_route_type(&mut self, address: u32, to: Register) {
        let (destination, result, flags, address_type) = (1, 2, 3, 3);
        self.expression("fib", |it| {
            it.size(destination, to.number());
            it.u32(result, address_type).u32(flags, address)
        });
    }

    fn load_random(&mut self, below: u32, plus: u32, to: Register) {
        let (destination, modulus, kind, offset, random) = (1, 2, 3, 4, 1);
        self.expression("numgen", |it| {
            it.size(destination, to.number());
            it.u32(modulus, below).u32(kind, random).u32(offset, plus)
        });
    }

    /// Hashes `size` bytes of the registers that start at `from`.
    fn hash(&mut self, from: Register, size: usize, below: u32, hash_seed: u32, to: Register) {
        let (source, destination, length, modulus, seed) = (1, 2, 3, 4, 5);
        self.expression("hash", |it| {
            it.size(source, from.number());
            it.size(destination, to.number()).size(length, size);
            it.u32(modulus, below).u32(seed, hash_seed)
        });
    }
}
