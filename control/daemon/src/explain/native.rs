//! The parts of an explanation that depend on native routing.

use std::net::IpAddr;

use viaduct_config::RoutingMode;
use viaduct_encap::ethernet::{self, Ethernet};
use viaduct_encap::{IpPacket, OuterHeaders};
use viaduct_fib::Fib;
use viaduct_router::{DEFAULT_NETWORK, DatapathChoice};
use viaduct_services::Mechanism;

use super::context::EvaluatedCase;
use super::directory::{EndpointDirectory, EndpointLocation};
use super::{ExplainInputs, encapsulate};

impl EvaluatedCase<'_> {
    /// Returns whether the fast path sends the packet to another node unencapsulated.
    pub(super) fn is_native(&self) -> bool {
        let outer = self.underlay_frame().map(OuterHeaders::parse);
        let inner = self.explained.and_then(|it| it.packet.as_ref());
        matches!((outer, inner), (Some(Ok(outer)), Some(inner)) if outer.tos == inner.tos)
            && matches!(self.to, Some(EndpointLocation::Remote(it)) if it.native == Some(true))
            && matches!(self.datapath, DatapathChoice::FastPath(_))
            && matches!(self.case.service, None | Some((_, Mechanism::Socket)))
    }

    /// Returns the frame that leaves the node, if it is not encapsulated.
    pub(super) fn native_frame(&self) -> Option<Vec<u8>> {
        let frame = self.underlay_frame().filter(|_| self.is_native())?;
        let inner = frame.get(OuterHeaders::parse(frame).ok()?.inner_offset..)?;
        // The outer MACs, and everything after the inner ones.
        let macs = viaduct_encap::layout::ethernet::TYPE;
        Some([frame.get(..macs)?, inner.get(macs..)?].concat())
    }
}

/// Converts a native frame from the underlay to the equivalent VXLAN frame, like
/// `router/bpf/tc/tc_native.h`. A frame from the wrong MAC gets a VTEP that no node has. Returns
/// `None` for any other frame.
pub(super) fn restore_tunnel(
    inputs: &ExplainInputs<'_>,
    directory: &EndpointDirectory<'_>,
    fib: &Fib,
    frame: &[u8],
) -> Option<Vec<u8>> {
    let config = inputs.view.state.desired.config();
    let network = config.networks.first()?;
    let (header, ip) = (Ethernet::parse(frame)?, frame.get(ethernet::HEADER_LEN..)?);
    let packet = IpPacket::parse(ip, header.ether_type).ok()?;
    let own = &inputs.view.agent.underlay_addresses;
    let in_cluster = |it: IpAddr| network.cluster_prefixes.iter().any(|net| net.contains(&it));
    if config.underlay.routing != RoutingMode::Auto
        || !in_cluster(packet.src)
        || !in_cluster(packet.dst)
        || own.contains(&packet.dst)
    {
        return None;
    }
    let route = directory.locate(&network.name, packet.src).route()?;
    let vtep: IpAddr = route.vtep.parse().ok()?;
    let own = *own.iter().find(|it| it.is_ipv4() == vtep.is_ipv4())?;
    let is_owner = matches!(
        route.next_hops.as_deref(),
        Some([hop]) if hop.address == route.vtep && hop.mac == header.source.to_string()
    );
    let ends = (if is_owner { vtep } else { own }, own);
    let (mac, ip) = (Some(header.destination), ip.get(..packet.len)?);
    encapsulate(fib, DEFAULT_NETWORK, ends, mac, ip)
}
