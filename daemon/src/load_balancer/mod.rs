//! Allocates load-balancer IPs to Services, and elects the node that announces each IP.

mod advertised;
mod assigner;
mod ignored;
mod lease_file;
mod reserved;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use viaduct_balancer::{
    ElectionCandidate, IpRange, LoadBalancerAllocation, LoadBalancerPool, PoolFamily, allocate,
    elect,
};
use viaduct_config::{LoadBalancerConfig, PoolConfig};
use viaduct_gossip::GossipNodes;
use viaduct_model::{
    Cluster, INGRESS_SERVICE, LoadBalancerRequest, ObjectName, ObjectRef, Objects, Service,
};

pub(crate) use self::assigner::{AddressAssigner, AssignedServices};

/// The load-balancer IPs of each Service.
pub(crate) type ServiceAddresses = BTreeMap<ObjectName, Vec<IpAddr>>;

/// Builds the Kubernetes object reference that identifies a Service in a problem report or an
/// Event.
pub(crate) fn service_ref(name: &ObjectName, service: &Service) -> ObjectRef {
    let uid = service.balancing.as_ref().map(|it| it.uid.clone());
    ObjectRef::new("v1", "Service", name.clone()).with_uid(uid)
}

/// Computes the load-balancer IPs that should appear in the status of each Service. A Service that
/// has no status keeps its addresses from `before`, which is this node's previous allocation.
pub(crate) fn allocation(
    config: &LoadBalancerConfig,
    assigned: &AssignedServices,
    before: &ServiceAddresses,
) -> LoadBalancerAllocation<ObjectName> {
    let requests = allocation_requests(&assigned.services, before);
    allocate(&pools(config), &requests, &assigned.reserved)
}

/// Returns the allocator's input for the Services that get addresses from pools.
fn allocation_requests(
    services: &Objects<ObjectName, Service>,
    before: &ServiceAddresses,
) -> BTreeMap<ObjectName, viaduct_balancer::LoadBalancerService> {
    let requests = services.iter().filter_map(|(name, service)| {
        let spec = service.balancing.as_ref()?;
        let before = before.get(name).map_or(&[][..], Vec::as_slice);
        Some((
            name.clone(),
            allocation_request(name, service, spec, before),
        ))
    });
    requests.collect()
}

fn pools(config: &LoadBalancerConfig) -> Vec<LoadBalancerPool> {
    config.pools.iter().map(pool).collect()
}

fn pool(pool: &PoolConfig) -> LoadBalancerPool {
    let ranges = pool.addresses.iter();
    LoadBalancerPool {
        name: pool.name.clone(),
        ranges: ranges
            .filter_map(|(first, last)| IpRange::new(*first, *last))
            .collect(),
        namespaces: pool.namespaces.clone(),
        labels: pool.labels.clone(),
        auto: pool.auto,
    }
}

fn allocation_request(
    name: &ObjectName,
    service: &Service,
    spec: &LoadBalancerRequest,
    before: &[IpAddr],
) -> viaduct_balancer::LoadBalancerService {
    let has = if service.balanced.is_empty() {
        before
    } else {
        &service.balanced
    };
    let families = spec.ipv6.iter();
    let ports = service.ports.iter();
    // Without a selector the endpoints are managed externally, so no other Service shares them.
    let backends = || {
        if spec.selector.is_empty() {
            name.to_string()
        } else {
            format!("{} {:?}", name.namespace, spec.selector)
        }
    };
    // The Services of all Gateways are in one namespace, which no other user can write to.
    let [gateways, _] = INGRESS_SERVICE;
    let of_gateway = spec.gateway.as_deref();
    let namespace = of_gateway.filter(|_| &*name.namespace == gateways);
    viaduct_balancer::LoadBalancerService {
        created: spec.created,
        namespace: namespace.unwrap_or(&name.namespace).to_owned(),
        labels: spec.labels.clone(),
        families: families
            .map(|ipv6| {
                if *ipv6 {
                    PoolFamily::V6
                } else {
                    PoolFamily::V4
                }
            })
            .collect(),
        one_will_do: spec.one_will_do,
        has: has.to_vec(),
        requested: spec.requested.clone(),
        pool: spec.pool.clone(),
        ports: ports.map(|it| (it.protocol.number(), it.port)).collect(),
        sharing: spec.sharing.clone(),
        local_backends: service.local_outside.then(backends),
    }
}

/// Returns the names of the nodes that are eligible to announce load-balancer IPs. With gossip,
/// these are the nodes that gossip considers alive. Without gossip, they are the ready Viaduct
/// nodes. This node, `me`, counts as alive. Nodes that are excluded from load balancing are
/// omitted.
pub(crate) fn live_nodes(
    cluster: &Cluster,
    gossip: Option<&GossipNodes>,
    me: &str,
) -> BTreeSet<String> {
    let excluded = |name: &str| cluster.nodes.get(name).is_some_and(|it| it.excluded);
    let names: Vec<&String> = if let Some(nodes) = gossip {
        let nodes = nodes.iter().filter(|(_, node)| node.answers);
        nodes.map(|(name, _)| name).collect()
    } else {
        let nodes = cluster.nodes.iter().filter(|(_, node)| {
            let viaducts = node.vtep.as_ref().is_some_and(|vtep| vtep.port.is_some());
            viaducts && node.ready != Some(false)
        });
        nodes.map(|(name, _)| name).collect()
    };
    let all = names.into_iter().cloned().chain([me.to_owned()]);
    all.filter(|name| !excluded(name)).collect()
}

/// The load-balancer IPs for which one node is responsible.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeAssignment {
    /// The IPs for which the node answers ARP and NDP requests.
    pub(crate) elected: BTreeSet<IpAddr>,
    /// The IPs whose traffic the node can deliver to a backend.
    pub(crate) reachable: BTreeSet<IpAddr>,
}

/// Elects one of the `live` nodes to announce each load-balancer IP, and returns the IPs for which
/// the node `me` is responsible.
pub(crate) fn node_assignment(
    cluster: &Cluster,
    addresses: &ServiceAddresses,
    live: &BTreeSet<String>,
    me: &str,
) -> NodeAssignment {
    let mut services_by_address = BTreeMap::<IpAddr, Vec<&ObjectName>>::new();
    for (name, of_service) in addresses {
        for address in of_service {
            services_by_address.entry(*address).or_default().push(name);
        }
    }
    let ready = ready_nodes(cluster);
    let candidates: Vec<_> = live
        .iter()
        .map(|name| ElectionCandidate::new(name))
        .collect();
    let mut share = NodeAssignment::default();
    for (address, services) in services_by_address {
        // With `externalTrafficPolicy: Local`, only nodes with a ready endpoint are eligible.
        let can = |node: &str| {
            services.iter().all(|name| {
                let service = cluster.services.get(*name);
                let local = service.is_some_and(|it| it.local_outside);
                !local || ready.get(name).is_some_and(|nodes| nodes.contains(node))
            })
        };
        let able = candidates.iter().filter(|it| can(it.name()));
        if elect(address, able) == Some(me) {
            share.elected.insert(address);
        }
        if live.contains(me) && can(me) {
            share.reachable.insert(address);
        }
    }
    share
}

/// For each Service with `externalTrafficPolicy: Local`, returns the nodes on which the Service has
/// a ready endpoint.
fn ready_nodes(cluster: &Cluster) -> BTreeMap<ObjectName, BTreeSet<&str>> {
    let mut ready = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, slice) in &cluster.slices {
        let service = ObjectName {
            namespace: name.namespace.clone(),
            name: slice.service.clone(),
        };
        if !cluster
            .services
            .get(&service)
            .is_some_and(|it| it.local_outside)
        {
            continue;
        }
        let endpoints = slice.endpoints.iter().filter(|it| it.ready);
        let nodes = endpoints.filter_map(|it| it.node.as_deref());
        ready.entry(service).or_default().extend(nodes);
    }
    ready
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_have_the_pools_of_their_namespaces() {
        let service = |namespace: &str| {
            format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: edge, namespace: {namespace}, \
                 annotations: {{viaduct/gateway: shop/edge}}}}, spec: {{type: LoadBalancer}}}}\n---\n"
            )
        };
        let cluster = viaduct_kubernetes::decode_manifest(&(service("viaduct") + &service("bank")))
            .expect("sound");
        let namespaces = allocation_requests(&cluster.services, &ServiceAddresses::new())
            .into_iter()
            .map(|(name, wish)| (name.namespace.to_string(), wish.namespace));
        let namespaces: BTreeMap<_, _> = namespaces.collect();
        assert_eq!(namespaces["viaduct"], "shop");
        // The annotation is ignored on Services in other namespaces.
        assert_eq!(namespaces["bank"], "bank");
    }
}
