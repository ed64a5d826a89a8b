//! Validates Gateways and their listeners, and detects conflicts between listeners.
//!
//! A listener without a usable certificate refuses TLS for its hosts. A `ListenerSet` without any
//! usable listener is ignored, so the Gateway's own listeners serve its hosts.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use viaduct_kubernetes::GatewayWriteTarget;
use viaduct_model::{GATEWAY_API, Gateway, ListenerSet, ListenerTls, ObjectName, ObjectReference};

use super::Compilation;
use super::frontend_tls::FrontendPolicies;
use super::references::{PENDING, ReferenceGrants, Rejection};
use crate::annotated::client_certificates::ClientCertificatePolicy;
use crate::matching::hosts::{HostMap, HostSet};
use crate::table::{self, ListenerProtocol, ServerCertificate};

/// The kind of a Gateway API route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Http,
    Grpc,
    Tls,
    Tcp,
    Udp,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Http => "HTTPRoute",
            Self::Grpc => "GRPCRoute",
            Self::Tls => "TLSRoute",
            Self::Tcp => "TCPRoute",
            Self::Udp => "UDPRoute",
        }
    }

    pub(super) fn written(self) -> GatewayWriteTarget {
        match self {
            Self::Http => GatewayWriteTarget::HttpRoute,
            Self::Grpc => GatewayWriteTarget::GrpcRoute,
            Self::Tls => GatewayWriteTarget::TlsRoute,
            Self::Tcp => GatewayWriteTarget::TcpRoute,
            Self::Udp => GatewayWriteTarget::UdpRoute,
        }
    }
}

/// A validated Gateway whose GatewayClass names this controller.
pub(super) struct GatewayState<'a> {
    pub(super) name: &'a ObjectName,
    pub(super) gateway: &'a Gateway,
    /// The reason why the whole Gateway is not accepted, if any.
    pub(super) refused: Option<Rejection>,
    /// The `ListenerSet`s that reference the Gateway, oldest first.
    pub(super) sets: Vec<ListenerSetState<'a>>,
    pub(super) listeners: Vec<ListenerState<'a>>,
}

/// A validated `ListenerSet` of a Gateway.
pub(super) struct ListenerSetState<'a> {
    pub(super) name: &'a ObjectName,
    pub(super) object: &'a ListenerSet,
    /// The reason why the whole `ListenerSet` is not accepted, if any.
    pub(super) refused: Option<Rejection>,
}

/// The kind of object that defines a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ListenerOwner {
    Gateway,
    ListenerSet,
}

impl ListenerOwner {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Gateway => "Gateway",
            Self::ListenerSet => "ListenerSet",
        }
    }
}

/// A validated listener of a Gateway or `ListenerSet`, with the routes attached so far.
pub(super) struct ListenerState<'a> {
    pub(super) owner: ListenerOwner,
    /// The name of the Gateway or `ListenerSet` that defines the listener.
    pub(super) owner_name: &'a ObjectName,
    pub(super) asked: &'a viaduct_model::Listener,
    pub(super) protocol: ListenerProtocol,
    /// The kinds of route that are allowed to attach to the listener.
    pub(super) kinds: Vec<Kind>,
    /// The reason why the listener is not accepted, if any.
    pub(super) refused: Option<Rejection>,
    /// Whether the listener conflicts with another on the same port.
    pub(super) conflicts: bool,
    /// The error for an invalid certificate reference or route kind, if any.
    pub(super) unresolved: Option<Rejection>,
    pub(super) certificate: Option<ServerCertificate>,
    pub(super) client_certificates: Option<Arc<ClientCertificatePolicy>>,
    /// The local port that serves the listener, or the reason why no port has been assigned yet.
    pub(super) local_port: Result<u16, Rejection>,
    /// The attached routes, in the order in which they were attached.
    pub(super) routes: Vec<(Kind, &'a ObjectName)>,
    /// The hosts of the attached routes, grouped by route kind. All routes for one host have the
    /// same kind.
    pub(super) hosts: BTreeMap<Kind, HostSet>,
    pub(super) routing: table::ListenerRoutes,
}

impl ListenerState<'_> {
    /// Returns whether the listener cannot serve any client.
    pub(super) fn is_unusable(&self) -> bool {
        self.refused.is_some()
            || self.kinds.is_empty()
            || self.protocol == ListenerProtocol::Https && self.certificate.is_none()
    }

    /// Returns the listener's hostname in lowercase, or `None` for any host. TCP and UDP listeners
    /// have no hostname.
    pub(super) fn host(&self) -> Option<String> {
        let host = self.asked.hostname.as_ref();
        let host = host.filter(|it| {
            !it.is_empty()
                && !matches!(self.protocol, ListenerProtocol::Tcp | ListenerProtocol::Udp)
        });
        host.map(|it| it.to_ascii_lowercase())
    }
}

/// Returns the reason to reject a Gateway whose spec uses an unsupported feature.
fn unsupported_feature(gateway: &Gateway) -> Option<Rejection> {
    let spec = &gateway.spec;
    let parameters = spec.infrastructure.as_ref();
    if parameters.is_some_and(|it| it.parameters_ref.is_some()) {
        let text = "spec.infrastructure.parametersRef is not supported";
        return Some(Rejection::new("InvalidParameters", text));
    }
    let is_address = |it: Option<&str>| it.is_none_or(|it| it == "IPAddress");
    let mut addresses = spec.addresses.iter();
    if let Some(other) = addresses.find(|it| !is_address(it.r#type.as_deref())) {
        let kind = other.r#type.as_deref().unwrap_or_default();
        let text = format!("addresses of the type {kind:?} are not supported");
        return Some(Rejection::new("UnsupportedAddress", text));
    }
    let tls = spec.tls.as_ref();
    let text = "a client certificate for backends (spec.tls.backend) is not supported";
    tls.is_some_and(|it| it.backend.is_some())
        .then(|| Rejection::new("Invalid", text))
}

/// Returns a listener's protocol, the route kinds that the listener supports, and whether the
/// listener terminates TLS.
fn parse_protocol(
    listener: &viaduct_model::Listener,
) -> Result<(ListenerProtocol, &'static [Kind], bool), Rejection> {
    let mode = listener.tls.as_ref().and_then(|it| it.mode.as_deref());
    match (&listener.protocol[..], mode) {
        ("HTTP", _) => Ok((ListenerProtocol::Http, &[Kind::Http, Kind::Grpc], false)),
        ("HTTPS", None | Some("Terminate")) => {
            Ok((ListenerProtocol::Https, &[Kind::Http, Kind::Grpc], true))
        }
        ("TLS", None | Some("Terminate")) => {
            Ok((ListenerProtocol::Tls, &[Kind::Tls, Kind::Tcp], true))
        }
        ("TLS", Some("Passthrough")) => Ok((ListenerProtocol::Tls, &[Kind::Tls], false)),
        ("TCP", _) => Ok((ListenerProtocol::Tcp, &[Kind::Tcp], false)),
        ("UDP", _) => Ok((ListenerProtocol::Udp, &[Kind::Udp], false)),
        ("HTTPS" | "TLS", mode) => {
            let mode = mode.unwrap_or("Terminate");
            let text = format!(
                "{} is not supported with TLS mode {mode}",
                listener.protocol
            );
            Err(Rejection::new("UnsupportedValue", text))
        }
        (other, _) => {
            let text = format!("the protocol {other:?} is not supported");
            Err(Rejection::new("UnsupportedProtocol", text))
        }
    }
}

impl Compilation<'_> {
    /// Validates a Gateway, its listeners and its `ListenerSet`s.
    pub(super) fn validate_gateway<'a>(
        &mut self,
        (name, gateway): (&'a ObjectName, &'a Gateway),
        mut sets: Vec<(&'a ObjectName, &'a ListenerSet)>,
        grants: &ReferenceGrants<'_>,
    ) -> GatewayState<'a> {
        let listeners = gateway.spec.listeners.iter();
        let mut listeners: Vec<_> = listeners
            .map(|it| self.validate_listener((ListenerOwner::Gateway, name), it, grants))
            .collect();
        let mut ports = PortUsageMap::new();
        find_conflicts(&mut listeners, &mut ports);
        // A listener without a usable CA still holds its port, so that no `ListenerSet` takes it.
        let mut frontend = FrontendPolicies::new(self.cluster, (name, gateway), grants);
        require_client_certificates(&mut listeners, &mut frontend, &mut ports);
        let all_refused = listeners.iter().all(|it| it.refused.is_some());
        let refused = unsupported_feature(gateway).or_else(|| {
            let text = "none of its listeners can be served";
            all_refused.then(|| Rejection::new("ListenersNotValid", text))
        });
        sets.sort_by_key(|(name, it)| (it.created, *name));
        let allowed = gateway.spec.allowed_listeners.as_ref();
        let allowed = allowed.and_then(|it| it.namespaces.as_ref());
        let sets = sets.into_iter().map(|(of, set)| {
            let namespaces = (&*name.namespace, &*of.namespace);
            let refused = if self.allows_namespace(allowed, "None", namespaces) {
                let more = set.spec.listeners.iter();
                let more = more
                    .map(|it| self.validate_listener((ListenerOwner::ListenerSet, of), it, grants));
                let mut more: Vec<_> = more.collect();
                find_conflicts(&mut more, &mut ports);
                require_client_certificates(&mut more, &mut frontend, &mut ports);
                let text = "none of its listeners can be served";
                let none = more.iter().all(ListenerState::is_unusable);
                listeners.extend(more);
                none.then(|| Rejection::new("ListenersNotValid", text))
            } else {
                let text = "the Gateway does not allow listeners from this namespace";
                Some(Rejection::new("NotAllowed", text))
            };
            ListenerSetState {
                name: of,
                object: set,
                refused,
            }
        });
        GatewayState {
            name,
            gateway,
            refused,
            sets: sets.collect(),
            listeners,
        }
    }

    fn validate_listener<'a>(
        &mut self,
        (owner, owner_name): (ListenerOwner, &'a ObjectName),
        asked: &'a viaduct_model::Listener,
        grants: &ReferenceGrants<'_>,
    ) -> ListenerState<'a> {
        let ((speaks, kinds, ends_tls), refused) = match parse_protocol(asked) {
            Ok(it) => (it, None),
            Err(refusal) => ((ListenerProtocol::Http, &[][..], false), Some(refusal)),
        };
        let allowed = asked.allowed_routes.as_ref().map(|it| &it.kinds[..]);
        let allowed = allowed.unwrap_or_default();
        let is_allowed = |kind: &&Kind| {
            allowed.is_empty()
                || allowed.iter().any(|it| {
                    let group = it.group.as_deref();
                    group.is_none_or(|it| it == GATEWAY_API) && it.kind == kind.name()
                })
        };
        let allowed_kinds: Vec<_> = kinds.iter().filter(is_allowed).copied().collect();
        let unknown = allowed.iter().find(|it| {
            let group = it.group.as_deref();
            group.is_some_and(|it| it != GATEWAY_API)
                || !kinds.iter().any(|kind| it.kind == kind.name())
        });
        let mut unresolved = unknown.filter(|_| refused.is_none()).map(|it| {
            let text = format!(
                "route kind {:?} cannot attach to {} listeners",
                it.kind, asked.protocol
            );
            Rejection::new("InvalidRouteKinds", text)
        });
        let mut certificate = None;
        if ends_tls {
            let (found, missing) =
                self.certificate((owner, owner_name), asked.tls.as_ref(), grants);
            certificate = found;
            unresolved = missing.or(unresolved);
        }
        ListenerState {
            owner,
            owner_name,
            asked,
            protocol: speaks,
            kinds: allowed_kinds,
            refused,
            conflicts: false,
            unresolved,
            certificate,
            client_certificates: None,
            local_port: Err(Rejection::new(
                PENDING,
                "the proxy is not listening there yet",
            )),
            routes: Vec::new(),
            hosts: BTreeMap::new(),
            routing: table::ListenerRoutes {
                name: Some(format!("{owner_name}/{}", asked.name).into()),
                sites: HostMap::multi_label(),
                default: None,
                terminates_tls: ends_tls,
                is_stream: matches!(speaks, ListenerProtocol::Tls | ListenerProtocol::Tcp),
            },
        }
    }

    /// Returns a listener's first usable certificate, and the error for the listener's first
    /// unusable certificate.
    fn certificate(
        &mut self,
        (owner, name): (ListenerOwner, &ObjectName),
        tls: Option<&ListenerTls>,
        grants: &ReferenceGrants<'_>,
    ) -> (Option<ServerCertificate>, Option<Rejection>) {
        let named = tls.map_or(&[][..], |it| &it.certificate_refs);
        if named.is_empty() {
            let text = "TLS termination needs a certificate (tls.certificateRefs)";
            return (None, Some(Rejection::new("InvalidCertificateRef", text)));
        }
        let mut read = |it: &ObjectReference| {
            let of = (owner.name(), &name.namespace);
            let secret = grants.resolve(of, "Secret", it, "InvalidCertificateRef")?;
            let read = self.certificates.load(self.cluster, &secret);
            read.map_err(|why| {
                let text = format!("Secret {secret} is not used: {why}");
                Rejection::new("InvalidCertificateRef", text)
            })
        };
        let (mut found, mut missing) = (None, None);
        for it in named {
            match read(it) {
                Ok(certificate) => found = found.or(Some(certificate)),
                Err(refusal) => missing = missing.or(Some(refusal)),
            }
        }
        (found, missing)
    }
}

/// The number of listeners on one port, by protocol and by hostname.
#[derive(Default)]
struct PortUsage {
    protocols: HashMap<ListenerProtocol, usize>,
    hosts: HashMap<Option<String>, usize>,
    /// Whether the port takes no further TLS listeners, which would skip its client certificates.
    verifies_clients: bool,
}

/// The usage of each port, keyed by `(port, is_udp)`.
type PortUsageMap = HashMap<(u16, bool), PortUsage>;

/// Gives each HTTPS listener the client certificate policy of its port, or rejects the listener if
/// no CA is usable.
fn require_client_certificates(
    listeners: &mut [ListenerState<'_>],
    frontend: &mut FrontendPolicies<'_>,
    ports: &mut PortUsageMap,
) {
    let is_https = |it: &&mut ListenerState<'_>| it.protocol == ListenerProtocol::Https;
    for listener in listeners.iter_mut().filter(is_https) {
        let Some((policy, unresolved)) = frontend.for_port(listener.asked.port) else {
            continue;
        };
        if let Some(usage) = ports.get_mut(&port_key(listener)) {
            // A `ListenerSet` cannot close a port that already serves TLS listeners.
            usage.verifies_clients |= listener.owner == ListenerOwner::Gateway
                || !usage.protocols.contains_key(&ListenerProtocol::Tls);
        }
        listener.unresolved = unresolved.or(listener.unresolved.take());
        if policy.is_none() {
            let text = "none of its CA certificates (spec.tls.frontend) is usable";
            (listener.refused).get_or_insert(Rejection::new("NoValidCACertificate", text));
        }
        listener.client_certificates = policy;
    }
}

/// Rejects listeners that conflict on a port. `earlier` holds the port usage of the listeners that
/// were accepted before this call, and those listeners win any conflict. If members of `listeners`
/// conflict with each other, all the conflicting members are rejected. The listeners that are not
/// rejected are added to `earlier`.
fn find_conflicts(listeners: &mut [ListenerState<'_>], earlier: &mut PortUsageMap) {
    let refuse = |listeners: &mut [ListenerState<'_>], ports: &PortUsageMap, own_count| {
        for listener in listeners.iter_mut().filter(|it| it.refused.is_none()) {
            listener.refused = conflict(listener, ports, own_count);
            listener.conflicts = listener.refused.is_some();
        }
    };
    refuse(listeners, earlier, 0);
    let mut own = PortUsageMap::new();
    record_usage(listeners, &mut own);
    refuse(listeners, &own, 1);
    record_usage(listeners, earlier);
}

fn port_key(listener: &ListenerState<'_>) -> (u16, bool) {
    (
        listener.asked.port,
        listener.protocol == ListenerProtocol::Udp,
    )
}

fn record_usage(listeners: &[ListenerState<'_>], ports: &mut PortUsageMap) {
    for it in listeners.iter().filter(|it| it.refused.is_none()) {
        let usage = ports.entry(port_key(it)).or_default();
        *usage.protocols.entry(it.protocol).or_default() += 1;
        *usage.hosts.entry(it.host()).or_default() += 1;
    }
}

/// Returns the conflict between `listener` and the listeners counted in `ports`, if there is one.
/// `own_count` is 1 if `ports` already counts `listener` itself, and 0 otherwise.
fn conflict(
    listener: &ListenerState<'_>,
    ports: &PortUsageMap,
    own_count: usize,
) -> Option<Rejection> {
    let (usage, port) = (ports.get(&port_key(listener))?, listener.asked.port);
    let alike = usage.hosts.get(&listener.host()).copied().unwrap_or(0);
    // The SNI tells HTTPS and TLS listeners apart, unless they have the same hostname.
    let has_sni = |it| matches!(it, ListenerProtocol::Https | ListenerProtocol::Tls);
    let can_share = |it| has_sni(it) && has_sni(listener.protocol) && alike <= own_count;
    if (usage.protocols.keys()).any(|it| *it != listener.protocol && !can_share(*it)) {
        let text = format!("another listener uses a different protocol on port {port}");
        return Some(Rejection::new("ProtocolConflict", text));
    }
    if usage.verifies_clients && listener.protocol == ListenerProtocol::Tls {
        let text = format!("the HTTPS listeners on port {port} verify client certificates");
        return Some(Rejection::new("ProtocolConflict", text));
    }
    let text = format!("another listener has the same hostname on port {port}");
    (alike > own_count).then(|| Rejection::new("HostnameConflict", text))
}
