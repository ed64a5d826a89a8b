//! Decodes Pods.

use std::net::IpAddr;

use kube::core::ObjectMeta;
use serde::Deserialize;
use serde::de::IgnoredAny;
use viaduct_model::intern::intern;
use viaduct_model::{
    Cluster, DATAPATH_ANNOTATION, DatapathPreference, HostPort, MEMIF_ANNOTATION, NamedPort,
    ObjectName, Objects, Pod, SOCKET_LB_ANNOTATION, SocketLbPreference, protocol,
};

use super::{StoredKind, metadata, namespaced_name};

/// The annotation on a mirror pod that holds the UID of the kubelet's static pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// The length to which a memif annotation is truncated. A valid one is shorter.
const MAX_MEMIF_CHARS: usize = 1024;
/// The keys of the annotations and labels with which service meshes mark their pods. Each key is
/// paired with the values that mark a pod as part of a mesh. An empty list of values matches any
/// value.
const MESH_MARKS: [(&str, &[&str]); 9] = [
    ("sidecar.istio.io/status", &[]),
    ("sidecar.istio.io/inject", &["true"]),
    ("ambient.istio.io/redirection", &["enabled", "pending"]),
    ("istio.io/dataplane-mode", &["ambient"]),
    ("linkerd.io/proxy-version", &[]),
    ("linkerd.io/inject", &["enabled", "ingress"]),
    ("consul.hashicorp.com/connect-inject-status", &["injected"]),
    (
        "consul.hashicorp.com/transparent-proxy-status",
        &["enabled"],
    ),
    ("kuma.io/sidecar-injected", &["true"]),
];

/// A Pod in the API's format.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodObject {
    #[serde(deserialize_with = "metadata::read")]
    pub(super) metadata: ObjectMeta,
    spec: Option<PodSpec>,
    status: Option<PodStatus>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    node_name: Option<String>,
    host_network: Option<bool>,
    // A manifest may have any type here.
    service_account_name: serde_json::Value,
    containers: Option<Vec<Container>>,
    init_containers: Option<Vec<Container>>,
    volumes: Option<Vec<Volume>>,
}

/// The sources of a volume that can keep the kubelet from creating the pod's sandbox for long.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Volume {
    persistent_volume_claim: Option<IgnoredAny>,
    ephemeral: Option<IgnoredAny>,
    csi: Option<IgnoredAny>,
    secret: Option<IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    restart_policy: Option<String>,
    ports: Option<Vec<ContainerPort>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerPort {
    name: Option<String>,
    protocol: Option<String>,
    #[serde(rename = "containerPort")]
    number: u16,
    // A manifest may have any type in these two.
    host_port: serde_json::Value,
    #[serde(rename = "hostIP")]
    host_ip: serde_json::Value,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct PodStatus {
    phase: Option<String>,
    #[serde(rename = "podIP")]
    pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pod_ips: Option<Vec<PodAddress>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct PodAddress {
    ip: String,
}

impl StoredKind for PodObject {
    type Name = ObjectName;
    type Plain = Pod;

    fn all(cluster: &mut Cluster) -> &mut Objects<ObjectName, Pod> {
        &mut cluster.pods
    }

    fn name(&self) -> Option<ObjectName> {
        namespaced_name(&self.metadata)
    }

    fn pruned(self) -> Pod {
        let status = self.status.unwrap_or_default();
        let ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        let is_pending = status.phase.as_deref() == Some("Pending");
        let all = status.pod_ips.unwrap_or_default();
        let all = all.into_iter().map(|it| it.ip).chain(status.pod_ip);
        let mut addresses: Vec<IpAddr> = Vec::new();
        for address in all.filter(|_| !ended).filter_map(|text| text.parse().ok()) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        // Save memory: there may be 100,000 pods.
        addresses.shrink_to_fit();
        let spec = self.spec.unwrap_or_default();
        let host_network = spec.host_network.unwrap_or(false);
        let annotations = self.metadata.annotations.as_ref();
        let mirrored = annotations.and_then(|it| it.get(MIRROR_ANNOTATION).cloned());
        let datapath = annotations.and_then(|it| it.get(DATAPATH_ANNOTATION));
        let memif_ports = annotations.and_then(|it| it.get(MEMIF_ANNOTATION));
        Pod {
            datapath: datapath.map(|it| match it.trim() {
                "af-xdp" => DatapathPreference::AfXdp,
                "fast-path" => DatapathPreference::FastPath,
                _ => DatapathPreference::Invalid,
            }),
            memif_ports: memif_ports.map(|it| it.chars().take(MAX_MEMIF_CHARS).collect()),
            socket_lb: socket_lb_preference(&self.metadata),
            uid: mirrored.or(self.metadata.uid),
            awaits_ip: is_pending
                && addresses.is_empty()
                && !host_network
                && !spec.may_await_volumes(),
            addresses,
            host_network,
            deleting: host_network && self.metadata.deletion_timestamp.is_some(),
            service_account: (spec.service_account_name.as_str())
                .filter(|it| !["", "default"].contains(it))
                .map(|it| intern(it.into())),
            host_ports: spec
                .host_ports()
                .filter(|_| !ended && !host_network)
                .collect(),
            labels: intern(self.metadata.labels.unwrap_or_default().into()),
            ports: intern(spec.named_ports().into()),
            node: spec
                .node_name
                .filter(|it| !it.is_empty())
                .map(|it| intern(it.into())),
        }
    }
}

fn socket_lb_preference(metadata: &ObjectMeta) -> SocketLbPreference {
    let is_meshed = || {
        let mut maps = metadata.annotations.iter().chain(&metadata.labels);
        maps.any(|map| {
            MESH_MARKS.iter().any(|(key, values)| {
                map.get(*key)
                    .is_some_and(|it| values.is_empty() || values.contains(&it.as_str()))
            })
        })
    };
    let annotations = metadata.annotations.as_ref();
    let explicit = annotations.and_then(|it| it.get(SOCKET_LB_ANNOTATION));
    match explicit.map(String::as_str) {
        Some("true") => SocketLbPreference::On,
        Some("false") => SocketLbPreference::Off,
        Some(_) => SocketLbPreference::Invalid,
        None if is_meshed() => SocketLbPreference::Meshed,
        None => SocketLbPreference::Default,
    }
}

impl PodSpec {
    fn may_await_volumes(&self) -> bool {
        let mut volumes = self.volumes.iter().flatten();
        volumes.any(|it| {
            it.persistent_volume_claim
                .or(it.ephemeral)
                .or(it.csi)
                .or(it.secret)
                .is_some()
        })
    }

    /// Returns the ports of the regular containers and sidecars.
    fn ports(&self) -> impl Iterator<Item = &ContainerPort> {
        let sidecars = self.init_containers.iter().flatten();
        let sidecars = sidecars.filter(|it| it.restart_policy.as_deref() == Some("Always"));
        let containers = self.containers.iter().flatten().chain(sidecars);
        containers.flat_map(|it| it.ports.iter().flatten())
    }

    fn host_ports(&self) -> impl Iterator<Item = HostPort> {
        self.ports().filter_map(|it| {
            let address = it.host_ip.as_str().and_then(|it| it.parse::<IpAddr>().ok());
            let port = (it.host_port.as_u64()).or_else(|| it.host_port.as_str()?.parse().ok())?;
            Some(HostPort {
                address: address.filter(|it| !it.is_unspecified()),
                protocol: protocol::from_name(it.protocol.as_deref())?,
                port: u16::try_from(port).ok().filter(|port| *port != 0)?,
            })
        })
    }

    fn named_ports(&self) -> Vec<NamedPort> {
        let named = self.ports().filter_map(|it| {
            Some(NamedPort {
                name: it.name.clone().filter(|name| !name.is_empty())?,
                protocol: protocol::from_name(it.protocol.as_deref())?,
                port: it.number,
            })
        });
        named.collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_that_may_wait_for_a_volume_does_not_await_an_ip() {
        for (source, expected) in [("projected", true), ("persistentVolumeClaim", false)] {
            let spec = json!({ "volumes": [{ source: {} }] });
            let pod = json!({ "spec": spec, "status": { "phase": "Pending" } });
            let pod: PodObject = serde_json::from_value(pod).expect("a Pod");
            assert_eq!(pod.pruned().awaits_ip, expected, "{source}");
        }
    }

    #[test]
    fn a_host_port_may_be_quoted() {
        let ports = json!([{ "hostPort": 80 }, { "hostPort": "81" }, { "hostPort": 0 }, {}]);
        let pod = json!({ "spec": { "containers": [{ "ports": ports }] } });
        let pod: PodObject = serde_json::from_value(pod).expect("a Pod");
        let ports: Vec<_> = pod.pruned().host_ports.iter().map(|it| it.port).collect();
        assert_eq!(ports, [80, 81]);
    }

    #[test]
    fn annotations_and_mesh_labels_set_the_socket_lb_preference() {
        let of = |annotations: serde_json::Value, labels: serde_json::Value| {
            let pod = json!({ "metadata": { "annotations": annotations, "labels": labels } });
            let pod: PodObject = serde_json::from_value(pod).expect("a Pod");
            pod.pruned().socket_lb
        };
        for (key, value, expected) in [
            ("sidecar.istio.io/status", "{}", SocketLbPreference::Meshed),
            ("linkerd.io/inject", "enabled", SocketLbPreference::Meshed),
            ("linkerd.io/inject", "disabled", SocketLbPreference::Default),
            (SOCKET_LB_ANNOTATION, "false", SocketLbPreference::Off),
            (SOCKET_LB_ANNOTATION, "no", SocketLbPreference::Invalid),
        ] {
            assert_eq!(of(json!({ key: value }), json!({})), expected, "{key}");
        }
        let ambient = || json!({ "istio.io/dataplane-mode": "ambient" });
        assert_eq!(of(json!({}), ambient()), SocketLbPreference::Meshed);
        let forced = json!({ SOCKET_LB_ANNOTATION: "true" });
        assert_eq!(of(forced, ambient()), SocketLbPreference::On);
    }
}
