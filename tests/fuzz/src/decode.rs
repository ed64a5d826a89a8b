//! A packet decoder that shares no code with the datapath. It panics on invalid input.

use std::net::IpAddr;

use etherparse::{
    EtherType, Ethernet2Slice, Ipv4HeaderSlice, Ipv6HeaderSlice, SlicedPacket, TransportSlice,
};

/// The Ethernet and IP header fields of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecodedFrame {
    /// Ethernet destination.
    pub to_mac: [u8; 6],
    /// Ethernet source.
    pub from_mac: [u8; 6],
    /// IP source.
    pub src: IpAddr,
    /// IP destination.
    pub dst: IpAddr,
    /// TTL or hop limit.
    pub hop_limit: u8,
    /// The IP header length in bytes. It includes IPv4 options, but not IPv6 extension headers.
    pub header_len: usize,
}

/// Decodes an Ethernet frame, and asserts that its IP header is valid and its IP packet fills the
/// frame. Does not check the IP payload.
pub fn ip_frame(frame: &[u8]) -> DecodedFrame {
    let ethernet = Ethernet2Slice::from_slice_without_fcs(frame).expect("an Ethernet frame");
    let payload = ethernet.payload().payload;
    let (src, dst, hop_limit, header_len) = match ethernet.ether_type() {
        EtherType::IPV4 => {
            let header = Ipv4HeaderSlice::from_slice(payload).expect("valid for etherparse");
            // etherparse would leave the reserved flag out of the sum (RFC 791, section 3.1).
            let words = header.slice().chunks(2);
            let sum = words.fold(0, |sum, word| {
                sum + u64::from(word[0]) * 256 + u64::from(word[1])
            });
            assert_eq!(sum % 0xffff, 0, "header checksum");
            assert_eq!(usize::from(header.total_len()), payload.len());
            (
                header.source().into(),
                header.destination().into(),
                header.ttl(),
                header.slice().len(),
            )
        }
        EtherType::IPV6 => {
            // Skip the extension headers, which are the receiver's concern. etherparse would also
            // parse the payload of a non-first fragment as extension headers.
            let header = Ipv6HeaderSlice::from_slice(payload).expect("valid for etherparse");
            assert_eq!(usize::from(header.payload_length()), payload.len() - 40);
            (
                header.source().into(),
                header.destination().into(),
                header.hop_limit(),
                40,
            )
        }
        other => panic!("{other:?} was sent"),
    };
    DecodedFrame {
        to_mac: ethernet.destination(),
        from_mac: ethernet.source(),
        src,
        dst,
        hop_limit,
        header_len,
    }
}

/// Decodes a VXLAN packet into its outer headers and inner frame. Asserts that the outer headers
/// are valid, and that they have TTL 64, UDP port 8472, a zero UDP checksum and VNI 1 (RFC 7348,
/// section 5).
pub fn tunnel(frame: &[u8]) -> (DecodedFrame, &[u8]) {
    let outer = ip_frame(frame);
    assert_eq!(outer.hop_limit, 64, "the outer TTL is our own");
    let sliced = SlicedPacket::from_ethernet(frame).expect("checked");
    let Some(TransportSlice::Udp(udp)) = sliced.transport else {
        panic!("no UDP: {sliced:?}");
    };
    assert_eq!((udp.destination_port(), udp.checksum()), (8472, 0));
    assert!(udp.source_port() >= 49152, "an ephemeral port");
    let inner = udp.payload();
    assert_eq!(inner[..8], [8, 0, 0, 0, 0, 0, 1, 0], "VXLAN");
    (outer, &inner[8..])
}
