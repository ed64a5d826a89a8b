//! Predicts whether the fast path forwards a packet, by modelling `router/bpf/tc/tc_pod.h`.
//! `tests/fuzz/src/fast_path.rs` compares the prediction with the real programs.

use std::fmt;
use std::net::IpAddr;

use viaduct_encap::ethernet::{self, Ethernet};
use viaduct_encap::{Fragment, IpPacket, OuterHeaders};
use viaduct_fib::{Fib, InterfaceId, PodInterface};

use super::ParsedFrame;
use crate::forward::{DEFAULT_NETWORK, Verdict};

const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;
/// Minimum TCP and UDP header lengths, in bytes.
const TCP_LEN: usize = 20;
const UDP_LEN: usize = 8;

/// The way in which the fast path forwards a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FastPathMode {
    /// The tc program on the ingress interface forwards the packet by itself.
    Direct,
    /// The packet passes through the kernel's VXLAN device, which computes or verifies the outer
    /// UDP checksum.
    ViaVxlanDevice,
    /// In AF_XDP mode and for a memif pod, a worker takes the flow over after its first packets, unless it is bulk.
    UntilKnown,
}

/// The reason why the fast path does not forward a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FastPathMiss {
    /// The packet cannot be forwarded as usual, because it must be dropped, passed to the kernel,
    /// fragmented, or answered with an ICMP error.
    NotForwarded,
    /// The source or destination pod has a bandwidth limit.
    RateLimited,
    /// A network policy selects the source or destination pod.
    Policy,
    /// The frame has a VLAN tag.
    VlanTag,
    /// The packet has IPv4 options or IPv6 extension headers.
    Options,
    /// The packet is an IP fragment.
    Fragment,
    /// The packet's protocol is not TCP, UDP or ICMP, or the packet is a neighbour discovery
    /// message, or its L4 header is truncated.
    Protocol,
    /// The frame has trailing bytes after the IP packet.
    Padding,
    /// The packet needs an outer UDP checksum, but cannot be sent through the kernel's VXLAN
    /// device, which would compute that checksum. This happens on an ECMP route, for example.
    Checksum,
    /// The fast path is disabled in the configuration.
    Disabled,
}

impl fmt::Display for FastPathMiss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotForwarded => "the fast path cannot forward this packet",
            Self::RateLimited => "a pod has a bandwidth limit, which a qdisc enforces",
            Self::Policy => "a network policy selects one of the pods",
            Self::VlanTag => "the fast path does not forward frames with VLAN tags",
            Self::Options => {
                "the fast path does not forward packets with IPv4 options or IPv6 extension \
                 headers"
            }
            Self::Fragment => "the fast path does not forward fragments",
            Self::Protocol => "the fast path forwards only TCP, UDP and ICMP",
            Self::Padding => "the fast path does not forward frames with trailing padding",
            Self::Checksum => {
                "the fast path cannot compute the outer UDP checksum on this route (ECMP, for \
                 example)"
            }
            Self::Disabled => "the fast path is disabled in the configuration ([ebpf])",
        })
    }
}

pub(super) fn predict(
    fib: &Fib,
    ingress: InterfaceId,
    frame: &[u8],
    verdict: Verdict,
    parsed: &ParsedFrame,
) -> Result<FastPathMode, FastPathMiss> {
    let interface = fib.interface(ingress);
    if interface.is_some_and(|interface| interface.policy_enforced)
        || destination_has_policy(fib, parsed)
    {
        return Err(FastPathMiss::Policy);
    }
    let (Verdict::Send(egress), Some(packet)) = (verdict, &parsed.packet) else {
        return Err(FastPathMiss::NotForwarded);
    };
    let from = |interface: &PodInterface| interface.limits.from_pod;
    let to = |interface: &PodInterface| interface.limits.to_pod;
    if interface.is_some_and(from) || fib.interface(egress).is_some_and(to) {
        return Err(FastPathMiss::RateLimited);
    }
    let inner = match &parsed.outer {
        Some(outer) => inner_frame(frame, outer)?,
        None => frame,
    };
    check_parsable(inner, packet)?;
    let (has_checksum, paths) = match &parsed.outer {
        Some(outer) => (outer.udp_checksum != 0, 1),
        None if egress == InterfaceId::UNDERLAY => {
            parsed.tunnel(fib).map_or((false, 1), |(tunnel, paths)| {
                (tunnel.computes_udp_checksum(), paths)
            })
        }
        None => (false, 1),
    };
    match (has_checksum, paths) {
        (false, _) => Ok(FastPathMode::Direct),
        (true, 1) if parsed.network == Some(DEFAULT_NETWORK) => Ok(FastPathMode::ViaVxlanDevice),
        (true, _) => Err(FastPathMiss::Checksum),
    }
}

/// Returns whether the destination is a local pod that a network policy selects.
fn destination_has_policy(fib: &Fib, parsed: &ParsedFrame) -> bool {
    let place = parsed.network.zip(parsed.packet.as_ref());
    let interface =
        place.and_then(|(network, packet)| fib.interface(fib.local(network, packet.dst)?));
    interface.is_some_and(|interface| interface.policy_enforced)
}

/// Returns the inner frame of a VXLAN packet. Fails if the outer IP header has options or the
/// packet has trailing bytes.
fn inner_frame<'a>(frame: &'a [u8], outer: &OuterHeaders) -> Result<&'a [u8], FastPathMiss> {
    let plain = match outer.src {
        IpAddr::V4(_) => viaduct_encap::layout::over_v4::INNER,
        IpAddr::V6(_) => viaduct_encap::layout::over_v6::INNER,
    };
    if outer.inner_offset != plain {
        return Err(FastPathMiss::Options);
    }
    let inner = frame.get(plain..).unwrap_or_default();
    if inner.len() == outer.inner_len {
        Ok(inner)
    } else {
        Err(FastPathMiss::Padding)
    }
}

/// Checks that the eBPF programs can parse the packet (`parse_packet` in
/// `router/bpf/base/parse.h`).
fn check_parsable(frame: &[u8], packet: &IpPacket) -> Result<(), FastPathMiss> {
    let kind = Ethernet::parse(frame).map_or(0, |header| header.ether_type);
    if !matches!(kind, ethernet::IPV4 | ethernet::IPV6) {
        return Err(FastPathMiss::VlanTag);
    }
    let (v4, header) = match packet.src {
        IpAddr::V4(_) => (true, viaduct_encap::layout::ipv4::HEADER_LEN),
        IpAddr::V6(_) => (false, viaduct_encap::layout::ipv6::HEADER_LEN),
    };
    if packet.fragment != Fragment::Whole {
        return Err(FastPathMiss::Fragment);
    }
    if packet.l4_offset != header {
        return Err(FastPathMiss::Options);
    }
    if frame.len() != packet.len.saturating_add(ethernet::HEADER_LEN) {
        return Err(FastPathMiss::Padding);
    }
    let transport = frame.get(header.saturating_add(ethernet::HEADER_LEN)..);
    let transport = transport.unwrap_or_default();
    let least = if packet.protocol == TCP {
        TCP_LEN
    } else {
        UDP_LEN
    };
    let known = match packet.protocol {
        TCP | UDP => true,
        ICMP => v4,
        // Neighbour discovery (types 133 to 137) is link-local and never forwarded.
        ICMPV6 => !v4 && !matches!(transport.first(), Some(133..=137)),
        _ => false,
    };
    if known && transport.len() >= least {
        Ok(())
    } else {
        Err(FastPathMiss::Protocol)
    }
}
