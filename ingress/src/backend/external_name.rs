//! Keeps `ExternalName` backends outside the cluster. Otherwise, the author of a Service could use
//! the proxy to reach another namespace's pods (CVE-2021-25740).

use std::collections::{HashMap, HashSet};
use std::iter::successors;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use tokio::net::lookup_host;
use viaduct_model::Cluster;

use super::ServiceBackend;
use super::resolver;
use crate::{ProxyOptions, ProxyShared};

/// The IPv6 address of EC2's metadata service, which is not link-local.
const EC2_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// The cause and the effect of each faulty name's problem, by `host:port` or by [`auth_fault_key`].
pub(crate) type NameFaults = HashMap<String, [&'static str; 2]>;

/// The addresses of all nodes, pods and Services, and those of the proxy itself.
#[derive(Debug, Default)]
pub(crate) struct InternalAddresses(HashSet<IpNet>);

impl InternalAddresses {
    /// Collects the addresses. A tenant can write any address into `externalIPs` or an
    /// `EndpointSlice`, so these count only where they could route to a pod.
    pub(crate) fn new(cluster: &Cluster, options: &ProxyOptions) -> Self {
        let mut all: Vec<_> = own_addresses().collect();
        all.extend(cluster.nodes.values().flat_map(|it| it.ips().all()));
        all.extend(cluster.pods.values().flat_map(|it| &it.addresses));
        for it in cluster.services.values() {
            all.extend(it.addresses.iter().chain(&it.balanced));
            if options.serves_external_ips || it.other_proxy {
                all.extend(&it.external);
            }
        }
        let lacks_prefixes =
            cluster.nodes.is_empty() || cluster.nodes.values().any(|it| it.prefixes.is_empty());
        // Manifest files need no Pods.
        if lacks_prefixes && cluster.pods.is_empty() {
            let endpoints = cluster.slices.values().flat_map(|it| &it.endpoints);
            all.extend(endpoints.filter(|it| it.pod.is_some()).map(|it| it.address));
        }
        let of_nodes = cluster.nodes.values().flat_map(|it| &it.prefixes);
        let prefixes = of_nodes.chain(&options.cluster_prefixes).map(IpNet::trunc);
        Self(all.into_iter().map(IpNet::from).chain(prefixes).collect())
    }

    /// Returns whether an `ExternalName` backend must not have this address.
    pub(crate) fn forbids(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let mut prefixes = successors(Some(IpNet::from(address)), IpNet::supernet);
        is_local(address) || prefixes.any(|it| self.0.contains(&it))
    }
}

/// Returns whether an address is a loopback, link-local, unspecified or metadata address.
pub(crate) fn is_local(address: IpAddr) -> bool {
    let address = address.to_canonical();
    address.is_loopback() || address == EC2_METADATA || !resolver::is_permitted(address)
}

/// Returns the key of the fault of a namespace's `auth-url` with the `host:port` of `name`.
pub(crate) fn auth_fault_key(namespace: &str, name: &str) -> String {
    format!("{namespace} {name}")
}

pub(super) fn own_addresses() -> impl Iterator<Item = IpAddr> {
    getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::from(it.ip()));
        v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
    })
}

/// Resolves the names of all backends and authentication services, one at a time, and returns their faults.
pub(crate) async fn faults(shared: &ProxyShared) -> NameFaults {
    const INTERNAL: &str = "resolves to a loopback, link-local, node, pod or Service address";
    const FOREIGN: &str = "resolves to an address of the proxy, a node or another namespace";
    let names = shared.table.load().external_names.clone();
    let mut faults = NameFaults::new();
    for name in names {
        let found: Vec<_> = lookup_host(&name).await.into_iter().flatten().collect();
        let table = shared.table.load();
        let refused = found.iter().filter(|it| table.internal.forbids(it.ip()));
        let fault = match refused.count() {
            0 if found.is_empty() => ["does not resolve", "its requests get 503"],
            0 => continue,
            count if count == found.len() => [INTERNAL, "its requests get 503"],
            _ => [INTERNAL, "only its other addresses are used"],
        };
        faults.insert(name, fault);
    }
    let names = shared.table.load().auth_names.clone();
    for (name, namespaces) in names {
        let found: Vec<_> = lookup_host(&name).await.into_iter().flatten().collect();
        let reach = &shared.table.load_full().auth_reach;
        for namespace in namespaces {
            let refused = found.iter().filter(|it| !reach.permits(&namespace, **it));
            let effect = match refused.count() {
                0 => continue,
                count if count == found.len() => "its requests get 500",
                _ => "only its other addresses are used",
            };
            faults.insert(auth_fault_key(&namespace, &name), [FOREIGN, effect]);
        }
    }
    faults
}

/// Returns an `ExternalName` backend with its permitted endpoints, or `None` for any other backend.
pub(crate) async fn resolve(
    shared: &ProxyShared,
    backend: &ServiceBackend,
) -> Option<ServiceBackend> {
    let authority = backend.external_name.as_deref()?;
    let found = shared.resolver.resolve(authority, false).await;
    let table = shared.table.load();
    let all = found.endpoints.iter();
    let permitted = all.filter(|it| !table.internal.forbids(it.address.ip()));
    Some(ServiceBackend {
        endpoints: permitted.map(Arc::clone).collect(),
        ..backend.clone()
    })
}
