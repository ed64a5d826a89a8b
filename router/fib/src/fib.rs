//! The forwarding table (FIB) and its lookups.
#![allow(
    clippy::inline_always,
    reason = "a call between stages copies what was parsed, at a third of a packet's time (./dev bench pipeline)"
)]
#![cfg_attr(
    not(test),
    deny(
        clippy::indexing_slicing,
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        clippy::arithmetic_side_effects
    )
)]

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ahash::HashMap;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use viaduct_encap::Vni;

use crate::lpm::Lpm;
use crate::{InterfaceId, Network, NetworkId, NextHop, PodInterface, TunnelId};

/// The forwarding table (FIB). Each overlay network has its own tables, so different networks can
/// use the same addresses.
///
/// Lookups neither allocate nor panic. They take constant time, except for [`Fib::network_by_vni`]
/// and for [`Fib::remote`], which takes one probe per prefix length in use.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Fib {
    pub(crate) epoch: u64,
    pub(crate) networks: Vec<Option<NetworkEntry>>,
    /// The VNI and ID of each network, sorted by VNI. A node has few networks, so a binary search
    /// of this list takes only one or two steps and stays within one cache line.
    pub(crate) vnis: Vec<(u32, NetworkId)>,
    pub(crate) interfaces: Vec<Option<InterfaceEntry>>,
    pub(crate) next_hops: Vec<Option<NextHopEntry>>,
}

/// A network with its local addresses and remote prefixes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NetworkEntry {
    pub(crate) network: Network,
    /// The number of local pod interfaces in the network.
    pub(crate) interfaces: usize,
    pub(crate) local_v4: HashMap<u32, InterfaceId>,
    pub(crate) local_v6: HashMap<u128, InterfaceId>,
    pub(crate) remote_v4: Lpm<u32>,
    pub(crate) remote_v6: Lpm<u128>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct InterfaceEntry {
    pub(crate) interface: PodInterface,
    /// The number of local pod addresses that are assigned to this pod interface.
    pub(crate) locals: usize,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NextHopEntry {
    pub(crate) next_hop: NextHop,
    /// The number of prefixes that route to the next hop.
    pub(crate) prefixes: usize,
}

/// The number of FIB entries of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FibCounts {
    /// The number of overlay networks.
    pub networks: usize,
    /// The number of local pod interfaces.
    pub interfaces: usize,
    /// The number of local pod addresses.
    pub locals: usize,
    /// The number of prefixes that are routed to other nodes.
    pub remotes: usize,
    /// The number of next hops.
    pub next_hops: usize,
}

impl Fib {
    /// Returns the table's epoch: a version number that starts at 0 and increases each time updates
    /// are published. Data derived from the table, such as a cached verdict, is valid only for the
    /// epoch that it was derived from.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Looks up a network by ID.
    #[inline]
    pub fn network(&self, id: NetworkId) -> Option<&Network> {
        Some(&self.network_entry(id)?.network)
    }

    /// Looks up the network that uses `vni` on this node.
    #[inline]
    pub fn network_by_vni(&self, vni: Vni) -> Option<NetworkId> {
        let at = self.vni_position(vni).ok()?;
        self.vnis.get(at).map(|&(_, id)| id)
    }

    /// Looks up a pod interface by ID. Returns `None` for [`InterfaceId::UNDERLAY`].
    #[inline]
    pub fn interface(&self, id: InterfaceId) -> Option<&PodInterface> {
        Some(&self.interface_entry(id)?.interface)
    }

    /// Returns the ID of the local pod interface that has `address` in `network`.
    #[inline(always)]
    pub fn local(&self, network: NetworkId, address: IpAddr) -> Option<InterfaceId> {
        let entry = self.network_entry(network)?;
        match address {
            IpAddr::V4(address) => entry.local_v4.get(&u32::from(address)),
            IpAddr::V6(address) => entry.local_v6.get(&u128::from(address)),
        }
        .copied()
    }

    /// Returns the next hop for a remote address, by longest-prefix match (RFC 1812 section
    /// 5.2.4.3).
    #[inline(always)]
    pub fn remote(&self, network: NetworkId, address: IpAddr) -> Option<TunnelId> {
        let entry = self.network_entry(network)?;
        match address {
            IpAddr::V4(address) => entry.remote_v4.lookup(address.into()),
            IpAddr::V6(address) => entry.remote_v6.lookup(address.into()),
        }
    }

    /// Looks up a next hop by ID.
    #[inline]
    pub fn next_hop(&self, id: TunnelId) -> Option<&NextHop> {
        Some(&self.next_hop_entry(id)?.next_hop)
    }

    /// Iterates over the networks in ID order.
    pub fn networks(&self) -> impl Iterator<Item = (NetworkId, &Network)> {
        self.network_entries()
            .map(|(id, entry)| (id, &entry.network))
    }

    /// Iterates over the local pod interfaces in ID order.
    pub fn interfaces(&self) -> impl Iterator<Item = (InterfaceId, &PodInterface)> {
        (0..)
            .map(InterfaceId)
            .zip(&self.interfaces)
            .filter_map(|(id, entry)| Some((id, &entry.as_ref()?.interface)))
    }

    /// Iterates over the next hops in ID order.
    pub fn next_hops(&self) -> impl Iterator<Item = (TunnelId, &NextHop)> {
        (0..)
            .map(TunnelId)
            .zip(&self.next_hops)
            .filter_map(|(id, entry)| Some((id, &entry.as_ref()?.next_hop)))
    }

    /// Iterates over the local pod addresses, grouped by network and otherwise unordered.
    pub fn locals(&self) -> impl Iterator<Item = (NetworkId, IpAddr, InterfaceId)> {
        self.network_entries().flat_map(|(id, entry)| {
            let v4 = entry
                .local_v4
                .iter()
                .map(move |(&address, &interface)| (id, Ipv4Addr::from(address).into(), interface));
            let v6 = entry
                .local_v6
                .iter()
                .map(move |(&address, &interface)| (id, Ipv6Addr::from(address).into(), interface));
            v4.chain(v6)
        })
    }

    /// Iterates over the remote prefixes, grouped by network and otherwise unordered.
    pub fn remotes(&self) -> impl Iterator<Item = (NetworkId, IpNet, TunnelId)> {
        self.network_entries().flat_map(|(id, entry)| {
            let v4 = entry
                .remote_v4
                .iter()
                .filter_map(move |(prefix, length, tunnel)| {
                    let prefix = Ipv4Net::new(prefix.into(), length).ok()?;
                    Some((id, prefix.into(), tunnel))
                });
            let v6 = entry
                .remote_v6
                .iter()
                .filter_map(move |(prefix, length, tunnel)| {
                    let prefix = Ipv6Net::new(prefix.into(), length).ok()?;
                    Some((id, prefix.into(), tunnel))
                });
            v4.chain(v6)
        })
    }

    /// Counts the entries of each kind.
    pub fn counts(&self) -> FibCounts {
        FibCounts {
            networks: self.networks().count(),
            interfaces: self.interfaces().count(),
            locals: self.network_entries().map(|(_, e)| e.locals()).sum(),
            remotes: self.network_entries().map(|(_, e)| e.remotes()).sum(),
            next_hops: self.next_hops().count(),
        }
    }

    #[inline]
    pub(crate) fn network_entry(&self, id: NetworkId) -> Option<&NetworkEntry> {
        self.networks.get(usize::from(id.0))?.as_ref()
    }

    #[inline]
    pub(crate) fn interface_entry(&self, id: InterfaceId) -> Option<&InterfaceEntry> {
        self.interfaces.get(usize::from(id.0))?.as_ref()
    }

    #[inline]
    pub(crate) fn next_hop_entry(&self, id: TunnelId) -> Option<&NextHopEntry> {
        self.next_hops.get(usize::try_from(id.0).ok()?)?.as_ref()
    }

    /// Binary-searches `vnis` for `vni`. Returns `Ok` with its index if it is found, or `Err` with
    /// the index at which to insert it.
    #[inline]
    pub(crate) fn vni_position(&self, vni: Vni) -> Result<usize, usize> {
        self.vnis.binary_search_by_key(&vni.get(), |&(vni, _)| vni)
    }

    fn network_entries(&self) -> impl Iterator<Item = (NetworkId, &NetworkEntry)> {
        (0..)
            .map(NetworkId)
            .zip(&self.networks)
            .filter_map(|(id, entry)| Some((id, entry.as_ref()?)))
    }
}

impl NetworkEntry {
    pub(crate) fn new(network: Network) -> Self {
        Self {
            network,
            interfaces: 0,
            local_v4: HashMap::default(),
            local_v6: HashMap::default(),
            remote_v4: Lpm::default(),
            remote_v6: Lpm::default(),
        }
    }

    /// Returns the number of local pod addresses in the network.
    fn locals(&self) -> usize {
        self.local_v4.len().saturating_add(self.local_v6.len())
    }

    /// Returns the number of remote prefixes in the network.
    pub(crate) fn remotes(&self) -> usize {
        self.remote_v4.len().saturating_add(self.remote_v6.len())
    }
}
