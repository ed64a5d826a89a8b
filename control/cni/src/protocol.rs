//! The protocol between the CNI plugin and the agent, over the control socket. The request and the
//! response are one line of JSON each. The container's network namespace is passed as a file
//! descriptor with the request.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use crate::hash::fnv1a;

/// The name prefix of the host-side interface of every container's veth pair.
pub const HOST_PREFIX: &str = "vd";

/// A request from the CNI plugin to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "cni", rename_all = "lowercase")]
pub enum CniRequest {
    /// Connects a container, whose network namespace is passed with the request. The response is
    /// [`AddResult`].
    Add(Box<AddRequest>),
    /// Disconnects a container, if it is connected.
    Del(AttachmentId),
    /// Verifies that a container's connection is still in the state that ADD created. The
    /// container's network namespace is passed with the request.
    Check(AttachmentId),
    /// Handles CNI GC by removing the stale attachments (container interfaces) of one CNI network
    /// configuration. The response is [`GcResult`].
    Gc {
        /// The name of the CNI network configuration.
        configuration: String,
        /// The attachments to keep.
        valid: Vec<AttachmentId>,
    },
    /// Checks whether the agent is ready to connect containers.
    Status {
        /// The overlay network, or `None` for the default network.
        network: Option<String>,
    },
}

/// The result of CNI GC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcResult {
    /// The attachments that were removed.
    pub removed: Vec<AttachmentId>,
    /// An error message for each attachment that could not be removed.
    pub failed: Vec<String>,
}

/// The identifier of a CNI attachment: one interface of one container.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttachmentId {
    /// The container's ID.
    pub container: String,
    /// The interface name inside the container.
    pub interface: String,
}

impl AttachmentId {
    /// Returns the name of the veth pair's host end. The name depends only on the attachment ID, so
    /// any version of the agent or the plugin can find the interface without stored state.
    pub fn host_interface(&self) -> String {
        let hash = fnv1a(self.to_string().as_bytes());
        format!("{HOST_PREFIX}{:012x}", hash >> 16)
    }
}

impl fmt::Display for AttachmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of container {}", self.interface, self.container)
    }
}

/// The parameters of CNI ADD.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddRequest {
    /// The container's ID.
    pub container: String,
    /// The interface name inside the container.
    pub interface: String,
    /// The name of the CNI network configuration.
    pub configuration: String,
    /// The overlay network, or `None` for the default network.
    pub network: Option<String>,
    /// The path of the container's network namespace, as the runtime sees it.
    pub namespace: Option<PathBuf>,
    /// The container's Kubernetes pod, if the runtime names one.
    pub pod: Option<PodName>,
    /// The container's name, if the container runtime does not use pods.
    pub name: Option<String>,
    /// The requested IP addresses. If empty, the agent allocates them.
    pub addresses: Vec<IpAddr>,
    /// The requested MAC. If `None`, the agent chooses one.
    pub mac: Option<String>,
    /// The MTU requested for the container's interface, in bytes. A runtime can use it to give the
    /// container a lower MTU than that of the overlay network.
    pub mtu: Option<u32>,
    /// The container's bandwidth limits.
    pub bandwidth: Option<Bandwidth>,
    /// The hostPorts that map to the container.
    pub port_mappings: Vec<PortMapping>,
    /// The container's labels for network policies, if the runtime supplies any.
    pub labels: BTreeMap<String, String>,
    /// The ports for which the container requests memif. The agent validates them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memif_ports: Option<String>,
}

/// The namespace, name and UID of a Kubernetes pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PodName {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The pod's UID, which distinguishes it from earlier pods with the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
}

impl fmt::Display for PodName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// The CNI `bandwidth` capability. Rates are in bits per second, burst sizes are in bits, and 0
/// means unlimited. The JSON keys start with a capital letter when containerd sends them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[allow(missing_docs, reason = "the keys are those of the CNI conventions")]
pub struct Bandwidth {
    #[serde(alias = "IngressRate")]
    pub ingress_rate: i64,
    #[serde(alias = "IngressBurst")]
    pub ingress_burst: i64,
    #[serde(alias = "EgressRate")]
    pub egress_rate: i64,
    #[serde(alias = "EgressBurst")]
    pub egress_burst: i64,
}

/// An entry of the CNI `portMappings` capability. When containerd sends an entry, the JSON keys
/// start with a capital letter, and an unset address is an empty string.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PortMapping {
    /// The port on the host.
    #[serde(alias = "HostPort")]
    pub host_port: u16,
    /// The port in the container.
    #[serde(alias = "ContainerPort")]
    pub container_port: u16,
    /// The transport protocol. Defaults to TCP.
    #[serde(default, alias = "Protocol")]
    pub protocol: PortMappingProtocol,
    /// The host address to match, or `None` for all.
    #[serde(
        default,
        rename = "hostIP",
        alias = "HostIP",
        deserialize_with = "deserialize_optional_ip",
        skip_serializing_if = "Option::is_none"
    )]
    pub host_ip: Option<IpAddr>,
}

/// Deserializes an optional IP address, treating an empty string as `None`.
fn deserialize_optional_ip<'de, D: Deserializer<'de>>(text: D) -> Result<Option<IpAddr>, D::Error> {
    let text = Option::<String>::deserialize(text)?.filter(|text| !text.is_empty());
    text.map(|text| text.parse().map_err(D::Error::custom))
        .transpose()
}

/// The transport protocol of a port mapping.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "they have names")]
pub enum PortMappingProtocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

/// The agent's response to ADD and CHECK: the container's interfaces, addresses and routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddResult {
    /// The name of the host end of the veth pair.
    pub host_interface: String,
    /// The MAC of the host end of the veth pair.
    pub host_mac: String,
    /// The MAC of the interface inside the container.
    pub mac: String,
    /// The interface's MTU in bytes.
    pub mtu: u32,
    /// The container's IP addresses. Each is paired with the gateway address of the same IP family.
    pub addresses: Vec<(IpAddr, IpAddr)>,
    /// The container's routes, each a destination and a gateway.
    pub routes: Vec<(IpNet, IpAddr)>,
}

/// A CNI error: a code from the specification, and a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CniError {
    /// The error code, one of the constants in [`code`].
    pub code: u32,
    /// The human-readable message.
    pub error: String,
}

/// The error codes of the CNI specification, section "Error".
pub mod code {
    /// The plugin does not support the configuration's `cniVersion`.
    pub const INCOMPATIBLE_VERSION: u32 = 1;
    /// The configuration has a key or value that the plugin does not support.
    pub const UNSUPPORTED_FIELD: u32 = 2;
    /// The container is unknown or does not exist.
    pub const UNKNOWN_CONTAINER: u32 = 3;
    /// An environment variable is missing or invalid.
    pub const INVALID_ENVIRONMENT: u32 = 4;
    /// An I/O operation failed.
    pub const IO: u32 = 5;
    /// The input is not JSON, or has the wrong structure.
    pub const DECODING: u32 = 6;
    /// The network configuration is invalid.
    pub const INVALID_CONFIGURATION: u32 = 7;
    /// The failure is temporary, and the runtime should retry.
    pub const TRY_AGAIN_LATER: u32 = 11;
    /// The plugin cannot serve ADD requests at the moment.
    pub const UNAVAILABLE: u32 = 50;
    /// The plugin cannot serve ADD requests, and existing containers may have limited connectivity.
    pub const LIMITED_CONNECTIVITY: u32 = 51;
    /// The CNI error code for a CHECK command that finds that the interface differs from the one
    /// that ADD created. Error codes of 100 and above are plugin-specific.
    pub const CHECK_MISMATCH: u32 = 100;
    /// A requested hostPort is in use by another container or a host process.
    pub const PORT_TAKEN: u32 = 101;
}

impl CniError {
    /// Creates an error from a CNI error code and a message.
    pub fn new(code: u32, error: impl fmt::Display) -> Self {
        let error = error.to_string();
        Self { code, error }
    }
}

impl fmt::Display for CniError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.error)
    }
}

impl std::error::Error for CniError {}
