//! Route lookup, and the rewrites that every forwarded packet receives.

use viaduct_encap::ethernet::{self, Ethernet};
use viaduct_encap::icmp::IcmpError;
use viaduct_encap::{IpPacket, MacAddr, Tunnel, decrement_hop_limit, flow};
use viaduct_fib::{Fib, InterfaceId, NetworkId, NextHopState, PodInterface, select_path};

use super::parse::InnerPacket;
use super::{DEFAULT_NETWORK, Exception, StageResult, Verdict, WorkerState};
use crate::drop_reason::DropReason;
use crate::flow_cache::ForwardingDecision;
use crate::frame::Frame;

/// The result of a route lookup: a local pod or a tunnel to another node.
pub(super) enum EgressPath<'a> {
    Local(InterfaceId, &'a PodInterface),
    Tunnel(&'a Tunnel),
}

/// Looks up the route for a packet's destination. The local pods' addresses are checked first, and
/// the other routes are then searched by longest prefix match.
#[inline(always)]
pub(super) fn route<'a>(
    fib: &'a Fib,
    inner: &InnerPacket,
    is_admitted: bool,
) -> StageResult<EgressPath<'a>> {
    if let Some(id) = fib.local(inner.network, inner.ip.dst) {
        let interface = fib.interface(id).ok_or(DropReason::UnknownInterface)?;
        if interface.policy_enforced && !is_admitted {
            return Err(miss(inner.network, DropReason::NoRoute));
        }
        return Ok(EgressPath::Local(id, interface));
    }
    let next_hop = fib
        .remote(inner.network, inner.ip.dst)
        .and_then(|tunnel| fib.next_hop(tunnel));
    let Some(next_hop) = next_hop else {
        return Err(miss(inner.network, DropReason::NoRoute));
    };
    match &next_hop.state {
        NextHopState::Resolved(tunnel) => Ok(EgressPath::Tunnel(tunnel)),
        NextHopState::Multipath(paths) => select_path(paths, flow::flow_hash(&inner.ip))
            .map(EgressPath::Tunnel)
            .ok_or(DropReason::NextHopUnresolved.into()),
        NextHopState::Unresolved => Err(DropReason::NextHopUnresolved.into()),
    }
}

/// Returns the verdict for a packet without a usable route. In the default network the packet is
/// punted to the kernel, which might have a route or can send an ICMP error. In other networks the
/// packet is dropped.
pub(super) fn miss(network: NetworkId, reason: DropReason) -> Verdict {
    if network == DEFAULT_NETWORK {
        Verdict::Punt(reason)
    } else {
        Verdict::Drop(reason)
    }
}

/// Checks the TTL and MTU, decrements the TTL, completes the checksum and writes the egress
/// headers.
#[inline(always)]
pub(super) fn transmit(
    state: &mut WorkerState,
    frame: &mut Frame<'_>,
    inner: &InnerPacket,
    path: &EgressPath<'_>,
) -> StageResult<ForwardingDecision> {
    let mtu = match path {
        EgressPath::Local(_, interface) => interface.mtu,
        EgressPath::Tunnel(tunnel) => tunnel.inner_mtu(),
    };
    // Like the kernel, check the TTL before the MTU.
    if inner.ip.hop_limit <= 1 {
        return Err(time_exceeded(inner.network));
    }
    if inner.ip.len > usize::from(mtu) {
        return Err(too_big(inner, mtu));
    }
    decrement_ttl(frame, inner.network)?;
    finish_checksum(state, frame.packet(), &inner.ip);
    let egress = write_link_headers(frame, inner, path)?;
    Ok(ForwardingDecision {
        egress,
        mtu,
        has_offloads: true,
    })
}

#[inline(always)]
pub(super) fn decrement_ttl(frame: &mut Frame<'_>, network: NetworkId) -> StageResult<()> {
    decrement_hop_limit(frame.packet()).map_err(|_| time_exceeded(network))
}

#[cold]
fn time_exceeded(network: NetworkId) -> Verdict {
    Verdict::Exception(Exception::IcmpError {
        network,
        error: IcmpError::TimeExceeded,
        reason: DropReason::HopLimitExceeded,
    })
}

#[cold]
fn too_big(inner: &InnerPacket, mtu: u16) -> Verdict {
    let network = inner.network;
    Verdict::Exception(if inner.ip.dont_fragment {
        Exception::IcmpError {
            network,
            error: IcmpError::PacketTooBig { mtu },
            reason: DropReason::TooBig,
        }
    } else {
        Exception::Fragment { network, mtu }
    })
}

/// Completes the transport checksums that the sender left for checksum offload. If the sender runs
/// its own tunnel, this includes the checksums of the packets inside that tunnel.
#[inline(always)]
pub(super) fn finish_checksum(state: &mut WorkerState, ip: &mut [u8], packet: &IpPacket) {
    if viaduct_encap::finish_all(ip, packet) {
        state.checksums_finished = state.checksums_finished.saturating_add(1);
    }
}

#[inline(always)]
pub(super) fn write_link_headers(
    frame: &mut Frame<'_>,
    inner: &InnerPacket,
    path: &EgressPath<'_>,
) -> StageResult<InterfaceId> {
    match *path {
        EgressPath::Local(id, interface) => {
            push_ethernet(
                frame,
                interface.mac,
                interface.gateway_mac,
                inner.ether_type,
            )?;
            Ok(id)
        }
        EgressPath::Tunnel(tunnel) => {
            encapsulate(frame, inner, tunnel)?;
            Ok(InterfaceId::UNDERLAY)
        }
    }
}

#[inline(always)]
fn encapsulate(frame: &mut Frame<'_>, inner: &InnerPacket, tunnel: &Tunnel) -> StageResult<()> {
    frame
        .push(tunnel.header_len())
        .ok_or(DropReason::NoHeadroom)?;
    let source_port = flow::source_port(flow::flow_hash(&inner.ip));
    let tos = tunnel.outer_tos(inner.ip.tos);
    tunnel
        .write(frame.packet(), inner.ether_type, source_port, tos)
        .map_err(|_| DropReason::TooBig)?;
    Ok(())
}

#[inline(always)]
fn push_ethernet(
    frame: &mut Frame<'_>,
    destination: MacAddr,
    source: MacAddr,
    ether_type: u16,
) -> StageResult<()> {
    frame
        .push(ethernet::HEADER_LEN)
        .ok_or(DropReason::NoHeadroom)?;
    let header = frame
        .packet()
        .first_chunk_mut()
        .ok_or(DropReason::NoHeadroom)?;
    *header = Ethernet {
        destination,
        source,
        ether_type,
    }
    .to_bytes();
    Ok(())
}
