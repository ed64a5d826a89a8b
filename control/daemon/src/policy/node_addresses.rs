//! The source addresses that nodes use, for the commands that evaluate network policies.
//!
//! The datapath has no such list. It filters forwarded packets, so every packet that a host sends
//! reaches that host's pods, whatever its source address. The tools see only addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_config::Config;
use viaduct_ir::{gateway_address, last_address};
use viaduct_model::{Cluster, Pod};
use viaduct_policy::{Connection, ConnectionEnd, PolicyEvaluation, why};
use viaduct_reconciler::sources::MergedState;

use crate::util::host_addresses::{HostAddresses, is_ipv6_link_local};

/// Returns the sorted addresses of Cilium's entity `host`, or none if its policies are off.
pub(crate) fn host_entity(config: &Config, host: &HostAddresses) -> Vec<IpAddr> {
    if !config.cilium_policies {
        return Vec::new();
    }
    // Policies match the whole link-local prefix.
    let all = host.own().filter(|it| !is_ipv6_link_local(*it));
    Vec::from_iter(all.collect::<BTreeSet<_>>())
}

/// The addresses and pod prefixes of every known node.
#[derive(Debug, Default)]
pub(crate) struct NodeAddresses {
    /// The name of this node.
    local: String,
    nodes: BTreeMap<String, KnownNode>,
}

#[derive(Debug, Default)]
struct KnownNode {
    addresses: BTreeSet<IpAddr>,
    prefixes: Vec<IpNet>,
    snat_grants_to_last: bool,
}

impl KnownNode {
    /// Returns the node's first pod prefix in the given IP family. The first address of that prefix
    /// is the node's overlay address.
    fn first_prefix(&self, ipv6: bool) -> Option<IpNet> {
        let mut prefixes = self.prefixes.iter().copied();
        prefixes.find(|it| it.addr().is_ipv6() == ipv6)
    }
}

impl NodeAddresses {
    /// Collects the addresses and pod prefixes from the Node objects.
    pub(crate) fn from_cluster(cluster: &Cluster) -> Self {
        let mut all = Self::default();
        for (name, node) in &cluster.nodes {
            all.add(name, node.ips().in_cluster(), &node.prefixes);
            all.nodes
                .entry(name.clone())
                .or_default()
                .snat_grants_to_last = node.vtep.as_ref().is_some_and(|it| it.snat_grants_to_last);
        }
        all
    }

    /// Adds the nodes that the routes in `wanted` point to. These nodes might have no Node object
    /// if the Kubernetes objects come from manifest files.
    pub(super) fn add_routes(&mut self, wanted: &MergedState) {
        let routes = wanted.routes.iter().zip(&wanted.origins);
        for (route, origin) in routes.filter(|(route, _)| route.network == 0) {
            let name = origin.node.clone();
            let name = name.unwrap_or_else(|| route.vtep.to_string());
            // A host route belongs to a pod that has moved there.
            let mut prefixes = route.prefixes.clone();
            prefixes.retain(|it| it.prefix_len() < it.max_prefix_len());
            self.add(&name, route.ips().in_cluster(), &prefixes);
        }
    }

    /// Adds a node. The node's overlay and gateway addresses are derived from its pod `prefixes`,
    /// and are added too.
    fn add(&mut self, name: &str, addresses: impl Iterator<Item = IpAddr>, prefixes: &[IpNet]) {
        let host = self.nodes.entry(name.to_owned()).or_default();
        host.addresses.extend(addresses);
        host.prefixes.extend(prefixes);
        for ipv6 in [false, true] {
            let overlay = host.first_prefix(ipv6).map(|it| it.network());
            host.addresses.extend(overlay);
            host.addresses.extend(gateway_address(&host.prefixes, ipv6));
        }
    }

    /// Replaces the recorded addresses of this node with `addresses`, which are the addresses that
    /// the node's interfaces actually have.
    pub(super) fn set_local(&mut self, config: &Config, addresses: impl Iterator<Item = IpAddr>) {
        let network = config.networks.first();
        let host = KnownNode {
            addresses: addresses.collect(),
            prefixes: network.map_or_else(Vec::new, |it| it.pod_prefixes.clone()),
            snat_grants_to_last: config.cilium_policies,
        };
        self.local.clone_from(&config.node.name);
        self.nodes.insert(self.local.clone(), host);
    }

    /// Returns the name of the node that owns the IP address of `end`, which is one end of a
    /// connection. Only the nodes' host addresses are considered.
    pub(crate) fn owner(&self, end: &ConnectionEnd) -> Option<&str> {
        let local = self.nodes.get_key_value(&self.local);
        let mut nodes = local.into_iter().chain(&self.nodes);
        let node = nodes.find(|(_, it)| it.addresses.contains(&end.address));
        node.filter(|_| end.pod.is_none())
            .map(|(name, _)| name.as_str())
    }

    /// Returns the name of the node on which a pod runs. A Pod in a manifest file might not name
    /// its node. In that case, the result is the node whose pod prefixes contain the pod's address,
    /// or this node if there is no such node.
    pub(super) fn node_of<'a>(&'a self, pod: &'a Pod) -> &'a str {
        let has_pod = |prefix: &IpNet| pod.addresses.iter().any(|it| prefix.contains(it));
        let by_prefix = || {
            let mut nodes = self.nodes.iter();
            let node = nodes.find(|(_, it)| it.prefixes.iter().any(has_pod));
            node.map(|(name, _)| name.as_str())
        };
        let node = pod.node.as_deref().or_else(by_prefix);
        node.unwrap_or(&self.local)
    }

    /// Returns the overlay address from which a `hostNetwork` pod reaches a pod on another node.
    pub(crate) fn overlay_source(&self, from: &Pod, to: &Pod, ipv6: bool) -> Option<IpAddr> {
        let node = Some(self.node_of(from)).filter(|it| *it != self.node_of(to))?;
        Some(self.nodes.get(node)?.first_prefix(ipv6)?.network())
    }

    /// Returns the address from which a pod's granted sources reach a pod on another node.
    pub(crate) fn granted_source(&self, from: &Pod, to: &Pod, ipv6: bool) -> Option<IpAddr> {
        let node = Some(self.node_of(from)).filter(|it| *it != self.node_of(to))?;
        let node = self.nodes.get(node)?;
        if node.snat_grants_to_last {
            last_address(&node.prefixes, ipv6)
        } else {
            gateway_address(&node.prefixes, ipv6)
        }
    }

    /// Evaluates the policies of `cluster` at both ends of a connection.
    pub(crate) fn evaluate(
        &self,
        cluster: &Cluster,
        connection: &Connection,
    ) -> Vec<PolicyEvaluation> {
        let ConnectionEnd { address, pod } = &connection.from;
        why(cluster, connection, |server| {
            let host = self.nodes.get(self.node_of(server));
            pod.is_none() && host.is_some_and(|it| it.addresses.contains(address))
        })
    }
}

#[cfg(test)]
mod tests {
    use viaduct_encap::MacAddr;
    use viaduct_reconciler::RouteOptions;
    use viaduct_reconciler::sources::{RouteOrigin, Source};

    use super::*;

    const CONFIG: &str = "[node]\nname = 'a'\n[underlay]\ninterface = 'eth0'\n\
        [[networks]]\nname = 'default'\nvni = 1\npod_prefixes = ['10.244.1.0/24']\n\
        cluster_prefixes = ['10.244.0.0/16']\n";

    const OBJECTS: &str = "
apiVersion: v1
kind: Node
metadata: {name: b}
spec: {podCIDRs: [10.244.2.0/24, 'fd00:2::/64']}
status: {addresses: [{type: InternalIP, address: 192.0.2.2}]}
---
{apiVersion: v1, kind: Pod, metadata: {name: near}, status: {podIP: 10.244.1.2}}
---
{apiVersion: v1, kind: Pod, metadata: {name: unbound}, status: {podIP: 10.244.2.3}}
---
apiVersion: v1
kind: Pod
metadata: {name: far}
spec: {nodeName: b}
status: {podIPs: [{ip: 10.244.2.2}, {ip: 'fd00:2::2'}]}
---
{apiVersion: v1, kind: Pod, metadata: {name: first}, spec: {nodeName: b}, status: {podIP: 'fd00:2::1'}}
---
{apiVersion: v1, kind: Pod, metadata: {name: routed}, status: {podIP: 10.244.3.2}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}
";

    #[test]
    fn a_node_reaches_its_own_pods_from_each_of_its_addresses_and_no_other_pods() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
        let cluster = viaduct_kubernetes::decode_manifest(OBJECTS).expect("valid");
        let mut nodes = NodeAddresses::from_cluster(&cluster);
        let config = Config::parse(CONFIG, "test").expect("valid");
        let local = ["192.0.2.1", "10.244.1.0", "198.51.100.1"];
        nodes.add_routes(&MergedState {
            routes: vec![RouteOptions {
                network: 0,
                prefixes: vec![
                    ip("10.244.1.9").into(),
                    "10.244.3.0/24".parse().expect("a prefix"),
                ],
                addresses: Vec::new(),
                primary_ips: Vec::new(),
                external_ips: Vec::new(),
                vtep: ip("192.0.2.3"),
                udp_checksum6: true,
                vtep_mac: MacAddr([2; 6]),
            }],
            origins: vec![RouteOrigin {
                source: Source::Gossip,
                node: Some("c".to_owned()),
            }],
            ..MergedState::default()
        });
        nodes.set_local(&config, local.into_iter().map(ip));
        for (from, to, allowed) in [
            ("192.0.2.1", "10.244.1.2", true),
            ("10.244.1.0", "10.244.1.2", true),
            ("198.51.100.1", "10.244.1.2", true),
            ("10.244.1.1", "10.244.1.2", false),
            ("10.244.2.0", "10.244.1.2", false),
            ("10.244.1.0", "10.244.2.2", false),
            ("10.244.1.0", "10.244.2.3", false),
            ("192.0.2.2", "10.244.2.2", true),
            ("10.244.2.0", "10.244.2.2", true),
            ("10.244.2.1", "10.244.2.2", true),
            ("10.244.2.0", "10.244.2.3", true),
            ("10.244.2.9", "10.244.2.2", false),
            ("fd00:2::", "fd00:2::2", true),
            ("10.244.3.0", "10.244.3.2", true),
            ("192.0.2.3", "10.244.3.2", true),
            // A pod has the gateway address.
            ("fd00:2::1", "fd00:2::2", false),
        ] {
            let connection = Connection {
                from: ConnectionEnd::resolve(ip(from), &cluster),
                to: ConnectionEnd::resolve(ip(to), &cluster),
                port: None,
                names: Vec::new(),
            };
            let ends = nodes.evaluate(&cluster, &connection);
            assert_eq!(
                ends.iter().all(PolicyEvaluation::allows),
                allowed,
                "{from} {to}"
            );
        }
    }

    #[test]
    fn denying_the_world_covers_snated_clients_without_node_objects() {
        let objects = "
{apiVersion: v1, kind: Pod, metadata: {name: near}, status: {podIP: 10.244.1.2}}
---
{apiVersion: v1, kind: Pod, metadata: {name: far}, status: {podIP: 10.244.2.2}}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: private}
spec: {endpointSelector: {}, ingress: [{fromEntities: [all]}], ingressDeny: [{fromEntities: [world]}]}
";
        let mut cluster =
            viaduct_kubernetes::decode_manifest(&format!("---{objects}")).expect("objects");
        cluster.pod_cidrs = ["10.244.0.0/16".parse().expect("a CIDR")].into();
        for (host, allowed) in [(1, false), (2, true)] {
            let [from, to] = [[10, 244, 2, host], [10, 244, 1, 2]]
                .map(|it| ConnectionEnd::resolve(it.into(), &cluster));
            let connection = Connection {
                from,
                to,
                port: None,
                names: Vec::new(),
            };
            let ends = why(&cluster, &connection, |_| false);
            assert_eq!(ends.iter().all(PolicyEvaluation::allows), allowed, "{host}");
        }
    }
}
