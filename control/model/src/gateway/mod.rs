//! The Gateway API kinds: GatewayClasses, Gateways, ListenerSets, routes, BackendTLSPolicies and
//! ReferenceGrants.
//!
//! The specs mirror the API, including its field names. They hold only the fields that Viaduct
//! implements or must reject.

mod backend_tls;
mod routes;
mod status;

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};
use serde_json::Value;

pub use self::backend_tls::{
    AncestorStatus, LocalReference, PolicyStatus, PolicyTarget, SubjectAltName, TlsPolicySpec,
    TlsValidation,
};
pub use self::routes::{
    BackendReference, CorsFilter, Fraction, GrpcMatch, GrpcMethod, GrpcRule, HeaderChange,
    HeaderModifier, HttpMatch, HttpRule, MirrorFilter, PathMatch, PathModifier, RedirectFilter,
    RouteFilter, RouteSpec, RouteTimeouts, StreamRule, UrlRewriteFilter, ValueMatch,
};
pub use self::status::{
    ClassStatus, Condition, GatewayStatus, ListenerSetStatus, ListenerStatus, ParentReference,
    ParentStatus, RouteKind, RouteStatus, StatusAddress,
};
use crate::object::{ObjectName, Objects};
use crate::selector::{Selector, SelectorSpec};

/// The API group of the Gateway API.
pub const GATEWAY_API: &str = "gateway.networking.k8s.io";

/// The `controllerName` of a `GatewayClass` whose Gateways Viaduct serves.
pub const GATEWAY_CONTROLLER: &str = "viaduct/gateway";

/// A Gateway API object: its spec, its status and the metadata that Viaduct uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayApiObject<Spec, Status> {
    /// The creation time, in Unix seconds. If two objects conflict, the older one takes precedence.
    pub created: i64,
    /// The UID, which distinguishes the object from an earlier one of the same name. Empty for an
    /// object from a manifest file.
    pub uid: String,
    /// The `metadata.generation`, which conditions report as `observedGeneration`.
    pub generation: i64,
    /// The desired state.
    pub spec: Spec,
    /// The status as last written to the object.
    pub status: Status,
}

/// A `GatewayClass`, which names the controller of its Gateways.
pub type GatewayClass = GatewayApiObject<ClassSpec, ClassStatus>;
/// A Gateway: a set of listeners that accept traffic.
pub type Gateway = GatewayApiObject<GatewaySpec, GatewayStatus>;
/// A `ListenerSet`, which adds listeners to a Gateway.
pub type ListenerSet = GatewayApiObject<ListenerSetSpec, ListenerSetStatus>;
/// An `HTTPRoute`, which routes HTTP requests to Services.
pub type HttpRoute = GatewayApiObject<RouteSpec<HttpRule>, RouteStatus>;
/// A `GRPCRoute`, which routes gRPC calls to Services.
pub type GrpcRoute = GatewayApiObject<RouteSpec<GrpcRule>, RouteStatus>;
/// A `TLSRoute`, which routes TLS connections to Services by SNI.
pub type TlsRoute = GatewayApiObject<RouteSpec<StreamRule>, RouteStatus>;
/// A `TCPRoute`, which routes TCP connections to Services.
pub type TcpRoute = GatewayApiObject<RouteSpec<StreamRule>, RouteStatus>;
/// A `UDPRoute`, which routes UDP datagrams to Services.
pub type UdpRoute = GatewayApiObject<RouteSpec<StreamRule>, RouteStatus>;
/// A `BackendTLSPolicy`, which configures TLS to a Service's backends.
pub type BackendTlsPolicy = GatewayApiObject<TlsPolicySpec, PolicyStatus>;
/// A `ReferenceGrant`, which lets objects in other namespaces refer to objects in the grant's
/// namespace.
pub type ReferenceGrant = GatewayApiObject<GrantSpec, ()>;

/// All Gateway API objects of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayApiObjects {
    /// The GatewayClasses.
    pub classes: Objects<String, GatewayClass>,
    /// The Gateways.
    pub gateways: Objects<ObjectName, Gateway>,
    /// The ListenerSets.
    pub sets: Objects<ObjectName, ListenerSet>,
    /// The HTTPRoutes.
    pub http: Objects<ObjectName, HttpRoute>,
    /// The GRPCRoutes.
    pub grpc: Objects<ObjectName, GrpcRoute>,
    /// The TLSRoutes.
    pub tls: Objects<ObjectName, TlsRoute>,
    /// The TCPRoutes.
    pub tcp: Objects<ObjectName, TcpRoute>,
    /// The UDPRoutes.
    pub udp: Objects<ObjectName, UdpRoute>,
    /// The BackendTLSPolicies.
    pub policies: Objects<ObjectName, BackendTlsPolicy>,
    /// The ReferenceGrants.
    pub grants: Objects<ObjectName, ReferenceGrant>,
}

/// The spec of a `GatewayClass`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClassSpec {
    /// The controller that manages Gateways of this class.
    pub controller_name: String,
    /// A reference to controller-specific parameters, as raw JSON.
    pub parameters_ref: Option<Value>,
}

/// The spec of a Gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewaySpec {
    /// The name of the Gateway's `GatewayClass`.
    pub gateway_class_name: String,
    /// The Gateway's listeners.
    pub listeners: Vec<Listener>,
    /// The ListenerSets that are allowed to attach to the Gateway. If `None`, no ListenerSet is
    /// allowed.
    pub allowed_listeners: Option<AllowedListeners>,
    /// The addresses requested for the Gateway. If the list is empty, the controller is free to
    /// assign any address.
    pub addresses: Vec<RequestedAddress>,
    /// The metadata for resources that are created for the Gateway.
    pub infrastructure: Option<Infrastructure>,
    /// The Gateway-wide TLS settings.
    pub tls: Option<GatewayTls>,
}

/// Selects the ListenerSets that may attach to a Gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct AllowedListeners {
    /// The namespaces that ListenerSets may attach from. If `None`, no namespace is allowed.
    pub namespaces: Option<AllowedNamespaces>,
}

/// The spec of a `ListenerSet`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerSetSpec {
    /// The Gateway to attach to.
    pub parent_ref: ParentReference,
    /// The listeners to add.
    pub listeners: Vec<Listener>,
}

/// A Gateway listener: a port, a protocol and an optional hostname.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Listener {
    /// The listener's name, unique within its Gateway.
    pub name: String,
    /// An exact or wildcard (`*.`) hostname, or `None` for all hosts.
    pub hostname: Option<String>,
    /// The port to listen on.
    pub port: u16,
    /// The protocol, such as `HTTP`, `HTTPS` or `TCP`.
    pub protocol: String,
    /// The TLS mode and certificates.
    pub tls: Option<ListenerTls>,
    /// The routes that may attach to the listener.
    pub allowed_routes: Option<AllowedRoutes>,
}

/// The TLS settings of a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerTls {
    /// `Terminate`, the default, or `Passthrough`.
    pub mode: Option<String>,
    /// References to the Secrets that hold the certificates.
    pub certificate_refs: Vec<ObjectReference>,
}

/// Selects the routes that may attach to a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct AllowedRoutes {
    /// The namespaces from which routes are allowed to attach. Defaults to the Gateway's own
    /// namespace.
    pub namespaces: Option<AllowedNamespaces>,
    /// The allowed route kinds. If empty, all kinds that suit the protocol are allowed.
    pub kinds: Vec<RouteKind>,
}

/// Selects the namespaces from which routes or ListenerSets may attach.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct AllowedNamespaces {
    /// The method for selecting the allowed namespaces: `All`, `Same`, `Selector` or `None`.
    pub from: Option<String>,
    /// The label selector for namespaces, used if `from` is `Selector`.
    #[serde(deserialize_with = "selector")]
    pub selector: Option<Selector>,
}

fn selector<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Selector>, D::Error> {
    let read = Option::<SelectorSpec>::deserialize(from)?;
    Ok(read.map(Selector::from))
}

/// An address requested in a Gateway's spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct RequestedAddress {
    /// The address type. Defaults to `IPAddress`.
    pub r#type: Option<String>,
    /// The requested address. If it is empty, the controller is free to assign any address.
    pub value: String,
}

/// The `spec.infrastructure` of a Gateway: metadata for the resources that are created for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Infrastructure {
    /// The labels to add to the resources that are created for the Gateway.
    pub labels: BTreeMap<String, String>,
    /// The annotations to add to the resources that are created for the Gateway.
    pub annotations: BTreeMap<String, String>,
    /// A reference to controller-specific parameters, as raw JSON.
    pub parameters_ref: Option<Value>,
}

/// The Gateway-wide TLS settings (`spec.tls`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct GatewayTls {
    /// The settings for validating client certificates.
    pub frontend: Option<FrontendTls>,
    /// The client certificate to present to backends, as raw JSON.
    pub backend: Option<Value>,
}

/// The client certificate settings of a Gateway's HTTPS listeners (`spec.tls.frontend`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FrontendTls {
    /// The settings of the ports that `per_port` does not list.
    pub default: FrontendTlsConfig,
    /// The settings that replace `default` on single ports.
    pub per_port: Vec<FrontendTlsPort>,
}

/// The client certificate settings of one port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct FrontendTlsPort {
    /// The port of the listeners.
    pub port: u16,
    /// The settings.
    pub tls: FrontendTlsConfig,
}

/// The client certificate settings of a group of listeners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct FrontendTlsConfig {
    /// The validation of client certificates. If `None`, clients are not asked for one.
    pub validation: Option<FrontendValidation>,
}

/// The CAs and the mode for validating client certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FrontendValidation {
    /// References to the ConfigMaps that hold the CA certificates.
    pub ca_certificate_refs: Vec<ObjectReference>,
    /// `AllowValidOnly`, the default, or `AllowInsecureFallback`.
    pub mode: Option<String>,
}

impl FrontendValidation {
    /// Returns whether clients without a valid certificate are admitted.
    #[must_use]
    pub fn is_insecure(&self) -> bool {
        self.mode.as_deref() == Some("AllowInsecureFallback")
    }
}

/// A reference to an object, possibly in another namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ObjectReference {
    /// The referent's API group. Defaults to the core group.
    pub group: Option<String>,
    /// The referent's kind. The default depends on the referring field.
    pub kind: Option<String>,
    /// The referent's namespace. Defaults to that of the referring object.
    pub namespace: Option<String>,
    /// The referent's name.
    pub name: String,
}

/// The spec of a `ReferenceGrant`. The objects that match any entry of `from` are allowed to refer
/// to the objects that match any entry of `to`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct GrantSpec {
    /// The kinds and namespaces of the objects that are allowed to refer to the objects in `to`.
    pub from: Vec<GrantFrom>,
    /// The objects that the objects in `from` are allowed to refer to.
    pub to: Vec<GrantTo>,
}

/// A kind and a namespace from which a `ReferenceGrant` allows references.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct GrantFrom {
    /// The API group of the referring objects.
    pub group: String,
    /// The kind of the referring objects.
    pub kind: String,
    /// The namespace of the referring objects.
    pub namespace: String,
}

/// The objects in a `ReferenceGrant`'s namespace that may be referenced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct GrantTo {
    /// The referents' API group. Empty for the core group.
    pub group: String,
    /// The referents' kind.
    pub kind: String,
    /// The name of the one object that can be referenced, or `None` to allow all objects of the
    /// kind.
    pub name: Option<String>,
}
