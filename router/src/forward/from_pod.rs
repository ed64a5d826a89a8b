//! Forwarding stages for frames from a pod: parse, anti-spoofing, route.

use viaduct_encap::{MacAddr, ethernet};
use viaduct_fib::{Fib, InterfaceId, PodInterface};

use super::parse::{
    IpVersionMarker, V4, V6, is_vlan_tag, parse, pull_ethernet, strip_priority_tags,
};
use super::route::{route, transmit};
use super::{StageResult, WorkerState};
use crate::drop_reason::DropReason;
use crate::flow_cache::ForwardingDecision;
use crate::frame::Frame;

#[inline(always)]
pub(super) fn decide(
    fib: &Fib,
    state: &mut WorkerState,
    frame: &mut Frame<'_>,
    ingress: InterfaceId,
) -> StageResult<ForwardingDecision> {
    let interface = fib.interface(ingress).ok_or(DropReason::UnknownInterface)?;
    let header = pull_ethernet(frame)?;
    if header.source != interface.mac {
        return Err(DropReason::SpoofedMac.into());
    }
    if header.destination != interface.gateway_mac {
        return Err(wrong_mac_reason(header.destination).into());
    }
    let ether_type = match header.ether_type {
        kind if is_vlan_tag(kind) => strip_priority_tags(frame)?,
        kind => kind,
    };
    match ether_type {
        ethernet::IPV4 => route_from_pod::<V4>(fib, state, frame, ingress, interface),
        ethernet::IPV6 => route_from_pod::<V6>(fib, state, frame, ingress, interface),
        _ => Err(DropReason::NotIp.into()),
    }
}

#[inline(always)]
fn route_from_pod<V: IpVersionMarker>(
    fib: &Fib,
    state: &mut WorkerState,
    frame: &mut Frame<'_>,
    ingress: InterfaceId,
    interface: &PodInterface,
) -> StageResult<ForwardingDecision> {
    let inner = parse::<V>(frame, interface.network)?;
    // Anti-spoofing: the source must be one of the pod's own addresses.
    if fib.local(interface.network, inner.ip.src) != Some(ingress) {
        return Err(DropReason::SpoofedSource.into());
    }
    let egress = route(fib, &inner, state.is_admitted)?;
    transmit(state, frame, &inner, &egress)
}

#[cold]
fn wrong_mac_reason(destination: MacAddr) -> DropReason {
    if destination.is_multicast() {
        DropReason::Multicast
    } else {
        DropReason::ForeignMac
    }
}
