//! Tracks this node's backends, at a cost that does not grow with the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use viaduct_config::Config;
use viaduct_ir::changes;
use viaduct_kubernetes::ClusterState;
use viaduct_model::{EndpointSlice, ObjectName, Objects, Service};

use super::attraction::Backends;

/// A node's best backends for each `externalTrafficPolicy: Local` Service, for IPv4 and IPv6.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeBackends(BTreeMap<ObjectName, [Backends; 2]>);

/// The `Local` Services on each load-balancer IP. Other IPs have an empty list.
pub(crate) fn local_services(
    services: &Objects<ObjectName, Service>,
) -> BTreeMap<IpAddr, Vec<&ObjectName>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for (name, service) in services.iter().filter(|(_, it)| it.balancing.is_some()) {
        for address in &service.balanced {
            let local = service.local_outside.then_some(name);
            all.entry(*address).or_default().extend(local);
        }
    }
    all
}

/// Returns the name of the Service to which the slice `name` belongs.
pub(crate) fn service_of(name: &ObjectName, slice: &EndpointSlice) -> ObjectName {
    ObjectName {
        namespace: name.namespace.clone(),
        name: slice.service.clone(),
    }
}

impl NodeBackends {
    pub(super) fn add(&mut self, service: &ObjectName, endpoint: IpAddr, state: Backends) {
        let best = &mut self.0.entry(service.clone()).or_default()[usize::from(endpoint.is_ipv6())];
        *best = state.max(*best);
    }

    /// Returns the Services whose backends differ in `other`, some of them twice.
    pub(crate) fn changes<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a ObjectName> {
        let names = self.0.keys().chain(other.0.keys());
        names.filter(move |it| self.0.get(*it) != other.0.get(*it))
    }

    /// Returns the backends for `address`, which must serve all its [`local_services`].
    pub(crate) fn get(&self, address: IpAddr, local: &[&ObjectName]) -> Backends {
        let family = usize::from(address.is_ipv6());
        let all = local
            .iter()
            .map(|name| self.0.get(*name).map_or(Backends::None, |it| it[family]));
        all.min().unwrap_or(Backends::ClusterWide)
    }
}

#[derive(Default)]
pub(crate) struct BackendTracker {
    slices: Objects<ObjectName, EndpointSlice>,
    services: Objects<ObjectName, Service>,
    /// The Services with `externalTrafficPolicy: Local`.
    local: BTreeSet<ObjectName>,
    /// The local endpoints of each slice that has any, by Service and slice.
    here: BTreeMap<[ObjectName; 2], Vec<(IpAddr, Backends)>>,
}

impl BackendTracker {
    /// Returns this node's backends.
    pub(crate) fn update(&mut self, config: &Config, source: &ClusterState) -> NodeBackends {
        let cluster = &source.cluster;
        for (name, old, slice) in changes(&self.slices, &cluster.slices) {
            if let Some(old) = old {
                self.here.remove(&[service_of(name, old), name.clone()]);
            }
            let Some(slice) = slice else { continue };
            let endpoints = slice.endpoints.iter();
            let here = endpoints.filter(|it| it.node.as_deref() == Some(config.node.name.as_str()));
            let here: Vec<_> = here.map(|it| (it.address, Backends::of(it))).collect();
            if !here.is_empty() {
                self.here
                    .insert([service_of(name, slice), name.clone()], here);
            }
        }
        self.slices.clone_from(&cluster.slices);
        for (name, _, service) in changes(&self.services, &cluster.services) {
            if service.is_some_and(|it| it.local_outside) {
                self.local.insert(name.clone());
            } else {
                self.local.remove(name);
            }
        }
        self.services.clone_from(&cluster.services);
        // A stale cache lists the pods from before a reboot. `hostNetwork` pods never attach.
        let pod_cidrs = || config.networks.iter().flat_map(|it| &it.pod_prefixes);
        let exists = |address: &IpAddr| {
            source.stale_since.is_none()
                || !pod_cidrs().any(|it| it.contains(address))
                || config.pods.iter().any(|it| it.addresses.contains(address))
        };
        let mut found = NodeBackends::default();
        for service in &self.local {
            let slices = self.here.range([service.clone(), ObjectName::default()]..);
            let slices = slices.take_while(|(key, _)| key[0] == *service);
            for (address, state) in slices.flat_map(|it| it.1).filter(|it| exists(&it.0)) {
                found.add(service, *address, *state);
            }
        }
        found
    }
}
