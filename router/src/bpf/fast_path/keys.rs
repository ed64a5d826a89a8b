//! Key and value types of the fast-path maps. They mirror `router/bpf/forward/fib.h`.

use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_encap::Tunnel;
use viaduct_encap::ecn::Dscp;
use viaduct_encap::layout::{ipv4, ipv6, over_v4, over_v6};
use viaduct_fib::{NetworkId, NextHop, NextHopState, TunnelId};

use super::super::keys::to_mapped_octets;

/// The length of the longest encapsulation header: VXLAN over IPv6, including both Ethernet
/// headers.
const MAX_HEADER_LEN: usize = 84;

#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PodInterface {
    pub(super) ifindex: u32,
    pub(super) vni: u32,
    pub(super) network: u16,
    pub(super) mtu: u16,
    pub(super) mac: [u8; 6],
    pub(super) gateway_mac: [u8; 6],
    /// 1 if the fast path may forward packets from this interface.
    pub(super) from: u8,
    /// 1 if the fast path may forward packets to this interface.
    pub(super) to: u8,
    /// 1 if frames to this interface must be sent through its veth pair instead of being delivered
    /// with `bpf_redirect_peer`.
    pub(super) by_veth: u8,
    /// 1 if a network policy selects the pod. The fast path then forwards only the flows that the
    /// policy has allowed (`router/bpf/policy/policy.h`).
    pub(super) policed: u8,
    /// 1 if XDP sends the pod's known flows to the workers.
    pub(super) uses_workers: u8,
    /// 1 if known flows to the pod go to the workers, also from tc.
    pub(super) has_memif: u8,
    /// 1 if the workers' frames must pass the qdisc of the veth's host end.
    pub(super) has_ingress_limit: u16,
}
bpf_struct! { PodInterface = pod_interface {
    ifindex, vni, network, mtu, mac, gateway_mac, from: forward_from, to: forward_to, by_veth,
    policed: policy_enforced, uses_workers, has_memif, has_ingress_limit
} }

#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BpfNetworkEntry {
    pub(super) id: u16,
    pub(super) udp_port: [u8; 2],
    pub(super) vtep_mac: [u8; 6],
    pub(super) vtep_mac6: [u8; 6],
}
bpf_struct! { BpfNetworkEntry = network_entry { id, udp_port, vtep_mac, vtep_mac6 } }

/// A map key made of a network ID and a local pod's address (`struct local_address_key`).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LocalAddressKey {
    network: u32,
    address: [u8; 16],
}
bpf_struct! { LocalAddressKey = local_address_key { network, address } }

#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RemotePrefixKey {
    /// The prefix length of this key in bits. It is the IP prefix length plus 32 bits for the
    /// network ID.
    bits: u32,
    network: [u8; 4],
    address: [u8; 16],
}
bpf_struct! { RemotePrefixKey = prefix_key { bits, network, address } }

#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BpfNextHop {
    vtep: [u8; 16],
    /// The number of ECMP paths, or 0 if the next hop is unresolved.
    path_count: u32,
    /// 0 if this array entry is unused.
    present: u32,
}
bpf_struct! { BpfNextHop = next_hop { vtep, path_count, present } }

#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EcmpPathKey {
    next_hop: u32,
    number: u32,
}
bpf_struct! { EcmpPathKey = ecmp_path_key { next_hop, number: index } }

/// One path to another node, with its prebuilt encapsulation header (`struct tunnel_path`).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TunnelPath {
    /// The maximum length of the inner IP packet.
    room: u16,
    /// The length of the header, in bytes.
    length: u8,
    copies_dscp: u8,
    tos: u8,
    /// 1 if the outer UDP checksum must be computed over the whole packet.
    summed: u8,
    zero: [u8; 2],
    header: [u8; MAX_HEADER_LEN],
}
bpf_struct! { TunnelPath = tunnel_path {
    room: inner_mtu, length: header_len, copies_dscp, tos, summed: needs_udp_csum, zero, header
} }

#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BpfTrafficCounter {
    pub(super) packets: u64,
    pub(super) bytes: u64,
}
bpf_struct! { BpfTrafficCounter = traffic_counter { packets, bytes } }

/// The version of the fast-path BPF maps. The version changes whenever an entry in those maps
/// changes.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FastPathGeneration {
    pub(super) number: u64,
    /// The time at which the version last changed, in `CLOCK_MONOTONIC` nanoseconds.
    pub(super) since: u64,
}
bpf_struct! { FastPathGeneration = fast_path_generation { number, since: changed_ns } }

impl LocalAddressKey {
    pub(super) fn new(network: NetworkId, address: IpAddr) -> Self {
        Self {
            network: network.0.into(),
            address: to_mapped_octets(address),
        }
    }
}

impl RemotePrefixKey {
    pub(super) fn new(network: NetworkId, prefix: IpNet) -> Self {
        let address = prefix.network();
        let mapping = if address.is_ipv4() { 96 } else { 0 };
        Self {
            bits: 32 + mapping + u32::from(prefix.prefix_len()),
            network: u32::from(network.0).to_be_bytes(),
            address: to_mapped_octets(address),
        }
    }
}

/// The maximum number of distinct prefix lengths that the eBPF programs try in a route lookup.
const MAX_PREFIX_LENGTHS: usize = 16;

/// A prefix length and the corresponding address mask. `bits` is the prefix length including the
/// bits of the network ID, or 0 if the entry is unused.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PrefixLengthEntry {
    bits: u64,
    mask: [u8; 16],
}
bpf_struct! { PrefixLengthEntry = prefix_length_entry { bits, mask } }

/// The distinct prefix lengths in the routes to other nodes, for one address family, longest first.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PrefixLengths([PrefixLengthEntry; MAX_PREFIX_LENGTHS]);
bpf_struct! { PrefixLengths = prefix_lengths { 0: entries } }

impl PrefixLengths {
    /// Builds a list of prefix lengths from `lengths`, which must be in ascending order. If there
    /// are more than `MAX_PREFIX_LENGTHS` lengths, the shortest ones are omitted.
    pub(super) fn new(family: PrefixFamily, lengths: impl DoubleEndedIterator<Item = u8>) -> Self {
        let mapping = match family {
            PrefixFamily::V4 => 96,
            PrefixFamily::V6 => 0,
        };
        let mut all = Self::default();
        for (to, length) in all.0.iter_mut().zip(lengths.rev()) {
            let bits = mapping + u32::from(length);
            *to = PrefixLengthEntry {
                bits: u64::from(32 + bits),
                mask: (!u128::MAX.checked_shr(bits).unwrap_or(0)).to_be_bytes(),
            };
        }
        all
    }
}

/// An address family, used as the index into the `lengths_in_use` map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PrefixFamily {
    V4 = 0,
    V6 = 1,
}

impl PrefixFamily {
    pub(super) const fn of(prefix: IpNet) -> Self {
        match prefix {
            IpNet::V4(_) => Self::V4,
            IpNet::V6(_) => Self::V6,
        }
    }
}

impl EcmpPathKey {
    pub(super) const fn new(next_hop: TunnelId, number: u32) -> Self {
        Self {
            next_hop: next_hop.0,
            number,
        }
    }
}

impl BpfNextHop {
    pub(super) fn new(next_hop: &NextHop) -> Self {
        let path_count = ecmp_paths(next_hop).len();
        Self {
            vtep: to_mapped_octets(next_hop.vtep),
            path_count: u32::try_from(path_count).unwrap_or(0),
            present: 1,
        }
    }

    /// Returns the number of ECMP paths.
    pub(super) const fn path_count(&self) -> u32 {
        self.path_count
    }
}

/// Returns a next hop's tunnels, one per ECMP slot. The slice is empty while the next hop is
/// unresolved.
pub(super) fn ecmp_paths(next_hop: &NextHop) -> &[Tunnel] {
    match &next_hop.state {
        NextHopState::Resolved(tunnel) => std::slice::from_ref(tunnel),
        NextHopState::Multipath(paths) => paths,
        NextHopState::Unresolved => &[],
    }
}

impl Default for TunnelPath {
    /// Returns an empty path. Its MTU is 0, so no packet can be sent on it.
    fn default() -> Self {
        Self {
            room: 0,
            length: 0,
            copies_dscp: 0,
            tos: 0,
            summed: 0,
            zero: [0; 2],
            header: [0; MAX_HEADER_LEN],
        }
    }
}

impl TunnelPath {
    pub(crate) fn from_tunnel(tunnel: &Tunnel) -> Self {
        let template = tunnel.template();
        let mut header = [0; MAX_HEADER_LEN];
        for (to, from) in header.iter_mut().zip(template) {
            *to = *from;
        }
        Self {
            room: tunnel.inner_mtu(),
            length: u8::try_from(template.len()).unwrap_or(0),
            copies_dscp: u8::from(tunnel.dscp() == Dscp::Copy),
            tos: tunnel.outer_tos(0),
            summed: u8::from(tunnel.computes_udp_checksum()),
            zero: [0; 2],
            header,
        }
    }

    /// Returns the path in the opposite direction: the headers that the tunnel's other end sends.
    pub(crate) fn received(tunnel: &Tunnel) -> Self {
        let mut path = Self::from_tunnel(tunnel);
        let (addresses, inner) = if tunnel.header_len() == over_v4::PACKET {
            ((over_v4::IP + ipv4::SOURCE, 4), over_v4::INNER)
        } else {
            ((over_v6::IP + ipv6::SOURCE, 16), over_v6::INNER)
        };
        for (start, len) in [(0, 6), addresses, (inner, 6)] {
            if let Some(pair) = path.header.get_mut(start..start + 2 * len) {
                pair.rotate_left(len);
            }
        }
        path
    }
}
