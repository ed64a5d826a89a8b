//! Limits the addresses to which an Ingress's `auth-url` can make the proxy send requests.
//!
//! Network policies admit the proxy to the backends of all namespaces, so it must not lend that
//! access to a tenant. Addresses are checked after DNS resolution, for each request. The same consent
//! admits a backend's endpoint in another namespace.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_model::{Cluster, EndpointSlice, ObjectName, Protocol, Service};

use super::address_owners::AddressOwners;
use super::external_name::{InternalAddresses, is_local, own_addresses};
use crate::ProxyOptions;

/// The namespaces whose Ingresses may use a Service.
#[derive(Debug)]
enum Audience {
    All,
    Listed(BTreeSet<Box<str>>),
}

impl Audience {
    /// A Service with foreign endpoints cannot consent for them, so only the operator opens it.
    fn new(name: &ObjectName, service: &Service, options: &ProxyOptions, is_foreign: bool) -> Self {
        // Every client can reach the proxy's own listeners.
        let is_proxy = *name == options.service
            || name.namespace == options.service.namespace && service.gateway.is_some();
        let listed = service.auth_clients.as_deref();
        let listed = listed.unwrap_or_default().split([',', ' ', '\n']);
        let listed: BTreeSet<Box<str>> = listed.chain([&*name.namespace]).map(Into::into).collect();
        let is_open = is_proxy || options.behavior.auth_services.contains(&name.to_string());
        if is_foreign && !is_open {
            Self::Listed(BTreeSet::new())
        } else if is_open || listed.contains("*") {
            Self::All
        } else {
            Self::Listed(listed)
        }
    }

    fn admits(&self, namespace: &str) -> bool {
        match self {
            Self::All => true,
            Self::Listed(all) => all.contains(namespace),
        }
    }
}

fn has_foreign_endpoint(
    namespace: &str,
    slice: &EndpointSlice,
    owners: &AddressOwners<'_>,
) -> bool {
    // A slice may have no ports.
    let ports = slice.ports.iter().map(|it| (it.protocol, it.port));
    ports.chain([(Protocol::Tcp, 0)]).any(|(protocol, port)| {
        let mut all = slice.endpoints.iter();
        all.any(|it| owners.is_foreign(namespace, SocketAddr::new(it.address, port), protocol))
    })
}

/// The destinations of authentication requests that each namespace may use.
#[derive(Debug, Default)]
pub(crate) struct AuthReach {
    internal: InternalAddresses,
    /// The CIDRs in `auth_services`.
    open: Vec<IpNet>,
    /// The audience of each Service, by `namespace/name`.
    services: HashMap<String, Arc<Audience>>,
    /// The audiences of the Services at an address and port. `None` stands for all ports.
    sockets: HashMap<(IpAddr, Option<u16>), Vec<Arc<Audience>>>,
}

impl AuthReach {
    /// Indexes the Services and their endpoints. The proxy listens on `ports`.
    pub(crate) fn new(
        cluster: &Cluster,
        options: &ProxyOptions,
        owners: &AddressOwners<'_>,
        ports: &[u16],
    ) -> Self {
        let foreign: HashSet<_> = (cluster.slices.iter())
            .filter(|(name, it)| has_foreign_endpoint(&name.namespace, it, owners))
            .map(|(name, it)| (&*name.namespace, &*it.service))
            .collect();
        let mut services = HashMap::new();
        let mut sockets = HashMap::<_, Vec<_>>::new();
        let mut add = |address: IpAddr, port: Option<u16>, audience: &Arc<Audience>| {
            let all = sockets.entry((address.to_canonical(), port)).or_default();
            all.push(Arc::clone(audience));
        };
        for (name, service) in &cluster.services {
            let is_foreign = foreign.contains(&(&*name.namespace, &*name.name));
            let audience = Arc::new(Audience::new(name, service, options, is_foreign));
            for address in &service.addresses {
                add(*address, None, &audience);
            }
            // Services can share a load-balancer IP. `externalIPs` prove nothing, because a tenant
            // can choose any.
            for address in &service.balanced {
                for port in &service.ports {
                    add(*address, Some(port.port), &audience);
                }
            }
            services.insert(name.to_string(), audience);
        }
        let nodes = cluster.nodes.values();
        let nodes: HashSet<IpAddr> = nodes.flat_map(|it| it.ips().all()).collect();
        for (name, slice) in &cluster.slices {
            let service = services.get(&format!("{}/{}", name.namespace, slice.service));
            let Some(audience) = service else { continue };
            for endpoint in &slice.endpoints {
                for port in &slice.ports {
                    add(endpoint.address, Some(port.port), audience);
                }
                // A headless Service needs no ports.
                if slice.ports.is_empty() && !nodes.contains(&endpoint.address) {
                    add(endpoint.address, None, audience);
                }
            }
        }
        let all = Arc::new(Audience::All);
        for address in own_addresses() {
            for port in ports {
                add(address, Some(*port), &all);
            }
        }
        let open = options.behavior.auth_services.iter().filter_map(|it| {
            let address = it.parse::<IpAddr>().map(IpNet::from);
            address.ok().or_else(|| it.parse().ok())
        });
        Self {
            internal: InternalAddresses::new(cluster, options),
            open: open.collect(),
            services,
            sockets,
        }
    }

    /// Returns whether an Ingress of `namespace` may send authentication requests to `at`.
    pub(crate) fn permits(&self, namespace: &str, at: SocketAddr) -> bool {
        let address = at.ip().to_canonical();
        if is_local(address) {
            return false;
        }
        if self.open.iter().any(|it| it.contains(&address)) {
            return true;
        }
        let keys = [(address, Some(at.port())), (address, None)];
        let audiences = keys.iter().filter_map(|it| self.sockets.get(it));
        let mut audiences = audiences.flatten().peekable();
        if audiences.peek().is_none() {
            return !self.internal.forbids(address);
        }
        audiences.any(|it| it.admits(namespace))
    }

    /// Returns whether an Ingress of `namespace` may use the Service `namespace/name`.
    pub(crate) fn permits_service(&self, namespace: &str, service: &str) -> bool {
        let audience = self.services.get(service);
        audience.is_some_and(|it| it.admits(namespace))
    }
}
