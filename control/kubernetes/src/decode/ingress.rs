//! Decodes Ingresses, IngressClasses, Secrets and ConfigMaps with CA certificates.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use kube::core::ObjectMeta;
use serde::Deserialize;
use viaduct_model::{
    CaBundle, Certificate, Cluster, HOST_CLAIM_PREFIX, HOST_CLAIMS_ANNOTATION, HostRule, Ingress,
    IngressClass, IngressTls, ObjectName, Objects, PathRule, ServicePortRef, WebTarget, claim_list,
};

use super::{StoredKind, cluster_scoped_name, metadata, namespaced_name};

/// The legacy annotation that names an Ingress's class.
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// The annotation that marks the default `IngressClass`.
const DEFAULT_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
/// kubectl's annotation with a copy of the whole object.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The field selector for Secrets. Certificates, CAs and htpasswd files are in Secrets of type
/// `kubernetes.io/tls` or `Opaque`. A selector has no "or", so it excludes the other common types.
pub(crate) const SECRET_SELECTOR: &str = "type!=kubernetes.io/service-account-token,\
    type!=kubernetes.io/dockercfg,type!=kubernetes.io/dockerconfigjson,\
    type!=kubernetes.io/basic-auth,type!=kubernetes.io/ssh-auth,\
    type!=bootstrap.kubernetes.io/token,type!=helm.sh/release.v1";

/// An Ingress in the API's format.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct IngressObject {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    spec: Option<IngressSpec>,
    status: Option<IngressStatus>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct IngressSpec {
    ingress_class_name: Option<String>,
    default_backend: Option<BackendSpec>,
    rules: Option<Vec<RuleSpec>>,
    tls: Option<Vec<TlsSpec>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct BackendSpec {
    service: Option<ServiceSpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct ServiceSpec {
    name: String,
    port: Option<PortSpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct PortSpec {
    name: Option<String>,
    number: Option<u16>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RuleSpec {
    host: Option<String>,
    http: Option<HttpSpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct HttpSpec {
    paths: Option<Vec<PathSpec>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PathSpec {
    path: Option<String>,
    path_type: Option<String>,
    backend: Option<BackendSpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TlsSpec {
    hosts: Option<Vec<String>>,
    secret_name: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct IngressStatus {
    load_balancer: Option<LoadBalancer>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct LoadBalancer {
    ingress: Option<Vec<Address>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Address {
    ip: Option<String>,
    hostname: Option<String>,
    ports: Option<Vec<PortStatus>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct PortStatus {
    error: Option<String>,
}

/// An `IngressClass` in the API's format.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ClassObject {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    spec: Option<ClassSpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct ClassSpec {
    controller: Option<String>,
}

/// A Secret in the API's format.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SecretObject {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    data: Option<BTreeMap<String, ByteString>>,
    string_data: Option<BTreeMap<String, String>>,
}

/// A `ConfigMap`, reduced to its `ca.crt` key.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConfigMapObject {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    data: Option<ConfigMapData>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct ConfigMapData {
    #[serde(rename = "ca.crt")]
    authorities: Option<String>,
}

impl BackendSpec {
    fn target(self) -> Option<WebTarget> {
        let service = self.service.filter(|it| !it.name.is_empty())?;
        let port = service.port.unwrap_or_default();
        let port = match (port.name.filter(|it| !it.is_empty()), port.number) {
            (Some(name), _) => ServicePortRef::Name(name),
            (None, number) => ServicePortRef::Number(number.filter(|it| *it != 0)?),
        };
        Some(WebTarget {
            service: service.name,
            port,
        })
    }
}

impl PathSpec {
    fn pruned(self) -> PathRule {
        PathRule {
            path: self.path.unwrap_or_default(),
            exact: self.path_type.as_deref() == Some("Exact"),
            implementation_specific: !matches!(self.path_type.as_deref(), Some("Exact" | "Prefix")),
            to: self.backend.and_then(BackendSpec::target),
        }
    }
}

impl StoredKind for IngressObject {
    type Name = ObjectName;
    type Plain = Ingress;

    fn all(cluster: &mut Cluster) -> &mut Objects<ObjectName, Ingress> {
        &mut cluster.web.ingresses
    }

    fn name(&self) -> Option<ObjectName> {
        namespaced_name(&self.metadata)
    }

    fn pruned(self) -> Ingress {
        let spec = self.spec.unwrap_or_default();
        let mut annotations = self.metadata.annotations.unwrap_or_default();
        annotations.remove(LAST_APPLIED);
        let class = annotations.remove(CLASS_ANNOTATION);
        let created = self.metadata.creation_timestamp;
        let rules = spec.rules.unwrap_or_default().into_iter();
        let certificates = spec.tls.unwrap_or_default().into_iter();
        let status = self.status.and_then(|it| it.load_balancer?.ingress);
        Ingress {
            created: created.map_or(0, |it| it.0.as_second()),
            uid: self.metadata.uid,
            annotations,
            class: spec.ingress_class_name.or(class),
            default: spec.default_backend.map(|backend| PathRule {
                path: String::new(),
                exact: false,
                implementation_specific: false,
                to: backend.target(),
            }),
            rules: rules
                .map(|it| HostRule {
                    host: it.host.filter(|host| !host.is_empty()),
                    paths: (it.http.and_then(|it| it.paths).unwrap_or_default())
                        .into_iter()
                        .map(PathSpec::pruned)
                        .collect(),
                })
                .collect(),
            certificates: certificates
                .map(|it| IngressTls {
                    hosts: it.hosts.unwrap_or_default(),
                    secret: it.secret_name.filter(|name| !name.is_empty()),
                })
                .collect(),
            addresses: (status.iter().flatten())
                .filter_map(|it| it.ip.as_deref()?.parse().ok())
                .collect(),
            hostnames: (status.iter().flatten())
                .filter_map(|it| it.hostname.clone())
                .collect(),
            host_claims: (status.into_iter().flatten())
                .flat_map(|it| it.ports.unwrap_or_default())
                .filter_map(|it| it.error.filter(|text| text.starts_with(HOST_CLAIM_PREFIX)))
                .collect(),
        }
    }
}

impl StoredKind for ClassObject {
    type Name = String;
    type Plain = IngressClass;

    fn all(cluster: &mut Cluster) -> &mut Objects<String, IngressClass> {
        &mut cluster.web.classes
    }

    fn name(&self) -> Option<String> {
        cluster_scoped_name(&self.metadata)
    }

    fn pruned(self) -> IngressClass {
        let annotations = self.metadata.annotations.unwrap_or_default();
        IngressClass {
            controller: (self.spec.and_then(|it| it.controller)).unwrap_or_default(),
            is_default: annotations
                .get(DEFAULT_CLASS_ANNOTATION)
                .is_some_and(|it| it == "true"),
            host_claims: claim_list::decode(
                annotations
                    .get(HOST_CLAIMS_ANNOTATION)
                    .map_or("", String::as_str),
            ),
        }
    }
}

impl StoredKind for SecretObject {
    type Name = ObjectName;
    type Plain = Certificate;

    fn all(cluster: &mut Cluster) -> &mut Objects<ObjectName, Certificate> {
        &mut cluster.web.certificates
    }

    fn name(&self) -> Option<ObjectName> {
        namespaced_name(&self.metadata)
    }

    fn pruned(self) -> Certificate {
        let mut data = self.data.unwrap_or_default();
        // Only manifest files have `stringData`. It overrides `data`, as in the API server.
        let mut text = self.string_data.unwrap_or_default();
        let mut part = |name: &str| match text.remove(name) {
            Some(text) => text.into_bytes(),
            None => data.remove(name).unwrap_or_default().0,
        };
        Certificate {
            chain: part("tls.crt"),
            key: part("tls.key"),
            authorities: part("ca.crt"),
            has_revocation_list: !part("ca.crl").is_empty(),
            htpasswd: part("auth"),
        }
    }
}

impl StoredKind for ConfigMapObject {
    type Name = ObjectName;
    type Plain = CaBundle;

    fn all(cluster: &mut Cluster) -> &mut Objects<ObjectName, CaBundle> {
        &mut cluster.web.authorities
    }

    fn name(&self) -> Option<ObjectName> {
        namespaced_name(&self.metadata)
    }

    fn pruned(self) -> CaBundle {
        let pem = self.data.and_then(|it| it.authorities);
        CaBundle {
            pem: pem.unwrap_or_default(),
        }
    }
}
