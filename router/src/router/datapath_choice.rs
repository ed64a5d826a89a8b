//! Predicts which datapath handles a frame: the fast path, a worker or the kernel. Mirrors
//! `router/bpf/workers/steering.h`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use viaduct_encap::ethernet::{self, Ethernet};
use viaduct_encap::layout::{ipv4, ipv6};
use viaduct_encap::{IpPacket, OuterHeaders};
use viaduct_fib::{Fib, InterfaceId};

use super::attached::{AttachedInterface, PodAttachment};
use super::{Router, WorkerLiveness};
use crate::drop_reason::DropReason;
use crate::explain::{FastPathMiss, FastPathMode, ForwardingPrediction, network_layer};
use crate::forward::{DEFAULT_NETWORK, Verdict};
use crate::upcall;

const UDP: u8 = 17;
const ICMPV6: u8 = 58;
/// Neighbour discovery message types (RFC 4861, section 4).
const ROUTER_ADVERTISEMENT: u8 = 134;
const REDIRECT: u8 = 137;

/// The datapath that would handle a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatapathChoice {
    /// The fast path forwards the frame.
    FastPath(FastPathMode),
    /// A userspace worker handles the frame. The value is the reason why the eBPF fast path cannot
    /// handle the frame.
    Worker(FastPathMiss),
    /// The kernel handles the frame. The value is the reason why the frame is not sent to a
    /// userspace worker.
    Kernel(FallbackReason),
    /// The eBPF program drops the frame. The value is the drop counter's name.
    Dropped(&'static str),
}

/// The reason why a frame is passed to the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FallbackReason {
    /// The interface on which the frame arrives is not attached to the datapath.
    NotAttached,
    /// A network policy selects the source or destination pod.
    Policy,
    /// The source or destination pod has a bandwidth limit or a source grant.
    BandwidthLimit,
    /// Only the kernel can deliver packets to the destination. The destination is either a host
    /// address or a pod whose traffic is always forwarded by the kernel.
    Host,
    /// The destination is outside the cluster's prefixes.
    Outside,
    /// The frame is ARP, neighbour discovery or not IP.
    LinkLocal,
    /// The frame is not a VXLAN packet for one of this node's networks.
    NotVxlan,
    /// The frame's outer destination MAC is not the MAC address of the underlay interface.
    OtherMac,
    /// The inner destination is not a local pod.
    NoPod,
    /// The frame is too large for a worker's buffer.
    TooLarge,
    /// The underlay interface is not attached to the datapath.
    NoUnderlay,
    /// A worker is not responding.
    WorkerUnresponsive,
}

impl fmt::Display for FallbackReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotAttached => "the interface has no eBPF program attached",
            Self::Policy => {
                "a network policy selects one of the pods. Allowed TCP and UDP between pods usually \
                 take the fast path instead, or AF_XDP; `viaduct flows` shows a connection's \
                 actual datapath"
            }
            Self::BandwidthLimit => "a pod has a bandwidth limit, which a qdisc enforces, or a source grant",
            Self::Host => "the kernel serves that address on this host",
            Self::Outside => "the destination is not in the cluster's prefixes",
            Self::LinkLocal => "it is for the pod's gateway, which is the kernel",
            Self::NotVxlan => "it is not a tunnel packet of this node's networks",
            Self::OtherMac => "its destination MAC is not the underlay's, so the kernel drops it",
            Self::NoPod => "the packet inside is not for a pod of this node",
            Self::TooLarge => "the fast path does not forward it, and it is too large for a worker",
            Self::NoUnderlay => {
                "the fast path does not forward it, and workers need the underlay, which is \
                 unavailable"
            }
            Self::WorkerUnresponsive => {
                "the fast path does not forward it, and a worker is not responding"
            }
        })
    }
}

impl Router {
    /// Predicts whether the fast path, a worker or the kernel would handle a frame that arrives on
    /// `ingress` now. The prediction ignores per-connection state, runs no eBPF program and has no
    /// side effects. `explained` must be the result of a forwarding dry run for the same frame and
    /// `fib`.
    pub fn predict_datapath(
        &self,
        fib: &Fib,
        ingress: InterfaceId,
        frame: &[u8],
        explained: &ForwardingPrediction,
    ) -> DatapathChoice {
        let Some(attached) = self.attached(ingress) else {
            return DatapathChoice::Kernel(FallbackReason::NotAttached);
        };
        let miss = match self.fast_path_mode(attached, explained) {
            Ok(mode) => return DatapathChoice::FastPath(mode),
            Err(miss) => miss,
        };
        let choice = match &attached.pod {
            Some(pod) => self.classify_from_pod(pod, frame, explained),
            None => self.classify_from_underlay(fib, attached, frame, explained),
        };
        match choice {
            Some(tier) => tier,
            None if self.attached(InterfaceId::UNDERLAY).is_none() => {
                DatapathChoice::Kernel(FallbackReason::NoUnderlay)
            }
            None if frame.len() > upcall::max_frame_len() as usize => {
                DatapathChoice::Kernel(FallbackReason::TooLarge)
            }
            None if self
                .workers
                .health()
                .iter()
                .any(|it| it.state != WorkerLiveness::Alive) =>
            {
                DatapathChoice::Kernel(FallbackReason::WorkerUnresponsive)
            }
            None => DatapathChoice::Worker(miss),
        }
    }

    /// Returns how the fast path would forward a frame, or why the fast path would not forward it.
    /// The result refines the prediction in `explained` with this node's configuration and the way
    /// in which the node's interfaces are attached.
    fn fast_path_mode(
        &self,
        from: &AttachedInterface,
        explained: &ForwardingPrediction,
    ) -> Result<FastPathMode, FastPathMiss> {
        let mode = explained.fast_path?;
        if !self.options.fast_path {
            return Err(FastPathMiss::Disabled);
        }
        let Verdict::Send(egress) = explained.verdict else {
            return Err(FastPathMiss::NotForwarded);
        };
        let to_pod = self.attached(egress).filter(|it| it.pod.is_some());
        if let (Some(pod), Some(packet)) = (&from.pod, &explained.packet)
            && egress == InterfaceId::UNDERLAY
            && self.programs.is_for_workers(pod.vni, packet.dst) != Some(true)
        {
            return Err(FastPathMiss::NotForwarded);
        }
        if mode == FastPathMode::ViaVxlanDevice && self.vxlan_devices == [None; 2] {
            return Err(FastPathMiss::Checksum);
        }
        let is_steered_by_xdp = from.has_sockets()
            && (from.pod.is_some() || to_pod.is_some_and(AttachedInterface::has_sockets));
        if is_steered_by_xdp || to_pod.is_some() && self.memif_status(egress).is_some() {
            return Ok(FastPathMode::UntilKnown);
        }
        Ok(mode)
    }

    /// Predicts which datapath handles a frame from a pod, like `steer_from_pod` in `steering.h`.
    /// Returns `None` if the frame would be steered to a worker.
    fn classify_from_pod(
        &self,
        pod: &PodAttachment,
        frame: &[u8],
        explained: &ForwardingPrediction,
    ) -> Option<DatapathChoice> {
        let Some((kind, ip)) = network_layer(frame) else {
            return Some(DatapathChoice::Dropped("vlan-tagged"));
        };
        let Some(to) = destination(kind, ip) else {
            return Some(match kind {
                ethernet::IPV4 | ethernet::IPV6 => DatapathChoice::Dropped("malformed"),
                _ if pod.kernel_fallback || kind == ethernet::ARP => {
                    DatapathChoice::Kernel(FallbackReason::LinkLocal)
                }
                _ => DatapathChoice::Dropped("no-slow-path"),
            });
        };
        let packet = explained.packet.as_ref();
        match packet.and_then(|packet| ndp_type(packet, ip)) {
            Some(ROUTER_ADVERTISEMENT | REDIRECT) => {
                return Some(DatapathChoice::Dropped("spoofed"));
            }
            Some(_) => return Some(DatapathChoice::Kernel(FallbackReason::LinkLocal)),
            None => {}
        }
        let for_workers = self.programs.is_for_workers(pod.vni, to);
        if !pod.bypasses_workers && for_workers == Some(true) {
            return None;
        }
        let spoofed = [
            DropReason::SpoofedMac,
            DropReason::SpoofedSource,
            DropReason::ForeignMac,
        ];
        let to_node = packet.and_then(|it| it.ports.filter(|_| it.protocol == UDP));
        Some(match explained.verdict {
            Verdict::Drop(reason) if spoofed.contains(&reason) => {
                DatapathChoice::Dropped("spoofed")
            }
            _ if to.is_multicast() || is_broadcast(to) => DatapathChoice::Dropped("multicast"),
            _ if !pod.kernel_fallback => DatapathChoice::Dropped("no-slow-path"),
            _ if to_node.is_some_and(|(_, port)| self.programs.is_node_vtep(to, port)) => {
                DatapathChoice::Dropped("tunnel-from-pod")
            }
            _ if explained.fast_path == Err(FastPathMiss::Policy) => {
                DatapathChoice::Kernel(FallbackReason::Policy)
            }
            // A worker could forward the packet, so one of its pods bypasses the workers.
            Verdict::Send(egress)
                if for_workers == Some(true) || egress != InterfaceId::UNDERLAY =>
            {
                DatapathChoice::Kernel(FallbackReason::BandwidthLimit)
            }
            _ if for_workers.is_some() => DatapathChoice::Kernel(FallbackReason::Host),
            _ => DatapathChoice::Kernel(FallbackReason::Outside),
        })
    }

    /// Predicts which datapath handles a frame from the underlay, like `steer_from_underlay` in
    /// `steering.h`. Returns `None` if the frame would be steered to a worker.
    fn classify_from_underlay(
        &self,
        fib: &Fib,
        underlay: &AttachedInterface,
        frame: &[u8],
        explained: &ForwardingPrediction,
    ) -> Option<DatapathChoice> {
        let outer = network_layer(frame).and_then(|(kind, ip)| IpPacket::parse(ip, kind).ok());
        let tunnel = outer.filter(|it| {
            let ends = |(_, port)| self.programs.is_local_vtep(it.dst, port);
            it.protocol == UDP && it.ports.is_some_and(ends)
        });
        if tunnel.is_none() || explained.verdict == Verdict::Drop(DropReason::UnknownVni) {
            return Some(DatapathChoice::Kernel(FallbackReason::NotVxlan));
        }
        let to = Ethernet::parse(frame).map(|header| header.destination);
        if underlay.own_mac.is_some() && to != underlay.own_mac {
            return Some(DatapathChoice::Kernel(FallbackReason::OtherMac));
        }
        let network = OuterHeaders::parse(frame).ok()?;
        let packet = explained.packet.as_ref()?;
        if self.programs.is_pod_steered(network.vni, packet.dst) {
            return None;
        }
        let id = fib.network_by_vni(network.vni)?;
        Some(match explained.verdict {
            Verdict::Drop(DropReason::UnknownVtep) => DatapathChoice::Dropped("unknown-vtep"),
            _ if id != DEFAULT_NETWORK => DatapathChoice::Dropped("no-slow-path"),
            _ if explained.fast_path == Err(FastPathMiss::Policy) => {
                DatapathChoice::Kernel(FallbackReason::Policy)
            }
            Verdict::Send(_) => DatapathChoice::Kernel(FallbackReason::BandwidthLimit),
            _ => DatapathChoice::Kernel(FallbackReason::NoPod),
        })
    }
}

/// Reads the destination address from an IP header, without validating the header.
fn destination(kind: u16, ip: &[u8]) -> Option<IpAddr> {
    match kind {
        ethernet::IPV4 => {
            let header = ip.first_chunk::<{ ipv4::HEADER_LEN }>()?;
            Some((*header.last_chunk::<4>()?).into())
        }
        ethernet::IPV6 => {
            let header = ip.first_chunk::<{ ipv6::HEADER_LEN }>()?;
            Some((*header.last_chunk::<16>()?).into())
        }
        _ => None,
    }
}

/// Returns the ICMPv6 type if the packet is link-scoped neighbour discovery.
fn ndp_type(packet: &IpPacket, ip: &[u8]) -> Option<u8> {
    let on_link = match packet.dst {
        IpAddr::V4(_) => false,
        IpAddr::V6(to) => to.is_multicast() || to.is_unicast_link_local(),
    };
    let kind = *ip.get(packet.l4_offset)?;
    let is_it = packet.protocol == ICMPV6 && packet.hop_limit == 255;
    (on_link && is_it && (133..=REDIRECT).contains(&kind)).then_some(kind)
}

fn is_broadcast(address: IpAddr) -> bool {
    address == Ipv4Addr::BROADCAST
}
