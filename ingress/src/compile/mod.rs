//! Compiles the cluster's objects into a routing table, and computes their statuses and problems.

mod attaching;
mod certificates;
mod claims;
mod conditions;
mod filters;
mod frontend_tls;
mod gateways;
mod ingresses;
mod listeners;
mod orphans;
mod policies;
mod ports;
mod references;
mod route_status;
mod rules;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

use jiff::Timestamp;
use serde_json::Value;
use viaduct_api::migrate::IngressGrants;
use viaduct_kubernetes::GatewayWriteTarget;
use viaduct_model::{
    AUTH_CLIENTS_ANNOTATION, Cluster, EndpointIndex, GATEWAY_API, ObjectName, ObjectRef, Problem,
    Protocol, ServiceDnsTarget, ServicePortRef,
};

use self::certificates::CertificateCache;
pub(crate) use self::claims::Claims;
use self::ingresses::RateLimitStates;
pub(crate) use self::orphans::orphans;
use self::policies::{BackendTlsCache, BackendTlsPolicies};
pub use viaduct_model::GATEWAY_CONTROLLER;

use crate::ProxyOptions;
use crate::backend::address_owners::AddressOwners;
use crate::backend::auth_reach::AuthReach;
use crate::backend::external_name::{InternalAddresses, NameFaults};
use crate::backend::{self, EndpointRegistry, ServiceBackend};
use crate::table::RoutingTable;

/// The `spec.controller` value of an `IngressClass` whose Ingresses this proxy serves.
pub const CONTROLLER: &str = "viaduct/ingress";

/// The output of one compilation.
#[derive(Debug, Default)]
pub(crate) struct Compiled {
    pub(crate) table: RoutingTable,
    /// Problems that cause requests to fail, or to be routed differently than configured.
    pub(crate) problems: Vec<Problem>,
    /// Problems that do not prevent requests from being served.
    pub(crate) warnings: Vec<Problem>,
    /// The grants that would resolve the conflicts between namespaces.
    pub(crate) grants: IngressGrants,
    /// The next time at which a certificate expires or becomes valid. After that time, the reported
    /// problems with certificates are out of date.
    pub(crate) stale_at: Option<Timestamp>,
    /// The Ingresses and routes that were compiled, in the format of
    /// [`Rule::source`](crate::table::Rule::source).
    pub(crate) served: Vec<Arc<str>>,
    /// The object statuses and generated Services that must be written to the API server, because
    /// their current values differ from the desired ones. Each entry holds the new value.
    /// `Value::Null` means that the Service is to be deleted.
    pub(crate) pending_writes: BTreeMap<(GatewayWriteTarget, ObjectName), Value>,
    /// This node's position in the order in which the proxies write statuses to the API server. The
    /// node with rank 0 writes first.
    pub(crate) writer_rank: u32,
}

/// The compiler of routing tables. It caches endpoints, TLS configurations and certificates between
/// compilations.
#[derive(Debug, Default)]
pub(crate) struct TableCompiler {
    endpoints: EndpointRegistry,
    tls_configs: BackendTlsCache,
    certificates: CertificateCache,
    rate_limits: RateLimitStates,
    pub(crate) claims: Claims,
    pub(crate) name_faults: NameFaults,
    /// Whether the warnings include the differences from the defaults of ingress-nginx.
    pub(crate) compares_with_nginx: bool,
}

/// The state of one compilation in progress.
struct Compilation<'a> {
    cluster: &'a Cluster,
    options: &'a ProxyOptions,
    now: Timestamp,
    backends: BackendResolver<'a>,
    certificates: &'a mut CertificateCache,
    name_faults: &'a NameFaults,
    /// The estimated memory used by route rules, in bytes, per namespace.
    budget_used: HashMap<Arc<str>, usize>,
    /// Whether this node rewrites an object's status when only the message text has changed. Only
    /// one node does so, because nodes that run different Viaduct releases would keep overwriting
    /// each other's messages.
    rewrites_wording: bool,
    compares_with_nginx: bool,
    output: Compiled,
}

/// The protocol that a route requires of a Service port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum RequiredProtocol {
    Tcp,
    /// HTTP/2 over TCP, whether or not the port's `appProtocol` says so.
    Grpc,
    Udp,
}

/// The cache key of a backend: the Service, the port name or number, and the required protocol.
type BackendKey = (ObjectName, String, RequiredProtocol);

/// Resolves Service ports to backends. Each port is resolved only once per compilation.
struct BackendResolver<'a> {
    cluster: &'a Cluster,
    options: &'a ProxyOptions,
    owners: AddressOwners<'a>,
    /// The consent to foreign endpoints, which is indexed when the first is found.
    consent: Option<AuthReach>,
    /// The problems of Services with refused endpoints.
    problems: Vec<Problem>,
    policies: BackendTlsPolicies<'a>,
    endpoint_index: EndpointIndex<'a>,
    endpoints: &'a EndpointRegistry,
    /// The backends that have already been resolved. Each entry also holds the error message if
    /// resolution failed.
    cache: HashMap<BackendKey, (Arc<ServiceBackend>, Option<String>)>,
}

impl TableCompiler {
    /// Compiles the routing table, statuses and problems for `cluster`.
    ///
    /// Calls `publish` as soon as the output lacks only the statuses of routes, so that building
    /// thousands of them does not delay the new table.
    pub(crate) fn compile_and_publish(
        &mut self,
        cluster: &Cluster,
        options: &ProxyOptions,
        publish: impl FnOnce(&mut Compiled),
    ) -> Compiled {
        self.certificates.prune(cluster);
        let turn = writer_rank(cluster, &options.service, &options.node);
        let mut compilation = Compilation {
            cluster,
            options,
            now: Timestamp::now(),
            backends: BackendResolver {
                cluster,
                options,
                owners: AddressOwners::new(cluster, options),
                consent: None,
                problems: Vec::new(),
                policies: BackendTlsPolicies::from_cluster(cluster, &mut self.tls_configs),
                endpoint_index: EndpointIndex::new(cluster),
                endpoints: &self.endpoints,
                cache: HashMap::new(),
            },
            certificates: &mut self.certificates,
            name_faults: &self.name_faults,
            budget_used: HashMap::new(),
            rewrites_wording: turn == 0,
            compares_with_nginx: self.compares_with_nginx,
            output: Compiled {
                writer_rank: turn,
                ..Compiled::default()
            },
        };
        if options.behavior.external_names {
            compilation.output.table.internal = InternalAddresses::new(cluster, options);
        }
        let Claims { hosts, ports } = &mut self.claims;
        let auth_urls = compilation.ingresses(&mut self.rate_limits, &mut self.tls_configs, hosts);
        let routes = compilation.gateways(ports);
        compilation.limit_auth_urls(auth_urls);
        compilation.update_policy_statuses();
        (compilation.output.problems).append(&mut compilation.backends.problems);
        publish(&mut compilation.output);
        for route in routes {
            compilation.update_route_status(&route);
        }
        let made = compilation.output;
        self.endpoints.prune();
        self.tls_configs.prune();
        made
    }
}

/// Returns this node's position in the order in which the proxies write statuses to the API server.
/// Among the nodes that run a ready proxy pod, the position is the number of nodes whose name sorts
/// before `node`.
fn writer_rank(cluster: &Cluster, service: &ObjectName, node: &str) -> u32 {
    let slices = cluster.slices.iter();
    let slices = slices
        .filter(|(name, it)| name.namespace == service.namespace && it.service == service.name);
    let endpoints = slices.flat_map(|(_, slice)| &slice.endpoints);
    let nodes: BTreeSet<&str> = (endpoints.filter(|it| it.ready))
        .filter_map(|it| it.node.as_deref())
        .collect();
    let before = nodes.range(..node).count();
    u32::try_from(before).unwrap_or(u32::MAX)
}

/// Builds a reference to a Gateway API object.
fn gateway_object(kind: &str, name: &ObjectName, uid: &str) -> ObjectRef {
    let object = ObjectRef::new(&format!("{GATEWAY_API}/v1"), kind, name.clone());
    object.with_uid(Some(uid.to_owned()))
}

impl BackendResolver<'_> {
    /// Removes and reports the endpoints that belong to another namespace without its consent.
    fn refuse_foreign(
        &mut self,
        service: &ObjectName,
        all: &mut Vec<SocketAddr>,
        protocol: Protocol,
    ) {
        let namespace = &service.namespace;
        let mut refused = None;
        all.retain(|at| {
            let index = || AuthReach::new(self.cluster, self.options, &self.owners, &[]);
            let is_permitted = !self.owners.is_foreign(namespace, *at, protocol)
                || (self.consent.get_or_insert_with(index)).permits(namespace, *at);
            refused = refused.or((!is_permitted).then_some(*at));
            is_permitted
        });
        self.problems.extend(refused.map(|at| {
            Problem::new(
                ObjectRef::new("v1", "Service", service.clone()),
                "endpoints",
                format!("{at} belongs to a Service, or to another namespace's pod"),
                "the ingress does not use such endpoints",
                format!(
                    "list {namespace} in the annotation {AUTH_CLIENTS_ANNOTATION} of the target's \
                     Service, or that Service in `auth_services` of [ingress] (chart value \
                     ingress.authServices)"
                ),
            )
        }));
    }

    /// Returns the backend for a Service port, with an error message if the Service or port does
    /// not exist.
    fn resolve(
        &mut self,
        service: &ObjectName,
        port: &ServicePortRef,
        required: RequiredProtocol,
    ) -> (Arc<ServiceBackend>, Option<String>) {
        let name = match port {
            ServicePortRef::Name(name) => name.clone(),
            ServicePortRef::Number(number) => number.to_string(),
        };
        let key = (service.clone(), name, required);
        if let Some(known) = self.cache.get(&key) {
            return known.clone();
        }
        let udp = required == RequiredProtocol::Udp;
        let protocol = if udp { Protocol::Udp } else { Protocol::Tcp };
        let resolved = self.endpoint_index.lookup(service, port, protocol);
        let problem = resolved.is_none().then(|| {
            let target = self.cluster.services.get(service).map(|it| &it.target);
            if matches!(target, Some(ServiceDnsTarget::Name(_))) {
                let name = &service.name;
                format!("Service {name:?} is of type ExternalName, which is not supported")
            } else if target.is_some() {
                let kind = if udp { "UDP port" } else { "port" };
                format!("Service {:?} has no {kind} {}", service.name, key.1)
            } else {
                format!("there is no Service {:?}", service.name)
            }
        });
        let mut resolved = resolved.unwrap_or_default();
        self.refuse_foreign(service, &mut resolved.endpoints, protocol);
        let tls = self.policies.for_port(service, &resolved.port).transpose();
        // If the TLS policy is unusable, drop all endpoints rather than connect without TLS.
        let endpoints = resolved.endpoints.into_iter().filter(|_| tls.is_ok());
        let backend = Arc::new(ServiceBackend {
            name: format!("{service}:{}", key.1),
            protocol: match backend::BackendProtocol::from_app_protocol(
                resolved.protocol.as_deref(),
            ) {
                backend::BackendProtocol::Http1 if required == RequiredProtocol::Grpc => {
                    backend::BackendProtocol::Http2
                }
                named => named,
            },
            proxy_protocol: resolved.proxy_protocol,
            endpoints: endpoints
                .map(|at| self.endpoints.get_or_insert(at))
                .collect(),
            tls: tls.ok().flatten(),
            connect_timeout: None,
            external_name: None,
        });
        let made = (backend, problem);
        self.cache.insert(key, made.clone());
        made
    }
}

#[cfg(test)]
mod tests;
