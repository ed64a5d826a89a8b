//! The addresses that a Service is not allowed to claim through its status or its `externalIPs`.
//!
//! The API server does not check these fields. Unchecked, they would let one Service receive the
//! traffic of another Service, a pod or a node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_config::Config;
use viaduct_model::{Cluster, ObjectName, Objects, Problem, Protocol, Service};

use super::{is_in_pool, service_ref};

/// The owner of an address that Services are not allowed to claim.
#[derive(Clone, Copy)]
enum ReservedBy<'a> {
    Service(&'a ObjectName),
    Node(&'a str),
    Dns,
    Egress(&'a str),
}

/// The addresses in a cluster that Services are not allowed to claim.
pub(super) struct ReservedAddresses<'a> {
    holders: BTreeMap<IpAddr, ReservedBy<'a>>,
    pod_prefixes: &'a [IpNet],
    node_ports: BTreeSet<(Protocol, u16)>,
}

impl<'a> ReservedAddresses<'a> {
    /// Collects the reserved addresses, which Services are not allowed to claim. `routed` maps
    /// underlay addresses to node names, so that the addresses of nodes that have no Node object
    /// are reserved too.
    pub(super) fn new(
        config: &'a Config,
        cluster: &'a Cluster,
        routed: &'a BTreeMap<IpAddr, String>,
    ) -> Self {
        let dns = config.dns.iter().flat_map(|it| &it.listen);
        let mut holders: BTreeMap<_, _> = dns.map(|it| (*it, ReservedBy::Dns)).collect();
        holders.extend(
            routed
                .iter()
                .map(|(it, node)| (*it, ReservedBy::Node(node))),
        );
        for (name, node) in &cluster.nodes {
            holders.extend(node.ips().listed().map(|it| (it, ReservedBy::Node(name))));
        }
        for (name, policy) in &cluster.egress.policies {
            let pooled = (policy.ips()).filter(|it| is_in_pool(config.load_balancer.as_ref(), *it));
            holders.extend(pooled.map(|it| (it, ReservedBy::Egress(name))));
        }
        let mut node_ports = BTreeSet::new();
        for (name, service) in &cluster.services {
            let ports = service.ports.iter();
            node_ports.extend(ports.filter_map(|it| Some((it.protocol, it.node_port?))));
            let addresses = service.addresses.iter();
            holders.extend(addresses.map(|it| (*it, ReservedBy::Service(name))));
        }
        let network = config.networks.first();
        Self {
            holders,
            node_ports,
            pod_prefixes: network.map_or(&[][..], |it| &it.cluster_prefixes[..]),
        }
    }

    /// Releases the egress IPs that Services held before a policy named them.
    pub(super) fn release_egress_ips(&mut self, held: &BTreeMap<IpAddr, ObjectName>) {
        self.holders.retain(|address, holder| {
            !matches!(holder, ReservedBy::Egress(_)) || !held.contains_key(address)
        });
    }

    /// Returns the reserved addresses that must be left out of the load-balancer IP pools. The pod
    /// prefixes are not included, because no pool overlaps them.
    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        self.holders.keys().copied().collect()
    }

    /// Returns why an address is reserved, if it is.
    fn reason(&self, address: IpAddr) -> Option<String> {
        // A dual-stack socket reaches IPv4 addresses in their IPv4-mapped form.
        let address = address.to_canonical();
        if let Some(holder) = self.holders.get(&address) {
            return Some(match holder {
                ReservedBy::Service(name) => format!("is the ClusterIP of Service {name}"),
                ReservedBy::Node(name) => format!("is an address of node {name}"),
                ReservedBy::Egress(name) => format!("is the egress IP of policy {name}"),
                ReservedBy::Dns => "is an address of the node's DNS server".to_owned(),
            });
        }
        if let Some(prefix) = self.pod_prefixes.iter().find(|it| it.contains(&address)) {
            return Some(format!("is in the pod CIDR {prefix}"));
        }
        let is_local = match address {
            IpAddr::V4(it) => it.is_link_local() || it.is_broadcast(),
            IpAddr::V6(it) => it.is_unicast_link_local(),
        };
        (is_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
            .then(|| "is not a routable unicast address".to_owned())
    }

    /// Returns the reason why a Service is not allowed to list `address` in its `externalIPs`, or
    /// `None` if the address is allowed. Services commonly list a node's address in `externalIPs`,
    /// so a node's address is rejected only if one of the Service's ports collides with a
    /// `NodePort`.
    fn external_reason(&self, service: &Service, address: IpAddr) -> Option<String> {
        let Some(ReservedBy::Node(node)) = self.holders.get(&address) else {
            return self.reason(address);
        };
        let mut ports = service.ports.iter();
        let taken = ports.find(|it| {
            it.node_port != Some(it.port) && self.node_ports.contains(&(it.protocol, it.port))
        })?;
        let port = taken.port;
        Some(format!(
            "is an address of node {node}, where port {port} is a NodePort"
        ))
    }

    /// Returns a copy of `services` without the reserved addresses, which Services are not allowed
    /// to claim. Also returns a problem for each removed address that this node would otherwise
    /// have served or announced.
    pub(super) fn enforce(
        &self,
        config: &Config,
        services: &Objects<ObjectName, Service>,
    ) -> (Objects<ObjectName, Service>, Vec<Problem>) {
        let (mut permitted, mut problems) = (services.clone(), Vec::new());
        let effect = if config.services {
            "the Service is not served at this address"
        } else {
            "the address is not announced, but another proxy may still serve it"
        };
        for (name, service) in services {
            let proxied = config.services && !service.other_proxy;
            let announced = config.load_balancer.is_some() && service.balancing.is_some();
            let mut refuse = |field: &str, address: IpAddr, reason: &str| {
                problems.push(Problem::new(
                    service_ref(name, service),
                    field,
                    format!("{address} {reason}"),
                    effect,
                    "use an address that no Service, pod or node has",
                ));
            };
            let (mut balanced, mut external) = (Vec::new(), Vec::new());
            for &address in &service.balanced {
                match self.reason(address) {
                    None => balanced.push(address),
                    Some(reason) if proxied || announced => {
                        refuse("status.loadBalancer.ingress", address, &reason);
                    }
                    Some(_) => {}
                }
            }
            for &address in &service.external {
                match self.external_reason(service, address) {
                    None => external.push(address),
                    Some(reason) if proxied && config.external_ips => {
                        refuse("spec.externalIPs", address, &reason);
                    }
                    Some(_) => {}
                }
            }
            if balanced != service.balanced || external != service.external {
                let mut service = Service::clone(service);
                (service.balanced, service.external) = (balanced, external);
                permitted.insert(name.clone(), Arc::new(service));
            }
        }
        (permitted, problems)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "[node]\nname = 'a'\n[underlay]\ninterface = 'eth0'\n\
        [[networks]]\nname = 'default'\nvni = 1\npod_prefixes = ['10.244.1.0/24']\n\
        cluster_prefixes = ['10.244.0.0/16']\n\
        [kubernetes]\nmanifests = '/manifests'\nservices = true\nexternal_ips = true\n";

    const OBJECTS: &str = "
apiVersion: v1
kind: Node
metadata: {name: b}
status: {addresses: [{type: InternalIP, address: 192.0.2.2}, {type: ExternalIP, address: 203.0.113.2}]}
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop}
spec: {type: NodePort, clusterIPs: [10.96.0.10, 'fd00:96::10'], ports: [{port: 5432, nodePort: 30080}]}
";

    #[test]
    fn a_claim_of_a_reserved_address_is_removed_and_reported() {
        let config = Config::parse(CONFIG, "test").expect("valid");
        let routed = BTreeMap::from([(IpAddr::from([192, 0, 2, 3]), "c".to_owned())]);
        for (address, reason) in [
            ("10.96.0.10", "the ClusterIP of Service shop/db"),
            ("fd00:96::10", "the ClusterIP of Service shop/db"),
            ("::ffff:10.96.0.10", "the ClusterIP of Service shop/db"),
            ("192.0.2.2", "node b"),
            ("203.0.113.2", "node b"),
            ("192.0.2.3", "node c"),
            ("10.244.7.7", "pod CIDR"),
            ("127.0.0.1", "not a routable"),
            ("169.254.1.1", "not a routable"),
            ("fe80::1", "not a routable"),
        ] {
            let text = format!(
                "{OBJECTS}---\napiVersion: v1\nkind: Service\nmetadata: {{name: x, namespace: a}}\n\
                 spec: {{type: LoadBalancer, clusterIP: 10.96.0.66, ports: [{{port: 30080}}], \
                 externalIPs: ['{address}', 198.51.100.1]}}\n\
                 status: {{loadBalancer: {{ingress: [{{ip: '{address}'}}, {{ip: 198.51.100.2}}]}}}}\n"
            );
            let cluster = viaduct_kubernetes::decode_manifest(&text).expect("valid");
            let reserved = ReservedAddresses::new(&config, &cluster, &routed);
            let (services, problems) = reserved.enforce(&config, &cluster.services);
            let (_, claimant) = services.get_min().expect("a Service");
            assert_eq!(claimant.external, [IpAddr::from([198, 51, 100, 1])]);
            assert_eq!(claimant.balanced, [IpAddr::from([198, 51, 100, 2])]);
            let fields: Vec<_> = problems.iter().map(|it| &it.field[..]).collect();
            assert_eq!(fields, ["status.loadBalancer.ingress", "spec.externalIPs"]);
            for problem in problems {
                assert_eq!(problem.object.to_string(), "Service a/x");
                assert!(problem.cause.contains(reason), "{problem}");
            }
        }
    }

    #[test]
    fn an_external_ip_may_be_the_address_of_a_node() {
        let config = Config::parse(CONFIG, "test").expect("valid");
        let text = format!(
            "{OBJECTS}---\napiVersion: v1\nkind: Service\nmetadata: {{name: x}}\n\
             spec: {{clusterIP: 10.96.0.66, ports: [{{port: 80}}], externalIPs: [192.0.2.2]}}\n"
        );
        let (cluster, routed) = (
            viaduct_kubernetes::decode_manifest(&text).expect("valid"),
            BTreeMap::new(),
        );
        let enforced =
            ReservedAddresses::new(&config, &cluster, &routed).enforce(&config, &cluster.services);
        assert_eq!(enforced, (cluster.services.clone(), Vec::new()));
    }
}
