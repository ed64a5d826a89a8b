//! Forwarding stages for VXLAN packets from other nodes: validate, decapsulate, deliver.

use viaduct_encap::{IpPacket, OuterHeaders, ecn, ethernet};
use viaduct_fib::{Fib, NetworkId};

use super::parse::{IpVersionMarker, V4, V6, is_vlan_tag, parse, parse_ip, pull_ethernet};
use super::route::{EgressPath, finish_checksum, miss, transmit};
use super::{StageResult, WorkerState};
use crate::drop_reason::DropReason;
use crate::flow_cache::ForwardingDecision;
use crate::frame::Frame;

#[inline(always)]
pub(super) fn decide(
    fib: &Fib,
    state: &mut WorkerState,
    frame: &mut Frame<'_>,
) -> StageResult<ForwardingDecision> {
    let outer = OuterHeaders::parse(frame.packet()).map_err(|_| DropReason::BadOuter)?;
    let network_id = fib
        .network_by_vni(outer.vni)
        .ok_or(DropReason::UnknownVni)?;
    let network = fib.network(network_id).ok_or(DropReason::UnknownVni)?;
    if network.udp_port != outer.udp_destination {
        return Err(DropReason::UnknownVni.into());
    }
    if outer.udp_checksum != 0 {
        verify_outer_checksum(state, frame, &outer)?;
    }
    frame.pull(outer.inner_offset).ok_or(DropReason::BadOuter)?;
    frame.truncate(outer.inner_len);
    let header = pull_ethernet(frame)?;
    if header.destination != network.vtep_macs.for_underlay(outer.src) {
        return Err(DropReason::WrongVtepMac.into());
    }
    // The operator can configure any VTEP MAC, even a multicast one.
    if header.destination.is_multicast() {
        return Err(DropReason::Multicast.into());
    }
    match header.ether_type {
        // Priority tags are dropped too (RFC 7348, section 6.1).
        kind if is_vlan_tag(kind) => Err(DropReason::VlanTagged.into()),
        ethernet::IPV4 => deliver::<V4>(fib, state, frame, network_id, &outer),
        ethernet::IPV6 => deliver::<V6>(fib, state, frame, network_id, &outer),
        _ => Err(DropReason::NotIp.into()),
    }
}

#[inline(always)]
fn deliver<V: IpVersionMarker>(
    fib: &Fib,
    state: &mut WorkerState,
    frame: &mut Frame<'_>,
    network_id: NetworkId,
    outer: &OuterHeaders,
) -> StageResult<ForwardingDecision> {
    let inner = parse::<V>(frame, network_id)?;
    check_origin(fib, network_id, outer, &inner.ip)?;
    let Some(egress) = fib.local(network_id, inner.ip.dst) else {
        return Err(miss(network_id, DropReason::NotLocal));
    };
    let interface = fib.interface(egress).ok_or(DropReason::UnknownInterface)?;
    if interface.policy_enforced && !state.is_admitted {
        return Err(miss(network_id, DropReason::NotLocal));
    }
    ecn::decapsulate(outer.tos, inner.ip.tos, frame.packet())
        .map_err(|_| DropReason::CongestionMarked)?;
    transmit(state, frame, &inner, &EgressPath::Local(egress, interface))
}

/// Checks that the inner source address belongs to a prefix of the sending node.
#[inline(always)]
fn check_origin(
    fib: &Fib,
    network: NetworkId,
    outer: &OuterHeaders,
    packet: &IpPacket,
) -> StageResult<()> {
    let origin = fib
        .remote(network, packet.src)
        .and_then(|tunnel| fib.next_hop(tunnel));
    match origin {
        Some(next_hop) if next_hop.vtep == outer.src => Ok(()),
        _ => Err(DropReason::UnknownVtep.into()),
    }
}

/// Verifies the outer UDP checksum.
///
/// A sender that offloads the inner checksum computes the outer one as if the inner were complete.
/// On a mismatch, this completes the inner checksum and verifies again.
#[inline(never)]
fn verify_outer_checksum(
    state: &mut WorkerState,
    frame: &mut Frame<'_>,
    outer: &OuterHeaders,
) -> StageResult<()> {
    if outer.has_valid_checksum(frame.packet()) {
        return Ok(());
    }
    let inner = frame.packet().get_mut(outer.inner_offset..);
    let inner = inner.and_then(|inner| inner.get_mut(..outer.inner_len));
    let ip = inner.and_then(|inner| inner.get_mut(ethernet::HEADER_LEN..));
    let ip = ip.unwrap_or_default();
    if let Ok(packet) = parse_ip(ip) {
        finish_checksum(state, ip, &packet);
    }
    if outer.has_valid_checksum(frame.packet()) {
        return Ok(());
    }
    Err(DropReason::BadOuterChecksum.into())
}
