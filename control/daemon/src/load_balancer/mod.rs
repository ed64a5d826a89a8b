//! Allocates load-balancer IPs to Services, and elects the node that announces each IP.

mod advertised;
mod assigner;
pub(crate) mod attraction;
mod backends;
mod election;
mod holders;
mod ignored;
mod lease_file;
mod reserved;
mod subnets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use viaduct_balancer::{IpRange, LoadBalancerAllocation, LoadBalancerPool, PoolFamily, allocate};
use viaduct_config::{Config, LoadBalancerConfig, PoolConfig};
use viaduct_model::{
    INGRESS_SERVICE, LoadBalancerRequest, ObjectName, ObjectRef, Objects, Problem, Service,
};

pub use self::assigner::{AddressAssigner, AssignedServices};
pub(crate) use self::backends::{BackendTracker, NodeBackends, local_services, service_of};
pub(crate) use self::election::{Election, EntryNodes, LiveNodes, Unannounced, live_nodes};
pub use self::ignored::IGNORED_VALUE;

/// How long a node waits after startup or a loss of its underlay before it announces any IP. The
/// first delay applies if the node sees a live peer, and the second if it sees none. Without a
/// delay, the node would assume that it is the only node.
pub(crate) const JOIN_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(10)];

/// Returns whether `address` is in one of the pools.
pub(crate) fn is_in_pool(config: Option<&LoadBalancerConfig>, address: IpAddr) -> bool {
    let pools = config.into_iter().flat_map(|it| &it.pools);
    let mut ranges = pools.flat_map(|it| &it.addresses);
    ranges.any(|it| (it.0..=it.1).contains(&address))
}

/// The load-balancer IPs of each Service.
pub type ServiceAddresses = BTreeMap<ObjectName, Vec<IpAddr>>;

/// Builds the Kubernetes object reference that identifies a Service in a problem report or an
/// Event.
pub(crate) fn service_ref(name: &ObjectName, service: &Service) -> ObjectRef {
    let uid = service.balancing.as_ref().map(|it| it.uid.clone());
    ObjectRef::new("v1", "Service", name.clone()).with_uid(uid)
}

/// Computes the load-balancer IPs that should appear in the status of each Service. A Service that
/// has no status keeps its addresses from `before`, which is this node's previous allocation.
pub fn allocation(
    config: &LoadBalancerConfig,
    assigned: &AssignedServices,
    before: &ServiceAddresses,
) -> LoadBalancerAllocation<ObjectName> {
    let mut requests = allocation_requests(&assigned.services, before);
    for (name, _) in &assigned.lost {
        if let Some(request) = requests.get_mut(name) {
            request.rank_last();
        }
    }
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

/// Returns the prefixes that BGP or `route_table` can attract to a node, aggregated.
pub(crate) fn routed_prefixes(config: &Config, assigned: &AssignedServices) -> Vec<IpNet> {
    let balancer = config.load_balancer.as_ref();
    let Some(balancer) = balancer.filter(|it| it.route_table.is_some() || config.bgp.is_some())
    else {
        return Vec::new();
    };
    let prefix = |address: IpAddr| {
        let has_address = |pool: &&PoolConfig| {
            pool.addresses
                .iter()
                .any(|it| (it.0..=it.1).contains(&address))
        };
        let pool = balancer.pools.iter().find(has_address)?;
        let all = config.bgp.as_ref()?.advertisements.iter();
        let all = all.filter(|it| !it.pod_cidrs && it.has_pool(&pool.name));
        let lengths = all.map(|it| it.aggregation_lengths[usize::from(address.is_ipv6())]);
        Some(IpNet::new(address, lengths.min()?).ok()?.trunc())
    };
    let addresses = local_services(&assigned.services).into_keys();
    IpNet::aggregate(
        &addresses
            .map(|it| prefix(it).unwrap_or(it.into()))
            .collect(),
    )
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
