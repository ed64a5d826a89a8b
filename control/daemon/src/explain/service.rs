//! Resolves a packet's destination to a Service, and determines its backend and load balancing
//! mechanism.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use viaduct_api::explain::{LbMechanism, ServiceDecision};
use viaduct_ir::{Frontend, NoBackendAction, Protocol, Service, Services};
use viaduct_reconciler::InterfaceStatus;
use viaduct_services::{Client, Mechanism, mechanism};

use super::ExplainInputs;
use crate::ipcache::service_matches;
use crate::report::ReportView;

/// A Service and one of its frontends.
pub(super) struct ServiceMatch {
    pub(super) frontend: Frontend,
    pub(super) service: Arc<Service>,
}

/// Returns a mechanism's name in JSON, its name in text, and the reason why it applies.
const fn describe(by: Mechanism) -> [&'static str; 3] {
    match by {
        Mechanism::Socket => ["socket-lb", "socket load balancing", ""],
        Mechanism::UdpFlows => ["udp-flows", "the fast path", "it is UDP to a ClusterIP"],
        Mechanism::FastNodePort => ["fast-node-ports", "the fast path", "fast_node_ports is on"],
        Mechanism::Dsr => ["dsr", "direct server return", "forwarding is \"dsr\""],
        Mechanism::Nftables(why) => ["nftables", "nftables", why],
    }
}

/// Returns the Services that this node knows, even if another proxy, such as kube-proxy,
/// load-balances them. Without cluster state, the result is empty.
pub(super) fn known_services(view: &ReportView<'_>) -> Arc<Services> {
    if let Some(services) = &view.state.services {
        return Arc::clone(services);
    }
    // Another proxy implements Services, and derives the same backends from the cluster.
    let config = view.state.desired.config();
    let cluster = view.state.cluster.as_ref().map(|it| &*it.cluster);
    let services = cluster
        .filter(|it| !it.services.is_empty())
        .map(|cluster| viaduct_services::services(cluster, &config.node.name, config.external_ips));
    Arc::new(services.unwrap_or_default())
}

/// Returns the named Service's frontends on the requested port, in both address families.
///
/// # Errors
/// Fails if the Service has no such port, or has several and `port` is `None`.
pub(super) fn find_by_name(
    services: &Services,
    name: &str,
    protocol: Option<Protocol>,
    port: Option<u16>,
) -> anyhow::Result<Vec<ServiceMatch>> {
    let all = services.iter().filter(|(_, it)| {
        // Skip NodePorts, whose address belongs to the node.
        it.virtual_address && service_matches(&it.name, name)
    });
    at_port(&all, name, protocol, port)
}

/// Returns the Service at an address and port, if there is one.
///
/// # Errors
/// Fails if the address is a Service's virtual IP and the port does not select exactly one of its
/// ports.
pub(super) fn find_by_address(
    services: &Services,
    address: IpAddr,
    protocol: Option<Protocol>,
    port: Option<u16>,
) -> anyhow::Result<Option<ServiceMatch>> {
    let here = services.iter().filter(|(at, _)| at.address == address);
    let is_virtual = here.clone().any(|(_, it)| it.virtual_address);
    if !is_virtual {
        // On a node's address, only an exact match is a Service. Other ports belong to the host.
        let mut exact = here.filter(|(at, _)| Some(at.protocol) == protocol && port_fits(at, port));
        return Ok(exact.next().filter(|_| port.is_some()).map(to_match));
    }
    let name = here.clone().next().map(|(_, it)| it.name.to_string());
    let name = format!("{address}, the Service {},", name.unwrap_or_default());
    let mut fitting = at_port(&here, &name, protocol, port)?;
    Ok(fitting.pop())
}

/// Returns whether a Service has this name.
pub(super) fn exists(services: &Services, name: &str) -> bool {
    services.values().any(|it| service_matches(&it.name, name))
}

/// Converts a Service's DNS name to `NAMESPACE/NAME`. The DNS name has the form `NAME.NAMESPACE`,
/// `NAME.NAMESPACE.svc` or `NAME.NAMESPACE.svc.DOMAIN`, with an optional trailing dot. Any domain
/// is accepted if `cluster_domain` is `None`, because the agent knows the domain only when it
/// serves cluster DNS.
pub(super) fn from_dns_name(name: &str, cluster_domain: Option<&str>) -> Option<String> {
    let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
    let mut labels = name.splitn(4, '.');
    let (service, namespace) = (labels.next()?, labels.next()?);
    let is_service = labels.next().is_none_or(|label| label == "svc");
    let domains = labels.next().zip(cluster_domain);
    let in_cluster = domains.is_none_or(|(given, own)| given == own);
    (is_service && in_cluster).then(|| format!("{namespace}/{service}"))
}

fn to_match((at, service): (&Frontend, &Arc<Service>)) -> ServiceMatch {
    ServiceMatch {
        frontend: *at,
        service: Arc::clone(service),
    }
}

fn port_fits(at: &Frontend, port: Option<u16>) -> bool {
    port.is_none_or(|port| at.port == port)
}

fn at_port<'a>(
    all: &(impl Iterator<Item = (&'a Frontend, &'a Arc<Service>)> + Clone),
    name: &str,
    protocol: Option<Protocol>,
    port: Option<u16>,
) -> anyhow::Result<Vec<ServiceMatch>> {
    let protocol = protocol.with_context(|| {
        format!("{name} is reachable only on its ports: use --proto tcp, udp or sctp")
    })?;
    let fits = |at: &Frontend| at.protocol == protocol && port_fits(at, port);
    let fitting = all.clone().filter(|(at, _)| fits(at));
    let ports: BTreeSet<u16> = fitting.clone().map(|(at, _)| at.port).collect();
    let has = || {
        let ports: BTreeSet<_> = all.clone().map(|(at, _)| (at.port, at.protocol)).collect();
        let ports = ports
            .iter()
            .map(|(port, protocol)| format!("{port}/{protocol}"));
        ports.collect::<Vec<_>>().join(", ")
    };
    match (ports.len(), port) {
        (0, Some(port)) => bail!("{name} has no {protocol} port {port}: it has {}", has()),
        (0, None) => bail!("{name} has no {protocol} port: it has {}", has()),
        (1, _) => Ok(fitting.map(to_match).collect()),
        _ => bail!(
            "{name} has several ports, choose one with --dport: {}",
            has()
        ),
    }
}

impl ServiceMatch {
    /// Returns the mechanism that serves `client`, given the programs that this node runs.
    pub(super) fn mechanism(&self, inputs: &ExplainInputs<'_>, client: Client) -> Mechanism {
        let (maps, view) = (inputs.services, inputs.view);
        match mechanism(&maps.node(), client, &self.frontend, &self.service) {
            _ if view.state.services.is_none() => {
                Mechanism::Nftables("another proxy handles Services on this node")
            }
            by if maps.serves(view.router, by, &self.frontend) => by,
            _ => Mechanism::Nftables(
                "the eBPF program is not loaded, or lacks this frontend (see `viaduct status`)",
            ),
        }
    }

    /// Returns the mechanism that serves a local pod, which sends from `source`.
    pub(super) fn mechanism_for_pod(
        &self,
        inputs: &ExplainInputs<'_>,
        interface: &InterfaceStatus,
        source: IpAddr,
    ) -> Mechanism {
        let by = self.mechanism(inputs, Client::Pod);
        let containers = inputs.view.state.desired.containers();
        let mut own = containers.filter(|(pod, _)| pod.name.as_deref() == Some(&*interface.name));
        let exclusion = match (by, own.find_map(|(_, it)| it.namespace.as_ref())) {
            (Mechanism::Socket, Some(it)) => inputs.services.socket_lb_exclusion(it.cookie),
            (Mechanism::Socket, None) => {
                Some("no container runtime has reported the pod's network namespace")
            }
            (Mechanism::UdpFlows, _) if self.backend().is_some_and(|it| it.ip() == source) => {
                Some("a pod's flow to itself needs SNAT")
            }
            _ => None,
        };
        exclusion.map_or(by, Mechanism::Nftables)
    }

    /// Describes the example backend and the mechanism that picks it, if there is a backend.
    pub(super) fn backend_text(&self, by: Mechanism) -> Option<String> {
        let (backend, [_, name, why]) = (self.backend()?, describe(by));
        let among = match self.service.backends.len() {
            1 => format!("its only backend, {backend}"),
            count => format!("one of {count} backends, for example {backend}"),
        };
        Some(match by {
            Mechanism::Socket => format!("the pod's socket connects to {among}, by {name}"),
            _ => format!("DNAT to {among}, by {name}, because {why}"),
        })
    }

    /// Returns whether the Service's `loadBalancerSourceRanges` allow this client.
    pub(super) fn admits(&self, client: IpAddr) -> bool {
        let clients = self.service.source_ranges.as_deref();
        clients.is_none_or(|all| all.iter().any(|it| it.contains(&client)))
    }

    /// Returns the first backend, which the explanation uses as its example.
    pub(super) fn backend(&self) -> Option<SocketAddr> {
        self.service.backends.first().copied()
    }

    /// Describes how the packet is load-balanced, in the form that the reply to `viaduct explain`
    /// uses.
    pub(super) fn decision(&self, by: Mechanism) -> ServiceDecision {
        let frontend = SocketAddr::new(self.frontend.address, self.frontend.port);
        let backends = self.service.backends.iter().map(ToString::to_string);
        let [served_by, _, why] = describe(by).map(str::to_owned);
        let (mechanism, dnat_reason) = match by {
            Mechanism::Socket => (LbMechanism::Socket, None),
            _ => (LbMechanism::Kernel, Some(why)),
        };
        ServiceDecision {
            service: self.service.name.to_string(),
            frontend: frontend.to_string(),
            protocol: self.frontend.protocol.to_string(),
            backends: backends.collect(),
            backend: self.backend().map(|it| it.to_string()),
            mechanism,
            served_by,
            dnat_reason,
        }
    }

    /// Returns whether packets to the Service are rejected, rather than dropped, while the Service
    /// has no backends.
    pub(super) fn rejects_without_backends(&self) -> bool {
        self.service.no_backend == NoBackendAction::Refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_names_map_to_services() {
        let domain = Some("cluster.local");
        for name in ["db.shop", "db.shop.svc", "DB.shop.svc.cluster.local"] {
            for name in [name.to_owned(), format!("{name}.")] {
                let found = from_dns_name(&name, domain);
                assert_eq!(found.as_deref(), Some("shop/db"), "{name}");
            }
        }
        for name in ["db", "db.", "db.shop.pod", "db.shop.svc.example.org"] {
            assert_eq!(from_dns_name(name, domain), None, "{name}");
        }
        assert!(from_dns_name("db.shop.svc.example.org", None).is_some());
    }
}
