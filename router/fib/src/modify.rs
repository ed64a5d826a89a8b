//! Validates and applies FIB updates.
//!
//! An update is validated once, against a table with all earlier updates, and then applied to each
//! copy. Applying is deterministic, so the copies stay equal.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::fib::{NetworkEntry, NextHopEntry, PortEntry};
use crate::{
    Fib, FibUpdate, FibUpdateError, MAX_NETWORKS, MAX_PORTS, MAX_TUNNELS, Network, NetworkId,
    NextHop, Port, PortId, TunnelId,
};

impl Fib {
    /// Validates an update against this table, without applying it.
    pub(crate) fn check(&self, update: &FibUpdate) -> Result<(), FibUpdateError> {
        match *update {
            FibUpdate::PutNetwork { id, ref network } => self.check_put_network(id, network),
            FibUpdate::RemoveNetwork { id } => self.check_remove_network(id),
            FibUpdate::PutPort { id, ref port } => self.check_put_port(id, port),
            FibUpdate::RemovePort { id } => match self.require_port(id)?.locals {
                0 => Ok(()),
                locals => Err(FibUpdateError::PortInUse { port: id, locals }),
            },
            FibUpdate::PutLocal {
                network,
                address,
                port,
            } => self.check_put_local(network, address, port),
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
            FibUpdate::PutPort { id, port } => self.put_port(id, port),
            FibUpdate::RemovePort { id } => self.remove_port(id),
            FibUpdate::PutLocal {
                network,
                address,
                port,
            } => self.put_local(network, address, port),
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
            FibUpdate::PutPort { id, .. } | FibUpdate::RemovePort { id } => {
                let put = |&port: &Port| FibUpdate::PutPort { id, port };
                self.port(id).map_or(FibUpdate::RemovePort { id }, put)
            }
            FibUpdate::PutLocal {
                network, address, ..
            }
            | FibUpdate::RemoveLocal { network, address } => {
                let put = |port| FibUpdate::PutLocal {
                    network,
                    address,
                    port,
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
        // Every local address belongs to a port, so a network without ports has none.
        match (entry.ports, entry.remotes()) {
            (0, 0) => Ok(()),
            (ports, remotes) => Err(FibUpdateError::NetworkInUse {
                network: id,
                ports,
                remotes,
            }),
        }
    }

    fn check_put_port(&self, id: PortId, port: &Port) -> Result<(), FibUpdateError> {
        if id == PortId::UNDERLAY {
            return Err(FibUpdateError::UnderlayPort);
        }
        if id.0 >= MAX_PORTS {
            return Err(FibUpdateError::PortOutOfRange(id));
        }
        self.require_network(port.network)?;
        match self.port_entry(id) {
            Some(old) if old.locals > 0 && old.port.network != port.network => {
                Err(FibUpdateError::PortInUse {
                    port: id,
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
        port: PortId,
    ) -> Result<(), FibUpdateError> {
        self.require_network(network)?;
        let port_network = self.require_port(port)?.port.network;
        if port_network != network {
            return Err(FibUpdateError::OtherNetwork {
                network,
                address,
                port,
                port_network,
            });
        }
        match self.local(network, address) {
            Some(by) if by != port => Err(FibUpdateError::AddressTaken {
                network,
                address,
                wanted: port,
                by,
            }),
            _ => Ok(()),
        }
    }

    fn require_network(&self, id: NetworkId) -> Result<&NetworkEntry, FibUpdateError> {
        self.network_entry(id)
            .ok_or(FibUpdateError::UnknownNetwork(id))
    }

    fn require_port(&self, id: PortId) -> Result<&PortEntry, FibUpdateError> {
        self.port_entry(id).ok_or(FibUpdateError::UnknownPort(id))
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

    fn put_port(&mut self, id: PortId, port: Port) {
        self.release_network(id);
        if let Some(entry) = entry(&mut self.networks, port.network.0) {
            entry.ports += 1;
        }
        match grown_slot(&mut self.ports, id.0) {
            Some(Some(entry)) => entry.port = port,
            Some(slot) => *slot = Some(PortEntry { port, locals: 0 }),
            None => {}
        }
    }

    fn remove_port(&mut self, id: PortId) {
        self.release_network(id);
        if let Some(slot) = slot(&mut self.ports, id.0) {
            *slot = None;
        }
    }

    /// Decrements the count of pod interfaces in the network that the interface `id` belongs to.
    fn release_network(&mut self, id: PortId) {
        let Some(network) = self.port(id).map(|port| port.network) else {
            return;
        };
        if let Some(entry) = entry(&mut self.networks, network.0) {
            entry.ports = entry.ports.saturating_sub(1);
        }
    }

    fn put_local(&mut self, network: NetworkId, address: IpAddr, port: PortId) {
        let Some(networks) = entry(&mut self.networks, network.0) else {
            return;
        };
        let old = match address {
            IpAddr::V4(address) => networks.local_v4.insert(address.into(), port),
            IpAddr::V6(address) => networks.local_v6.insert(address.into(), port),
        };
        self.release_port(old);
        if let Some(entry) = entry(&mut self.ports, port.0) {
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
        self.release_port(old);
    }

    /// Decrements the count of addresses that are assigned to the pod interface `id`.
    fn release_port(&mut self, id: Option<PortId>) {
        if let Some(entry) = id.and_then(|id| entry(&mut self.ports, id.0)) {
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
