//! Byte offsets of fields within their headers, and of headers within a VXLAN packet.
//!
//! ```text
//!  0          14      34    42      50         64      over IPv4
//!  0          14      54    62      70         84      over IPv6
//!  +----------+-------+-----+-------+----------+-----------------
//!  | Ethernet |  IP   | UDP | VXLAN | Ethernet | inner IP packet
//!  +----------+-------+-----+-------+----------+-----------------
//!   outer                            inner
//! ```

/// Field offsets in an Ethernet II header.
pub mod ethernet {
    /// The offset of the `EtherType`.
    pub const TYPE: usize = 12;
}

/// Field offsets in an IPv4 header (RFC 791, section 3.1).
pub mod ipv4 {
    /// The length of a header without options, in bytes.
    pub const HEADER_LEN: usize = 20;
    /// [`HEADER_LEN`] as a `u16`, for arithmetic on length fields.
    pub const LEN: u16 = 20;
    /// The first byte (version and IHL) of a header without options.
    pub const VERSION_IHL: u8 = 0x45;
    /// The offset of the type of service: DSCP and ECN.
    pub const TOS: usize = 1;
    /// The offset of the total length.
    pub const TOTAL_LEN: usize = 2;
    /// The offset of the flags and fragment offset.
    pub const FRAGMENT: usize = 6;
    /// The offset of the TTL.
    pub const TTL: usize = 8;
    /// The offset of the protocol number.
    pub const PROTOCOL: usize = 9;
    /// The offset of the header checksum.
    pub const CHECKSUM: usize = 10;
    /// The offset of the source address, which the destination address follows.
    pub const SOURCE: usize = 12;
}

/// Field offsets in an IPv6 header (RFC 8200, section 3).
pub mod ipv6 {
    /// The length of the fixed header in bytes.
    pub const HEADER_LEN: usize = 40;
    /// The offset of the payload length.
    pub const PAYLOAD_LEN: usize = 4;
    /// Offset of the next-header field.
    pub const NEXT_HEADER: usize = 6;
    /// Offset of the hop limit.
    pub const HOP_LIMIT: usize = 7;
    /// The offset of the source address, which the destination address follows.
    pub const SOURCE: usize = 8;
}

/// Field offsets in a UDP header (RFC 768).
pub mod udp {
    /// The length of the header in bytes.
    pub const HEADER_LEN: usize = 8;
    /// The offset of the source port.
    pub const SOURCE: usize = 0;
    /// The offset of the destination port.
    pub const DESTINATION: usize = 2;
    /// The offset of the length, which covers header and payload.
    pub const LENGTH: usize = 4;
    /// The offset of the checksum.
    pub const CHECKSUM: usize = 6;
}

/// Field offsets in a TCP header (RFC 9293, section 3.1).
pub mod tcp {
    /// The offset of the checksum.
    pub const CHECKSUM: usize = 16;
}

/// Header offsets in a VXLAN frame over IPv4 without options.
pub mod over_v4 {
    use super::{ipv4, udp};
    use crate::{ethernet, vxlan};

    /// The offset of the outer IP header.
    pub const IP: usize = ethernet::HEADER_LEN;
    /// The offset of the outer UDP header.
    pub const UDP: usize = IP + ipv4::HEADER_LEN;
    /// The offset of the VXLAN header.
    pub const VXLAN: usize = UDP + udp::HEADER_LEN;
    /// The offset of the inner Ethernet header.
    pub const INNER: usize = VXLAN + vxlan::HEADER_LEN;
    /// The offset of the inner IP packet.
    pub const PACKET: usize = INNER + ethernet::HEADER_LEN;
}

/// Header offsets in a VXLAN frame over IPv6 without extension headers.
pub mod over_v6 {
    use super::{ipv6, udp};
    use crate::{ethernet, vxlan};

    /// The offset of the outer IP header.
    pub const IP: usize = ethernet::HEADER_LEN;
    /// The offset of the outer UDP header.
    pub const UDP: usize = IP + ipv6::HEADER_LEN;
    /// The offset of the VXLAN header.
    pub const VXLAN: usize = UDP + udp::HEADER_LEN;
    /// The offset of the inner Ethernet header.
    pub const INNER: usize = VXLAN + vxlan::HEADER_LEN;
    /// The offset of the inner IP packet.
    pub const PACKET: usize = INNER + ethernet::HEADER_LEN;
}
