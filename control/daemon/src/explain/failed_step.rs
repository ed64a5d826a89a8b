//! Finds the step at which a packet stops, and the reason.

use viaduct_api::explain::{PacketVerdict, StepKind};
use viaduct_api::policy::Direction;
use viaduct_fib::InterfaceId;
use viaduct_reconciler::InterfaceState;
use viaduct_router::{DatapathChoice, DropReason, Exception, FallbackReason, Verdict};

use super::context::EvaluatedCase;
use super::directory::EndpointLocation;
use crate::report::describe_bpf_drop;

/// Returns the step at which a worker drops packets for this reason.
const fn step_of_worker_drop(reason: DropReason) -> StepKind {
    match reason {
        DropReason::SpoofedSource | DropReason::SpoofedMac | DropReason::UnknownVtep => {
            StepKind::Source
        }
        DropReason::NoRoute | DropReason::NotLocal => StepKind::Route,
        DropReason::NextHopUnresolved => StepKind::NextHop,
        DropReason::HopLimitExceeded => StepKind::HopLimit,
        DropReason::TooBig | DropReason::NoHeadroom => StepKind::Size,
        _ => StepKind::Frame,
    }
}

/// Returns the step at which an eBPF program drops packets for this reason.
fn step_of_bpf_drop(reason: &str) -> StepKind {
    match reason {
        "spoofed" | "unknown-vtep" => StepKind::Source,
        "multicast" | "tunnel-from-pod" | "no-slow-path" => StepKind::Route,
        _ => StepKind::Frame,
    }
}

/// The step at which a packet stops, with the verdict and its explanation.
pub(super) struct StepFailure {
    pub(super) step: StepKind,
    pub(super) verdict: PacketVerdict,
    /// The drop reason, as `viaduct drops` names it.
    pub(super) reason: Option<&'static str>,
    pub(super) text: String,
}

impl EvaluatedCase<'_> {
    /// Returns the step at which the packet stops on this node, and the reason. Returns `None` if
    /// the packet is forwarded.
    pub(super) fn failure(&self) -> Option<StepFailure> {
        if let Some(end) = self
            .service_failure()
            .or_else(|| self.interface_down_failure())
        {
            return Some(end);
        }
        if let DatapathChoice::Dropped(reason) = self.datapath {
            // The workers have more specific reasons for spoofed packets than the eBPF programs.
            let decided = self.fib_drop_reason();
            let decided = decided.filter(|it| reason == "spoofed" || it.label() == reason);
            return Some(StepFailure {
                step: decided.map_or_else(|| step_of_bpf_drop(reason), step_of_worker_drop),
                verdict: PacketVerdict::Dropped,
                reason: Some(reason),
                text: decided
                    .map_or_else(|| describe_bpf_drop(reason), |it| self.describe_drop(it)),
            });
        }
        let by_table = !matches!(
            self.datapath,
            DatapathChoice::Kernel(
                FallbackReason::NotAttached
                    | FallbackReason::Host
                    | FallbackReason::Outside
                    | FallbackReason::LinkLocal
                    | FallbackReason::NotVxlan
                    | FallbackReason::OtherMac
                    | FallbackReason::NoPod
            )
        );
        let decided = self.fib_drop_reason().filter(|_| by_table);
        if let Some(reason) = decided {
            return Some(StepFailure {
                step: step_of_worker_drop(reason),
                verdict: PacketVerdict::Dropped,
                reason: Some(reason.label()),
                text: self.describe_drop(reason),
            });
        }
        if self.is_denied_locally() {
            return Some(StepFailure {
                step: StepKind::Policy,
                verdict: PacketVerdict::Rejected,
                reason: None,
                text: "denied by network policies".to_owned(),
            });
        }
        if let Some(text) = self.encryption_failure() {
            return Some(StepFailure {
                step: StepKind::NextHop,
                verdict: PacketVerdict::Dropped,
                reason: Some("no-key"),
                text,
            });
        }
        let (facts, to) = self.packet.zip(self.to)?;
        if self.datapath == DatapathChoice::Kernel(FallbackReason::NoPod) {
            return Some(StepFailure {
                step: StepKind::Route,
                verdict: PacketVerdict::Kernel,
                reason: Some(DropReason::NotLocal.label()),
                text: format!("{} is not a pod on this node", facts.to),
            });
        }
        if self.case.ingress == InterfaceId::UNDERLAY || !matches!(to, EndpointLocation::Outside) {
            return None;
        }
        let networks = &self.case.inputs.view.state.desired.config().networks;
        let mut networks = networks.iter().filter(|it| it.name == self.case.network);
        let is_clusters =
            networks.any(|it| it.cluster_prefixes.iter().any(|it| it.contains(&facts.to)));
        is_clusters.then(|| StepFailure {
            step: StepKind::Route,
            verdict: PacketVerdict::Kernel,
            reason: Some(DropReason::NoRoute.label()),
            text: format!(
                "no known node owns {}; the kernel returns an ICMP error, unless it has its own \
                 route",
                facts.to
            ),
        })
    }

    /// Returns a failure if the source or the destination is a local pod whose interface the agent
    /// reports as down. Only the kernel can handle the packets of such a pod.
    fn interface_down_failure(&self) -> Option<StepFailure> {
        let ends = [(StepKind::Source, self.from), (StepKind::Route, self.to)];
        ends.into_iter().find_map(|(at, location)| {
            let interface = location?.local_pod()?;
            let InterfaceState::Down { reason, .. } = &interface.state else {
                return None;
            };
            Some(StepFailure {
                step: at,
                verdict: PacketVerdict::Kernel,
                reason: None,
                text: format!("the port {} is down: {reason}", interface.name),
            })
        })
    }

    /// Returns a failure if the destination is a Service that rejects this client or has no
    /// backends.
    fn service_failure(&self) -> Option<StepFailure> {
        let ((found, _), facts) = (self.case.service.as_ref()?, self.packet?);
        let name = &found.service.name;
        let (verdict, text) = if !found.admits(facts.from) {
            let text = format!("{name} does not allow this client (loadBalancerSourceRanges)");
            (PacketVerdict::Dropped, text)
        } else if found.backend().is_some() {
            return None;
        } else if found.rejects_without_backends() {
            (
                PacketVerdict::Rejected,
                format!("{name} has no endpoints: connections are refused"),
            )
        } else {
            (
                PacketVerdict::Dropped,
                format!("{name} has no endpoints, and packets are dropped"),
            )
        };
        Some(StepFailure {
            step: StepKind::Service,
            verdict,
            reason: None,
            text,
        })
    }

    /// Returns the reason for which the FIB drops the packet, if it does.
    fn fib_drop_reason(&self) -> Option<DropReason> {
        match self.explained?.verdict {
            Verdict::Drop(reason) | Verdict::Exception(Exception::IcmpError { reason, .. }) => {
                Some(reason)
            }
            _ => None,
        }
    }

    /// Describes a drop reason with this packet's details.
    fn describe_drop(&self, reason: DropReason) -> String {
        let sentence = reason.sentence().trim_end_matches('.').to_owned();
        match (reason, self.to, self.packet) {
            (DropReason::NextHopUnresolved, Some(EndpointLocation::Remote(route)), _) => {
                let vtep = &route.vtep;
                let why = route.reason.as_deref().unwrap_or("it is not resolved yet");
                format!("{vtep} is unreachable: {why}")
            }
            (DropReason::TooBig, _, Some(facts)) => {
                let mtu = self.path_mtu().unwrap_or_default();
                format!(
                    "{} bytes, but the path MTU is {mtu}, and the packet may not be fragmented",
                    facts.size
                )
            }
            (DropReason::HopLimitExceeded, ..) => {
                "its TTL or hop limit is 1, so it expires here".to_owned()
            }
            (DropReason::SpoofedSource, _, Some(facts)) => {
                format!("{} is not one of the pod's addresses", facts.from)
            }
            _ => sentence,
        }
    }

    /// Returns whether a policy that selects a local pod denies the packet.
    fn is_denied_locally(&self) -> bool {
        self.denying_ends().any(|it| it.local_pod().is_some())
    }

    /// Returns the remote node whose network policies would deny the packet. Returns `None` if
    /// there is no such node, or if this node's own policies deny the packet.
    pub(super) fn denying_remote_node(&self) -> Option<String> {
        let node = self.denying_ends().find_map(EndpointLocation::node);
        node.filter(|_| !self.is_denied_locally())
    }

    /// Yields the location of each end at which policies deny the packet.
    fn denying_ends(&self) -> impl Iterator<Item = EndpointLocation<'_>> {
        let ends = self.policy.iter().flat_map(|it| &it.ends);
        ends.filter(|it| !it.allowed).filter_map(|it| {
            let is_ingress = it.direction == Direction::Ingress;
            match (is_ingress, &self.query) {
                (true, Some(it)) => Some(
                    self.case
                        .directory
                        .locate(self.case.network, it.server.address.ip()),
                ),
                (true, None) => self.to,
                (false, _) => self.from,
            }
        })
    }
}
