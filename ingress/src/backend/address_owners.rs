//! Finds the endpoints that lead out of their Service's namespace.
//!
//! The author of an `EndpointSlice` can list any address, and network policies admit the proxy to
//! the backends of all namespaces (CVE-2021-25740). Only the status of a Pod, which no tenant
//! writes, proves who has an address.

use std::net::{IpAddr, SocketAddr};

use ahash::HashSet;
use viaduct_model::{Cluster, Protocol};

use crate::ProxyOptions;

/// An address and a port. `None` stands for all ports.
type Destination = (IpAddr, Option<(Protocol, u16)>);

/// The destinations at which the cluster delivers packets to pods.
#[derive(Debug, Default)]
pub(crate) struct AddressOwners<'a> {
    /// The IPs and hostPorts of pods, and the addresses of Services.
    all: HashSet<Destination>,
    /// The IPs and hostPorts of pods, each with its namespace.
    of_pods: HashSet<(Destination, &'a str)>,
    nodes: HashSet<IpAddr>,
    node_ports: HashSet<(Protocol, u16)>,
}

impl<'a> AddressOwners<'a> {
    pub(crate) fn new(cluster: &'a Cluster, options: &ProxyOptions) -> Self {
        let mut owners = Self::default();
        (owners.nodes).extend(cluster.nodes.values().flat_map(|it| it.ips().all()));
        for (name, pod) in &cluster.pods {
            if pod.host_network || pod.addresses.is_empty() {
                continue;
            }
            let mut add = |destination| {
                owners.all.insert(destination);
                owners.of_pods.insert((destination, &*name.namespace));
            };
            for address in &pod.addresses {
                add((*address, None));
            }
            for port in &pod.host_ports {
                let node = pod.node.as_deref().and_then(|it| cluster.nodes.get(it));
                for address in node.into_iter().flat_map(|it| it.ips().all()) {
                    if port.address.is_none_or(|it| it == address) {
                        add((address, Some((port.protocol, port.port))));
                    }
                }
            }
        }
        for service in cluster.services.values() {
            (owners.all).extend(service.addresses.iter().map(|it| (*it, None)));
            // A tenant can choose any `externalIPs`, so they count only where they get the packets.
            let external = service.external.iter();
            let external =
                external.filter(|it| options.serves_external_ips && !owners.nodes.contains(*it));
            for port in &service.ports {
                let addresses = service.balanced.iter().chain(external.clone());
                (owners.all).extend(addresses.map(|it| (*it, Some((port.protocol, port.port)))));
                (owners.node_ports).extend(port.node_port.map(|it| (port.protocol, it)));
            }
        }
        owners
    }

    /// Returns whether an endpoint in `namespace` is another namespace's pod, or a Service, which
    /// may forward to one.
    pub(crate) fn is_foreign(&self, namespace: &str, at: SocketAddr, protocol: Protocol) -> bool {
        let (address, port) = (at.ip().to_canonical(), (protocol, at.port()));
        let destinations = [(address, None), (address, Some(port))];
        let is_own = |it: &Destination| self.of_pods.contains(&(*it, namespace));
        destinations.iter().any(|it| self.all.contains(it)) && !destinations.iter().any(is_own)
            || self.node_ports.contains(&port) && self.nodes.contains(&address)
    }
}
