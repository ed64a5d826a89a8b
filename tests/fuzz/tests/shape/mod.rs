//! Proptest generators of valid and corrupted packets, from a pod or the underlay.
#![allow(dead_code, unreachable_pub, reason = "each user takes a part")]

use std::net::Ipv6Addr;

use proptest::prelude::*;
use viaduct_encap::ethernet::{self, Ethernet};
use viaduct_fuzz::fixture::{GATEWAY, POD, vtep_mac};
use viaduct_fuzz::forward::{FrameOrigin, FuzzInput};

/// The parameters of a generated packet.
#[derive(Clone, Debug)]
pub struct PacketShape {
    pub side: FrameOrigin,
    resolved: bool,
    /// Whether the packet is IPv6 rather than IPv4.
    v6: bool,
    from: Host,
    to: Host,
    ttl: u8,
    pub tos: u8,
    protocol: u8,
    /// The packet's IPv4 options or IPv6 extension headers. For IPv4, there is one entry per 32-bit
    /// word of options. For IPv6, the entries are the extension header types, in order.
    extra: Vec<u8>,
    flags: u16,
    payload: usize,
}

#[derive(Clone, Copy, Debug)]
pub enum Host {
    LocalPod,
    /// A second pod on the local node, if the node has one.
    SecondPod,
    RemotePod,
    Other([u8; 16]),
}

impl Host {
    fn v4(self) -> [u8; 4] {
        match self {
            Self::LocalPod => [10, 244, 1, 2],
            Self::SecondPod => [10, 244, 1, 3],
            Self::RemotePod => [10, 244, 2, 2],
            Self::Other([a, b, c, d, ..]) => [a, b, c, d],
        }
    }

    fn v6(self) -> [u8; 16] {
        let pod = |node, host| Ipv6Addr::new(0xfd00, 0x10, 0x244, node, 0, 0, 0, host).octets();
        match self {
            Self::LocalPod => pod(1, 2),
            Self::SecondPod => pod(1, 3),
            Self::RemotePod => pod(2, 2),
            Self::Other(address) => address,
        }
    }
}

impl PacketShape {
    /// Builds the Ethernet frame that this packet description specifies, and returns the frame as a
    /// fuzzer input. The description also determines whether the frame arrives from a pod or from
    /// the underlay.
    pub fn input(&self) -> FuzzInput {
        let (ether_type, ip) = if self.v6 {
            (ethernet::IPV6, self.ip_v6())
        } else {
            (ethernet::IPV4, self.ip_v4())
        };
        let (destination, source) = match self.side {
            FrameOrigin::Pod => (GATEWAY, POD),
            FrameOrigin::Underlay | FrameOrigin::Tunnel(_) => (vtep_mac(1), vtep_mac(2)),
        };
        let ethernet = Ethernet {
            destination,
            source,
            ether_type,
        };
        let mut frame = ethernet.to_bytes().to_vec();
        frame.extend(ip);
        frame.extend((0..self.payload).map(|n| u8::try_from(n % 251).expect("small")));
        FuzzInput {
            side: self.side,
            resolved: self.resolved,
            frame,
        }
    }

    /// Returns the packet's source and destination hosts. The two are swapped if the packet comes
    /// from the underlay.
    fn ends(&self) -> (Host, Host) {
        match self.side {
            FrameOrigin::Pod => (self.from, self.to),
            FrameOrigin::Underlay | FrameOrigin::Tunnel(_) => (self.to, self.from),
        }
    }

    fn ip_v4(&self) -> Vec<u8> {
        let header = 20 + 4 * self.extra.len();
        let mut ip = vec![0; header];
        ip[0] = 0x40 | u8::try_from(header / 4).expect("at most 60 bytes");
        ip[1] = self.tos;
        let length = u16::try_from(header + self.payload).expect("short");
        ip[2..4].copy_from_slice(&length.to_be_bytes());
        ip[6..8].copy_from_slice(&self.flags.to_be_bytes());
        (ip[8], ip[9]) = (self.ttl, self.protocol);
        let (from, to) = self.ends();
        ip[12..16].copy_from_slice(&from.v4());
        ip[16..20].copy_from_slice(&to.v4());
        // Fill the options with NOPs.
        ip[20..].fill(1);
        let sum = viaduct_encap::checksum::fold(viaduct_encap::checksum::sum(&ip));
        ip[10..12].copy_from_slice(&(!sum).to_be_bytes());
        ip
    }

    fn ip_v6(&self) -> Vec<u8> {
        let mut ip = vec![0; 40];
        (ip[0], ip[1]) = (0x60 | self.tos >> 4, self.tos << 4);
        let length = u16::try_from(8 * self.extra.len() + self.payload).expect("short");
        ip[4..6].copy_from_slice(&length.to_be_bytes());
        let mut kinds = self.extra.iter().copied().chain([self.protocol]);
        (ip[6], ip[7]) = (kinds.next().expect("at least one"), self.ttl);
        let (from, to) = self.ends();
        ip[8..24].copy_from_slice(&from.v6());
        ip[24..].copy_from_slice(&to.v6());
        for (kind, next) in self.extra.iter().zip(kinds) {
            let [flags0, flags1] = self.flags.to_be_bytes();
            ip.extend(match kind {
                // A fragment: offset and flags, and an identification.
                44 => [next, 0, flags0, flags1, 1, 2, 3, 4],
                // Padding of six bytes (RFC 8200, section 4.2).
                _ => [next, 0, 1, 4, 0, 0, 0, 0],
            });
        }
        ip
    }
}

pub fn shape() -> impl Strategy<Value = PacketShape> {
    let side = prop_oneof![
        3 => Just(FrameOrigin::Pod),
        3 => (0u8..4).prop_map(FrameOrigin::Tunnel),
        1 => Just(FrameOrigin::Underlay),
    ];
    // Mostly from the pod to the other node's, or back.
    let host = |usual, other| {
        prop_oneof![
            8 => Just(usual),
            2 => Just(other),
            1 => Just(Host::SecondPod),
            1 => any::<[u8; 16]>().prop_map(Host::Other),
        ]
    };
    let protocol = prop_oneof![Just(17), Just(6), Just(1), Just(58), Just(132), any::<u8>()];
    let flags = prop_oneof![
        3 => Just(0u16),
        2 => Just(0x4000),
        1 => Just(0x2000),
        1 => any::<u16>()
    ];
    let word = prop_oneof![Just(0u8), Just(60), Just(43), Just(44)];
    let extra = prop_oneof![
        1 => Just(Vec::new()),
        1 => prop::collection::vec(word, 0..4),
    ];
    (
        (
            side,
            prop::bool::weighted(0.9),
            any::<bool>(),
            host(Host::LocalPod, Host::RemotePod),
            host(Host::RemotePod, Host::LocalPod),
        ),
        prop_oneof![8 => Just(64), 1 => 0..3u8, 1 => any::<u8>()],
        any::<u8>(),
        protocol,
        extra,
        flags,
        prop_oneof![0usize..200, 1300usize..1700],
    )
        .prop_map(
            |((side, resolved, v6, from, to), ttl, tos, protocol, extra, flags, payload)| {
                PacketShape {
                    side,
                    resolved,
                    v6,
                    from,
                    to,
                    ttl,
                    tos,
                    protocol,
                    extra,
                    flags,
                    payload,
                }
            },
        )
}

/// Generates a valid packet, overwrites some of its bytes, and sometimes truncates the packet.
pub fn damaged() -> impl Strategy<Value = FuzzInput> {
    let damage = prop::collection::vec((0usize..120, any::<u8>()), 0..6);
    (shape(), damage, prop::option::of(0usize..200)).prop_map(|(shape, damage, cut)| {
        let mut input = shape.input();
        for (at, byte) in damage {
            if let Some(place) = input.frame.get_mut(at) {
                *place = byte;
            }
        }
        if let Some(cut) = cut {
            input.frame.truncate(cut);
        }
        input
    })
}
