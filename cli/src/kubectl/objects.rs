//! The fields of Kubernetes Pods and Services that the plugin reads.

use std::net::IpAddr;

use serde::Deserialize;

/// A Pod, as `kubectl get` prints it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Pod {
    pub(super) metadata: Metadata,
    pub(super) spec: PodSpec,
    status: PodStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Metadata {
    pub(super) name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodSpec {
    /// The pod's node, or `None` if the pod is not scheduled.
    pub(super) node_name: Option<String>,
    containers: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Container {
    name: String,
    image: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodStatus {
    phase: Option<String>,
    #[serde(flatten)]
    cause: Cause,
    conditions: Vec<Condition>,
    container_statuses: Vec<ContainerStatus>,
    #[serde(rename = "podIPs")]
    pod_ips: Vec<Ip>,
    #[serde(rename = "hostIPs")]
    host_ips: Vec<Ip>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ContainerStatus {
    name: String,
    state: ContainerState,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ContainerState {
    running: Option<Cause>,
    waiting: Cause,
    terminated: Cause,
}

/// The explanation that Kubernetes gives for the state of a pod or a container.
#[derive(Debug, Default, Deserialize)]
struct Cause {
    reason: Option<String>,
    message: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Ip {
    ip: String,
}

impl Pod {
    /// Returns the image of a container, or `None` if the pod has no such container.
    pub(super) fn image(&self, container: &str) -> Option<&str> {
        let mut containers = self.spec.containers.iter();
        Some(&containers.find(|it| it.name == container)?.image)
    }

    pub(super) fn is_ready(&self) -> bool {
        let mut conditions = self.status.conditions.iter();
        conditions.any(|it| it.r#type == "Ready" && it.status == "True")
    }

    /// Returns the reason that a container is not running, or `None` if it is running.
    pub(super) fn not_running_reason(&self, container: &str) -> Option<String> {
        let mut statuses = self.status.container_statuses.iter();
        let state = statuses.find(|it| it.name == container).map(|it| &it.state);
        if state.is_some_and(|it| it.running.is_some()) {
            return None;
        }
        let reason = state
            .and_then(|it| it.waiting.text().or_else(|| it.terminated.text()))
            .or_else(|| self.status.cause.text())
            .or_else(|| self.status.phase.clone())
            .unwrap_or_else(|| "reason unknown".to_owned());
        Some(format!("its pod is not running ({reason})"))
    }

    pub(super) fn pod_ips(&self) -> Vec<IpAddr> {
        parse_ips(self.status.pod_ips.iter().map(|it| &it.ip))
    }

    /// Returns the addresses of the pod's node.
    pub(super) fn host_ips(&self) -> Vec<IpAddr> {
        parse_ips(self.status.host_ips.iter().map(|it| &it.ip))
    }
}

impl Cause {
    /// Joins the reason and the message. Returns `None` if both are absent.
    fn text(&self) -> Option<String> {
        match (&self.reason, &self.message) {
            (Some(reason), Some(message)) => Some(format!("{reason}: {message}")),
            (reason, message) => reason.as_ref().or(message.as_ref()).cloned(),
        }
    }
}

/// A Service, as `kubectl get` prints it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    spec: ServiceSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ServiceSpec {
    #[serde(rename = "clusterIPs")]
    cluster_ips: Vec<String>,
    ports: Vec<ServicePort>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServicePort {
    name: String,
    node_port: Option<u16>,
}

impl Service {
    pub(super) fn cluster_ips(&self) -> Vec<IpAddr> {
        parse_ips(self.spec.cluster_ips.iter())
    }

    /// Returns the NodePort of the port named `name`, if it has one.
    pub(super) fn node_port(&self, name: &str) -> Option<u16> {
        self.spec.ports.iter().find(|it| it.name == name)?.node_port
    }
}

/// Parses IP addresses, and skips invalid ones.
fn parse_ips<'a>(texts: impl Iterator<Item = &'a String>) -> Vec<IpAddr> {
    texts.filter_map(|it| it.parse().ok()).collect()
}

/// Returns whether `text` has the characters and length of a Kubernetes object name.
pub(super) fn is_object_name(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    text.len() <= 253
        && text.bytes().next().is_some_and(plain)
        && text.bytes().all(|it| plain(it) || it == b'-' || it == b'.')
}
