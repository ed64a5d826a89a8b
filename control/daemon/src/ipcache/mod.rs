//! The IP cache, which maps addresses to the pods, Services and nodes that this node knows.

mod dns_proxy;
mod domain_names;
mod pods;
mod routes;
mod services;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ahash::{HashMap, HashSet};
use viaduct_ir::changes;
use viaduct_model::{Cluster, ObjectName};
use viaduct_reconciler::{AgentStatus, InterfaceState};

pub(crate) use self::dns_proxy::ProxiedQuery;
pub(crate) use self::domain_names::{NamedDestination, PLACEHOLDERS, names_of, parse_domain};
pub(crate) use self::pods::PodLookup;
pub(crate) use self::routes::CachedRoute;
use self::routes::CachedRoutes;
use self::services::{BackendIndex, frontend};
pub(crate) use self::services::{service_matches, service_of};
use crate::orchestrator::StateSnapshot;

/// How long the addresses of the host's interfaces are cached, if snapshots lack them.
const HOST_TTL: Duration = Duration::from_secs(5);

/// A pod on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CachedLocalPod {
    /// The ID by which the datapath identifies the pod's interface (port).
    pub(crate) id: u16,
    /// The ifindex of the host end of the pod's veth pair, while an eBPF program is attached.
    pub(crate) ifindex: Option<u32>,
    /// The name of the pod's Viaduct port (pod interface).
    pub(crate) name: Arc<str>,
    pub(crate) pod: Option<ObjectName>,
    /// The index of the pod's network in the configuration.
    pub(crate) network: usize,
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether a network policy selects the pod.
    pub(crate) policy_enforced: bool,
}

/// The location of an address, relative to this node.
#[derive(Clone, Debug)]
pub(crate) enum AddressLocation {
    /// A local pod has the address.
    LocalPod(Arc<CachedLocalPod>),
    /// The address is routed to another node.
    Remote(Arc<CachedRoute>),
    /// The address is one of this node's own.
    Host,
    /// No pod or route matches the address. The address might still belong to another node.
    Outside,
}

/// The pod, the pod interface and the node that own an IP address, as far as they are known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddressOwner {
    pub(crate) pod: Option<ObjectName>,
    /// The name of the pod's Viaduct port (pod interface), if the pod runs on this node.
    pub(crate) interface: Option<Arc<str>>,
    pub(crate) node: Option<Arc<str>>,
}

/// Returns whether `named`, given as `NAME` or `NAMESPACE/NAME`, matches the pod.
pub(crate) fn pod_matches(pod: &ObjectName, named: &str) -> bool {
    match named.split_once('/') {
        Some((namespace, name)) => *pod.namespace == *namespace && *pod.name == *name,
        None => *pod.name == *named,
    }
}

/// An overlay network and its local pods.
struct CachedNetwork {
    name: String,
    vni: u32,
    locals: HashMap<IpAddr, Arc<CachedLocalPod>>,
}

/// Maps addresses to pods, Services and nodes. Cluster changes are applied incrementally.
#[derive(Default)]
pub(crate) struct IpCache {
    node: Arc<str>,
    networks: Vec<CachedNetwork>,
    /// The local pods, by the ifindex of their host-side veth.
    by_interface: HashMap<u32, Arc<CachedLocalPod>>,
    own: HashSet<IpAddr>,
    /// The addresses of the host's interfaces, and when they were read.
    host: Option<(Vec<IpAddr>, Instant)>,
    /// The routes of each network, in configuration order.
    routes: Vec<CachedRoutes>,
    /// The known pods of all nodes, by address. While an address is being reused, two pods can be
    /// listed for it, and the last pod in the list is the new owner.
    pods: HashMap<IpAddr, Vec<ObjectName>>,
    /// Node names, by node address.
    nodes: HashMap<IpAddr, Arc<str>>,
    backends: BackendIndex,
    /// The snapshots of the agent's state and status from which the cache was last updated.
    source: Option<(StateSnapshot, Arc<AgentStatus>)>,
    /// A counter that increases with each change.
    pub(crate) version: u64,
}

impl IpCache {
    /// Builds a cache from the current state.
    pub(crate) fn from_state(state: &StateSnapshot, agent: &Arc<AgentStatus>) -> Self {
        let mut names = Self::default();
        names.update(state, agent);
        names
    }

    /// Applies the changes since the last update.
    pub(crate) fn update(&mut self, state: &StateSnapshot, agent: &Arc<AgentStatus>) {
        let before = self.source.take();
        if let Some((known, same)) = &before
            && Arc::ptr_eq(same, agent)
            && Arc::ptr_eq(&known.plan, &state.plan)
        {
            self.source = before;
            return;
        }
        self.version += 1;
        let known = before.as_ref().map(|(state, _)| state);
        self.update_cluster(known, state);
        let routes = known.is_some_and(|it| Arc::ptr_eq(&it.merged, &state.merged));
        if !routes {
            self.routes = CachedRoutes::from_state(state);
        }
        let services = known.and_then(|it| it.services.as_deref());
        self.backends.update(services, state.services.as_deref());
        self.update_host_addresses(state, agent);
        self.update_local_pods(state, agent);
        self.source = Some((state.clone(), Arc::clone(agent)));
    }

    fn update_cluster(&mut self, previous: Option<&StateSnapshot>, state: &StateSnapshot) {
        let none = Cluster::default();
        let cluster =
            |it: Option<&StateSnapshot>| it?.cluster.as_ref().map(|it| Arc::clone(&it.cluster));
        let (before, after) = (cluster(previous), cluster(Some(state)));
        let before = before.as_deref().unwrap_or(&none);
        let after = after.as_deref().unwrap_or(&none);
        for (name, old, new) in changes(&before.pods, &after.pods) {
            for address in old.iter().flat_map(|it| &it.addresses) {
                if let Some(pods) = self.pods.get_mut(address) {
                    pods.retain(|it| it != name);
                    if pods.is_empty() {
                        self.pods.remove(address);
                    }
                }
            }
            let new = new.iter().filter(|it| !it.host_network);
            for address in new.flat_map(|it| &it.addresses) {
                self.pods.entry(*address).or_default().push(name.clone());
            }
        }
        for (name, old, new) in changes(&before.nodes, &after.nodes) {
            for address in old.iter().flat_map(|it| &it.addresses) {
                self.nodes.remove(address);
            }
            for address in new.iter().flat_map(|it| &it.addresses) {
                self.nodes.insert(*address, name.as_str().into());
            }
        }
    }

    /// Collects this node's addresses, including its overlay addresses and those of its DNS server.
    fn update_host_addresses(&mut self, state: &StateSnapshot, agent: &AgentStatus) {
        let config = state.desired.config();
        self.node = config.node.name.as_str().into();
        let cluster = state.cluster.as_ref().map(|it| &it.cluster);
        let object = cluster.and_then(|it| it.nodes.get(&config.node.name));
        let prefixes = config.networks.iter().flat_map(|it| &it.pod_prefixes);
        let inner = prefixes.map(ipnet::IpNet::network);
        let dns = config.dns.iter().flat_map(|it| &it.listen);
        let known = object.into_iter().flat_map(|it| &it.addresses);
        let own = agent.underlay_addresses.iter().chain(dns).chain(known);
        (self.host).take_if(|(_, read)| !state.host.all.is_empty() || read.elapsed() >= HOST_TTL);
        let read = || (state.host_addresses().own().collect(), Instant::now());
        let (host, _) = self.host.get_or_insert_with(read);
        self.own = own.chain(&*host).copied().chain(inner).collect();
    }

    fn update_local_pods(&mut self, state: &StateSnapshot, agent: &AgentStatus) {
        let networks = state.desired.config().networks.iter();
        let networks = networks.map(|it| CachedNetwork {
            name: it.name.clone(),
            vni: it.vni,
            locals: HashMap::default(),
        });
        self.networks = networks.collect();
        self.by_interface.clear();
        let pods = PodLookup::new(state);
        for interface in &agent.interfaces {
            let Some(network) = self.network(&interface.network) else {
                continue;
            };
            let local = Arc::new(CachedLocalPod {
                id: interface.id,
                ifindex: interface.attached_index,
                name: interface.name.as_str().into(),
                pod: pods.by_interface(interface).cloned(),
                network,
                addresses: interface.addresses.clone(),
                policy_enforced: matches!(interface.state, InterfaceState::Kernel { .. }),
            });
            for address in &interface.addresses {
                let locals = &mut self.networks[network].locals;
                locals.insert(*address, Arc::clone(&local));
            }
            if let Some(index) = interface.attached_index {
                self.by_interface.insert(index, local);
            }
        }
    }

    /// This node's name.
    pub(crate) fn node(&self) -> &str {
        &self.node
    }

    /// Returns the index of the network with this name.
    pub(crate) fn network(&self, name: &str) -> Option<usize> {
        self.networks.iter().position(|it| it.name == name)
    }

    /// Returns the index of the network with this VNI.
    pub(crate) fn network_by_vni(&self, vni: u32) -> Option<usize> {
        self.networks.iter().position(|it| it.vni == vni)
    }

    /// Returns the name and VNI of the network at this index, or an empty name and 0 if there is
    /// none.
    pub(crate) fn network_at(&self, network: usize) -> (&str, u32) {
        let network = self.networks.get(network);
        network.map_or(("", 0), |it| (&it.name, it.vni))
    }

    /// Returns the local pod whose host-side veth has this ifindex.
    pub(crate) fn pod_by_ifindex(&self, index: u32) -> Option<&Arc<CachedLocalPod>> {
        self.by_interface.get(&index)
    }

    /// Returns the local pod whose interface has the datapath port ID `id`, if an eBPF program is
    /// attached to that interface.
    pub(crate) fn pod_by_interface(&self, id: u16) -> Option<&Arc<CachedLocalPod>> {
        self.by_interface.values().find(|it| it.id == id)
    }

    /// Locates an address in the network with this index.
    pub(crate) fn locate(&self, network: usize, address: IpAddr) -> AddressLocation {
        let local = self.networks.get(network);
        if let Some(local) = local.and_then(|it| it.locals.get(&address)) {
            return AddressLocation::LocalPod(Arc::clone(local));
        }
        if self.own.contains(&address) {
            return AddressLocation::Host;
        }
        let route = self.routes.get(network).and_then(|it| it.lookup(address));
        route.map_or(AddressLocation::Outside, |it| {
            AddressLocation::Remote(Arc::clone(it))
        })
    }

    /// Resolves an address at a known location to its pod and node.
    pub(crate) fn owner(&self, location: &AddressLocation, address: IpAddr) -> AddressOwner {
        match location {
            AddressLocation::LocalPod(local) => self.local_owner(local),
            AddressLocation::Remote(route) => AddressOwner {
                pod: self.pods.get(&address).and_then(|it| it.last()).cloned(),
                interface: None,
                node: Some(Arc::clone(&route.node)),
            },
            AddressLocation::Host => AddressOwner {
                node: Some(Arc::clone(&self.node)),
                ..AddressOwner::default()
            },
            AddressLocation::Outside => AddressOwner {
                node: self.nodes.get(&address).cloned(),
                ..AddressOwner::default()
            },
        }
    }

    /// Returns the name of a local pod, together with the names of its interface and its node. The
    /// result does not depend on which IP address the pod uses.
    pub(crate) fn local_owner(&self, local: &CachedLocalPod) -> AddressOwner {
        AddressOwner {
            pod: local.pod.clone(),
            interface: Some(Arc::clone(&local.name)),
            node: Some(Arc::clone(&self.node)),
        }
    }

    /// Returns the name of the node that the eBPF programs identify by this number.
    pub(crate) fn node_by_number(&self, number: u32) -> Option<&Arc<str>> {
        self.routes.iter().find_map(|it| it.node(number))
    }

    /// Returns the number of networks.
    pub(crate) fn network_count(&self) -> usize {
        self.networks.len()
    }

    /// Returns the names of the Services that have this address and port as a frontend or backend.
    pub(crate) fn services(&self, address: IpAddr, port: u16, protocol: u8) -> Vec<Arc<str>> {
        let services = self
            .source
            .as_ref()
            .and_then(|(it, _)| it.services.as_deref());
        services.map_or_else(Vec::new, |it| {
            self.backends
                .service_names(it, (address, port).into(), protocol)
        })
    }

    /// Returns a server behind a packet's destination, if that is a Service or the DNS proxy.
    pub(crate) fn backend(&self, from: IpAddr, to: SocketAddr, protocol: u8) -> Option<SocketAddr> {
        let (state, _) = self.source.as_ref()?;
        if let Some(query) = ProxiedQuery::find(state, (from, to), protocol) {
            return Some(query.server.address);
        }
        let service = state.services.as_ref()?.get(&frontend(to, protocol)?)?;
        service.backends.first().copied()
    }

    /// Returns whether this node knows a namespace with this name.
    pub(crate) fn has_namespace(&self, named: &str) -> bool {
        let of_pods = self.pods.values().flatten();
        let here = self.networks.iter().flat_map(|it| it.locals.values());
        let mut of_pods = of_pods.chain(here.filter_map(|it| it.pod.as_ref()));
        let cluster = self.cluster();
        cluster.is_some_and(|it| it.namespaces.contains_key(named))
            || of_pods.any(|it| *it.namespace == *named)
    }

    /// Returns whether this node load-balances a Service with this name.
    pub(crate) fn has_service(&self, named: &str) -> bool {
        let services = self
            .source
            .as_ref()
            .and_then(|(it, _)| it.services.as_deref());
        services.is_some_and(|all| all.values().any(|it| service_matches(&it.name, named)))
    }

    /// Returns whether the DNS proxy sees the queries of any local pod.
    pub(crate) fn learns_domains(&self) -> bool {
        let plan = (self.source.as_ref()).and_then(|it| it.0.domains.as_ref()?.plan());
        plan.is_some_and(|it| !it.clients.is_empty())
    }

    /// Returns whether a node with this name is known.
    pub(crate) fn has_node(&self, named: &str) -> bool {
        let known = self
            .cluster()
            .is_some_and(|it| it.nodes.contains_key(named));
        known || *self.node == *named || self.routes.iter().any(|it| it.has_node(named))
    }

    fn cluster(&self) -> Option<&Cluster> {
        let (state, _) = self.source.as_ref()?;
        state.cluster.as_ref().map(|it| &*it.cluster)
    }

    /// Returns the sorted IP addresses of the pods and local pod interfaces that match the name
    /// `named`.
    pub(crate) fn addresses(&self, named: &str) -> Vec<IpAddr> {
        let locals = self.networks.iter().flat_map(|it| it.locals.values());
        let is_it = |it: &&Arc<CachedLocalPod>| {
            *it.name == *named || it.pod.as_ref().is_some_and(|pod| pod_matches(pod, named))
        };
        let here = locals.filter(is_it).flat_map(|it| it.addresses.clone());
        let there = self.pods.iter();
        let there = there.filter(|(_, pods)| pods.iter().any(|it| pod_matches(it, named)));
        let all: HashSet<IpAddr> = here.chain(there.map(|(address, _)| *address)).collect();
        let mut all: Vec<IpAddr> = all.into_iter().collect();
        all.sort_unstable();
        all
    }
}
