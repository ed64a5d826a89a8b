//! Decodes Services.

mod annotations;
mod load_balancer;

use std::collections::BTreeMap;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::ObjectMeta;
use serde::Deserialize;
use viaduct_ir::Protocol;
use viaduct_model::intern::intern;
use viaduct_model::{
    AUTH_CLIENTS_ANNOTATION, Cluster, GATEWAY_GENERATION_ANNOTATION, InvalidField, LabelList,
    Labels, ObjectName, Objects, ProxyProtocol, Service, ServiceDnsTarget, ServicePort, protocol,
};

use super::{StoredKind, metadata, namespaced_name};

/// The label that assigns a Service to another proxy.
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// The label that marks headless Services and their EndpointSlices. Viaduct does not proxy headless
/// Services.
pub(super) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

/// The Service annotation that enables the PROXY protocol on connections to the Service's
/// endpoints. Its value is `v1` or `v2`.
const PROXY_PROTOCOL: &str = "viaduct/proxy-protocol";

/// A Service in the API's format.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceObject {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    pub(crate) spec: Option<ServiceSpec>,
    status: Option<ServiceStatus>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    r#type: Option<String>,
    external_name: Option<String>,
    #[serde(rename = "clusterIP")]
    pub(crate) cluster_ip: Option<String>,
    #[serde(rename = "clusterIPs")]
    cluster_ips: Option<Vec<String>>,
    #[serde(rename = "externalIPs")]
    external_ips: Option<Vec<String>>,
    pub(crate) ports: Option<Vec<PortSpec>>,
    session_affinity: Option<String>,
    session_affinity_config: Option<AffinityConfig>,
    internal_traffic_policy: Option<String>,
    external_traffic_policy: Option<String>,
    health_check_node_port: Option<u16>,
    load_balancer_source_ranges: Option<Vec<String>>,
    load_balancer_class: Option<String>,
    #[serde(rename = "loadBalancerIP")]
    load_balancer_ip: Option<String>,
    ip_families: Option<Vec<String>>,
    ip_family_policy: Option<String>,
    pub(crate) selector: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PortSpec {
    name: Option<String>,
    protocol: Option<String>,
    /// The port number. The API server validates its range in Services, but not in EndpointSlices.
    pub(crate) port: Option<i32>,
    node_port: Option<u16>,
    app_protocol: Option<Box<str>>,
    pub(crate) target_port: Option<IntOrString>,
}

impl PortSpec {
    /// Returns the port number, or 0 if it is missing or out of range.
    pub(super) fn number(&self) -> u16 {
        self.port.and_then(|it| it.try_into().ok()).unwrap_or(0)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct AffinityConfig {
    #[serde(rename = "clientIP")]
    client_ip: Option<ClientAffinity>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClientAffinity {
    timeout_seconds: Option<u32>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceStatus {
    load_balancer: Option<LoadBalancer>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct LoadBalancer {
    ingress: Option<Vec<LoadBalancerIngress>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LoadBalancerIngress {
    ip: Option<String>,
    hostname: Option<String>,
    ip_mode: Option<String>,
}

/// The API's default session affinity timeout: three hours.
const DEFAULT_AFFINITY_SECS: u32 = 10_800;
/// The Kubernetes API's maximum session affinity timeout, which is one day. Viaduct needs this
/// limit because a manifest file can specify a longer timeout, which nftables might reject.
const MAX_AFFINITY_SECS: u32 = 86_400;
/// The maximum number of invalid values that are reported for one Service.
const MAX_MISTAKES: usize = 20;

impl StoredKind for ServiceObject {
    type Name = ObjectName;
    type Plain = Service;

    fn all(cluster: &mut Cluster) -> &mut Objects<ObjectName, Service> {
        &mut cluster.services
    }

    fn name(&self) -> Option<ObjectName> {
        namespaced_name(&self.metadata)
    }

    fn pruned(self) -> Service {
        let spec = self.spec.unwrap_or_default();
        if spec.r#type.as_deref() == Some("ExternalName") {
            return Service {
                target: ServiceDnsTarget::Name(spec.external_name.unwrap_or_default()),
                external_name_ports: service_ports(spec.ports, &mut Vec::new()),
                ..Service::default()
            };
        }
        let labels = self.metadata.labels.as_ref();
        let has = |label| labels.is_some_and(|it| it.contains_key(label));
        let other_proxy = has(PROXY_NAME_LABEL) || has(HEADLESS_LABEL);
        let mut mistakes = Vec::new();
        let status = self.status.and_then(|it| it.load_balancer);
        let ingress = status.and_then(|it| it.ingress).unwrap_or_default();
        let balancing =
            load_balancer::decode_request(&self.metadata, &spec, &ingress, &mut mistakes);
        let addresses = match spec.cluster_ips {
            Some(all) if !all.is_empty() => all,
            _ => spec.cluster_ip.into_iter().collect(),
        };
        let (client, config) = (spec.session_affinity, spec.session_affinity_config);
        let seconds = config.and_then(|it| it.client_ip?.timeout_seconds);
        let seconds = seconds
            .unwrap_or(DEFAULT_AFFINITY_SECS)
            .min(MAX_AFFINITY_SECS);
        let local = |policy: Option<String>| policy.as_deref() == Some("Local");
        Service {
            addresses: addresses.iter().filter_map(|it| it.parse().ok()).collect(),
            target: if addresses.iter().any(|it| it == "None") {
                ServiceDnsTarget::Endpoints
            } else {
                ServiceDnsTarget::Addresses
            },
            other_proxy,
            balanced: (ingress.iter())
                .filter(|it| it.ip_mode.as_deref() != Some("Proxy"))
                .filter_map(|it| it.ip.as_deref()?.parse().ok())
                .collect(),
            hostnames: ingress.into_iter().filter_map(|it| it.hostname).collect(),
            balancing,
            external: (spec.external_ips.iter().flatten())
                .filter_map(|it| it.parse().ok())
                .collect(),
            ports: service_ports(spec.ports, &mut mistakes),
            external_name_ports: Box::default(),
            auth_clients: (self.metadata.annotations.as_ref())
                .and_then(|it| Some(it.get(AUTH_CLIENTS_ANNOTATION)?.as_str().into())),
            affinity: (client.as_deref() == Some("ClientIP"))
                .then(|| Duration::from_secs(seconds.into())),
            local_inside: local(spec.internal_traffic_policy),
            local_outside: local(spec.external_traffic_policy),
            health_port: spec.health_check_node_port.filter(|port| *port != 0),
            clients: source_ranges(spec.load_balancer_source_ranges, &mut mistakes).map(Into::into),
            gateway: (self.metadata.annotations.as_ref())
                .and_then(|it| it.get(GATEWAY_GENERATION_ANNOTATION)?.parse().ok()),
            proxy_protocol: proxy_protocol(&self.metadata, &mut mistakes),
            mistakes: mistakes.into_iter().take(MAX_MISTAKES).collect(),
            created: metadata::created(&self.metadata),
            refusal: None,
            labels: label_list(labels),
            selector: label_list(spec.selector.as_ref()),
        }
    }
}

fn label_list(labels: Option<&Labels>) -> LabelList {
    let shared = |text: &str| intern(text.into());
    let labels = labels.into_iter().flatten();
    labels.map(|it| (shared(it.0), shared(it.1))).collect()
}

fn service_ports(
    all: Option<Vec<PortSpec>>,
    mistakes: &mut Vec<InvalidField>,
) -> Box<[ServicePort]> {
    valid_ports(all, mistakes)
        .into_iter()
        .map(|(name, protocol, it)| ServicePort {
            name,
            protocol,
            port: it.number(),
            node_port: it.node_port.filter(|port| *port != 0),
            target: match it.target_port {
                Some(IntOrString::Int(port)) => u16::try_from(port).ok(),
                _ => None,
            },
            application: it.app_protocol,
        })
        .collect()
}

fn proxy_protocol(
    metadata: &ObjectMeta,
    mistakes: &mut Vec<InvalidField>,
) -> Option<ProxyProtocol> {
    let version = metadata.annotations.as_ref()?.get(PROXY_PROTOCOL)?;
    match &version[..] {
        "v1" => Some(ProxyProtocol::V1),
        "v2" => Some(ProxyProtocol::V2),
        _ => {
            mistakes.push(InvalidField {
                what: format!("{PROXY_PROTOCOL} {version:?}"),
                why: "it is neither v1 nor v2".to_owned(),
            });
            None
        }
    }
}

/// Returns the name, protocol and spec of each valid port. Skips ports without a number, and
/// reports invalid ones in `mistakes`.
pub(crate) fn valid_ports(
    all: Option<Vec<PortSpec>>,
    mistakes: &mut Vec<InvalidField>,
) -> Vec<(String, Protocol, PortSpec)> {
    let all = all.unwrap_or_default().into_iter();
    all.filter(|it| it.port.is_some_and(|port| port != 0))
        .filter_map(|it| {
            if it.number() == 0 {
                mistakes.push(InvalidField {
                    what: format!("port {}", it.port.unwrap_or_default()),
                    why: "it is not between 1 and 65535".to_owned(),
                });
                return None;
            }
            let Some(protocol) = protocol::from_name(it.protocol.as_deref()) else {
                mistakes.push(InvalidField {
                    what: format!("protocol {:?}", it.protocol.unwrap_or_default()),
                    why: "it is not TCP, UDP or SCTP".to_owned(),
                });
                return None;
            };
            Some((it.name.clone().unwrap_or_default(), protocol, it))
        })
        .collect()
}

/// Parses `loadBalancerSourceRanges`. Returns `None` if the list is missing or empty.
///
/// An allow-all range also opens the other IP family, unless the list restricts that family. An
/// invalid entry may have been meant as such a restriction, so it keeps the family closed.
fn source_ranges(
    ranges: Option<Vec<String>>,
    mistakes: &mut Vec<InvalidField>,
) -> Option<Vec<IpNet>> {
    let ranges = ranges.filter(|it| !it.is_empty())?;
    let mut clients = Vec::new();
    for text in &ranges {
        match text.trim().parse::<IpNet>() {
            Ok(prefix) => clients.push(prefix.trunc()),
            Err(_) => mistakes.push(InvalidField {
                what: format!("loadBalancerSourceRanges {text:?}"),
                why: "it is not a CIDR, so it admits no client".to_owned(),
            }),
        }
    }
    if clients.len() == ranges.len()
        && let Some(all) = clients.iter().find(|it| it.prefix_len() == 0)
    {
        let other_family = match all {
            IpNet::V4(_) => IpNet::V6(ipnet::Ipv6Net::default()),
            IpNet::V6(_) => IpNet::V4(ipnet::Ipv4Net::default()),
        };
        if !clients.iter().any(|it| other_family.contains(it)) {
            clients.push(other_family);
        }
    }
    Some(clients)
}
