//! Derives the WireGuard peers from the routes, and from the keys that the nodes advertise.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_config::{Config, EncryptionConfig};
use viaduct_gossip::{Exclusion, GossipNodes, wireguard_key_age};
use viaduct_ir::{Frontend, Protocol, Services, changes};
use viaduct_kubernetes::RefusalFile;
use viaduct_model::{Cluster, HostPort};
use viaduct_reconciler::sources::{MAX_ADDED_ADDRESSES, RouteOrigin, Source};
use viaduct_reconciler::{InterfaceOptions, RouteOptions};
use viaduct_router::Notice;
use viaduct_wireguard::{PeerConfig, PublicKey};

use super::host_ports::{self, PROTOCOLS, Ports};
use crate::gossip::wireguard_key;
use crate::state::desired::DesiredState;
use crate::state::merge::MergeResult;

/// The number of a node's addresses that are blocked, beyond those that are encrypted.
const MAX_BLOCKED_ADDRESSES: usize = 256;
/// The number of hostPorts that are listed with their addresses. Any further one counts as open on
/// all nodes, like a NodePort, so that no number of hostPorts can fill the map.
const MAX_HOST_PORTS: usize = 65_536;

/// The latest notice from each peer's address.
pub(super) type Notices = BTreeMap<IpAddr, Notice>;

/// The state from which a [`Plan`] is derived.
#[derive(Clone)]
pub(crate) struct PlanInputs {
    pub(crate) desired: Arc<DesiredState>,
    pub(crate) merged: Arc<MergeResult>,
    pub(crate) cluster: Option<Arc<Cluster>>,
    /// The compiled Services, if this node proxies them.
    pub(crate) services: Option<Arc<Services>>,
    pub(crate) gossip: Option<GossipNodes>,
}

impl PlanInputs {
    /// Returns `true` only if both give the same plan.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.desired, &other.desired)
            && Arc::ptr_eq(&self.merged, &other.merged)
            && self.cluster.as_ref().map(|it| (&it.nodes, &it.services))
                == other.cluster.as_ref().map(|it| (&it.nodes, &it.services))
            && match (&self.services, &other.services) {
                // Backends do not matter.
                (Some(old), Some(new)) => {
                    changes(old, new).all(|it| it.1.is_some() && it.2.is_some())
                }
                (old, new) => old.is_none() && new.is_none(),
            }
            && self.gossip == other.gossip
            && (self.cluster.iter().zip(&other.cluster)).all(|(old, new)| {
                changes(&old.pods, &new.pods).all(|(_, old, new)| {
                    let [old, new] = [old, new].map(|pod| {
                        let pod = pod.filter(|it| !it.host_ports.is_empty());
                        pod.map(|it| (&it.node, &it.host_ports))
                    });
                    old == new
                })
            })
    }

    /// Returns the frontends that the Service proxy DNATs, apart from NodePorts. It may omit
    /// ClusterIPs.
    fn frontends(&self) -> Vec<Frontend> {
        if self.desired.config().services {
            let services = self.services.iter().flat_map(|it| it.iter());
            let external = services.filter(|(_, it)| !it.node_port);
            return external.map(|(frontend, _)| *frontend).collect();
        }
        let services = self.cluster.iter().flat_map(|it| it.services.values());
        let mut frontends = Vec::new();
        for service in services.filter(|it| !it.other_proxy) {
            let has_family = |ip: &&IpAddr| {
                service
                    .addresses
                    .iter()
                    .any(|it| it.is_ipv4() == ip.is_ipv4())
            };
            for &address in service
                .balanced
                .iter()
                .chain(&service.external)
                .filter(has_family)
            {
                frontends.extend(service.ports.iter().map(|it| Frontend {
                    address,
                    protocol: it.protocol,
                    port: it.port,
                }));
            }
        }
        frontends
    }

    /// Returns the addresses at which the node of a route serves NodePorts.
    fn node_port_addresses(&self, origin: &RouteOrigin) -> &[IpAddr] {
        let cluster = self.cluster.as_ref().zip(origin.node.as_ref());
        let node = cluster.and_then(|(it, name)| it.nodes.get(name));
        node.map_or(&[], |it| it.ips().primary)
    }

    /// Returns the hostPorts that a node advertises by gossip or in its annotation.
    fn advertised_host_ports(&self, name: &str) -> Ports {
        let node = self.cluster.as_ref().and_then(|it| it.nodes.get(name));
        let vtep = node.and_then(|it| it.vtep.as_ref());
        let mut ports = host_ports::decode(vtep.into_iter().flat_map(|it| &it.host_ports));
        if let Some(node) = self.gossip.as_ref().and_then(|it| it.get(name)) {
            ports.extend(host_ports::decode(&wireguard_key::host_ports(
                node.record.networks(),
            )));
        }
        ports
    }

    /// Returns the key that comes from the same source as a route.
    fn advertised_key(&self, origin: &RouteOrigin) -> Result<PublicKey, String> {
        let missing = || "it advertises no key".to_owned();
        let name = origin.node.as_ref();
        match origin.source {
            Source::Gossip => {
                let node = self
                    .gossip
                    .as_ref()
                    .zip(name)
                    .and_then(|(all, name)| all.get(name));
                let key = node.and_then(|it| wireguard_key::decode(it.record.networks()));
                key.ok_or_else(missing)
            }
            Source::Kubernetes => {
                let node = self
                    .cluster
                    .as_ref()
                    .zip(name)
                    .and_then(|(it, name)| it.nodes.get(name));
                let text = node.and_then(|it| it.vtep.as_ref()?.wireguard_key.as_ref());
                let key = text.ok_or_else(missing)?.parse();
                key.map_err(|error| format!("the key in its annotation is invalid: {error}"))
            }
            _ => Err("its route is static, and [[encryption.peers]] has no key for it".to_owned()),
        }
    }
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    /// The node's key, or the reason why it has no usable one.
    pub(super) key: Result<PublicKey, String>,
    /// The address to send to. IPv4 is preferred.
    pub(super) vtep: IpAddr,
    pub(super) addresses: BTreeSet<IpAddr>,
    /// The node's pod prefixes in the default network. The others exist only inside VXLAN.
    pub(super) prefixes: Vec<IpNet>,
}

/// The desired state of the encryption datapath.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// The other nodes, by name. A node without a name appears under its VTEP address.
    pub(super) nodes: BTreeMap<String, Node>,
    /// The addresses of this node's pods in the default network.
    pub(super) local_prefixes: Vec<IpNet>,
    /// The addresses that the peers accept as this node's.
    pub(super) own_addresses: Vec<IpAddr>,
    pub(super) vteps: Vec<IpAddr>,
    /// The addresses of nodes that have too many. They are treated like those of a node without a
    /// key.
    pub(super) blocked: Vec<IpAddr>,
    /// The ClusterIPs and the other frontends, for which a packet must not leave without DNAT.
    pub(super) cluster_ips: Vec<IpAddr>,
    pub(super) frontends: Vec<Frontend>,
    pub(super) node_ports: Vec<(Protocol, u16)>,
    /// The hostPorts of all nodes' pods.
    pub(super) host_ports: Vec<Frontend>,
    /// This node's hostPorts that have no Pod object.
    pub(super) own_host_ports: Ports,
    /// The hostPorts that this node advertises.
    pub(super) advertised_host_ports: Vec<String>,
    /// The hostPorts that this node advertises through the tunnel too.
    pub(super) noticed_host_ports: Ports,
    /// This node's hostPorts that exceed the limits of an advertisement.
    pub(super) unknown_host_ports: Vec<u16>,
    /// `NAME KEY` for each node that advertises another node's key.
    pub(super) copied_keys: BTreeSet<String>,
    /// The node that had this node's key first.
    pub(super) key_holder: Option<String>,
    /// Whether this node is a clone. Its handshakes would replace the original's sessions.
    is_clone: bool,
}

impl Plan {
    /// Derives the plan that follows this one. `own_key` is this node's public key, and `refused`
    /// has the [`copied_keys`](Self::copied_keys) of the last plan, also after a restart.
    pub(super) fn next(
        &self,
        inputs: &PlanInputs,
        notices: &Notices,
        own_key: PublicKey,
        refused: &RefusalFile,
    ) -> Self {
        let (config, wanted) = (inputs.desired.config(), &inputs.merged.wanted);
        let configured = config.encryption.iter().flat_map(|it| &it.peers);
        let configured: BTreeMap<_, _> = configured.copied().collect();
        let mut plan = Self {
            local_prefixes: local_prefixes(config, &wanted.interfaces),
            ..Self::default()
        };
        plan.is_clone = inputs.merged.exclusion == Some(Exclusion::Yielded);
        // A static route and a learned one may have the same VTEP.
        let mut names = BTreeMap::new();
        for (route, origin) in wanted.routes.iter().zip(&wanted.origins) {
            let name = || {
                origin
                    .node
                    .clone()
                    .unwrap_or_else(|| route.vtep.to_string())
            };
            let name = names.entry(route.vtep).or_insert_with(name).clone();
            let key = configured.get(&route.vtep).map(|it| PublicKey(*it));
            plan.add(
                name,
                (route, inputs.node_port_addresses(origin)),
                key.map_or_else(|| inputs.advertised_key(origin), Ok),
            );
        }
        let witnessed = inputs.cluster.as_ref().map(|it| it.witnessed_refusals());
        // No other kind of refusal starts with a node's name.
        let copiers: BTreeSet<&str> = (witnessed.iter().flatten())
            .filter_map(|it| Some(it.split_once(' ')?.0))
            .collect();
        let seniority = |name: &str| {
            let node = inputs.cluster.as_ref().and_then(|it| it.nodes.get(name));
            let peer = inputs.gossip.as_ref().and_then(|it| it.get(name));
            (
                copiers.contains(name),
                node.is_none(),
                node.map(|it| it.created),
                peer.and_then(|it| wireguard_key_age(&it.ages)),
                name.to_owned(),
            )
        };
        let me = &config.node.name;
        let mut rivals = wanted.origins.iter().filter_map(|origin| {
            let name = origin.node.as_ref()?;
            (inputs.advertised_key(origin) == Ok(own_key)).then_some((name, origin.source))
        });
        plan.key_holder = rivals.find_map(|(name, source)| {
            let node = Some(me.clone());
            // A node does not advertise a new key while another node has it.
            let is_held_back = inputs.advertised_key(&RouteOrigin { source, node }) != Ok(own_key);
            let has_changed =
                self.nodes.contains_key(name) && self.key_holder.as_ref() != Some(name);
            let is_first = is_held_back || (!has_changed && seniority(name) < seniority(me));
            let was_refused = refused.claims().contains(&format!("{name} {own_key}"));
            (is_first && !was_refused).then(|| name.clone())
        });
        plan.reject_shared_keys(self, refused, own_key, seniority);
        // A node cannot block another one's address.
        let known: BTreeSet<_> = plan.nodes.values().flat_map(|it| &it.addresses).collect();
        plan.blocked.retain(|it| !known.contains(it));
        plan.vteps = names.into_keys().collect();
        plan.add_services(inputs);
        if let Some(cluster) = &inputs.cluster {
            let own = cluster.nodes.get(&config.node.name).into_iter();
            plan.own_addresses = own.flat_map(|it| it.ips().in_cluster()).collect();
            let pods = cluster.pods.values();
            let ports = pods.filter_map(|it| Some((it.node.as_deref()?, &it.host_ports[..])));
            plan.add_host_ports(ports, &config.node.name);
        }
        if let Some(encryption) = &config.encryption {
            plan.add_undeclared_host_ports(inputs, notices, encryption);
        }
        // The orchestrator's first snapshot has no Services yet.
        if config.services && inputs.services.is_none() {
            plan.frontends.clone_from(&self.frontends);
        }
        plan
    }

    /// Adds the Services' addresses. A ClusterIP cannot block a node's address.
    fn add_services(&mut self, inputs: &PlanInputs) {
        let nodes: BTreeSet<_> = self.nodes.values().flat_map(|it| &it.addresses).collect();
        let services = || inputs.cluster.iter().flat_map(|it| it.services.values());
        let cluster_ips = services().flat_map(|it| &it.addresses);
        let cluster_ips: BTreeSet<_> = cluster_ips.filter(|it| !nodes.contains(it)).collect();
        let ports = services().flat_map(|it| &it.ports);
        self.node_ports = (ports.filter_map(|it| Some((it.protocol, it.node_port?)))).collect();
        self.frontends = inputs.frontends();
        (self.frontends).retain(|it| !cluster_ips.contains(&it.address));
        self.cluster_ips = cluster_ips.into_iter().copied().collect();
    }

    /// Adds the hostPorts that have no Pod object.
    fn add_undeclared_host_ports(
        &mut self,
        inputs: &PlanInputs,
        notices: &Notices,
        encryption: &EncryptionConfig,
    ) {
        let (own_name, listed) = (&inputs.desired.config().node.name, &encryption.host_ports);
        let own = host_ports::undeclared(&inputs.desired, inputs.cluster.as_deref());
        self.advertised_host_ports = host_ports::encode(&own);
        self.own_host_ports.clone_from(&own);
        let known = host_ports::decode(&self.advertised_host_ports);
        // A node whose key is configured receives no advertisements, and manifests have none.
        let config = inputs.desired.config();
        if !encryption.peers.is_empty() || (config.gossip.is_none() && !config.has_api_servers()) {
            self.noticed_host_ports.clone_from(&known);
        }
        let unknown = own.difference(&known).map(|it| it.1);
        let unknown: BTreeSet<_> = unknown.filter(|it| !listed.contains(it)).collect();
        self.unknown_host_ports = unknown.into_iter().collect();
        (self.node_ports).extend(
            listed
                .iter()
                .flat_map(|port| PROTOCOLS.map(|it| (it, *port))),
        );

        let peers = self.nodes.iter().map(|(name, node)| {
            let mut ports = inputs.advertised_host_ports(name);
            let notices = node.addresses.iter().filter_map(|it| notices.get(it));
            ports.extend(notices.flat_map(host_ports::decode_notice));
            (name, ports)
        });
        let all = [(own_name, own)].into_iter().chain(peers);
        let all = all.filter(|it| !it.1.is_empty()).map(|(name, ports)| {
            let ports = ports.into_iter().map(|(protocol, port)| HostPort {
                address: None,
                protocol,
                port,
            });
            (name.clone(), ports.collect())
        });
        let all: Vec<(String, Vec<_>)> = all.collect();
        self.add_host_ports(all.iter().map(|it| (&*it.0, &*it.1)), own_name);
    }

    /// Returns the frontends on the other nodes' addresses, apart from NodePorts.
    pub(super) fn peer_frontends(&self) -> impl Iterator<Item = Frontend> {
        let nodes: BTreeSet<_> = self.nodes.values().flat_map(|it| &it.addresses).collect();
        let all = self.frontends.iter().chain(&self.host_ports).copied();
        all.filter(move |it| nodes.contains(&it.address))
    }

    /// Adds lists of hostPorts, each with the name of its node.
    fn add_host_ports<'a>(
        &mut self,
        lists: impl Iterator<Item = (&'a str, &'a [HostPort])>,
        own_name: &str,
    ) {
        let own: BTreeSet<_> = self.own_addresses.iter().copied().collect();
        let mut everywhere = BTreeSet::new();
        for (name, ports) in lists.filter(|it| !it.1.is_empty()) {
            let of_peer = self.nodes.get(name).map(|it| &it.addresses);
            let Some(addresses) = of_peer.or((name == own_name).then_some(&own)) else {
                continue;
            };
            if self.host_ports.len() + ports.len() * addresses.len() > MAX_HOST_PORTS {
                everywhere.extend(ports.iter().map(|it| (it.protocol, it.port)));
                continue;
            }
            for &address in addresses {
                let ports = ports
                    .iter()
                    .filter(|it| it.address.is_none_or(|it| it == address));
                self.host_ports.extend(ports.map(|it| Frontend {
                    address,
                    protocol: it.protocol,
                    port: it.port,
                }));
            }
        }
        self.node_ports.extend(everywhere);
    }

    fn add(
        &mut self,
        name: String,
        (route, node_port_addresses): (&RouteOptions, &[IpAddr]),
        key: Result<PublicKey, String>,
    ) {
        let node = self.nodes.entry(name).or_insert_with(|| Node {
            key: key.clone(),
            vtep: route.vtep,
            addresses: BTreeSet::new(),
            prefixes: Vec::new(),
        });
        if node.key.is_err() && key.is_ok() {
            node.key = key;
        }
        node.vtep = node.vtep.min(route.vtep);
        node.addresses.extend(route.ips().in_cluster());
        if route.ips().listed().count() == MAX_ADDED_ADDRESSES {
            let rest = node_port_addresses
                .iter()
                .filter(|it| !node.addresses.contains(it));
            self.blocked.extend(rest.take(MAX_BLOCKED_ADDRESSES));
        }
        if route.network == 0 {
            node.prefixes.extend(&route.prefixes);
        }
    }

    /// Leaves each key to one node, because WireGuard identifies a peer by its key. The node that
    /// had the key in the plan `before` keeps it, or else one that was not `refused`, or else the one
    /// with the lowest `seniority`.
    fn reject_shared_keys<T: Ord>(
        &mut self,
        before: &Self,
        refused: &RefusalFile,
        own_key: PublicKey,
        seniority: impl Fn(&str) -> T,
    ) {
        let mut owners = BTreeMap::from([(own_key, "this node".to_owned())]);
        let mut nodes: Vec<_> = self.nodes.iter_mut().collect();
        nodes.sort_by_cached_key(|(name, it)| {
            let is_new = before.nodes.get(*name).is_none_or(|old| old.key != it.key);
            let was_refused = (it.key.as_ref())
                .is_ok_and(|key| refused.claims().contains(&format!("{name} {key}")));
            (is_new, was_refused, seniority(name))
        });
        for (name, node) in nodes {
            let Ok(key) = node.key else { continue };
            let owner = owners.entry(key).or_insert_with(|| name.clone());
            if owner != name {
                node.key = Err(format!("it has the same key as {owner}"));
                if self.key_holder.as_ref() != Some(name) {
                    self.copied_keys.insert(format!("{name} {key}"));
                }
            }
        }
    }

    /// Returns the nodes that have a key, as WireGuard peers. A clone has none, so it drops their
    /// packets.
    pub(super) fn peers(&self, config: &EncryptionConfig) -> Vec<PeerConfig> {
        let nodes = self.nodes.values().filter(|_| !self.is_clone);
        let peers = nodes.filter_map(|node| {
            Some(PeerConfig {
                public_key: *node.key.as_ref().ok()?,
                endpoint: SocketAddr::new(node.vtep, config.port),
                addresses: node.addresses.iter().copied().collect(),
                prefixes: node.prefixes.clone(),
            })
        });
        peers.collect()
    }
}

fn local_prefixes(config: &Config, pods: &[InterfaceOptions]) -> Vec<IpNet> {
    let prefixes = config
        .networks
        .iter()
        .take(1)
        .flat_map(|it| &it.pod_prefixes);
    let moved = pods.iter().filter(|it| it.moved && it.network == 0);
    let moved = moved
        .flat_map(|it| &it.addresses)
        .map(|it| IpNet::from(*it));
    prefixes.copied().chain(moved).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(keys: &[(&str, u8)]) -> Plan {
        let node = |key| Node {
            key: Ok(PublicKey([key; 32])),
            vtep: [192, 0, 2, 2].into(),
            addresses: BTreeSet::new(),
            prefixes: Vec::new(),
        };
        let nodes = keys
            .iter()
            .map(|(name, key)| ((*name).to_owned(), node(*key)));
        Plan {
            nodes: nodes.collect(),
            ..Plan::default()
        }
    }

    #[test]
    fn excess_host_ports_count_as_open_on_all_nodes() {
        let pod = |ports: std::ops::Range<u16>| -> Vec<_> {
            (ports.map(|port| HostPort {
                address: None,
                protocol: Protocol::Tcp,
                port,
            }))
            .collect()
        };
        let mut plan = Plan {
            own_addresses: vec![[192, 0, 2, 1].into(), [198, 51, 100, 1].into()],
            ..Plan::default()
        };
        let pods = [pod(10_000..50_000), pod(10_000..50_000), pod(80..81)];
        plan.add_host_ports(pods.iter().map(|it| ("a", &it[..])), "a");
        assert_eq!((plan.node_ports.len(), plan.host_ports.len()), (40_000, 2));
    }

    #[test]
    fn a_copied_key_does_not_displace_its_owner() {
        let mut next = plan(&[("a", 2), ("b", 2), ("c", 9), ("d", 4)]);
        next.reject_shared_keys(
            &plan(&[("a", 1), ("b", 2)]),
            &RefusalFile::default(),
            PublicKey([9; 32]),
            str::to_owned,
        );
        let errors = next
            .nodes
            .values()
            .map(|it| it.key.clone().err().unwrap_or_default());
        let expected = [
            "it has the same key as b",
            "",
            "it has the same key as this node",
            "",
        ];
        assert_eq!(errors.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn the_older_node_keeps_a_shared_key_after_a_restart() {
        for older in ["a", "b"] {
            let mut first = plan(&[("a", 2), ("b", 2)]);
            first.reject_shared_keys(
                &Plan::default(),
                &RefusalFile::default(),
                PublicKey([9; 32]),
                |it| it != older,
            );
            let holders = first.nodes.iter().filter(|(_, it)| it.key.is_ok());
            assert_eq!(holders.map(|it| it.0).collect::<Vec<_>>(), [older]);
        }
    }
}
