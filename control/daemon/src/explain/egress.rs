//! The parts of an explanation that depend on egress policies.

use viaduct_api::explain::{ExplainedDatapath, Explanation, PacketVerdict, StepKind};

use super::advice::advice;
use super::context::EvaluatedCase;
use super::directory::EndpointLocation;
use super::external::{fail_at, passed};
use crate::egress::Decision;

const NO_GATEWAY: &str = "no-egress-gateway";

impl EvaluatedCase<'_> {
    /// Returns the decision for a local pod's packet that leaves the cluster, after any DNAT.
    fn egress_decision(&self) -> Option<&Decision> {
        let (packet, case) = (self.packet?, self.case);
        self.from?.local_pod()?;
        let state = &case.inputs.view.state;
        let network = state.desired.config().networks.first()?;
        let mut prefixes = network.cluster_prefixes.iter();
        let leaves = matches!(self.to?, EndpointLocation::Outside)
            && self.query.is_none()
            && network.name == case.network
            && !prefixes.any(|it| it.contains(&packet.to))
            && (case.directory.packet_end(case.network, packet.to).node).is_none();
        let decision = state.egress.decision(packet.from, packet.to);
        decision.filter(|_| leaves)
    }

    /// Replaces the route in `reply` if an egress policy selects the packet.
    pub(super) fn add_egress(&self, reply: &mut Explanation) {
        let passes = reply.steps.iter().all(|it| it.ok);
        let Some(decision) = self.egress_decision().filter(|_| passes) else {
            return;
        };
        reply.datapath = ExplainedDatapath::Kernel;
        reply.datapath_reason = Some("an egress policy selects it".to_owned());
        let mut text = format!("CiliumEgressGatewayPolicy {} selects it", decision.policy);
        if self.policy.as_ref().is_some_and(|it| it.may_be_service) {
            text += " (unless it is for a Service, which this agent cannot know)";
        }
        let Some(node) = &decision.node else {
            text += ", and has no gateway for it";
            fail_at(reply, StepKind::Route, PacketVerdict::Dropped, text);
            reply.reason = Some(NO_GATEWAY.to_owned());
            reply.advice = advice(NO_GATEWAY).map(str::to_owned);
            return;
        };
        let address =
            (decision.address).map_or_else(|| "its egress IP".to_owned(), |it| it.to_string());
        let text = format!("{text}: the gateway {node} applies SNAT to {address}");
        reply.steps.retain(|it| it.step != StepKind::Route);
        reply.steps.push(passed(StepKind::Route, text));
        if *node != reply.node {
            self.add_tunnel(reply, node);
        }
    }

    /// Adds the hop to the gateway on `node`.
    fn add_tunnel(&self, reply: &mut Explanation, node: &str) {
        let key = self.case.inputs.view.encryption.as_ref().map(|status| {
            let peer = status.nodes.get(node);
            let no_key = peer.map_or(Some("it was just discovered"), |it| it.no_key.as_deref());
            (status.summary.required, no_key)
        });
        let remark = match key {
            None => String::new(),
            Some((_, None)) => "; encrypted with WireGuard".to_owned(),
            Some((false, Some(why))) => format!("; not encrypted, because it has no key: {why}"),
            Some((true, Some(why))) => {
                let text =
                    format!("encryption is required, and {node} has no WireGuard key: {why}");
                fail_at(reply, StepKind::NextHop, PacketVerdict::Dropped, text);
                return;
            }
        };
        let text = format!("in VXLAN to node {node}{remark}");
        reply.steps.push(passed(StepKind::NextHop, text));
    }
}
