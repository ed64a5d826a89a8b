//! An EndpointSlice: some of the endpoints of a Service.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use viaduct_ir::Protocol;

use crate::intern;
use crate::protocol;

/// An EndpointSlice: a subset of a Service's endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointSlice {
    /// The name of the owning Service, in the slice's namespace.
    #[serde(deserialize_with = "intern::read")]
    pub service: Arc<str>,
    /// Whether the slice belongs to a headless Service. Such a slice is used only for DNS.
    #[serde(default)]
    pub headless: bool,
    /// The ports that every endpoint in the slice exposes.
    pub ports: Box<[EndpointPort]>,
    /// The endpoints in the slice. A boxed slice saves memory here: a `Vec` collected from the
    /// API's endpoint list would keep that list's allocation, which is three times as large as
    /// needed.
    pub endpoints: Box<[Endpoint]>,
}

/// A port of an EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointPort {
    /// The name of the corresponding Service port.
    pub name: String,
    /// The transport protocol.
    #[serde(with = "protocol")]
    pub protocol: Protocol,
    /// The port number on the endpoints.
    pub port: u16,
}

/// An endpoint of a Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The endpoint's IP address.
    pub address: IpAddr,
    /// Whether the endpoint is ready for connections.
    pub ready: bool,
    /// Whether the endpoint is terminating but still serving. It is used only if no ready endpoint
    /// remains.
    pub ending: bool,
    /// The endpoint's hostname, if set. In DNS, it is the label that precedes the Service's name.
    #[serde(default)]
    pub hostname: Option<Box<str>>,
    /// The name of the endpoint's pod. `None` if the endpoint is not a pod in the Service's
    /// namespace.
    #[serde(default)]
    pub pod: Option<Box<str>>,
    /// The node that hosts the endpoint.
    #[serde(deserialize_with = "intern::read_some")]
    pub node: Option<Arc<str>>,
    /// The topology hint `forNodes`: the nodes that should use this endpoint.
    pub for_nodes: Box<[String]>,
    /// The topology hint `forZones`: the zones that should use this endpoint.
    pub for_zones: Box<[String]>,
}

impl Endpoint {
    /// Returns the socket address of this endpoint at `port`.
    pub fn socket_addr(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address, port)
    }
}
