//! Allocates load-balancer IPs to Services, and elects the node that announces each IP.

mod advertised;
mod assigner;
mod ignored;
mod lease_file;
mod reserved;
mod subnets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_balancer::{
    ElectionCandidate, IpRange, LoadBalancerAllocation, LoadBalancerPool, PoolFamily, allocate,
    elect,
};
use viaduct_config::{Config, LoadBalancerConfig, PoolConfig};
use viaduct_gossip::{GossipNodes, RecordContent};
use viaduct_model::{
    Cluster, INGRESS_SERVICE, LoadBalancerRequest, ObjectName, ObjectRef, Objects, Problem, Service,
};

pub(crate) use self::assigner::{AddressAssigner, AssignedServices};
pub(crate) use self::ignored::IGNORED_VALUE;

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
    let pools = pools(config, &assigned.subnets);
    allocate(&pools, &requests, &assigned.reserved)
}

/// Builds the allocation requests for the Services that get their load-balancer IPs from IP pools.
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

/// Returns the configured pools, for a node whose underlay interface is in the subnets `lan`.
fn pools(config: &LoadBalancerConfig, lan: &BTreeSet<IpNet>) -> Vec<LoadBalancerPool> {
    let (avoided, broadcast) = subnets::special_addresses(config, lan);
    let pool = |pool: &PoolConfig| LoadBalancerPool {
        name: pool.name.clone(),
        ranges: (pool.addresses.iter())
            .filter_map(|(first, last)| IpRange::new(*first, *last))
            .collect(),
        namespaces: pool.namespaces.clone(),
        labels: pool.labels.clone(),
        auto: pool.auto,
        avoided: avoided.clone(),
        broadcast: broadcast.clone(),
    };
    config.pools.iter().map(pool).collect()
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
        refusal: spec.refusal.clone(),
        pool: spec.pool.clone(),
        ports: ports.map(|it| (it.protocol.number(), it.port)).collect(),
        sharing: spec.sharing.clone(),
        local_backends: service.local_outside.then(backends),
    }
}

/// The names of the nodes whose agents are running.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LiveNodes {
    /// The nodes that are allowed to announce load-balancer IPs.
    pub(crate) eligible: BTreeSet<String>,
    /// The nodes that are not allowed to announce load-balancer IPs, because a label excludes them.
    excluded: BTreeSet<String>,
    /// The otherwise eligible nodes that have just stopped responding to gossip, with their
    /// addresses.
    absent: BTreeMap<String, IpAddr>,
}

/// Returns the live nodes. With gossip, these are the nodes that gossip considers alive. Without
/// gossip, they are the ready Viaduct nodes. This node counts as alive.
pub(crate) fn live_nodes(
    config: &Config,
    cluster: &Cluster,
    gossip: Option<&GossipNodes>,
) -> LiveNodes {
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
    let balancer = config.load_balancer.as_ref();
    let ignores_label = balancer.is_some_and(|it| it.ignore_exclude_label);
    let has_label = |name: &str| cluster.nodes.get(name).is_some_and(|it| it.excluded);
    let all = names.into_iter().chain([&config.node.name]).cloned();
    let (eligible, excluded) = all.partition(|name: &String| ignores_label || !has_label(name));
    let absent = gossip.into_iter().flatten().filter_map(|(name, node)| {
        let RecordContent::Here { gossip, .. } = &node.record.content else {
            return None;
        };
        let is_recent = !node.answers && !node.overdue;
        (is_recent && (ignores_label || !has_label(name))).then(|| (name.clone(), gossip.ip()))
    });
    LiveNodes {
        eligible,
        excluded,
        absent: absent.collect(),
    }
}

/// Builds the problem report for a Service whose load-balancer IP is not announced, because every
/// node that could announce the IP is excluded by a label.
pub(crate) fn exclusion_problem(name: &ObjectName, service: &Service) -> Problem {
    let nodes = if service.local_outside {
        "node with a ready endpoint"
    } else {
        "node"
    };
    Problem::new(
        service_ref(name, service),
        "status.loadBalancer",
        format!(
            "every live {nodes} has the label \
             node.kubernetes.io/exclude-from-external-load-balancers"
        ),
        "no node announces the load-balancer IP",
        "remove the label from a node, or set `ignore_exclude_label = true` in [load_balancer]",
    )
}

/// The load-balancer IPs for which one node is responsible.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeAssignment {
    /// The IPs for which the node answers ARP and NDP requests.
    pub(crate) elected: BTreeSet<IpAddr>,
    /// The load-balancer IPs that another node is elected to announce, but for which this node
    /// answers ARP and NDP requests while the elected node's agent restarts.
    pub(crate) standby: BTreeSet<IpAddr>,
    /// The elected IPs that would belong to an absent node, each with that node's address.
    pub(crate) inherited: BTreeMap<IpAddr, IpAddr>,
    /// The IPs whose traffic the node can deliver to a backend.
    pub(crate) reachable: BTreeSet<IpAddr>,
    /// The Services that have an unannounced load-balancer IP, because every node that could
    /// announce the IP is excluded by a label.
    pub(crate) unannounced: BTreeSet<ObjectName>,
}

/// Elects one of the `live` nodes to announce each load-balancer IP, and returns the IPs for which
/// the node `me` is responsible.
pub(crate) fn node_assignment(
    cluster: &Cluster,
    addresses: &ServiceAddresses,
    live: &LiveNodes,
    me: &str,
) -> NodeAssignment {
    let mut services_by_address = BTreeMap::<IpAddr, Vec<&ObjectName>>::new();
    for (name, of_service) in addresses {
        for address in of_service {
            services_by_address.entry(*address).or_default().push(name);
        }
    }
    let ready = ready_nodes(cluster);
    let candidates: Vec<_> = (live.eligible.iter())
        .map(|name| ElectionCandidate::new(name))
        .collect();
    let excluded: Vec<_> = (live.excluded.iter())
        .map(|name| ElectionCandidate::new(name))
        .collect();
    let with_absent = live.absent.keys().map(String::as_str).chain([me]);
    let with_absent: Vec<_> = with_absent.map(ElectionCandidate::new).collect();
    let is_local = |name: &ObjectName| {
        cluster
            .services
            .get(name)
            .is_some_and(|it| it.local_outside)
    };
    let mut share = NodeAssignment::default();
    for (address, services) in services_by_address {
        // With `externalTrafficPolicy: Local`, only nodes with a ready endpoint are eligible.
        let can = |node: &str| {
            services.iter().all(|name| {
                !is_local(name) || ready.get(name).is_some_and(|nodes| nodes.contains(node))
            })
        };
        let able = candidates.iter().filter(|it| can(it.name()));
        let elected = elect(address, able);
        if elected == Some(me) {
            share.elected.insert(address);
            let owner = elect(address, with_absent.iter().filter(|it| can(it.name())));
            let host = owner.and_then(|it| live.absent.get(it));
            share.inherited.extend(host.map(|it| (address, *it)));
        }
        // A standby attracts no traffic, so it needs no endpoint and may be an excluded node. Some
        // node must have an endpoint, though its agent may be down.
        let is_served = services
            .iter()
            .all(|name| !is_local(name) || ready.get(*name).is_some_and(|nodes| !nodes.is_empty()));
        let others = candidates.iter().filter(|it| Some(it.name()) != elected);
        if is_served && elect(address, others).or_else(|| elect(address, &excluded)) == Some(me) {
            share.standby.insert(address);
        }
        if elected.is_none() && live.excluded.iter().any(|it| can(it)) {
            share.unannounced.extend(services.iter().copied().cloned());
        }
        if live.eligible.contains(me) && can(me) {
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
    fn a_local_service_has_a_standby_only_while_it_has_an_endpoint() {
        let live = LiveNodes {
            eligible: ["b".to_owned()].into(),
            excluded: BTreeSet::new(),
            absent: BTreeMap::new(),
        };
        for (endpoints, expected) in [("{addresses: [10.244.1.2], nodeName: a}", 1), ("", 0)] {
            let text = format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: web, namespace: shop}}, \
                 spec: {{type: LoadBalancer, clusterIP: 10.96.0.1, ports: [{{port: 80}}], \
                 externalTrafficPolicy: Local}}}}\n---\n\
                 {{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, \
                 metadata: {{name: web, namespace: shop, \
                 labels: {{kubernetes.io/service-name: web}}}}, endpoints: [{endpoints}]}}\n"
            );
            let cluster = viaduct_kubernetes::decode_manifest(&text).expect("valid");
            let addresses: ServiceAddresses = (cluster.services.keys())
                .map(|name| (name.clone(), vec![IpAddr::from([192, 0, 2, 100])]))
                .collect();
            let share = node_assignment(&cluster, &addresses, &live, "b");
            assert_eq!((share.elected.len(), share.standby.len()), (0, expected));
        }
    }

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
