//! Identifies flows, and resolves their addresses to pods, nodes and Services.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use viaduct_api::flows::FlowEnd;
use viaduct_router::{FiveTuple, FlowOrigin, node_number};

use crate::ipcache::{AddressLocation, AddressOwner, IpCache};

/// One end of a flow, with the pod, node and Services that its address resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FlowEndpoint {
    pub(crate) address: IpAddr,
    /// The transport port, or 0 if the protocol has none.
    pub(crate) port: u16,
    pub(crate) owner: AddressOwner,
    /// Whether the address is a node's own.
    pub(super) is_host: bool,
    /// The Services that have this address and port as a frontend or backend.
    pub(crate) services: Vec<Arc<str>>,
    /// The domain names that the client has resolved to this address, if this is the server.
    pub(super) names: Vec<Arc<str>>,
    /// Whether the sender used a source address that it does not own.
    pub(crate) spoofed: bool,
    /// One of the Service's backends, if this endpoint is a Service frontend. Policies are
    /// evaluated against that backend.
    pub(super) backend: Option<Box<FlowEndpoint>>,
}

impl FlowEndpoint {
    /// Resolves a socket address. Also returns whether it is a local pod's that a policy selects.
    pub(super) fn resolve(
        at: SocketAddr,
        protocol: u8,
        network: usize,
        ipcache: &IpCache,
    ) -> (Self, bool) {
        let (address, port) = (at.ip(), at.port());
        let location = ipcache.locate(network, address);
        let owner = ipcache.owner(&location, address);
        let (is_host, policy_enforced) = match &location {
            AddressLocation::LocalPod(local) => (false, local.policy_enforced),
            AddressLocation::Remote(it) => (owner.pod.is_none() && it.is_host(address), false),
            AddressLocation::Host | AddressLocation::Outside => (owner.node.is_some(), false),
        };
        let end = Self {
            address,
            port,
            owner,
            is_host,
            services: ipcache.services(address, port, protocol),
            spoofed: false,
            backend: None,
            names: Vec::new(),
        };
        (end, policy_enforced)
    }

    /// Replaces this endpoint with a newly resolved one, but keeps the fields that `new` lacks.
    pub(super) fn refresh(&mut self, new: Self) {
        let names = std::mem::take(&mut self.names);
        let before = std::mem::replace(self, Self { names, ..new });
        self.owner.pod = self.owner.pod.take().or(before.owner.pod);
        self.owner.interface = self.owner.interface.take().or(before.owner.interface);
        self.owner.node = self.owner.node.take().or(before.owner.node);
        self.backend = self.backend.take().or(before.backend);
    }

    /// Returns the endpoint to evaluate policies against. That is a backend if this endpoint is a
    /// Service frontend, and otherwise this endpoint itself.
    pub(super) fn policy_target(&self) -> &Self {
        self.backend.as_deref().unwrap_or(self)
    }

    /// Converts this flow endpoint to the type that control socket replies use.
    pub(super) fn to_reply(&self) -> FlowEnd {
        let AddressOwner {
            pod,
            interface: endpoint,
            node,
        } = &self.owner;
        FlowEnd {
            address: self.address.to_string(),
            port: (self.port != 0).then_some(self.port),
            pod: pod.as_ref().map(ToString::to_string),
            namespace: pod.as_ref().map(|it| it.namespace.to_string()),
            interface: endpoint.as_deref().map(str::to_owned),
            node: node.as_deref().map(str::to_owned),
            services: self.services.iter().map(ToString::to_string).collect(),
            domains: self.names.iter().map(ToString::to_string).collect(),
            spoofed: self.spoofed,
        }
    }
}

/// The key of a bidirectional flow. Packets of both directions map to the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct BiflowKey {
    pub(super) network: usize,
    pub(super) protocol: u8,
    /// The address and port of both ends, sorted.
    pub(super) ends: [(IpAddr, u16); 2],
    /// The real sender, if the source address is spoofed. Spoofed packets form a separate flow.
    pub(super) spoofer: Option<FlowOrigin>,
}

impl BiflowKey {
    /// Returns the key of a packet's flow. Also returns the index (0 or 1) of the packet's source
    /// in the key's `ends` array.
    pub(super) fn from_tuple(
        tuple: &FiveTuple,
        network: usize,
        spoofer: Option<FlowOrigin>,
    ) -> (Self, usize) {
        let (from, to) = (
            (tuple.source, tuple.ports.0),
            (tuple.destination, tuple.ports.1),
        );
        let reversed = from > to;
        let identity = Self {
            network,
            protocol: tuple.protocol,
            ends: if reversed { [to, from] } else { [from, to] },
            spoofer,
        };
        (identity, usize::from(reversed))
    }
}

/// The real sender of a packet, and the overlay network that the packet belongs to. Both are
/// derived from where the packet was seen, because the packet's source address might be spoofed.
#[derive(Clone, Copy, Debug)]
pub(super) struct VerifiedOrigin {
    pub(super) network: usize,
    sender: FlowOrigin,
    /// Whether the sender used a source address that it does not own.
    pub(super) spoofed: bool,
}

impl VerifiedOrigin {
    /// Returns `sender` together with its overlay network, and with `spoofed` set if the source
    /// address in `tuple` does not belong to `sender`. Returns `None` if `ipcache` does not know
    /// the sending pod's interface or the packet's VNI.
    pub(super) fn resolve(
        tuple: &FiveTuple,
        sender: FlowOrigin,
        ipcache: &IpCache,
    ) -> Option<Self> {
        let (network, spoofed) = match sender {
            FlowOrigin::Pod(interface) => {
                let local = ipcache.pod_by_ifindex(interface)?;
                (local.network, !local.addresses.contains(&tuple.source))
            }
            FlowOrigin::Node { node, vni } => {
                let network = ipcache.network_by_vni(vni)?;
                let place = ipcache.locate(network, tuple.source);
                let is_its = matches!(&place, AddressLocation::Remote(route) if node_number(route.vtep) == node);
                (network, !is_its)
            }
            FlowOrigin::Host => (0, false),
        };
        Some(Self {
            network,
            sender,
            spoofed,
        })
    }

    /// Returns a placeholder for a sender that cannot be resolved.
    pub(super) const fn unknown() -> Self {
        Self {
            network: 0,
            sender: FlowOrigin::Host,
            spoofed: false,
        }
    }

    /// Returns the key of a packet's flow. The key holds both ends of the flow, and the second
    /// return value is the index of the end that sent the packet.
    pub(super) fn flow_key(&self, tuple: &FiveTuple) -> (BiflowKey, usize) {
        BiflowKey::from_tuple(tuple, self.network, self.spoofed.then_some(self.sender))
    }

    /// Returns the packet's sender if that is a local pod, or if it is a remote node that used a
    /// spoofed source address. Otherwise returns `None`, because the source address already
    /// identifies the sender.
    fn sender_owner(&self, ipcache: &IpCache) -> Option<AddressOwner> {
        match self.sender {
            FlowOrigin::Pod(interface) => ipcache
                .pod_by_ifindex(interface)
                .map(|it| ipcache.local_owner(it)),
            FlowOrigin::Node { node, .. } if self.spoofed => Some(AddressOwner {
                node: ipcache.node_by_number(node).cloned(),
                ..AddressOwner::default()
            }),
            FlowOrigin::Node { .. } | FlowOrigin::Host => None,
        }
    }
}

/// The resolved source and destination of a packet.
#[derive(Clone, Debug)]
pub(super) struct ResolvedEndpoints {
    pub(super) network: usize,
    pub(super) source: FlowEndpoint,
    pub(super) destination: FlowEndpoint,
    /// Whether either end is a local pod that a network policy selects.
    pub(super) policy_enforced: bool,
}

impl ResolvedEndpoints {
    pub(super) fn resolve(tuple: &FiveTuple, origin: VerifiedOrigin, ipcache: &IpCache) -> Self {
        let network = origin.network;
        let mut policy_enforced = false;
        let mut end = |address: IpAddr, port: u16| {
            let (end, enforced) =
                FlowEndpoint::resolve((address, port).into(), tuple.protocol, network, ipcache);
            policy_enforced |= enforced;
            end
        };
        let mut source = end(tuple.source, tuple.ports.0);
        let mut destination = end(tuple.destination, tuple.ports.1);
        let to = (tuple.destination, tuple.ports.1).into();
        let behind = ipcache.backend(tuple.source, to, tuple.protocol);
        destination.backend = behind.map(|it| Box::new(end(it.ip(), it.port())));
        source.owner = origin.sender_owner(ipcache).unwrap_or(source.owner);
        source.spoofed = origin.spoofed;
        Self {
            network,
            source,
            destination,
            policy_enforced,
        }
    }
}
