//! Describes each step that a packet passes.

use std::net::SocketAddr;
use std::ops::RangeInclusive;

use viaduct_api::explain::{ProbeProtocol, StepKind};
use viaduct_api::policy::{PolicyWhy, TierAction};
use viaduct_config::MemifPorts;
use viaduct_encap::ethernet;
use viaduct_router::{Exception, Verdict};

use super::context::EvaluatedCase;
use super::directory::EndpointLocation;
use super::service;
use crate::report::memif;

impl EvaluatedCase<'_> {
    /// Describes a step that the packet passes. Returns `None` if the step has nothing to report.
    pub(super) fn describe_step(&self, step: StepKind) -> Option<String> {
        match step {
            StepKind::Dns => self.dns(),
            StepKind::Route if self.query.is_some() => None,
            StepKind::Service => self.service(),
            StepKind::Frame | StepKind::HopLimit | StepKind::Other => None,
            StepKind::Source => self.source(),
            StepKind::Rate => self.rate(),
            StepKind::Policy => match self.denying_remote_node() {
                Some(node) => Some(format!("node {node} denies it")),
                None => self.policy.as_ref().map(describe_allowed),
            },
            StepKind::Route => self.route(),
            StepKind::NextHop => self.next_hop(),
            StepKind::Size => self.size(),
            StepKind::Memif => self.memif(),
        }
    }

    fn service(&self) -> Option<String> {
        if let Some((at, backend)) = self.case.host_port {
            return Some(format!("{at} is a hostPort: DNAT to {backend}"));
        }
        let (found, by) = self.case.service.as_ref()?;
        let at = SocketAddr::new(found.frontend.address, found.frontend.port);
        let how = found.backend_text(*by)?;
        Some(format!("{at} is {}: {how}", found.service.name))
    }

    fn source(&self) -> Option<String> {
        let facts = self.packet?;
        let from = self.from?;
        Some(match from {
            EndpointLocation::LocalPod(interface) => format!(
                "{} is an address of {}",
                facts.from,
                self.case.directory.name(interface)
            ),
            EndpointLocation::Remote(route) => format!(
                "{} is behind node {}, which sent it from {}",
                facts.from,
                from.node()?,
                route.vtep
            ),
            EndpointLocation::Host | EndpointLocation::Outside => return None,
        })
    }

    /// Describes the bandwidth limits of the local pods at either end.
    fn rate(&self) -> Option<String> {
        let pods = &self.case.inputs.view.state.desired.config().pods;
        let pod = |location: Option<EndpointLocation<'_>>| {
            let interface = location?.local_pod()?;
            pods.iter().find(|pod| pod.name == interface.name)
        };
        let sends = pod(self.from).and_then(|pod| pod.egress);
        let gets = pod(self.to).and_then(|pod| pod.ingress);
        let text = |who: &str, bits: u64| match (bits / 1_000_000, bits % 1_000_000) {
            (mega @ 1.., 0) => format!("{who} at most {mega} Mbit/s"),
            _ => format!("{who} at most {} kbit/s", bits / 1_000),
        };
        let sends = sends.map(|rate| text("the sender sends", rate.bits_per_second));
        let gets = gets.map(|rate| text("the receiver accepts", rate.bits_per_second));
        let all: Vec<String> = sends.into_iter().chain(gets).collect();
        (!all.is_empty())
            .then(|| format!("{}; packets above that rate are delayed", all.join(", ")))
    }

    /// Describes the memif interfaces of the local pods at either end.
    fn memif(&self) -> Option<String> {
        let (facts, all) = (self.packet?, memif::interfaces(self.case.inputs.view));
        let find = |location: Option<EndpointLocation<'_>>| {
            let id = location?.local_pod()?.id;
            all.iter().find(|it| it.interface.id == id)
        };
        let sender = find(self.from).filter(|it| it.status.client.is_some());
        let sender = sender.map(|_| "the sender's memif client gets the same verdict".to_owned());
        let receiver = find(self.to).map(|it| {
            let port = facts.ports.map_or(0, |(_, port)| port);
            let has_port = |all: &[RangeInclusive<u16>]| all.iter().any(|it| it.contains(&port));
            let is_listed = match facts.protocol {
                Some(ProbeProtocol::Tcp) => has_port(&it.ranges.tcp),
                Some(ProbeProtocol::Udp) => has_port(&it.ranges.udp),
                Some(ProbeProtocol::Sctp) => has_port(&it.ranges.sctp),
                Some(ProbeProtocol::Icmp) => it.ranges.protocols.contains(&MemifPorts::ICMP),
                None => return format!("the pod's memif is for {}", it.ranges),
            };
            if !is_listed {
                format!("the pod's kernel receives it: memif is for {}", it.ranges)
            } else if it.status.client.is_some() {
                "the pod's memif client receives it".to_owned()
            } else {
                "the pod's kernel receives it: no memif client is connected".to_owned()
            }
        });
        let texts: Vec<String> = sender.into_iter().chain(receiver).collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }

    fn route(&self) -> Option<String> {
        let facts = self.packet?;
        let to = self.to?;
        Some(match to {
            EndpointLocation::LocalPod(interface) => format!(
                "{} is {}, on this node",
                facts.to,
                self.case.directory.name(interface)
            ),
            EndpointLocation::Remote(route) => format!(
                "{} is behind node {} (source: {})",
                route.prefix,
                to.node()?,
                route.source.map_or("-".to_owned(), |it| it.to_string())
            ),
            EndpointLocation::Host => format!("{} is this node's own address", facts.to),
            EndpointLocation::Outside => {
                let services = service::known_services(self.case.inputs.view);
                let mut services = services.iter().filter(|(at, _)| at.address == facts.to);
                match services.next() {
                    Some((_, it)) => format!(
                        "{} is the Service {}: the kernel applies DNAT",
                        facts.to, it.name
                    ),
                    None if self.policy.as_ref().is_some_and(|it| it.may_be_service) => format!(
                        "{} is outside of the cluster's prefixes: the kernel's routes decide. If it \
                         is a Service, which this agent cannot know, name a backend pod instead",
                        facts.to
                    ),
                    None => format!(
                        "{} is outside of the cluster's prefixes: the kernel's routes decide",
                        facts.to
                    ),
                }
            }
        })
    }

    fn next_hop(&self) -> Option<String> {
        let route = self.to?.route()?;
        let hops = route.next_hops.as_ref()?;
        let outer = self.underlay_frame().and_then(ethernet::Ethernet::parse);
        let mac = outer.map(|header| header.destination.to_string());
        let taken = hops.iter().find(|hop| mac.as_ref() == Some(&hop.mac));
        let hop = taken.or(hops.first())?;
        let among = match hops.len() {
            1 => String::new(),
            many => format!("; one of {many} ECMP next hops"),
        };
        let native = match (route.native, &route.not_native) {
            _ if self.is_native() => "; routed natively, without VXLAN".to_owned(),
            (Some(true), _) => "; the route is native, but this packet needs VXLAN".to_owned(),
            (_, Some(why)) => format!("; in VXLAN: {why}"),
            _ => String::new(),
        };
        let (address, mac) = (&hop.address, &hop.mac);
        Some(format!(
            "{address} has MAC {mac}{among}{native}{}",
            self.encryption_remark()
        ))
    }

    fn size(&self) -> Option<String> {
        let (facts, mtu) = (self.packet?, self.path_mtu()?);
        if !matches!(
            self.to?,
            EndpointLocation::LocalPod(_) | EndpointLocation::Remote(_)
        ) {
            return None;
        }
        let explained = self.explained.map(|it| (it.verdict, it.sent.len()));
        if let Some((Verdict::Exception(Exception::Fragment { .. }), pieces)) = explained {
            return Some(format!(
                "{} bytes, path MTU {mtu}: split into {pieces} fragments",
                facts.size
            ));
        }
        Some(format!("{} bytes, path MTU {mtu}", facts.size))
    }
}

/// Summarizes in one line which policies allow a connection.
fn describe_allowed(why: &PolicyWhy) -> String {
    let by = why.ends.iter().filter_map(|end| {
        if let Some(admin) = &end.admin
            && admin.action == TierAction::Accept
        {
            return Some(format!("{} accepts it", admin.policy));
        }
        let mut policies = end.policies.iter();
        let (policy, rule) = policies.find_map(|it| Some((&it.policy, it.allowed_by_rule?)))?;
        Some(format!(
            "{policy} allows it by its {} rule {rule}",
            end.direction
        ))
    });
    let by: Vec<String> = by.collect();
    let text = if by.is_empty() {
        "no network policy denies it".to_owned()
    } else {
        by.join("; ")
    };
    match &why.frontend {
        Some(it) => format!("unknown for the backend, because this is {it}. Before DNAT, {text}"),
        None => text,
    }
}
