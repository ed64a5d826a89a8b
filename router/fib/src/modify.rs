//! Validates and applies FIB updates.
//!
//! An update is validated once, against a table with all earlier updates, and then applied to each
//! copy. Applying is deterministic, so the copies stay equal.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::fib::{InterfaceEntry, NetworkEntry, NextHopEntry};
use crate::{
    Fib, FibUpdate, FibUpdateError, InterfaceId, MAX_INTERFACES, MAX_NETWORKS, MAX_TUNNELS,
    Network, NetworkId, NextHop, PodInterface, TunnelId,
};

impl Fib {
    /// Validates an update against this table, without applying it.
    pub(crate) fn check(&self, update: &FibUpdate) -> Result<(), FibUpdateError> {
        match *update {
            FibUpdate::PutNetwork { id, ref network } => self.check_put_network(id, network),
            FibUpdate::RemoveNetwork { id } => self.check_remove_network(id),
            FibUpdate::PutInterface { id, ref interface } => {
                self.check_put_interface(id, interface)
            }
            FibUpdate::RemoveInterface { id } => match self.require_interface(id)?.locals {
                0 => Ok(()),
                locals => Err(FibUpdateError::InterfaceInUse {
                    interface: id,
                    locals,
                }),
            },
            FibUpdate::PutLocal {
                network,
                address,
                interface,
            } => self.check_put_local(network, address, interface),
            FibUpdate::RemoveLocal { network, address } => {
                self.require_network(network)?;
                match self.local(network, address) {
                    Some(_) => Ok(()),
                    None => Err(FibUpdateError::UnknownLocal { network, address }),
                }
            }
            FibUpdate::PutRemote {
                network,
                prefix,
                tunnel,
            } => {
                self.require_network(network)?;
                self.require_next_hop(tunnel)?;
                check_prefix(prefix)
            }
            FibUpdate::RemoveRemote { network, prefix } => {
                check_prefix(prefix)?;
                match self.require_network(network)?.remote_exact(prefix) {
                    Some(_) => Ok(()),
                    None => Err(FibUpdateError::UnknownRemote { network, prefix }),
                }
            }
            FibUpdate::PutNextHop { tunnel, .. } if tunnel.0 >= MAX_TUNNELS => {
                Err(FibUpdateError::TunnelOutOfRange(tunnel))
            }
            FibUpdate::PutNextHop { .. } => Ok(()),
            FibUpdate::RemoveNextHop { tunnel } => match self.require_next_hop(tunnel)?.prefixes {
                0 => Ok(()),
                prefixes => Err(FibUpdateError::NextHopInUse { tunnel, prefixes }),
            },
        }
    }

    /// Applies an update. The update must already have been validated against a table with the same
    /// contents as this one.
    pub(crate) fn apply(&mut self, update: &FibUpdate) {
        match *update {
            FibUpdate::PutNetwork { id, network } => self.put_network(id, network),
            FibUpdate::RemoveNetwork { id } => self.remove_network(id),
            FibUpdate::PutInterface { id, interface } => self.put_interface(id, interface),
            FibUpdate::RemoveInterface { id } => self.remove_interface(id),
            FibUpdate::PutLocal {
                network,
                address,
                interface,
            } => self.put_local(network, address, interface),
            FibUpdate::RemoveLocal { network, address } => self.remove_local(network, address),
            FibUpdate::PutRemote {
                network,
                prefix,
                tunnel,
            } => self.put_remote(network, prefix, tunnel),
            FibUpdate::RemoveRemote { network, prefix } => self.remove_remote(network, prefix),
            FibUpdate::PutNextHop {
                tunnel,
                ref next_hop,
            } => self.put_next_hop(tunnel, next_hop.clone()),
            FibUpdate::RemoveNextHop { tunnel } => {
                if let Some(slot) = slot(&mut self.next_hops, tunnel.0) {
                    *slot = None;
                }
            }
        }
    }

    /// Returns the update that undoes `update`. Must be called before `update` is applied.
    pub(crate) fn inverse(&self, update: &FibUpdate) -> FibUpdate {
        match *update {
            FibUpdate::PutNetwork { id, .. } | FibUpdate::RemoveNetwork { id } => {
                let put = |&network: &Network| FibUpdate::PutNetwork { id, network };
                let old = self.network(id);
                old.map_or(FibUpdate::RemoveNetwork { id }, put)
            }
            FibUpdate::PutInterface { id, .. } | FibUpdate::RemoveInterface { id } => {
                let put = |&interface: &PodInterface| FibUpdate::PutInterface { id, interface };
                self.interface(id)
                    .map_or(FibUpdate::RemoveInterface { id }, put)
            }
            FibUpdate::PutLocal {
                network, address, ..
            }
            | FibUpdate::RemoveLocal { network, address } => {
                let put = |interface| FibUpdate::PutLocal {
                    network,
                    address,
                    interface,
                };
                let old = self.local(network, address);
                old.map_or(FibUpdate::RemoveLocal { network, address }, put)
            }
            FibUpdate::PutRemote {
                network, prefix, ..
            }
            | FibUpdate::RemoveRemote { network, prefix } => {
                let put = |tunnel| FibUpdate::PutRemote {
                    network,
                    prefix,
                    tunnel,
                };
                let entry = self.network_entry(network);
                let old = entry.and_then(|entry| entry.remote_exact(prefix));
                old.map_or(FibUpdate::RemoveRemote { network, prefix }, put)
            }
            FibUpdate::PutNextHop { tunnel, .. } | FibUpdate::RemoveNextHop { tunnel } => {
                let put = |next_hop: &NextHop| FibUpdate::PutNextHop {
                    tunnel,
                    next_hop: next_hop.clone(),
                };
                let old = self.next_hop(tunnel);
                old.map_or(FibUpdate::RemoveNextHop { tunnel }, put)
            }
        }
    }

    fn check_put_network(&self, id: NetworkId, network: &Network) -> Result<(), FibUpdateError> {
        if id.0 >= MAX_NETWORKS {
            return Err(FibUpdateError::NetworkOutOfRange(id));
        }
        match self.network_by_vni(network.vni) {
            Some(by) if by != id => Err(FibUpdateError::VniTaken {
                vni: network.vni,
                wanted: id,
                by,
            }),
            _ => Ok(()),
        }
    }

    fn check_remove_network(&self, id: NetworkId) -> Result<(), FibUpdateError> {
        let entry = self.require_network(id)?;
        // Every local address belongs to an interface, so a network without any has none.
        match (entry.interfaces, entry.remotes()) {
            (0, 0) => Ok(()),
            (interfaces, remotes) => Err(FibUpdateError::NetworkInUse {
                network: id,
                interfaces,
                remotes,
            }),
        }
    }

    fn check_put_interface(
        &self,
        id: InterfaceId,
        interface: &PodInterface,
    ) -> Result<(), FibUpdateError> {
        if id == InterfaceId::UNDERLAY {
            return Err(FibUpdateError::UnderlayInterface);
        }
        if id.0 >= MAX_INTERFACES {
            return Err(FibUpdateError::PortOutOfRange(id));
        }
        self.require_network(interface.network)?;
        match self.interface_entry(id) {
            Some(old) if old.locals > 0 && old.interface.network != interface.network => {
                Err(FibUpdateError::InterfaceInUse {
                    interface: id,
                    locals: old.locals,
                })
            }
            _ => Ok(()),
        }
    }

    fn check_put_local(
        &self,
        network: NetworkId,
        address: IpAddr,
        interface: InterfaceId,
    ) -> Result<(), FibUpdateError> {
        self.require_network(network)?;
        let interface_network = self.require_interface(interface)?.interface.network;
        if interface_network != network {
            return Err(FibUpdateError::OtherNetwork {
                network,
                address,
                interface,
                interface_network,
            });
        }
        match self.local(network, address) {
            Some(by) if by != interface => Err(FibUpdateError::AddressTaken {
                network,
                address,
                wanted: interface,
                by,
            }),
            _ => Ok(()),
        }
    }

    fn require_network(&self, id: NetworkId) -> Result<&NetworkEntry, FibUpdateError> {
        self.network_entry(id)
            .ok_or(FibUpdateError::UnknownNetwork(id))
    }

    fn require_interface(&self, id: InterfaceId) -> Result<&InterfaceEntry, FibUpdateError> {
        self.interface_entry(id)
            .ok_or(FibUpdateError::UnknownInterface(id))
    }

    fn require_next_hop(&self, id: TunnelId) -> Result<&NextHopEntry, FibUpdateError> {
        self.next_hop_entry(id)
            .ok_or(FibUpdateError::UnknownTunnel(id))
    }

    fn put_network(&mut self, id: NetworkId, network: Network) {
        self.remove_vni(id);
        match self.vni_position(network.vni) {
            Ok(_) => return,
            Err(at) => self.vnis.insert(at, (network.vni.get(), id)),
        }
        match grown_slot(&mut self.networks, id.0) {
            Some(Some(entry)) => entry.network = network,
            Some(slot) => *slot = Some(NetworkEntry::new(network)),
            None => {}
        }
    }

    fn remove_network(&mut self, id: NetworkId) {
        self.remove_vni(id);
        if let Some(slot) = slot(&mut self.networks, id.0) {
            *slot = None;
        }
    }

    fn remove_vni(&mut self, id: NetworkId) {
        let Some(entry) = self.network_entry(id) else {
            return;
        };
        if let Ok(at) = self.vni_position(entry.network.vni) {
            self.vnis.remove(at);
        }
    }

    fn put_interface(&mut self, id: InterfaceId, interface: PodInterface) {
        self.release_network(id);
        if let Some(entry) = entry(&mut self.networks, interface.network.0) {
            entry.interfaces += 1;
        }
        match grown_slot(&mut self.interfaces, id.0) {
            Some(Some(entry)) => entry.interface = interface,
            Some(slot) => {
                *slot = Some(InterfaceEntry {
                    interface,
                    locals: 0,
                });
            }
            None => {}
        }
    }

    fn remove_interface(&mut self, id: InterfaceId) {
        self.release_network(id);
        if let Some(slot) = slot(&mut self.interfaces, id.0) {
            *slot = None;
        }
    }

    /// Decrements the count of pod interfaces in the network that the interface `id` belongs to.
    fn release_network(&mut self, id: InterfaceId) {
        let Some(network) = self.interface(id).map(|interface| interface.network) else {
            return;
        };
        if let Some(entry) = entry(&mut self.networks, network.0) {
            entry.interfaces = entry.interfaces.saturating_sub(1);
        }
    }

    fn put_local(&mut self, network: NetworkId, address: IpAddr, interface: InterfaceId) {
        let Some(networks) = entry(&mut self.networks, network.0) else {
            return;
        };
        let old = match address {
            IpAddr::V4(address) => networks.local_v4.insert(address.into(), interface),
            IpAddr::V6(address) => networks.local_v6.insert(address.into(), interface),
        };
        self.release_interface(old);
        if let Some(entry) = entry(&mut self.interfaces, interface.0) {
            entry.locals += 1;
        }
    }

    fn remove_local(&mut self, network: NetworkId, address: IpAddr) {
        let Some(networks) = entry(&mut self.networks, network.0) else {
            return;
        };
        let old = match address {
            IpAddr::V4(address) => networks.local_v4.remove(&address.into()),
            IpAddr::V6(address) => networks.local_v6.remove(&address.into()),
        };
        self.release_interface(old);
    }

    /// Decrements the count of addresses that are assigned to the pod interface `id`.
    fn release_interface(&mut self, id: Option<InterfaceId>) {
        if let Some(entry) = id.and_then(|id| entry(&mut self.interfaces, id.0)) {
            entry.locals = entry.locals.saturating_sub(1);
        }
    }

    fn put_remote(&mut self, network: NetworkId, prefix: IpNet, tunnel: TunnelId) {
        let Some(networks) = entry(&mut self.networks, network.0) else {
            return;
        };
        let length = prefix.prefix_len();
        let old = match prefix.addr() {
            IpAddr::V4(address) => networks.remote_v4.insert(address.into(), length, tunnel),
            IpAddr::V6(address) => networks.remote_v6.insert(address.into(), length, tunnel),
        };
        self.release_next_hop(old);
        if let Some(entry) = entry(&mut self.next_hops, tunnel.0) {
            entry.prefixes += 1;
        }
    }

    fn remove_remote(&mut self, network: NetworkId, prefix: IpNet) {
        let Some(networks) = entry(&mut self.networks, network.0) else {
            return;
        };
        let length = prefix.prefix_len();
        let old = match prefix.addr() {
            IpAddr::V4(address) => networks.remote_v4.remove(address.into(), length),
            IpAddr::V6(address) => networks.remote_v6.remove(address.into(), length),
        };
        self.release_next_hop(old);
    }

    /// Decrements the count of prefixes that route to the next hop `id`.
    fn release_next_hop(&mut self, id: Option<TunnelId>) {
        if let Some(entry) = id.and_then(|id| entry(&mut self.next_hops, id.0)) {
            entry.prefixes = entry.prefixes.saturating_sub(1);
        }
    }

    fn put_next_hop(&mut self, tunnel: TunnelId, next_hop: NextHop) {
        match grown_slot(&mut self.next_hops, tunnel.0) {
            Some(Some(entry)) => entry.next_hop = next_hop,
            Some(slot) => {
                *slot = Some(NextHopEntry {
                    next_hop,
                    prefixes: 0,
                });
            }
            None => {}
        }
    }
}

impl NetworkEntry {
    fn remote_exact(&self, prefix: IpNet) -> Option<TunnelId> {
        let length = prefix.prefix_len();
        match prefix.addr() {
            IpAddr::V4(address) => self.remote_v4.get(address.into(), length),
            IpAddr::V6(address) => self.remote_v6.get(address.into(), length),
        }
    }
}

fn check_prefix(prefix: IpNet) -> Result<(), FibUpdateError> {
    let canonical = prefix.trunc();
    if prefix == canonical {
        Ok(())
    } else {
        Err(FibUpdateError::HostBits { prefix, canonical })
    }
}

/// Returns the slot at index `id`, or `None` if it is out of bounds.
fn slot<T>(table: &mut [Option<T>], id: impl TryInto<usize>) -> Option<&mut Option<T>> {
    table.get_mut(id.try_into().ok()?)
}

/// Returns the entry at index `id`, if there is one.
fn entry<T>(table: &mut [Option<T>], id: impl TryInto<usize>) -> Option<&mut T> {
    slot(table, id)?.as_mut()
}

/// Returns the slot at index `id`, growing the table if necessary.
fn grown_slot<T>(table: &mut Vec<Option<T>>, id: impl TryInto<usize>) -> Option<&mut Option<T>> {
    let id = id.try_into().ok()?;
    if table.len() <= id {
        table.resize_with(id.checked_add(1)?, || None);
    }
    table.get_mut(id)
}
