//! Ingresses, IngressClasses and their certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use crate::gateway::GatewayApiObjects;
use crate::object::{ObjectName, Objects};

/// The namespace and name of the Service that exposes Viaduct's ingress proxies
/// (deploy/ingress.yaml). The Services that are created for Gateways are in the same namespace.
pub const INGRESS_SERVICE: [&str; 2] = ["viaduct", "viaduct-ingress"];

/// The prefix of the records of host claims in an Ingress's status.
pub const HOST_CLAIM_PREFIX: &str = "viaduct/HostClaim.";

/// The `IngressClass` annotation with the host claims of the Ingresses that have no address, as a
/// [`claim_list`](crate::claim_list).
pub const HOST_CLAIMS_ANNOTATION: &str = "viaduct/host-claims";

/// An Ingress, which routes HTTP requests to Services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ingress {
    /// The creation time, in Unix seconds. If two Ingresses conflict within a host, the older one
    /// takes precedence.
    pub created: i64,
    /// The object's UID. An object from a manifest file may have none.
    pub uid: Option<String>,
    /// The annotations, which can enable protections such as rate limits.
    pub annotations: BTreeMap<String, String>,
    /// The name of the `IngressClass`, from the spec or the legacy annotation.
    pub class: Option<String>,
    /// The Ingress's `spec.defaultBackend`, represented as a rule with an empty path.
    pub default: Option<PathRule>,
    /// The routing rules (`spec.rules`).
    pub rules: Vec<HostRule>,
    /// The TLS entries (`spec.tls`).
    pub certificates: Vec<IngressTls>,
    /// The load-balancer IPs in the status.
    pub addresses: Vec<IpAddr>,
    /// The load balancers' DNS names in the status.
    pub hostnames: Vec<String>,
    /// The texts in the status that start with [`HOST_CLAIM_PREFIX`].
    pub host_claims: Vec<String>,
}

/// An Ingress rule: the paths of one host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostRule {
    /// An exact hostname, a wildcard (`*.`) that matches one label, or `None` for any host.
    pub host: Option<String>,
    /// The host's paths and their backends.
    pub paths: Vec<PathRule>,
}

/// An Ingress path and its backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathRule {
    /// The path to match. An empty path matches every request.
    pub path: String,
    /// Whether `pathType` is `Exact`. Otherwise the path is a prefix.
    pub exact: bool,
    /// Whether `pathType` is neither `Exact` nor `Prefix`.
    pub implementation_specific: bool,
    /// The backend, or `None` if it is not a valid Service reference.
    pub to: Option<Target>,
}

/// An Ingress backend: a port of a Service in the Ingress's namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The Service's name.
    pub service: String,
    /// The Service's port.
    pub port: ServicePortRef,
}

/// A reference to a Service port, by name or by number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServicePortRef {
    /// The port's name.
    Name(String),
    /// The port's number.
    Number(u16),
}

/// An entry of an Ingress's `spec.tls`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IngressTls {
    /// The hosts that the certificate is for. If empty, the certificate is for the hosts in the
    /// Ingress's rules.
    pub hosts: Vec<String>,
    /// The name of the TLS Secret in the Ingress's namespace, if set.
    pub secret: Option<String>,
}

/// An `IngressClass`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IngressClass {
    /// The controller that serves Ingresses of this class.
    pub controller: String,
    /// Whether this is the default class, which applies to Ingresses that do not specify a class.
    pub is_default: bool,
    /// The lines of [`HOST_CLAIMS_ANNOTATION`]: an Ingress's UID, a space and a record.
    pub host_claims: BTreeSet<String>,
}

/// The keys of a Secret that the ingress proxy uses. The `Debug` output omits all of them.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Certificate {
    /// The certificate chain, in PEM.
    pub chain: Vec<u8>,
    /// The private key, in PEM.
    pub key: Vec<u8>,
    /// The CA certificates for verifying clients (`ca.crt`), in PEM.
    pub authorities: Vec<u8>,
    /// Whether the Secret has a certificate revocation list (`ca.crl`).
    pub has_revocation_list: bool,
    /// The users for basic authentication (`auth`), as an htpasswd file.
    pub htpasswd: Vec<u8>,
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate").finish_non_exhaustive()
    }
}

/// The CA certificates from a `ConfigMap`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaBundle {
    /// The PEM text of `ca.crt`. Empty if that key is missing.
    pub pem: String,
}

/// The objects that configure the ingress proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IngressObjects {
    /// The Ingresses.
    pub ingresses: Objects<ObjectName, Ingress>,
    /// The IngressClasses.
    pub classes: Objects<String, IngressClass>,
    /// The Secrets.
    pub certificates: Objects<ObjectName, Certificate>,
    /// The ConfigMaps with CA certificates, for validating backends.
    pub authorities: Objects<ObjectName, CaBundle>,
    /// The Gateway API objects.
    pub gateways: GatewayApiObjects,
}
