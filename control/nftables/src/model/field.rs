//! The parts of a packet and of its metadata that rules read, and the expressions built on them.

use std::net::IpAddr;

use super::Name;
use super::value::{DataType, Value};

/// An IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Both families, IPv4 first.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the family of `address`.
    pub const fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Returns the suffix that tells the IPv6 twin of a set or chain from the IPv4 one: `6` for
    /// IPv6, and nothing for IPv4.
    pub const fn suffix(self) -> &'static str {
        match self {
            Self::V4 => "",
            Self::V6 => "6",
        }
    }
}

/// Converts a family to the value that [`Field::IpFamily`] has for its packets.
impl From<Family> for Value {
    fn from(family: Family) -> Self {
        match family {
            Family::V4 => Self::IPV4,
            Family::V6 => Self::IPV6,
        }
    }
}

/// One of the two tuples of a conntrack entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// The tuple of the first packet, before NAT.
    Original,
    /// The tuple that replies are expected to have.
    Reply,
}

/// A part of a packet or of its metadata. A rule that reads a header field does not match packets
/// that lack the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Field {
    /// `ether saddr`: the source MAC.
    SourceMac,
    /// `ether daddr`: the destination MAC.
    DestinationMac,
    /// `ip saddr` or `ip6 saddr`: the source IP.
    Saddr(Family),
    /// `ip daddr` or `ip6 daddr`: the destination IP.
    Daddr(Family),
    /// `ip6 nexthdr`: the protocol that directly follows the IPv6 header.
    NextHeader,
    /// `ip6 hoplimit`: the IPv6 hop limit.
    HopLimit,
    /// `th sport`: the source port of any transport protocol.
    Sport,
    /// `th dport`: the destination port of any transport protocol.
    Dport,
    /// `udp dport`: the UDP destination port.
    UdpDport,
    /// `tcp flags`: the flags of a TCP segment.
    TcpFlags,
    /// `icmp type`: the type of an ICMP message.
    IcmpType,
    /// `icmp code`: the code of an ICMP message.
    IcmpCode,
    /// `icmpv6 type`: the type of an ICMPv6 message.
    Icmpv6Type,
    /// `@th,OFFSET,LENGTH`: raw bytes of the packet.
    Payload {
        /// The distance from the start of the transport header, in bytes.
        offset: u8,
        /// The size, in bytes. At most 16.
        size: u8,
    },
    /// `meta nfproto`: the IP version.
    IpFamily,
    /// `meta l4proto`: the transport protocol.
    L4Proto,
    /// `meta mark`: the packet mark. Can be set.
    Mark,
    /// `meta priority`: the packet's tc class. Can be set.
    Priority,
    /// `meta pkttype`: whom the frame is addressed to. Can be set before routing.
    PacketType,
    /// `iifname`: the name of the input interface.
    Iifname,
    /// `oifname`: the name of the output interface.
    Oifname,
    /// `meta iifkind`: the driver of the input interface, as a [`Value::interface`].
    Iifkind,
    /// `ct state`: the conntrack state, as flags.
    CtState,
    /// `ct status`: the status flags of the conntrack entry.
    CtStatus,
    /// `ct direction`: the direction in which the packet travels.
    CtDirection,
    /// `ct mark`: the mark of the conntrack entry. Can be set.
    CtMark,
    /// `ct id`: a hash of the conntrack entry under a secret key, as four bytes.
    CtId,
    /// `ct DIRECTION ip saddr`: the source IP of a conntrack tuple.
    CtSaddr(Direction, Family),
    /// `ct DIRECTION ip daddr`: the destination IP of a conntrack tuple.
    CtDaddr(Direction, Family),
    /// `ct DIRECTION proto-src`: the source port of a conntrack tuple.
    CtSport(Direction),
    /// `ct DIRECTION proto-dst`: the destination port of a conntrack tuple.
    CtDport(Direction),
    /// A hash of [`Field::original_tuple`]. Like [`Field::AddressHash`], it cannot declare a set's
    /// key.
    CtTupleHash(Family),
    /// `fib saddr type`: the route type of the source IP.
    SaddrType,
    /// `fib daddr type`: the route type of the destination IP.
    DaddrType,
    /// `numgen random mod N`: a random number below `N`.
    Random(u32),
    /// `numgen random mod 1 offset N`: always `N`. `nft` accepts no literal in a rule's
    /// concatenation.
    Constant(u32),
    /// `jhash ip saddr . ip daddr`: a hash of the packet's two IPs. It cannot declare a set's key,
    /// because `nft` 1.0.6 crashes on such a set: use [`Field::INDEX`] there.
    AddressHash {
        /// The family of the IPs.
        family: Family,
        /// The result is below this number.
        modulus: u32,
        /// The seed of the hash function.
        seed: u32,
    },
    /// `jhash tcp sequence`: a hash of a TCP segment's sequence number. Like
    /// [`Field::AddressHash`], it cannot declare a set's key.
    SequenceHash {
        /// The result is below this number.
        modulus: u32,
        /// The seed of the hash function.
        seed: u32,
    },
}

impl Field {
    /// Declares the part of a set's key that [`Field::Random`], [`Field::Constant`] or
    /// [`Field::AddressHash`] looks up.
    pub const INDEX: Self = Self::Random(2);

    /// Returns the addresses and ports of conntrack's original tuple.
    pub const fn original_tuple(family: Family) -> [Self; 4] {
        use Direction::Original;
        [
            Self::CtSaddr(Original, family),
            Self::CtDaddr(Original, family),
            Self::CtSport(Original),
            Self::CtDport(Original),
        ]
    }

    /// Returns `FIELD & mask`.
    pub fn masked(self, mask: impl Into<Value>) -> Expr {
        Expr::And(self, mask.into())
    }

    /// Returns `FIELD | bits`.
    pub fn with_bits(self, bits: impl Into<Value>) -> Expr {
        Expr::Or(self, bits.into())
    }

    pub(crate) const fn data_type(self) -> DataType {
        match self {
            Self::SourceMac | Self::DestinationMac => DataType::Mac,
            Self::Saddr(family)
            | Self::Daddr(family)
            | Self::CtSaddr(_, family)
            | Self::CtDaddr(_, family) => match family {
                Family::V4 => DataType::Ipv4Address,
                Family::V6 => DataType::Ipv6Address,
            },
            Self::NextHeader | Self::L4Proto => DataType::Protocol,
            Self::CtId => DataType::Integer(4),
            Self::HopLimit => DataType::Integer(1),
            Self::Sport | Self::Dport | Self::UdpDport | Self::CtSport(_) | Self::CtDport(_) => {
                DataType::Port
            }
            Self::TcpFlags => DataType::TcpFlags,
            Self::IcmpType => DataType::IcmpType,
            Self::IcmpCode => DataType::IcmpCode,
            Self::Icmpv6Type => DataType::Icmpv6Type,
            Self::Payload { size, .. } => DataType::Integer(size),
            Self::IpFamily => DataType::IpFamily,
            Self::Mark | Self::CtMark => DataType::Mark,
            Self::Priority => DataType::TcClass,
            Self::PacketType => DataType::PacketType,
            Self::Iifname | Self::Oifname | Self::Iifkind => DataType::Interface,
            Self::CtState => DataType::CtState,
            Self::CtStatus => DataType::CtStatus,
            Self::CtDirection => DataType::CtDirection,
            Self::SaddrType | Self::DaddrType => DataType::RouteType,
            Self::Random(_)
            | Self::Constant(_)
            | Self::CtTupleHash(_)
            | Self::AddressHash { .. }
            | Self::SequenceHash { .. } => DataType::Index,
        }
    }
}

/// An expression that a rule evaluates. A field, an array of fields (their concatenation) and a
/// value each convert to one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Expr {
    /// A constant.
    Value(Value),
    /// A field of the packet.
    Field(Field),
    /// The bitwise AND of a field and a mask.
    And(Field, Value),
    /// The bitwise OR of a field and some bits.
    Or(Field, Value),
    /// A concatenation, as the key of a set.
    Concat(Vec<Expr>),
    /// The value of a key in a named map. If the key is missing, the rest of the rule is skipped.
    Map(Box<Expr>, Name),
    /// The value of a field in an anonymous map, given as pairs of key and value.
    InlineMap(Field, Vec<(Value, Value)>),
}

impl Expr {
    /// Returns the concatenation `self . next`.
    #[must_use]
    pub fn concat(self, next: impl Into<Self>) -> Self {
        let parts = |expr| match expr {
            Self::Concat(parts) => parts,
            single => vec![single],
        };
        Self::Concat([parts(self), parts(next.into())].concat())
    }

    /// Returns `key map @name`: the value of `key` in the map `name`.
    pub fn map(key: impl Into<Self>, name: impl Into<Name>) -> Self {
        Self::Map(Box::new(key.into()), name.into())
    }

    /// Returns the field that the expression reads, if it reads exactly one and has its type.
    pub(crate) const fn field(&self) -> Option<Field> {
        match self {
            Self::Field(field) | Self::And(field, _) | Self::Or(field, _) => Some(*field),
            _ => None,
        }
    }
}

impl From<Value> for Expr {
    fn from(value: Value) -> Self {
        Self::Value(value)
    }
}

impl From<u32> for Expr {
    fn from(number: u32) -> Self {
        Self::Value(number.into())
    }
}

impl From<IpAddr> for Expr {
    fn from(address: IpAddr) -> Self {
        Self::Value(address.into())
    }
}

impl From<Field> for Expr {
    fn from(field: Field) -> Self {
        Self::Field(field)
    }
}

impl From<&[Field]> for Expr {
    fn from(fields: &[Field]) -> Self {
        match fields {
            [field] => Self::Field(*field),
            _ => Self::Concat(fields.iter().copied().map(Self::Field).collect()),
        }
    }
}

impl<const N: usize> From<[Field; N]> for Expr {
    fn from(fields: [Field; N]) -> Self {
        fields[..].into()
    }
}
