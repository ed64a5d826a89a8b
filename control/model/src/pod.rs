//! A Pod: its addresses, labels and named ports.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use viaduct_ir::Protocol;

use crate::intern;
use crate::named_port::NamedPort;
use crate::selector::{
    CLUSTER_KEY, CLUSTER_LABEL, Labels, SERVICE_ACCOUNT_KEY, SERVICE_ACCOUNT_LABEL, Selector,
};

/// The Pod annotation that turns socket load balancing on (`"true"`) or off (`"false"`).
pub const SOCKET_LB_ANNOTATION: &str = "viaduct/socket-lb";

/// The effect of a pod's annotations on socket load balancing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SocketLbPreference {
    /// No annotation applies.
    #[default]
    Default,
    /// [`SOCKET_LB_ANNOTATION`] is `"true"`.
    On,
    /// [`SOCKET_LB_ANNOTATION`] is `"false"`.
    Off,
    /// [`SOCKET_LB_ANNOTATION`] has any other value.
    Invalid,
    /// A service mesh has marked the pod, and [`SOCKET_LB_ANNOTATION`] is absent.
    Meshed,
}

/// The Pod annotation that selects the pod's datapath: `af-xdp` or `fast-path`.
pub const DATAPATH_ANNOTATION: &str = "viaduct/datapath";

/// A value of the [`DATAPATH_ANNOTATION`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DatapathPreference {
    /// The value `af-xdp`.
    AfXdp,
    /// The value `fast-path`.
    FastPath,
    /// Any other value, including one that a later release has cached.
    #[serde(other)]
    Invalid,
}

/// The Pod annotation that requests memif for a list of ports.
pub const MEMIF_ANNOTATION: &str = "viaduct/memif-ports";

/// A port of the node that is forwarded to a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPort {
    /// The `hostIP`, or `None` for all addresses of the node.
    pub address: Option<IpAddr>,
    /// The transport protocol.
    #[serde(with = "crate::protocol")]
    pub protocol: Protocol,
    /// The `hostPort` number.
    pub port: u16,
}

/// A Pod, reduced to the fields that Viaduct uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pod {
    /// The pod's IPs. The list is empty once the pod has terminated, because other pods might reuse
    /// the IPs.
    pub addresses: Vec<IpAddr>,
    /// Whether the pod uses the node's network namespace (`hostNetwork`).
    pub host_network: bool,
    /// The pod's labels.
    #[serde(deserialize_with = "intern::read")]
    pub labels: Arc<Labels>,
    /// The node that the pod is scheduled on (`nodeName`).
    #[serde(deserialize_with = "intern::read_some")]
    pub node: Option<Arc<str>>,
    /// The pod's UID as the kubelet knows it. For a mirror pod, this is the static pod's UID.
    pub uid: Option<String>,
    /// The named ports of the pod's containers.
    #[serde(deserialize_with = "intern::read")]
    pub ports: Arc<Vec<NamedPort>>,
    /// The pod's hostPorts, unless it has terminated or uses the node's network namespace.
    #[serde(default, skip_serializing_if = "is_default")]
    pub host_ports: Box<[HostPort]>,
    /// Whether the pod's annotations allow socket load balancing.
    #[serde(default, skip_serializing_if = "is_default")]
    pub socket_lb: SocketLbPreference,
    /// The pod's [`DATAPATH_ANNOTATION`], if it has one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub datapath: Option<DatapathPreference>,
    /// The pod's [`MEMIF_ANNOTATION`], which only its own node validates.
    #[serde(default, skip_serializing_if = "is_default")]
    pub memif_ports: Option<Box<str>>,
    /// Whether the pod is pending, needs an IP from the CNI plugin, and has no slow volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub awaits_ip: bool,
    /// Whether a `hostNetwork` pod is being deleted. An exiting agent reads it for its own pod.
    #[serde(skip)]
    pub deleting: bool,
    /// The `serviceAccountName`, unless it is `default`.
    #[serde(
        default,
        deserialize_with = "intern::read_some",
        skip_serializing_if = "is_default"
    )]
    pub service_account: Option<Arc<str>>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Pod {
    /// Returns whether the pod's labels and its ServiceAccount match `selector`.
    pub fn matches(&self, selector: &Selector) -> bool {
        self.matches_in(None, selector, false)
    }

    /// Like [`matches`](Self::matches). With a `cluster_name`, the labels that Cilium derives replace
    /// the pod's own. An unknown operator evaluates to `unknown_matches`.
    pub fn matches_in(
        &self,
        cluster_name: Option<&str>,
        selector: &Selector,
        unknown_matches: bool,
    ) -> bool {
        let account = self.service_account.as_deref().unwrap_or("default");
        let label = |key: &str| match (key, cluster_name) {
            (SERVICE_ACCOUNT_KEY, _) | (SERVICE_ACCOUNT_LABEL, Some(_)) => Some(account),
            (CLUSTER_KEY, _) | (CLUSTER_LABEL, Some(_)) => cluster_name,
            _ => self.labels.get(key).map(String::as_str),
        };
        selector.selects_by(label, unknown_matches)
    }

    /// Returns whether the pod runs on `node`. A pod without a node name matches every node.
    #[must_use]
    pub fn is_on(&self, node: &str) -> bool {
        // Manifest files may omit `nodeName`.
        self.node.as_deref().is_none_or(|it| it == node)
    }
}
