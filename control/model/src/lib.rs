//! Kubernetes objects as plain types, reduced to the fields that Viaduct uses. This crate does no
//! I/O.
//!
//! [`Cluster`] is a snapshot of all objects: [`Node`], [`Pod`], [`Service`], [`EndpointSlice`],
//! [`NetworkPolicy`], [`ClusterPolicy`], [`Ingress`] and the Gateway API kinds in
//! [`GatewayApiObjects`]. `viaduct-kubernetes` fills it, and the compilers, the DNS server and the
//! ingress read it. A [`Problem`] reports a part of an object that is refused or ignored. Start
//! reading at `cluster.rs`.
//!
//! The serde shape of these types is the format of the caches on disk, so it must stay compatible.

#![forbid(unsafe_code)]

mod admission;
pub mod cilium;
mod cilium_selectors;
mod cilium_snat;
pub mod claim_list;
mod cluster;
mod cluster_network_policy;
pub mod egress;
mod endpoint_index;
mod endpoint_slice;
mod gateway;
mod granted_pod;
mod host_policy;
mod ingress;
pub mod intern;
mod named_port;
mod namespace;
mod network_policy;
mod node;
mod object;
mod pod;
mod pod_subset;
mod policy_problems;
mod problem;
pub mod protocol;
mod selector;
mod service;
mod unsupported_policies;
mod vtep;
mod witnesses;
pub mod workload;

pub use admission::Admission;
pub use cluster::Cluster;
pub use cluster_network_policy::{ClusterPolicy, ClusterRule, Tier};
pub use endpoint_index::{EndpointIndex, ServicePortEndpoints};
pub use endpoint_slice::{Endpoint, EndpointPort, EndpointSlice};
pub use gateway::{
    AllowedListeners, AllowedNamespaces, AllowedRoutes, AncestorStatus, BackendReference,
    BackendTlsPolicy, ClassSpec, ClassStatus, Condition, CorsFilter, Fraction, FrontendTls,
    FrontendTlsConfig, FrontendTlsPort, FrontendValidation, GATEWAY_API, GATEWAY_CONTROLLER,
    Gateway, GatewayApiObject, GatewayApiObjects, GatewayClass, GatewaySpec, GatewayStatus,
    GatewayTls, GrantFrom, GrantSpec, GrantTo, GrpcMatch, GrpcMethod, GrpcRoute, GrpcRule,
    HeaderChange, HeaderModifier, HttpMatch, HttpRoute, HttpRule, Infrastructure, Listener,
    ListenerSet, ListenerSetSpec, ListenerSetStatus, ListenerStatus, ListenerTls, LocalReference,
    MirrorFilter, ObjectReference, ParentReference, ParentStatus, PathMatch, PathModifier,
    PolicyStatus, PolicyTarget, RedirectFilter, ReferenceGrant, RequestedAddress, RouteFilter,
    RouteKind, RouteSpec, RouteStatus, RouteTimeouts, StatusAddress, StreamRule, SubjectAltName,
    TcpRoute, TlsPolicySpec, TlsRoute, TlsValidation, UdpRoute, UrlRewriteFilter, ValueMatch,
};
pub use granted_pod::GrantedPod;
pub use ingress::{
    CaBundle, Certificate, HOST_CLAIM_PREFIX, HOST_CLAIMS_ANNOTATION, HostRule, INGRESS_SERVICE,
    Ingress, IngressClass, IngressObjects, IngressTls, PathRule, ServicePortRef,
    Target as WebTarget,
};
pub use named_port::NamedPort;
pub use namespace::Namespace;
pub use network_policy::{NetworkPolicy, PolicyRule, PortMatch, RulePeer, RulePort};
pub use node::Node;
pub use object::{InvalidField, ObjectName, Objects, in_namespace};
pub use pod::{
    DATAPATH_ANNOTATION, DatapathPreference, HostPort, MEMIF_ANNOTATION, Pod, SOCKET_LB_ANNOTATION,
    SocketLbPreference,
};
pub use pod_subset::PodSubset;
pub use problem::{NotEnforced, ObjectRef, Problem};
pub use selector::{
    CLUSTER_KEY, CLUSTER_LABEL, LabelList, Labels, NAMESPACE_NAME_LABEL, Operator, Requirement,
    SERVICE_ACCOUNT_KEY, SERVICE_ACCOUNT_LABEL, Selector, SelectorSpec,
};
pub use service::{
    AUTH_CLIENTS_ANNOTATION, DNS_SERVICE, GATEWAY_GENERATION_ANNOTATION, GATEWAY_NAME_ANNOTATION,
    LoadBalancerRequest, POOL_ANNOTATION, ProxyProtocol, Service, ServiceDnsTarget, ServicePort,
};
pub use unsupported_policies::{UNSUPPORTED_KINDS, UnsupportedKind, UnsupportedPolicies};
pub use viaduct_ir::Protocol;
pub use vtep::{FLANNEL_ANNOTATION_PREFIX, VTEP_ANNOTATION, Vtep};
pub use witnesses::{REFUSALS_ANNOTATION, address_refusal, has_unlisted_refusals};
