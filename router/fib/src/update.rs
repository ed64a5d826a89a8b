//! FIB updates and their validation errors.

use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_encap::Vni;

use crate::{
    InterfaceId, MAX_INTERFACES, MAX_NETWORKS, MAX_TUNNELS, Network, NetworkId, NextHop,
    PodInterface, TunnelId,
};

/// One change to the FIB. The `Put` variants replace any existing entry. Updates that are published
/// together become visible to readers together.
///
/// A published FIB has no dangling references. Add a network before its pods, and a pod before
/// its addresses. Add a network and a next hop before their remote prefixes. Remove entries in the
/// opposite order.
#[derive(Clone, Debug, PartialEq)]
pub enum FibUpdate {
    /// Adds or replaces a network.
    PutNetwork {
        /// The network's ID.
        id: NetworkId,
        /// The new entry for the network. No other network can have the same VNI.
        network: Network,
    },
    /// Removes a network. The network must have no pod interfaces and no remote prefixes left.
    RemoveNetwork {
        /// The network's ID.
        id: NetworkId,
    },
    /// Adds or replaces a pod interface.
    PutInterface {
        /// The pod interface's ID, which must not be [`InterfaceId::UNDERLAY`].
        id: InterfaceId,
        /// The new entry for the pod interface. An interface can move to another network only while
        /// it has no addresses.
        interface: PodInterface,
    },
    /// Removes a pod interface, which must have no addresses left.
    RemoveInterface {
        /// The ID of the pod interface to remove.
        id: InterfaceId,
    },
    /// Assigns an address to a local pod.
    PutLocal {
        /// The network that the address is in. It must be the network of `interface`.
        network: NetworkId,
        /// The pod's address.
        address: IpAddr,
        /// The pod interface that gets the address. To move an address to another interface, first
        /// remove the address from its current one.
        interface: InterfaceId,
    },
    /// Removes a local pod's address.
    RemoveLocal {
        /// The network that the address is in.
        network: NetworkId,
        /// The pod's address.
        address: IpAddr,
    },
    /// Adds a route to another node's prefix, or changes its next hop.
    PutRemote {
        /// The network that the prefix is in.
        network: NetworkId,
        /// The prefix, without host bits.
        prefix: IpNet,
        /// The next hop to the node that owns the prefix.
        tunnel: TunnelId,
    },
    /// Removes the route to another node's prefix.
    RemoveRemote {
        /// The network that the prefix is in.
        network: NetworkId,
        /// The prefix, without host bits.
        prefix: IpNet,
    },
    /// Adds or replaces a next hop.
    PutNextHop {
        /// The next hop's ID.
        tunnel: TunnelId,
        /// The new entry.
        next_hop: NextHop,
    },
    /// Removes a next hop that no prefix uses.
    RemoveNextHop {
        /// The next hop's ID.
        tunnel: TunnelId,
    },
}

/// The reason why a [`FibUpdate`] was rejected. The FIB is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FibUpdateError {
    /// The network ID is not below [`MAX_NETWORKS`].
    #[error("cannot add {0}: at most {MAX_NETWORKS} networks are supported; use a lower number")]
    NetworkOutOfRange(NetworkId),
    /// The interface ID is not below [`MAX_INTERFACES`].
    #[error(
        "cannot add {0}: at most {MAX_INTERFACES} interfaces are supported; use a lower number"
    )]
    PortOutOfRange(InterfaceId),
    /// The tunnel ID is not below [`MAX_TUNNELS`].
    #[error("cannot add {0}: at most {MAX_TUNNELS} tunnels are supported; use a lower number")]
    TunnelOutOfRange(TunnelId),
    /// The update gives a pod interface the ID that is reserved for the underlay interface.
    #[error("cannot add a pod as interface 0: that is the underlay's; number pods from 1")]
    UnderlayInterface,
    /// The update refers to a network that does not exist.
    #[error("{0} is unknown: add it first")]
    UnknownNetwork(NetworkId),
    /// The update refers to a pod interface that does not exist.
    #[error("{0} is unknown: add it first")]
    UnknownInterface(InterfaceId),
    /// The update refers to a next hop that does not exist.
    #[error("{0} is unknown: add its next hop first")]
    UnknownTunnel(TunnelId),
    /// Another network already uses the VNI.
    #[error(
        "cannot give VNI {} to {wanted}: {by} has it; choose another or remove that network",
        vni.get()
    )]
    VniTaken {
        /// The conflicting VNI.
        vni: Vni,
        /// The network that the update tried to assign the VNI to.
        wanted: NetworkId,
        /// The network that uses the VNI.
        by: NetworkId,
    },
    /// Another pod interface already has the address.
    #[error(
        "cannot give {address} in {network} to {wanted}: {by} has it; remove it from there first"
    )]
    AddressTaken {
        /// The network that the address is in.
        network: NetworkId,
        /// The conflicting address.
        address: IpAddr,
        /// The pod interface that the update tried to assign the address to.
        wanted: InterfaceId,
        /// The pod interface that already has the address.
        by: InterfaceId,
    },
    /// The update assigns an address to a pod interface, but the address and the interface are in
    /// different networks.
    #[error(
        "cannot give {address} in {network} to {interface}: that interface is in {interface_network}"
    )]
    OtherNetwork {
        /// The network that the update specifies.
        network: NetworkId,
        /// The address to assign.
        address: IpAddr,
        /// The pod interface that the update tried to assign the address to.
        interface: InterfaceId,
        /// The network that the pod interface belongs to.
        interface_network: NetworkId,
    },
    /// The prefix has host bits set.
    #[error("{prefix} is not a prefix: bits beyond its length are set; use {canonical}")]
    HostBits {
        /// The prefix as it was given.
        prefix: IpNet,
        /// The prefix with its host bits cleared.
        canonical: IpNet,
    },
    /// The local address to remove does not exist.
    #[error("cannot remove {address} from {network}: no local pod has it")]
    UnknownLocal {
        /// The network that was searched.
        network: NetworkId,
        /// The address to remove.
        address: IpAddr,
    },
    /// The remote prefix to remove does not exist.
    #[error("cannot remove {prefix} from {network}: it has no such route")]
    UnknownRemote {
        /// The network that was searched.
        network: NetworkId,
        /// The prefix to remove.
        prefix: IpNet,
    },
    /// The network to remove still has pod interfaces or remote prefixes.
    #[error(
        "cannot remove {network}: it still has {interfaces} interfaces and {remotes} remote prefixes; \
         remove these first"
    )]
    NetworkInUse {
        /// The network to remove.
        network: NetworkId,
        /// The number of pod interfaces in the network.
        interfaces: usize,
        /// The number of remote prefixes in the network.
        remotes: usize,
    },
    /// The pod interface still has addresses, so it cannot be removed or moved to another network.
    #[error(
        "cannot remove {interface} or change its network: it still has {locals} addresses; \
         remove these first"
    )]
    InterfaceInUse {
        /// The pod interface that the update tried to remove or to move to another network.
        interface: InterfaceId,
        /// The number of addresses that the pod interface still has.
        locals: usize,
    },
    /// The next hop to remove is still in use.
    #[error(
        "cannot remove the next hop of {tunnel}: {prefixes} prefixes use it; remove these first"
    )]
    NextHopInUse {
        /// The next hop to remove.
        tunnel: TunnelId,
        /// The number of prefixes that use the next hop.
        prefixes: usize,
    },
}
