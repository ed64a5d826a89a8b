//! The state that the steps of an explanation share.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use viaduct_api::explain::ProbeProtocol;
use viaduct_api::policy::PolicyWhy;
use viaduct_fib::InterfaceId;
use viaduct_router::{DatapathChoice, ForwardingPrediction};
use viaduct_services::Mechanism;

use super::ExplainInputs;
use super::directory::{EndpointDirectory, EndpointLocation};
use super::packet::{SyntheticPacket, transport_protocol};
use super::service::ServiceMatch;
use crate::ipcache::ProxiedQuery;

/// The packet to explain, its ingress interface, and the node's state.
pub(super) struct ExplainCase<'a> {
    pub(super) inputs: &'a ExplainInputs<'a>,
    pub(super) directory: &'a EndpointDirectory<'a>,
    pub(super) network: &'a str,
    pub(super) ingress: InterfaceId,
    pub(super) packet: Option<PacketSummary>,
    pub(super) service: Option<(ServiceMatch, Mechanism)>,
    /// The destination before and after DNAT, if it is a hostPort of this node.
    pub(super) host_port: Option<(SocketAddr, SocketAddr)>,
    /// The domain name by which the request gives the destination.
    pub(super) domain: Option<Arc<str>>,
}

/// The addresses, protocol, ports and size of a packet.
#[derive(Clone, Copy)]
pub(super) struct PacketSummary {
    pub(super) from: IpAddr,
    pub(super) to: IpAddr,
    pub(super) protocol: Option<ProbeProtocol>,
    pub(super) ports: Option<(u16, u16)>,
    pub(super) size: usize,
}

/// An [`ExplainCase`], extended with the locations of the packet's source and destination, and with
/// the verdicts of the FIB and of the network policies.
pub(super) struct EvaluatedCase<'a> {
    pub(super) case: &'a ExplainCase<'a>,
    pub(super) packet: Option<PacketSummary>,
    pub(super) from: Option<EndpointLocation<'a>>,
    pub(super) to: Option<EndpointLocation<'a>>,
    pub(super) explained: Option<&'a ForwardingPrediction>,
    pub(super) datapath: DatapathChoice,
    /// The policy verdict, or `None` if policies were not evaluated.
    pub(super) policy: Option<PolicyWhy>,
    /// The path through the DNS proxy, if the packet takes it.
    pub(super) query: Option<ProxiedQuery>,
}

impl<'a> ExplainCase<'a> {
    pub(super) fn new(
        inputs: &'a ExplainInputs<'a>,
        directory: &'a EndpointDirectory<'a>,
        network: &'a str,
        ingress: InterfaceId,
    ) -> Self {
        Self {
            inputs,
            directory,
            network,
            ingress,
            packet: None,
            service: None,
            host_port: None,
            domain: None,
        }
    }

    pub(super) fn with_packet(mut self, packet: SyntheticPacket, size: usize) -> Self {
        self.packet = Some(PacketSummary {
            from: packet.from,
            to: packet.to,
            protocol: Some(packet.protocol),
            ports: transport_protocol(packet.protocol).map(|_| (packet.source_port, packet.port)),
            size,
        });
        self
    }
}

impl EvaluatedCase<'_> {
    /// Returns the MTU of the packet's path, if known.
    pub(super) fn path_mtu(&self) -> Option<u64> {
        let mtu = self.explained.and_then(|it| it.mtu).map(u64::from);
        mtu.or_else(|| self.to?.route()?.pod_mtu.map(u64::from))
    }

    /// Returns the first frame that would be sent on the underlay.
    pub(super) fn underlay_frame(&self) -> Option<&[u8]> {
        let mut sent = self.explained?.sent.iter();
        let frame = sent.find(|sent| sent.interface == InterfaceId::UNDERLAY)?;
        Some(&frame.frame)
    }
}
