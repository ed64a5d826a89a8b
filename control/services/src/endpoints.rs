//! Selects the backends of each ClusterIP, NodePort and load-balancer IP on this node. It follows
//! the Kubernetes rules for traffic policies, topology hints and terminating endpoints.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_ir::{ExternalBackends, Frontend, NoBackendAction, Protocol, Services, changes};
use viaduct_model::{
    Cluster, Endpoint, EndpointPort, EndpointSlice, ObjectName, Objects, Service, ServicePort,
};

/// Compiles all Services of the cluster for clients that connect through `node`.
///
/// If two Services claim the same address and port, the first by name wins. `external_ips` enables
/// `externalIPs`, which lets the author of a Service claim any address.
#[must_use]
pub fn services(cluster: &Cluster, node: &str, external_ips: bool) -> Services {
    let mut all = ServiceCompiler::default();
    all.update(cluster, node, external_ips).clone()
}

/// An incremental version of [`services`]. It caches the result and recompiles only the Services
/// that changed.
#[derive(Debug, Default)]
pub struct ServiceCompiler {
    /// The Services as of the last update.
    services: Objects<ObjectName, Service>,
    slices: Objects<ObjectName, EndpointSlice>,
    local_node: LocalNodeFacts,
    /// The addresses that serve NodePorts in addition to the Node's primary addresses.
    extra_addresses: Vec<IpAddr>,
    /// The EndpointSlices of each Service that has any.
    slices_by_service: HashMap<ObjectName, BTreeMap<ObjectName, Arc<EndpointSlice>>>,
    /// The frontends (combinations of address, port and protocol) that each Service claims.
    frontends: HashMap<ObjectName, Vec<Frontend>>,
    /// The compiled Services, keyed by frontend and Service name. Several Services can claim the
    /// same frontend, and their entries are then sorted by Service name.
    claims: BTreeMap<(Frontend, ObjectName), Arc<viaduct_ir::Service>>,
    compiled: Services,
}

/// The properties of this node that affect how Services are compiled. If any of them changes, every
/// Service is recompiled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct LocalNodeFacts {
    name: String,
    zone: Option<String>,
    /// The node's addresses, on which NodePorts are served.
    addresses: Vec<IpAddr>,
    /// The node's podCIDRs.
    prefixes: Vec<IpNet>,
    external_ips: bool,
}

impl ServiceCompiler {
    /// Sets the addresses that serve NodePorts in addition to the Node's primary addresses. They
    /// take effect at the next [`update`](Self::update).
    pub fn set_extra_addresses(&mut self, addresses: Vec<IpAddr>) {
        self.extra_addresses = addresses;
    }

    /// Recompiles the Services that changed since the last call, and returns the complete result.
    pub fn update(&mut self, cluster: &Cluster, node: &str, external_ips: bool) -> &Services {
        let own = cluster.nodes.get(node);
        let primary = own.into_iter().flat_map(|it| it.ips().primary);
        let addresses: BTreeSet<IpAddr> = primary.chain(&self.extra_addresses).copied().collect();
        let own = LocalNodeFacts {
            name: node.to_owned(),
            zone: own.and_then(|it| it.zone.clone()),
            addresses: addresses.into_iter().collect(),
            prefixes: own.map_or_else(Vec::new, |it| it.prefixes.clone()),
            external_ips,
        };
        if own != self.local_node {
            *self = Self {
                local_node: own,
                extra_addresses: std::mem::take(&mut self.extra_addresses),
                ..Self::default()
            };
        }
        let mut changed = BTreeSet::new();
        let slices = std::mem::replace(&mut self.slices, cluster.slices.clone());
        for (name, old, new) in changes(&slices, &cluster.slices) {
            let of = |slice: &&Arc<EndpointSlice>| ObjectName {
                namespace: name.namespace.clone(),
                name: slice.service.clone(),
            };
            if let Some(service) = old.as_ref().map(of) {
                if let Some(pieces) = self.slices_by_service.get_mut(&service) {
                    pieces.remove(name);
                    if pieces.is_empty() {
                        self.slices_by_service.remove(&service);
                    }
                }
                changed.insert(service);
            }
            if let Some((service, new)) = new.as_ref().map(of).zip(new) {
                let pieces = self.slices_by_service.entry(service.clone()).or_default();
                pieces.insert(name.clone(), Arc::clone(new));
                changed.insert(service);
            }
        }
        let services = std::mem::replace(&mut self.services, cluster.services.clone());
        changed.extend(changes(&services, &cluster.services).map(|(name, ..)| name.clone()));
        for name in changed {
            self.compile_service(name);
        }
        &self.compiled
    }

    /// Recompiles the Service called `name`. Several Services can claim the same frontend (address,
    /// port and protocol). This method therefore also decides again which Service owns each
    /// frontend that the recompiled Service claims or used to claim.
    fn compile_service(&mut self, name: ObjectName) {
        let mut affected = self.frontends.remove(&name).unwrap_or_default();
        for released in &affected {
            self.claims.remove(&(*released, name.clone()));
        }
        let slices = self
            .slices_by_service
            .get(&name)
            .into_iter()
            .flat_map(BTreeMap::values);
        let slices: Vec<&EndpointSlice> =
            slices.filter(|it| !it.headless).map(|it| &**it).collect();
        let mut claimed = Vec::new();
        if let Some(service) = self.services.get(&name).filter(|it| !it.other_proxy) {
            for port in &service.ports {
                for (frontend, it) in frontends(&name, service, port, &slices, &self.local_node) {
                    let claim = self.claims.entry((frontend, name.clone()));
                    claim.or_insert_with(|| Arc::new(it));
                    claimed.push(frontend);
                }
            }
        }
        affected.extend(&claimed);
        if !claimed.is_empty() {
            self.frontends.insert(name, claimed);
        }
        for address in affected {
            let first = ObjectName::default();
            let mut claims = self.claims.range((address, first)..);
            match claims.next().filter(|((at, _), _)| *at == address) {
                Some((_, it)) if self.compiled.get(&address) != Some(it) => {
                    self.compiled.insert(address, Arc::clone(it));
                }
                Some(_) => {}
                None => {
                    self.compiled.remove(&address);
                }
            }
        }
    }
}

/// Returns the frontends of one Service port, each paired with its backends. The frontends are the
/// ClusterIPs, load-balancer IPs, external IPs and the NodePort.
fn frontends(
    name: &ObjectName,
    service: &Service,
    port: &ServicePort,
    endpoint_slices: &[&EndpointSlice],
    node: &LocalNodeFacts,
) -> Vec<(Frontend, viaduct_ir::Service)> {
    let name: Arc<str> = match &port.name[..] {
        "" => name.to_string().into(),
        port => format!("{name}:{port}").into(),
    };
    let at = |address, port_number| Frontend {
        address,
        protocol: port.protocol,
        port: port_number,
    };
    let with_backends = |backends: Arc<[SocketAddr]>| viaduct_ir::Service {
        name: Arc::clone(&name),
        backends,
        fallback: Arc::default(),
        draining: Arc::default(),
        local_backends: Arc::default(),
        external: ExternalBackends::Same,
        source_ranges: None,
        affinity: service.affinity,
        no_backend: NoBackendAction::Refused,
        virtual_address: false,
        node_port: false,
    };
    let mut found = Vec::new();
    for address in &service.addresses {
        let candidates = CandidateEndpoints::new(endpoint_slices, port, *address, node);
        let mut it = with_backends(candidates.cluster_wide());
        it.virtual_address = true;
        if service.local_inside {
            let local = candidates.local();
            if local.is_empty() && !it.backends.is_empty() {
                it.no_backend = NoBackendAction::Dropped;
            }
            it.backends = local;
        }
        it.draining = candidates.draining(port.protocol, &it.backends);
        found.push((at(*address, port.port), it));
    }
    let external_service = |address| {
        let candidates = CandidateEndpoints::new(endpoint_slices, port, address, node);
        let mut it = with_backends(candidates.cluster_wide());
        it.local_backends = candidates.on_this_node();
        it.draining = candidates.draining(port.protocol, &it.backends);
        if service.local_outside {
            it.external = ExternalBackends::Only(candidates.local());
        }
        it
    };
    for address in &service.balanced {
        let mut it = external_service(*address);
        it.source_ranges.clone_from(&service.clients);
        found.push((at(*address, port.port), it));
    }
    let external = service.external.iter().filter(|_| node.external_ips);
    found.extend(external.map(|address| (at(*address, port.port), external_service(*address))));
    if let Some(node_port) = port.node_port {
        // As with kube-proxy, a NodePort exists only in the IP families of the ClusterIPs. A
        // Service from a manifest file may have no ClusterIP, and is then served in both families.
        let cluster_ips = &service.addresses;
        let own = node.addresses.iter().filter(|own| {
            cluster_ips.is_empty() || cluster_ips.iter().any(|it| it.is_ipv4() == own.is_ipv4())
        });
        found.extend(own.map(|address| {
            let mut it = external_service(*address);
            it.node_port = true;
            (at(*address, node_port), it)
        }));
    }
    found
}

/// The endpoints from which a frontend's backends are selected.
struct CandidateEndpoints<'a> {
    all: Vec<(SocketAddr, &'a Endpoint)>,
    node: &'a LocalNodeFacts,
}

impl<'a> CandidateEndpoints<'a> {
    /// Collects the endpoints of a Service port that have the same IP family as `address`.
    fn new(
        endpoint_slices: &[&'a EndpointSlice],
        port: &ServicePort,
        address: IpAddr,
        node: &'a LocalNodeFacts,
    ) -> Self {
        let mut all = Vec::new();
        for slice in endpoint_slices {
            let same = |it: &&EndpointPort| it.name == port.name && it.protocol == port.protocol;
            let Some(target) = slice.ports.iter().find(same) else {
                continue;
            };
            let endpoints = slice.endpoints.iter();
            let endpoints = endpoints.filter(|it| address.is_ipv4() == it.address.is_ipv4());
            all.extend(endpoints.map(|it| (it.socket_addr(target.port), it)));
        }
        Self { all, node }
    }

    /// Returns the backends for traffic policy `Cluster`.
    ///
    /// Topology hints apply if every ready endpoint has them and at least one names this node or
    /// its zone. Terminating endpoints are used only when no ready endpoint remains.
    fn cluster_wide(&self) -> Arc<[SocketAddr]> {
        let (node, zone) = (self.node.name.as_str(), self.node.zone.as_deref());
        let ready = || self.all.iter().filter(|(_, it)| it.ready);
        let for_node = |it: &Endpoint| it.for_nodes.iter().any(|it| it == node);
        let for_zone = |it: &Endpoint| it.for_zones.iter().any(|it| Some(&**it) == zone);
        let hinted = |has: fn(&Endpoint) -> bool| ready().all(|(_, it)| has(it));
        if hinted(|it| !it.for_nodes.is_empty()) && ready().any(|(_, it)| for_node(it)) {
            return sorted_addresses(ready().filter(|(_, it)| for_node(it)));
        }
        if hinted(|it| !it.for_zones.is_empty()) && ready().any(|(_, it)| for_zone(it)) {
            return sorted_addresses(ready().filter(|(_, it)| for_zone(it)));
        }
        self.ready_or_terminating(|_| true)
    }

    /// Returns the backends for traffic policy `Local`: the endpoints whose `nodeName` is this
    /// node.
    fn local(&self) -> Arc<[SocketAddr]> {
        self.ready_or_terminating(|it| it.node.as_deref() == Some(self.node.name.as_str()))
    }

    /// Returns the backends on this node. An endpoint without a `nodeName` counts as local if its
    /// address is one of the node's addresses or lies in the node's podCIDRs.
    fn on_this_node(&self) -> Arc<[SocketAddr]> {
        let node = self.node;
        self.ready_or_terminating(|it| match it.node.as_deref() {
            Some(of) => of == node.name,
            None => {
                node.addresses.contains(&it.address)
                    || node.prefixes.iter().any(|its| its.contains(&it.address))
            }
        })
    }

    /// Returns the serving endpoints that are not in the sorted list `backends`. Existing UDP flows
    /// stay on these endpoints, because, as in kube-proxy, termination, topology hints and traffic
    /// policies do not move a flow. The result is empty for other protocols, whose conntrack
    /// entries are never deleted.
    fn draining(&self, protocol: Protocol, backends: &[SocketAddr]) -> Arc<[SocketAddr]> {
        if protocol != Protocol::Udp {
            return Arc::default();
        }
        let serving = self.all.iter().filter(|(_, it)| it.ready || it.ending);
        sorted_addresses(serving.filter(|(at, _)| backends.binary_search(at).is_err()))
    }

    fn ready_or_terminating(&self, which: impl Fn(&Endpoint) -> bool) -> Arc<[SocketAddr]> {
        let which = |it: &&(SocketAddr, &Endpoint)| which(it.1);
        let ready = sorted_addresses(self.all.iter().filter(which).filter(|(_, it)| it.ready));
        if !ready.is_empty() {
            return ready;
        }
        sorted_addresses(self.all.iter().filter(which).filter(|(_, it)| it.ending))
    }
}

/// Returns the endpoints' addresses, sorted and deduplicated.
fn sorted_addresses<'a>(
    all: impl Iterator<Item = &'a (SocketAddr, &'a Endpoint)>,
) -> Arc<[SocketAddr]> {
    let mut all: Vec<SocketAddr> = all.map(|(at, _)| *at).collect();
    all.sort_unstable();
    all.dedup();
    all.into()
}

#[cfg(test)]
mod tests;
