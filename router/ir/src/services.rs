//! The compiled model of Services: frontends and their backends.
//!
//! The control plane compiles it from Kubernetes objects. Both socket load balancing and the
//! nftables DNAT rules consume it unchanged.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use ipnet::IpNet;

/// A transport protocol with ports. Displays as its nftables keyword.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP (RFC 9293).
    Tcp,
    /// UDP (RFC 768).
    Udp,
    /// SCTP (RFC 9260).
    Sctp,
}

impl Protocol {
    /// Returns the IP protocol number.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        })
    }
}

/// An address, protocol and port on which a Service is reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Frontend {
    /// The Service's IP, or this node's IP for a NodePort.
    pub address: IpAddr,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The Service port or NodePort.
    pub port: u16,
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = SocketAddr::new(self.address, self.port);
        write!(f, "{at}/{}", self.protocol)
    }
}

/// The backends and load-balancing settings of one [`Frontend`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The display name: `namespace/name`, plus `:port` if the port has a name.
    pub name: Arc<str>,
    /// The backends for clients inside the cluster, which are pods and processes on nodes. The list
    /// is sorted and has no duplicates.
    pub backends: Arc<[SocketAddr]>,
    /// The backends to use while the agent is down. The list is empty unless the agent itself
    /// serves this Service, as its DNS server does.
    pub fallback: Arc<[SocketAddr]>,
    /// The endpoints that are still serving but are not in [`backends`](Self::backends), such as
    /// terminating endpoints. Existing UDP flows to these endpoints are kept. The list is sorted,
    /// and is empty for protocols other than UDP.
    pub draining: Arc<[SocketAddr]>,
    /// The backends that run on this node. The list is empty if
    /// [`virtual_address`](Self::virtual_address) is `true`.
    pub local_backends: Arc<[SocketAddr]>,
    /// The backends for clients outside the cluster.
    pub external: ExternalBackends,
    /// The source ranges that are allowed to connect. They apply to clients both inside and outside
    /// the cluster. `None` allows all sources.
    pub source_ranges: Option<Arc<[IpNet]>>,
    /// The session affinity timeout, or `None` if each connection selects a backend independently.
    pub affinity: Option<Duration>,
    /// The handling of packets when there is no backend.
    pub no_backend: NoBackendAction,
    /// Whether the frontend's IP address is used only by Services. If so, connections to that
    /// address are refused on every port that no Service uses.
    pub virtual_address: bool,
    /// Whether the frontend is a NodePort, which every node serves on its own address.
    pub node_port: bool,
}

impl Service {
    /// Returns whether `backend` serves this frontend, for either internal or external clients.
    /// Also returns `true` for a backend that is draining.
    #[must_use]
    pub fn has_backend(&self, backend: SocketAddr) -> bool {
        self.all_backends().any(|it| it == backend)
    }

    /// Returns the backends for which [`Self::has_backend`] is `true`, some of them twice.
    pub fn all_backends(&self) -> impl Iterator<Item = SocketAddr> {
        let outside = match &self.external {
            ExternalBackends::Same => &[][..],
            ExternalBackends::Only(backends) => backends,
        };
        let lists = [&*self.backends, outside, &*self.draining];
        lists.into_iter().flatten().copied()
    }
}

/// The backends that serve a Service's external clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalBackends {
    /// External clients use the same backends as clients inside the cluster.
    Same,
    /// External clients are served only by these backends, which are sorted and unique. If the list
    /// is empty, packets are dropped, so that an external load balancer tries another node.
    Only(Arc<[SocketAddr]>),
}

/// The handling of a packet to a Service that has no backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoBackendAction {
    /// The client immediately gets a TCP reset or an ICMP error.
    Refused,
    /// The packet is silently dropped.
    Dropped,
}

/// All Services, keyed by frontend.
pub type Services = OrdMap<Frontend, Arc<Service>>;

/// The backends of frontends, in the order of their nftables slots.
pub type BackendOrder = OrdMap<Frontend, Arc<[SocketAddr]>>;

/// The frontends that the fast path load-balances, with their nftables slots. A slot has a backend
/// and an optional SNAT address, or is `None` if its backend needs the kernel.
pub type FastPathBackends = OrdMap<Frontend, Arc<[Option<(SocketAddr, Option<IpAddr>)>]>>;

/// Maps each frontend of the agent's DNS server to the DNS servers that take over while the agent's
/// server is down.
pub type DnsFallbacks = OrdMap<Frontend, Arc<[SocketAddr]>>;
