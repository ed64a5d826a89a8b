//! Finds the cluster's DNS, a node-local cache, and the other Services at which pods may query.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use viaduct_config::Config;
use viaduct_ir::{DnsFrontend, DnsProxyPlan, Frontend, Protocol, changes};
use viaduct_model::{Cluster, DNS_SERVICE, ObjectName, Objects, Service, in_namespace};
use viaduct_reconciler::GATEWAY_V4;
use viaduct_services::ServiceCompiler;

use super::dns_service::{PORT, overlay_addresses, redirect_to_local_dns, server_addresses};
use crate::util::host_addresses::{HostAddresses, is_ipv6_link_local};

/// The names of the DNS Service, and the values of its label `k8s-app`, in Kubernetes distributions.
const USUAL_NAMES: [&str; 2] = ["kube-dns", "coredns"];
/// The most backends that the proxy uses of any other Service. Each query evaluates them all.
const MAX_SERVERS: usize = 64;

/// Returns the ClusterIPs of the cluster's DNS.
fn cluster_ips(config: &Config, cluster: &Cluster) -> Vec<IpAddr> {
    let configured = config.domains.dns_service.as_ref();
    let namespace = configured.map_or(DNS_SERVICE[0], |it| &it[0]);
    let services = in_namespace(&cluster.services, namespace).filter(|(name, service)| {
        let apps = service.labels.iter().filter(|it| &*it.0 == "k8s-app");
        let mut names = apps.map(|it| &*it.1).chain([&*name.name]);
        match configured {
            Some([_, wanted]) => *name.name == **wanted,
            None => names.any(|it| USUAL_NAMES.contains(&it)),
        }
    });
    services.flat_map(|it| it.1.addresses.clone()).collect()
}

/// Sets the node's DNS servers and caches in `cluster`. `failover` has other nodes' servers. A cache
/// that has taken over the ClusterIP counts as the DNS pods, like the agent's own server.
pub(crate) fn set_name_servers(
    cluster: &mut Cluster,
    config: &Config,
    host: &HostAddresses,
    failover: &[IpAddr],
) {
    // kube-proxy in IPVS mode gives the host every ClusterIP.
    let candidates = host.all.iter().filter(|it| {
        it.label != "kube-ipvs0" && !it.label.starts_with("viaduct") && !is_ipv6_link_local(it.ip)
    });
    let mut taken = cluster_ips(config, cluster);
    taken.retain(|address| candidates.clone().any(|it| it.ip == *address));
    let caches = candidates.filter(|it| {
        it.label == "nodelocaldns"
            || matches!(it.ip, IpAddr::V4(ip) if ip.is_link_local() && ip != GATEWAY_V4)
            || taken.contains(&it.ip)
    });
    let caches: BTreeSet<_> = caches.map(|it| it.ip).collect();
    cluster.dns_caches = caches.into_iter().collect();
    cluster.name_servers = server_addresses(config, &[failover, &taken].concat());
}

/// Compiles the Services that have a DNS port, also beside kube-proxy.
#[derive(Debug, Default)]
pub(crate) struct DnsServices {
    ports: BTreeSet<u16>,
    all: Objects<ObjectName, Service>,
    selected: Objects<ObjectName, Service>,
    compiler: ServiceCompiler,
}

impl DnsServices {
    fn select(&mut self, cluster: &Cluster, ports: BTreeSet<u16>) {
        if self.ports != ports {
            *self = Self {
                ports,
                ..Self::default()
            };
        }
        let has_dns_port = |service: &Service| {
            let numbers = service
                .ports
                .iter()
                .flat_map(|it| [Some(it.port), it.target]);
            numbers
                .flatten()
                .any(|it| it == PORT || self.ports.contains(&it))
        };
        let before = std::mem::replace(&mut self.all, cluster.services.clone());
        for (name, _, new) in changes(&before, &cluster.services) {
            match new.filter(|it| has_dns_port(it)) {
                Some(service) => self.selected.insert(name.clone(), service.clone()),
                None => self.selected.remove(name),
            };
        }
    }

    /// Returns a plan without clients. `ports` are those of the local pods' `rules.dns`.
    pub(crate) fn plan(
        &mut self,
        config: &Config,
        cluster: &Cluster,
        ports: BTreeSet<u16>,
    ) -> DnsProxyPlan {
        self.select(cluster, ports);
        let mut part = cluster.clone();
        part.services = self.selected.clone();
        let mut services = (self.compiler)
            .update(&part, &config.node.name, config.external_ips)
            .clone();
        let own = config.dns.as_ref().map_or(&[][..], |it| &it.listen);
        if config.services {
            redirect_to_local_dns(&mut services, cluster, own, &[]);
        }
        let mut plan = DnsProxyPlan {
            listen: overlay_addresses(config.networks.first(), config.domains.proxy_port),
            local_servers: own.iter().map(|it| SocketAddr::new(*it, PORT)).collect(),
            ..DnsProxyPlan::default()
        };
        let cluster_ips = cluster_ips(config, cluster);
        let is_dns_port = |port: u16| port == PORT || self.ports.contains(&port);
        for (at, service) in services.iter().filter(|it| it.0.protocol != Protocol::Sctp) {
            let mut servers = service.backends.to_vec();
            if at.port == PORT && cluster_ips.contains(&at.address) {
                plan.cluster_servers.extend(&servers);
            } else if is_dns_port(at.port) || servers.iter().any(|it| is_dns_port(it.port())) {
                // The proxy must bypass neither source ranges nor the host's firewall.
                servers.retain(|it| {
                    service.source_ranges.is_none()
                        && (it.port() == PORT || !cluster.host.1.contains(&it.ip()))
                });
                servers.truncate(MAX_SERVERS);
            } else {
                continue;
            }
            let (servers, has_affinity) = (servers.into(), service.affinity.is_some());
            plan.frontends.insert(
                *at,
                DnsFrontend {
                    servers,
                    has_affinity,
                },
            );
        }
        for &address in own.iter().chain(&*cluster.dns_caches) {
            let server = SocketAddr::new(address, PORT);
            plan.cluster_servers.insert(server);
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let at = Frontend {
                    address,
                    protocol,
                    port: PORT,
                };
                plan.frontends.entry(at).or_default().servers = [server].into();
            }
        }
        plan
    }
}
