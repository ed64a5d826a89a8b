//! Assembles the reply: the packet's steps, its verdict and the datapath that forwards it.

use std::net::IpAddr;

use viaduct_api::explain::{
    ExplainedDatapath, Explanation, PacketEnd, PacketVerdict, Step, StepKind, TunnelHeaders,
};
use viaduct_api::policy::PolicyWhy;
use viaduct_encap::icmp::IcmpError;
use viaduct_encap::{OuterHeaders, ethernet};
use viaduct_fib::InterfaceId;
use viaduct_gossip::encode_hex;
use viaduct_reconciler::InterfaceState;
use viaduct_router::{DatapathChoice, Exception, FallbackReason, FastPathMode, Verdict};
use viaduct_services::Mechanism;

use super::FrameSimulation;
use super::advice::advice;
use super::context::{EvaluatedCase, ExplainCase, PacketSummary};
use super::directory::EndpointLocation;
use super::packet::{protocol_from_number, transport_protocol};
use crate::ipcache::ProxiedQuery;

/// The steps of packet processing, in order.
const STEPS: [StepKind; 11] = [
    StepKind::Dns,
    StepKind::Service,
    StepKind::Frame,
    StepKind::Source,
    StepKind::Rate,
    StepKind::Policy,
    StepKind::Route,
    StepKind::NextHop,
    StepKind::HopLimit,
    StepKind::Size,
    StepKind::Memif,
];

impl ExplainCase<'_> {
    /// Evaluates the policies and builds the reply from the simulation's result.
    pub(super) fn finish(self, simulation: &FrameSimulation) -> Explanation {
        let explained = simulation.frame.as_ref().map(|(_, explained)| explained);
        let facts = self.packet.or_else(|| {
            let packet = explained?.packet.as_ref()?;
            Some(PacketSummary {
                from: packet.src,
                to: packet.dst,
                protocol: protocol_from_number(packet.protocol),
                ports: packet.ports,
                size: packet.len,
            })
        });
        let query = facts.and_then(|it| {
            (self.inputs).proxied_query(it.from, (it.to, it.ports?.1), it.protocol?)
        });
        let locate = |address| self.directory.locate(self.network, address);
        let evaluated = EvaluatedCase {
            case: &self,
            packet: facts,
            from: facts.map(|it| locate(it.from)),
            to: facts.map(|it| locate(query.as_ref().map_or(it.to, |it| it.proxy.ip()))),
            explained,
            datapath: simulation.datapath,
            policy: facts.and_then(|it| self.policy(it, query.as_ref())),
            query,
        };
        let mut reply = evaluated.to_reply(simulation);
        evaluated.add_egress(&mut reply);
        reply
    }

    /// Evaluates network policies for the packet. Returns `None` if policies are not enforced in
    /// its network, or if its protocol or ports are unknown.
    fn policy(&self, mut facts: PacketSummary, query: Option<&ProxiedQuery>) -> Option<PolicyWhy> {
        let default = self.inputs.view.state.desired.config().networks.first()?;
        let cluster = self
            .inputs
            .policy_view
            .filter(|_| self.network == default.name)?;
        if let Some(server) = query.map(|it| it.server.address) {
            (facts.to, facts.ports) = (server.ip(), Some((0, server.port())));
        }
        let port = match (transport_protocol(facts.protocol?), facts.ports) {
            (Some(protocol), Some((_, port))) => format!("{port}/{protocol}"),
            (None, _) => "icmp".to_owned(),
            (Some(_), None) => return None,
        };
        let connection = format!("{} {} {port}", facts.from, facts.to);
        let domains = self.inputs.view.state.domains.as_deref();
        cluster
            .explain(&connection, domains, self.domain.clone())
            .ok()
    }
}

impl EvaluatedCase<'_> {
    fn to_reply(&self, simulation: &FrameSimulation) -> Explanation {
        let failure = self.failure();
        let mut steps = Vec::new();
        for step in STEPS {
            let ended = failure.as_ref().filter(|end| end.step == step);
            let text = ended.map_or_else(|| self.describe_step(step), |end| Some(end.text.clone()));
            if let Some(text) = text {
                steps.push(Step {
                    step,
                    ok: ended.is_none(),
                    text,
                });
            }
            if ended.is_some() {
                break;
            }
        }
        let (datapath, datapath_reason) = self.describe_datapath();
        let verdict = failure
            .as_ref()
            .map_or_else(|| self.verdict(), |end| end.verdict);
        let reason = failure.as_ref().and_then(|end| end.reason);
        let config = self.case.inputs.view.state.desired.config();
        let of = |address: fn(&PacketSummary) -> IpAddr| {
            let facts = self.packet.as_ref()?;
            let directory = self.case.directory;
            Some(directory.packet_end(self.case.network, address(facts)))
        };
        let service = self.case.service.as_ref();
        // The kernel builds its own outer headers.
        let leaves = failure.is_none() && datapath != ExplainedDatapath::Kernel;
        let explained = self.explained.filter(|_| leaves);
        let sent = explained.into_iter().flat_map(|it| &it.sent);
        let native = self.native_frame();
        Explanation {
            node: config.node.name.clone(),
            from: of(|it| it.from),
            to: of(|it| it.to).map(|end| PacketEnd {
                domains: self
                    .policy
                    .iter()
                    .flat_map(|it| it.to.domains.clone())
                    .collect(),
                ..end
            }),
            protocol: self.packet.and_then(|it| it.protocol),
            source_port: self.packet.and_then(|it| it.ports).map(|it| it.0),
            port: self.packet.and_then(|it| it.ports).map(|it| it.1),
            size: self.packet.map(|it| it.size),
            verdict,
            reason: reason.map(str::to_owned),
            advice: reason.and_then(advice).map(str::to_owned),
            denied_by: self.denying_remote_node().filter(|_| failure.is_none()),
            datapath,
            datapath_reason,
            steps,
            service: service.map(|(found, by)| found.decision(*by)),
            policy: self.policy.clone(),
            route: self.to.and_then(EndpointLocation::route).cloned(),
            mtu: self.path_mtu(),
            icmp_error: self.icmp_error(),
            outer: self.outer().filter(|_| leaves && native.is_none()),
            frame: simulation
                .frame
                .as_ref()
                .map(|(frame, _)| encode_hex(frame)),
            sent: sent
                .map(|it| encode_hex(native.as_ref().unwrap_or(&it.frame)))
                .collect(),
        }
    }

    /// Returns the verdict for a packet that passes every step.
    fn verdict(&self) -> PacketVerdict {
        let by_location = match self.to {
            Some(EndpointLocation::LocalPod(_)) => PacketVerdict::Delivered,
            Some(EndpointLocation::Remote(_)) => PacketVerdict::Sent,
            Some(EndpointLocation::Host | EndpointLocation::Outside) | None => {
                PacketVerdict::Kernel
            }
        };
        match (self.datapath, self.explained.map(|it| it.verdict)) {
            (
                DatapathChoice::Kernel(
                    FallbackReason::Outside
                    | FallbackReason::LinkLocal
                    | FallbackReason::NotVxlan
                    | FallbackReason::OtherMac
                    | FallbackReason::NoPod,
                ),
                _,
            ) => PacketVerdict::Kernel,
            (_, Some(Verdict::Send(InterfaceId::UNDERLAY))) => PacketVerdict::Sent,
            (_, Some(Verdict::Send(_))) => PacketVerdict::Delivered,
            (_, Some(Verdict::Exception(Exception::Fragment { .. }))) => PacketVerdict::Fragmented,
            _ => by_location,
        }
    }

    /// Returns the datapath that handles the packet. If that is not the fastest datapath, also
    /// returns the reason why a faster one is not used.
    fn describe_datapath(&self) -> (ExplainedDatapath, Option<String>) {
        if self.query.is_some() {
            let why = "nftables redirects the query to the DNS proxy";
            return (ExplainedDatapath::Kernel, Some(why.to_owned()));
        }
        if self.case.host_port.is_some() {
            let why = "the hostPort needs DNAT";
            return (ExplainedDatapath::Kernel, Some(why.to_owned()));
        }
        let by = self.case.service.as_ref().map(|it| it.1);
        let is_fast = matches!(self.datapath, DatapathChoice::FastPath(_));
        if matches!(
            (by, is_fast),
            (Some(Mechanism::Nftables(_)), _) | (Some(Mechanism::UdpFlows), false)
        ) {
            let why = "the Service address needs DNAT. The fast path can take over a busy \
                 connection; `viaduct flows` shows a connection's actual datapath";
            return (ExplainedDatapath::Kernel, Some(why.to_owned()));
        }
        match self.datapath {
            _ if self.is_native() => (ExplainedDatapath::FastPath, None),
            DatapathChoice::FastPath(FastPathMode::Direct) | DatapathChoice::Dropped(_) => {
                (ExplainedDatapath::FastPath, None)
            }
            DatapathChoice::FastPath(FastPathMode::ViaVxlanDevice) => {
                let why = "the route is resolved; the kernel's VXLAN device computes the outer UDP \
                     checksum";
                (ExplainedDatapath::FastPath, Some(why.to_owned()))
            }
            DatapathChoice::FastPath(FastPathMode::UntilKnown) => {
                let why = "in AF_XDP mode and to memif pods, the fast path takes only first packets \
                           and bulk flows";
                (ExplainedDatapath::Workers, Some(why.to_owned()))
            }
            DatapathChoice::Worker(why) => (ExplainedDatapath::Workers, Some(why.to_string())),
            DatapathChoice::Kernel(FallbackReason::NotAttached) => {
                (ExplainedDatapath::Kernel, self.not_attached())
            }
            DatapathChoice::Kernel(why) => (ExplainedDatapath::Kernel, Some(why.to_string())),
        }
    }

    /// Returns the reason why the ingress interface has no eBPF program attached.
    fn not_attached(&self) -> Option<String> {
        let status = &self.case.inputs.view.agent;
        if self.case.ingress == InterfaceId::UNDERLAY {
            let why = status.underlay_problem.as_ref()?;
            return Some(format!("the underlay cannot be used: {why}"));
        }
        let interface = status
            .interfaces
            .iter()
            .find(|it| it.id == self.case.ingress.0)?;
        match &interface.state {
            InterfaceState::Kernel { reason } => Some(reason.clone()),
            InterfaceState::Up | InterfaceState::Down { .. } => {
                Some(FallbackReason::NotAttached.to_string())
            }
        }
    }

    /// Describes the ICMP error that the sender would receive, if any.
    fn icmp_error(&self) -> Option<String> {
        let explained = self.explained?;
        let Verdict::Exception(Exception::IcmpError { error, .. }) = explained.verdict else {
            return None;
        };
        explained.icmp_error.as_ref()?;
        Some(match error {
            IcmpError::TimeExceeded => "ICMP: time exceeded".to_owned(),
            IcmpError::PacketTooBig { mtu } => {
                format!("ICMP: packet too big, MTU {mtu}")
            }
        })
    }

    /// Returns the packet's outer headers, if it is encapsulated.
    fn outer(&self) -> Option<TunnelHeaders> {
        let frame = self.underlay_frame()?;
        let (header, outer) = (
            ethernet::Ethernet::parse(frame)?,
            OuterHeaders::parse(frame).ok()?,
        );
        let end = outer.inner_offset + ethernet::HEADER_LEN;
        Some(TunnelHeaders {
            source_mac: header.source.to_string(),
            destination_mac: header.destination.to_string(),
            source: outer.src.to_string(),
            destination: outer.dst.to_string(),
            source_port: outer.udp_source,
            port: outer.udp_destination,
            vni: outer.vni.get(),
            tos: outer.tos,
            bytes: encode_hex(frame.get(..end)?),
        })
    }
}
