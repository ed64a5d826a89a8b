//! Explains a packet that a client outside the cluster sends to a Service through this node.
//!
//! nftables, fast NodePorts or direct server return (DSR) handle such a packet, so no frame is
//! simulated. This module mirrors the DNAT rules of `control/services/src/ruleset/`, the SNAT rules
//! of `control/reconciler/src/ruleset/source_nat.rs`, and `router/bpf/dsr/dsr.bpf.c`.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use ipnet::IpNet;
use viaduct_api::explain::{ExplainedDatapath, Explanation, PacketVerdict, Step, StepKind};
use viaduct_config::NetworkConfig;
use viaduct_fib::InterfaceId;
use viaduct_ir::ExternalBackends;
use viaduct_router::{DatapathChoice, FallbackReason};
use viaduct_services::{Client, Mechanism};

use super::context::ExplainCase;
use super::directory::{EndpointDirectory, EndpointLocation};
use super::service::ServiceMatch;
use super::{ExplainInputs, ExplainTarget, FrameSimulation, INITIAL_TTL, PacketTemplate};

/// Explains the first packet of an external client's connection to a Service.
///
/// # Errors
/// Fails if `client` is in the cluster's prefixes, or if `target` is not a Service frontend that
/// this node load-balances.
pub(super) fn explain_from_external_client(
    template: &PacketTemplate<'_>,
    client: IpAddr,
    target: ExplainTarget,
) -> anyhow::Result<Explanation> {
    let (inputs, directory) = (template.inputs, template.directory);
    let networks = &inputs.view.state.desired.config().networks;
    let case = ExternalCase {
        inputs,
        directory,
        template,
        network: networks.first().context("no network is configured")?,
        client,
    };
    ensure!(
        !case.is_in_cluster(client),
        "{client} is in the cluster's prefixes, but is not a pod, and not behind any node that \
         this one has a route to: see `viaduct routes {client}`"
    );
    ensure!(
        inputs.view.state.services.is_some(),
        "{client} is outside the cluster, and Viaduct does not load-balance Services on this node: \
         the kernel's rules, such as kube-proxy's, handle its packets"
    );
    match target {
        ExplainTarget::Service(found) => case.explain(found),
        ExplainTarget::Address(address) => bail!(
            "{client} is outside the cluster, and {address} with this port and protocol is not a \
             Service frontend on this node: give --to, --dport and --proto of a frontend that \
             `viaduct services` lists. For a pod's address, see `viaduct policy why`"
        ),
    }
}

/// An external client's packet, and the node's state.
struct ExternalCase<'a> {
    inputs: &'a ExplainInputs<'a>,
    directory: &'a EndpointDirectory<'a>,
    template: &'a PacketTemplate<'a>,
    /// The default network, which is the only one with Services.
    network: &'a NetworkConfig,
    client: IpAddr,
}

impl ExternalCase<'_> {
    fn explain(&self, mut found: ServiceMatch) -> anyhow::Result<Explanation> {
        let by = self.narrow_backends(&mut found);
        let Some(backend) = found.backend().filter(|_| found.admits(self.client)) else {
            let frontend = (found.frontend.address, found.frontend.port);
            let mut reply = self.forward(&found, by, self.client, frontend)?;
            let (verdict, text) = self.rejection(&found);
            reply.steps.clear();
            reply.policy = None;
            fail_at(&mut reply, StepKind::Service, verdict, text);
            return Ok(reply);
        };
        let address = backend.ip();
        let location = self.directory.locate(&self.network.name, address);
        let mtu = location.route().and_then(|it| it.pod_mtu);
        let exceeded_mtu = mtu.filter(|mtu| self.template.size > Some(*mtu));
        let is_outside = matches!(location, EndpointLocation::Outside);
        let is_remote = is_outside || matches!(location, EndpointLocation::Remote(_));
        // The DSR program leaves local backends and oversized packets to the kernel.
        let dsr = by == Mechanism::Dsr && is_remote && exceeded_mtu.is_none();
        let (source, source_text) = self.source_nat(address, location, dsr)?;
        let mut reply = self.forward(&found, by, source, (address, backend.port()))?;
        let how = found.backend_text(by).unwrap_or_default();
        let service_text = format!("{}: {how}", self.frontend_text(&found));
        reply
            .steps
            .insert(0, passed(StepKind::Service, service_text));
        reply.steps.insert(1, passed(StepKind::Source, source_text));
        if dsr || (by == Mechanism::FastNodePort && exceeded_mtu.is_none()) {
            if dsr {
                reply.verdict = PacketVerdict::Sent;
            }
            reply.datapath = ExplainedDatapath::FastPath;
            reply.datapath_reason = None;
            // The kernel's routes do not apply to a `hostNetwork` backend either.
            reply
                .steps
                .retain(|it| !is_outside || it.step != StepKind::Route);
        } else if let Some(mtu) = exceeded_mtu {
            let text = format!("larger than the path MTU of {mtu}, and may not be fragmented");
            fail_at(&mut reply, StepKind::Size, PacketVerdict::Dropped, text);
        } else if is_outside && self.is_in_cluster(address) {
            let text = format!("no known node owns {address}");
            fail_at(&mut reply, StepKind::Route, PacketVerdict::Kernel, text);
        }
        Ok(reply)
    }

    /// Removes the Service backends in `found` that cannot be selected for this external client.
    /// Returns the mechanism that selects the first of the others.
    fn narrow_backends(&self, found: &mut ServiceMatch) -> Mechanism {
        let by = found.mechanism(self.inputs, Client::External);
        let (node, example) = (self.inputs.services.node(), found.backend());
        let service = Arc::make_mut(&mut found.service);
        if let ExternalBackends::Only(local) = &service.external {
            service.backends = Arc::clone(local);
        }
        let snat = example.and_then(|it| node.snat_address(service, it));
        match by {
            Mechanism::FastNodePort | Mechanism::Dsr
                if service.node_port && is_on_other_nic(self.inputs, found.frontend.address) =>
            {
                Mechanism::Nftables("the address is on another NIC than the underlay")
            }
            Mechanism::FastNodePort if snat.is_none() => {
                Mechanism::Nftables("fast NodePorts serve only the backends on other nodes")
            }
            Mechanism::Dsr if self.node_of(self.client).is_some() => {
                Mechanism::Nftables("the client is a node")
            }
            Mechanism::Dsr => {
                let all = service.backends.iter().copied();
                service.backends = all.filter(|it| self.node_of(it.ip()).is_some()).collect();
                by
            }
            _ => by,
        }
    }

    /// Returns the verdict, and a text that explains it, for a packet whose client is not given any
    /// of the Service's backends.
    fn rejection(&self, found: &ServiceMatch) -> (PacketVerdict, String) {
        let (client, name) = (self.client, &found.service.name);
        if !found.admits(client) {
            let text = format!("{client} is not in the loadBalancerSourceRanges of {name}");
            (PacketVerdict::Dropped, text)
        } else if found.service.external != ExternalBackends::Same {
            let text = format!("{name} has externalTrafficPolicy: Local, and no local endpoints");
            (PacketVerdict::Dropped, text)
        } else if found.rejects_without_backends() {
            let text = format!("{name} has no endpoints: connections are refused");
            (PacketVerdict::Rejected, text)
        } else {
            let text = format!("{name} has internalTrafficPolicy: Local, and no local endpoints");
            (PacketVerdict::Dropped, text)
        }
    }

    /// Describes the frontend, and the Service's settings that apply to external clients.
    fn frontend_text(&self, found: &ServiceMatch) -> String {
        let (client, service) = (self.client, &found.service);
        let kind = if service.node_port {
            "a NodePort"
        } else if service.virtual_address {
            "a ClusterIP"
        } else {
            "a load-balancer or external IP"
        };
        let mut text = format!(
            "{client} connects to {}, {kind} of {}",
            found.frontend, service.name
        );
        if service.source_ranges.is_some() {
            text += "; loadBalancerSourceRanges allow this client";
        }
        if service.external != ExternalBackends::Same {
            text += "; externalTrafficPolicy: Local selects among this node's endpoints";
        }
        text
    }

    /// Returns the source address that the backend sees, and a sentence that explains it.
    fn source_nat(
        &self,
        backend: IpAddr,
        location: EndpointLocation<'_>,
        dsr: bool,
    ) -> anyhow::Result<(IpAddr, String)> {
        let client = self.client;
        let same_family = |it: &IpAddr| it.is_ipv4() == client.is_ipv4();
        Ok(match location {
            EndpointLocation::LocalPod(_) | EndpointLocation::Host => {
                let text = format!("no SNAT: the backend is on this node, and sees {client}");
                (client, text)
            }
            _ if dsr => {
                let text = format!(
                    "no SNAT: direct server return tunnels the packet to the backend's node, which \
                     applies the DNAT, so the backend sees {client}"
                );
                (client, text)
            }
            EndpointLocation::Remote(_) if self.inputs.services.node().snat_to_gateway => {
                let own = viaduct_ir::gateway_address(&self.network.pod_prefixes, client.is_ipv6());
                let own = own.context("this node has no gateway address in the client's family")?;
                let text = format!("SNAT from {client} to {own}, this node's gateway address");
                (own, text)
            }
            EndpointLocation::Remote(_) => {
                let mut overlay = self.network.pod_prefixes.iter().map(IpNet::network);
                let own = overlay.find(same_family);
                let own = own.context("this node has no overlay address in the client's family")?;
                let text = format!("SNAT from {client} to {own}, this node's overlay address");
                (own, text)
            }
            EndpointLocation::Outside if self.is_in_cluster(backend) => {
                (client, "no SNAT".to_owned())
            }
            EndpointLocation::Outside => {
                let underlay = &self.inputs.view.agent.underlay_addresses;
                let own = underlay.iter().copied().find(same_family);
                let own = own.context("the underlay has no address in the client's family")?;
                let text = format!(
                    "SNAT (masquerade) from {client} to {own}, if the route to the backend uses \
                     the underlay interface"
                );
                (own, text)
            }
        })
    }

    /// Explains the network policy verdict and the route for the packet, using the addresses that
    /// the packet has after NAT.
    fn forward(
        &self,
        found: &ServiceMatch,
        by: Mechanism,
        source: IpAddr,
        (address, port): (IpAddr, u16),
    ) -> anyhow::Result<Explanation> {
        let packet = self.template.packet(source, address, port, INITIAL_TTL);
        let size = packet.to_bytes()?.len();
        let network = &self.network.name;
        let case = ExplainCase::new(self.inputs, self.directory, network, InterfaceId::UNDERLAY);
        let mut reply = case.with_packet(packet, size).finish(&FrameSimulation {
            frame: None,
            datapath: DatapathChoice::Kernel(FallbackReason::NotAttached),
        });
        reply.datapath_reason = Some("the client is outside the cluster".to_owned());
        reply.service = Some(found.decision(by));
        Ok(reply)
    }

    fn is_in_cluster(&self, address: IpAddr) -> bool {
        let mut prefixes = self.network.cluster_prefixes.iter();
        prefixes.any(|it| it.contains(&address))
    }

    /// Returns the name of the node that owns `address`. If `address` belongs to a pod, returns the
    /// name of the pod's node.
    fn node_of(&self, address: IpAddr) -> Option<String> {
        self.directory.packet_end(&self.network.name, address).node
    }
}

/// Returns whether an interface other than the underlay and loopback has `address`.
fn is_on_other_nic(inputs: &ExplainInputs<'_>, address: IpAddr) -> bool {
    let underlay = &inputs.view.agent.underlay_interface;
    let host = inputs.view.state.host_addresses();
    (host.all.iter()).any(|it| it.ip == address && it.label != *underlay && it.label != "lo")
}

pub(super) fn passed(kind: StepKind, text: String) -> Step {
    Step {
        step: kind,
        ok: true,
        text,
    }
}

/// Appends a failed step to the explanation in `reply`. If the explanation already has a step of
/// the same `kind`, that step and all later steps are removed first.
pub(super) fn fail_at(
    reply: &mut Explanation,
    kind: StepKind,
    verdict: PacketVerdict,
    text: String,
) {
    if let Some(index) = reply.steps.iter().position(|it| it.step == kind) {
        reply.steps.truncate(index);
    }
    reply.steps.push(Step {
        step: kind,
        ok: false,
        text,
    });
    reply.verdict = verdict;
    reply.denied_by = None;
}
