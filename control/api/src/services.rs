//! The reply to `viaduct services`: each Service's frontends and backends.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The Services that this node load-balances.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Services {
    /// The frontends of the Services. A Service has one for each address, port and protocol.
    pub services: Vec<Frontend>,
}

/// An address, port and protocol at which a Service accepts connections, with its backends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Frontend {
    /// The Service, as `namespace/name`, or `namespace/name:port` for a named port.
    pub service: String,
    /// The frontend's type: `ClusterIP`, `NodePort`, `ExternalIP` or `LoadBalancer`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The frontend's IP address and port.
    pub address: String,
    /// The transport protocol, in lower case.
    pub protocol: String,
    /// The IP address and port of each backend.
    pub backends: Vec<String>,
    /// The backends for external clients under `externalTrafficPolicy: Local`. `None` if external
    /// clients use `backends`.
    pub external_backends: Option<Vec<String>>,
    /// The pod and node of each backend, keyed by the backend's address and port. `None` if the
    /// reply lists too many backends to include them.
    pub pods: Option<BTreeMap<String, BackendPod>>,
    /// What happens to a connection if there is no backend: `refused` or `dropped`.
    pub no_backend: String,
    /// The timeout of `ClientIP` session affinity, in seconds. `None` without affinity.
    pub affinity_s: Option<u64>,
    /// The allowed client prefixes (`loadBalancerSourceRanges`). `None` allows every client.
    pub source_ranges: Option<Vec<String>>,
}

/// The pod and node of a Service backend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendPod {
    /// The pod, as `namespace/name`. `None` if the backend is not a known pod.
    pub pod: Option<String>,
    /// Whether the pod has `hostNetwork: true`.
    pub host_network: bool,
    /// The name of the backend's node, if known.
    pub node: Option<String>,
}
