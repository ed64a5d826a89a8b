//! A Service: its ClusterIPs, ports, traffic policies and load-balancer request.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use viaduct_ir::Protocol;

use crate::object::InvalidField;
use crate::protocol;
use crate::selector::LabelList;

/// The annotation that records a Gateway's generation on the Service created for that Gateway.
pub const GATEWAY_GENERATION_ANNOTATION: &str = "viaduct/gateway-generation";

/// The annotation that records a Gateway's `namespace/name` on the Service created for that
/// Gateway.
pub const GATEWAY_NAME_ANNOTATION: &str = "viaduct/gateway";

/// The namespace and the name of the Service of the cluster's DNS.
pub const DNS_SERVICE: [&str; 2] = ["kube-system", "kube-dns"];

/// The Service annotation that requests a load-balancer pool by name.
pub const POOL_ANNOTATION: &str = "viaduct/pool";

/// The Service annotation that lists the other namespaces whose `auth-url` may name the Service.
pub const AUTH_CLIENTS_ANNOTATION: &str = "viaduct/auth-clients";

/// A Service, reduced to the fields that Viaduct uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// The `clusterIPs`. Empty for a headless or `ExternalName` Service.
    pub addresses: Vec<IpAddr>,
    /// The target of the Service's DNS name.
    #[serde(default)]
    pub target: ServiceDnsTarget,
    /// Whether a label marks the Service as headless or as handled by another service proxy.
    /// Viaduct does not proxy such a Service.
    #[serde(default)]
    pub other_proxy: bool,
    /// The load-balancer IPs in the status, except those with `ipMode: Proxy`.
    pub balanced: Vec<IpAddr>,
    /// The load balancers' DNS names in the status.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub hostnames: Box<[String]>,
    /// The Service's `externalIPs`. The Service's author can choose these addresses freely, so an
    /// address might belong to any host.
    pub external: Vec<IpAddr>,
    /// The request for a load-balancer IP, or `None` if Viaduct does not allocate one for this
    /// Service.
    #[serde(default)]
    pub balancing: Option<LoadBalancerRequest>,
    /// The Service's ports.
    pub ports: Box<[ServicePort]>,
    /// The ports of an `ExternalName` Service, which only the ingress proxy uses.
    #[serde(skip)]
    pub external_name_ports: Box<[ServicePort]>,
    /// The [`AUTH_CLIENTS_ANNOTATION`], which only the ingress proxy uses.
    #[serde(skip)]
    pub auth_clients: Option<Box<str>>,
    /// The session affinity timeout, if `sessionAffinity` is `ClientIP`.
    pub affinity: Option<Duration>,
    /// Whether `internalTrafficPolicy` is `Local`: clients in the cluster reach only endpoints on
    /// their own node.
    pub local_inside: bool,
    /// Whether `externalTrafficPolicy` is `Local`: external clients reach only endpoints on the
    /// node that they connect to.
    pub local_outside: bool,
    /// The `healthCheckNodePort`, on which load balancers probe a node for local endpoints.
    pub health_port: Option<u16>,
    /// The `loadBalancerSourceRanges`, or `None` to allow all clients.
    pub clients: Option<Arc<[IpNet]>>,
    /// The generation of the Gateway that the Service was created for, if any.
    #[serde(default)]
    pub gateway: Option<i64>,
    /// The PROXY protocol version that the endpoints expect on proxied connections, if any.
    #[serde(default)]
    pub proxy_protocol: Option<ProxyProtocol>,
    /// The Service's labels.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub labels: LabelList,
    /// The labels of the Service's pods. Empty if it has no selector.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub selector: LabelList,
    /// The Service's invalid fields and annotations.
    pub mistakes: Vec<InvalidField>,
    /// The creation time in Unix seconds, or `None` if it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<i64>,
    /// A description of the size limit that the Service exceeds, if any. A Service that exceeds a
    /// limit has its ports removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
}

/// The version of a PROXY protocol header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ProxyProtocol {
    /// Version 1, the text format.
    V1,
    /// Version 2, the binary format.
    V2,
}

/// The target that a Service's DNS name resolves to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceDnsTarget {
    /// The Service's ClusterIPs.
    #[default]
    Addresses,
    /// The endpoints of a headless Service (`clusterIP: None`).
    Endpoints,
    /// Another DNS name (`type: ExternalName`).
    Name(String),
}

/// A port of a Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePort {
    /// The port's name, which links it to EndpointSlice ports. The name can be empty if the Service
    /// has only one port.
    pub name: String,
    /// The transport protocol.
    #[serde(with = "protocol")]
    pub protocol: Protocol,
    /// The port number on the Service's IPs.
    pub port: u16,
    /// The NodePort, if one is allocated.
    pub node_port: Option<u16>,
    /// The `targetPort`, if it is a number. A named `targetPort` can resolve to a different number
    /// on each endpoint.
    #[serde(default)]
    pub target: Option<u16>,
    /// The `appProtocol`, if set.
    #[serde(default)]
    pub application: Option<Box<str>>,
}

/// A LoadBalancer Service's request for load-balancer IPs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadBalancerRequest {
    /// The Service's UID, which distinguishes it from an earlier one of the same name.
    pub uid: String,
    /// The Service's creation time, in Unix seconds, or 0 if unknown.
    pub created: u64,
    /// The Service's labels.
    pub labels: BTreeMap<String, String>,
    /// One entry per requested IP family, primary family first: `true` for IPv6, `false` for IPv4.
    pub ipv6: Vec<bool>,
    /// Whether a load-balancer IP in just one of the requested IP families is enough for the
    /// Service (`ipFamilyPolicy: PreferDualStack`).
    pub one_will_do: bool,
    /// The specific IPs requested, by annotation or by `loadBalancerIP`.
    pub requested: Vec<IpAddr>,
    /// The reason why the request for specific IPs is invalid. Such a Service keeps its IPs, and
    /// gets no others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// The name of the requested pool.
    pub pool: Option<String>,
    /// The sharing key. Services with the same key may share an IP.
    pub sharing: Option<String>,
    /// The Service's pod selector.
    pub selector: BTreeMap<String, String>,
    /// The namespace of the Gateway that this Service claims to belong to. The value is untrusted,
    /// because anyone who can write Services can set it.
    #[serde(default)]
    pub gateway: Option<String>,
}
