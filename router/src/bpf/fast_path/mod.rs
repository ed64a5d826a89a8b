//! The fast path's copy of the FIB, in BPF maps.
//!
//! Each FIB table has a matching map, so updates are equally incremental. A missing entry costs
//! only speed, because the programs pass such packets to a worker. An entry is therefore removed
//! from the maps before it leaves the FIB, and added after it enters the FIB.

mod keys;
mod remotes;

use std::collections::{BTreeMap, BTreeSet};

use aya::Ebpf;
use aya::maps::{Array, MapData, PerCpuArray};
use viaduct_encap::MacAddr;
use viaduct_fib::{FibUpdate, InterfaceId, NetworkId, NextHop, PodInterface, TunnelId};

pub(crate) use self::keys::TunnelPath;
use self::keys::{
    BpfNetworkEntry, BpfNextHop, BpfTrafficCounter, EcmpPathKey, FastPathGeneration,
    LocalAddressKey, ecmp_paths,
};
use self::remotes::RemotePrefixMaps;
use super::maps::{MirroredArray, MirroredHash, RepairMap};
use super::{failed, format_error_chain};
use crate::error::RouterError;
use crate::sys::now;

/// The number of counters per interface (`enum interface_counter` in
/// `router/bpf/monitor/counters.h`).
const COUNTERS_PER_INTERFACE: usize = 4;

/// The fast path's packet and byte counters for one interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FastPathCounters {
    /// Packets received from the interface.
    pub rx_packets: u64,
    /// IP bytes received from the interface.
    pub rx_bytes: u64,
    /// Packets sent to the interface.
    pub tx_packets: u64,
    /// IP bytes sent to the interface.
    pub tx_bytes: u64,
    /// The number of packets from this interface that were dropped instead of being queued for a
    /// worker thread. Each interface has a quota of packets on the veth pair that leads to the
    /// worker (the upcall veth), and these packets exceeded that quota.
    pub refused: u64,
}

impl FastPathCounters {
    /// Returns the increase since the earlier reading `base`.
    pub(crate) const fn since(self, base: Self) -> Self {
        Self {
            rx_packets: self.rx_packets.saturating_sub(base.rx_packets),
            rx_bytes: self.rx_bytes.saturating_sub(base.rx_bytes),
            tx_packets: self.tx_packets.saturating_sub(base.tx_packets),
            tx_bytes: self.tx_bytes.saturating_sub(base.tx_bytes),
            refused: self.refused.saturating_sub(base.refused),
        }
    }

    pub(crate) const fn plus(self, other: Self) -> Self {
        Self {
            rx_packets: self.rx_packets + other.rx_packets,
            rx_bytes: self.rx_bytes + other.rx_bytes,
            tx_packets: self.tx_packets + other.tx_packets,
            tx_bytes: self.tx_bytes + other.tx_bytes,
            refused: self.refused + other.refused,
        }
    }
}

/// The BPF maps that hold the fast path's copy of the FIB and the fast path's traffic counters.
pub struct FastPathFib {
    maps: FastPathMaps,
    counters: PerCpuArray<MapData, [BpfTrafficCounter; COUNTERS_PER_INTERFACE]>,
    /// The current generation, a version number for the fast-path maps. The eBPF programs' per-CPU
    /// lookup caches are valid only until the generation changes.
    generation: Array<MapData, FastPathGeneration>,
    generation_number: u64,
    /// Whether the last attempt to write the generation (the version number of the fast-path maps)
    /// to its BPF map failed.
    generation_write_failed: bool,
    vnis: BTreeMap<NetworkId, u32>,
    links: BTreeMap<InterfaceId, u32>,
    /// The interfaces whose frames must cross the veth pair instead of using `bpf_redirect_peer`.
    by_veth: BTreeSet<InterfaceId>,
    /// The ifindex and the MAC of the underlay.
    underlay: Option<(u32, MacAddr)>,
    /// The interfaces that have AF_XDP sockets.
    with_sockets: BTreeSet<InterfaceId>,
    with_memif: BTreeSet<InterfaceId>,
    interfaces: BTreeMap<InterfaceId, PodInterface>,
    hops: BTreeMap<TunnelId, BpfNextHop>,
}

struct FastPathMaps {
    links: MirroredHash<u32, u32>,
    interfaces: MirroredArray<keys::PodInterface>,
    vnis: MirroredHash<u32, BpfNetworkEntry>,
    locals: MirroredHash<LocalAddressKey, u32>,
    remotes: RemotePrefixMaps,
    next_hops: MirroredArray<BpfNextHop>,
    first_paths: MirroredArray<TunnelPath>,
    ecmp_paths: MirroredHash<EcmpPathKey, TunnelPath>,
}

impl FastPathMaps {
    fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        Ok(Self {
            links: MirroredHash::from_ebpf(ebpf, "links")?,
            interfaces: MirroredArray::from_ebpf(ebpf, "pod_interfaces")?,
            vnis: MirroredHash::from_ebpf(ebpf, "vnis")?,
            locals: MirroredHash::from_ebpf(ebpf, "locals")?,
            remotes: RemotePrefixMaps::from_ebpf(ebpf)?,
            next_hops: MirroredArray::from_ebpf(ebpf, "next_hops")?.with_gauge(),
            first_paths: MirroredArray::from_ebpf(ebpf, "first_paths")?,
            ecmp_paths: MirroredHash::from_ebpf(ebpf, "ecmp_paths")?,
        })
    }

    fn all(&self) -> impl Iterator<Item = &dyn RepairMap> {
        let others: [&dyn RepairMap; 7] = [
            &self.links,
            &self.interfaces,
            &self.vnis,
            &self.locals,
            &self.next_hops,
            &self.first_paths,
            &self.ecmp_paths,
        ];
        others.into_iter().chain(self.remotes.maps())
    }

    fn all_mut(&mut self) -> impl Iterator<Item = &mut dyn RepairMap> {
        let others: [&mut dyn RepairMap; 7] = [
            &mut self.links,
            &mut self.interfaces,
            &mut self.vnis,
            &mut self.locals,
            &mut self.next_hops,
            &mut self.first_paths,
            &mut self.ecmp_paths,
        ];
        others.into_iter().chain(self.remotes.maps_mut())
    }
}

impl FastPathFib {
    /// Takes ownership of the fast-path BPF maps in `ebpf`. The maps are still empty at this point.
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        let doing = "cannot use the fast path's BPF maps";
        let counters = ebpf.take_map("iface_counters");
        let counters = counters.ok_or_else(|| RouterError::new(doing, "it is missing"))?;
        let counters =
            PerCpuArray::try_from(counters).map_err(|e| failed(doing)(format_error_chain(&e)))?;
        let generation = ebpf.take_map("generation");
        let generation = generation.ok_or_else(|| RouterError::new(doing, "it is missing"))?;
        let generation =
            Array::try_from(generation).map_err(|e| failed(doing)(format_error_chain(&e)))?;
        let mut fast_path = Self {
            maps: FastPathMaps::from_ebpf(ebpf)?,
            generation,
            generation_number: 0,
            generation_write_failed: false,
            counters,
            vnis: BTreeMap::new(),
            links: BTreeMap::new(),
            by_veth: BTreeSet::new(),
            underlay: None,
            with_sockets: BTreeSet::new(),
            with_memif: BTreeSet::new(),
            interfaces: BTreeMap::new(),
            hops: BTreeMap::new(),
        };
        fast_path.begin_generation()?;
        Ok(fast_path)
    }

    /// Advances the generation (version number) of the fast-path maps, which invalidates the eBPF
    /// programs' per-CPU lookup caches. Call this after changing map entries.
    ///
    /// # Errors
    /// Fails if the BPF map cannot be updated.
    pub(super) fn begin_generation(&mut self) -> Result<(), RouterError> {
        self.generation_number += 1;
        let generation = FastPathGeneration {
            number: self.generation_number,
            since: now().0,
        };
        let set = self.generation.set(0, generation, 0);
        self.generation_write_failed = set.is_err();
        set.map_err(|e| {
            failed("cannot invalidate the fast path's cached lookups")(format_error_chain(&e))
        })
    }

    /// Records the ifindex of the interface with ID `id`. The ifindex can be set before or
    /// after the interface is added to the fast path.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written. [`repair`](Self::repair) retries it.
    pub fn set_link(&mut self, id: InterfaceId, ifindex: u32) -> Result<(), RouterError> {
        self.links.insert(id, ifindex);
        let interface = self.interfaces.get(&id).copied();
        let put = interface.map_or(Ok(()), |interface| self.put_interface(id, &interface));
        let doing = "cannot add a pod interface to the fast path";
        put.and(self.maps.links.set(ifindex, id.0.into(), doing))
    }

    /// Sets whether XDP sends a pod's known flows to the workers.
    pub(crate) fn set_has_sockets(
        &mut self,
        id: InterfaceId,
        has_sockets: bool,
    ) -> Result<(), RouterError> {
        if has_sockets {
            self.with_sockets.insert(id);
        } else {
            self.with_sockets.remove(&id);
        }
        if let (InterfaceId::UNDERLAY, Some((ifindex, mac))) = (id, self.underlay) {
            return self.set_underlay(ifindex, mac);
        }
        let interface = self.interfaces.get(&id).copied();
        interface.map_or(Ok(()), |interface| self.put_interface(id, &interface))
    }

    /// Sets the pods that have a memif endpoint. [`repair`](Self::repair) retries a failed write.
    pub(crate) fn set_memif_pods(&mut self, pods: BTreeSet<InterfaceId>) {
        let changed = &self.with_memif ^ &pods;
        self.with_memif = pods;
        for id in changed {
            if let Some(interface) = self.interfaces.get(&id).copied() {
                let _ = self.put_interface(id, &interface);
            }
        }
    }

    /// Returns whether frames for the pod interface `id` are sent through its veth pair instead of
    /// being delivered with `bpf_redirect_peer`.
    pub(crate) fn is_by_veth(&self, id: InterfaceId) -> bool {
        self.by_veth.contains(&id) || self.interfaces.get(&id).is_some_and(|it| it.limits.to_pod)
    }

    /// Selects how frames reach a pod: across its veth pair, where the pod's own XDP program sees
    /// them, or directly with `bpf_redirect_peer`.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written. [`repair`](Self::repair) retries it.
    pub fn set_by_veth(&mut self, id: InterfaceId, by_veth: bool) -> Result<(), RouterError> {
        let changed = if by_veth {
            self.by_veth.insert(id)
        } else {
            self.by_veth.remove(&id)
        };
        let interface = self.interfaces.get(&id).copied().filter(|_| changed);
        interface.map_or(Ok(()), |interface| self.put_interface(id, &interface))
    }

    /// Sets the underlay's ifindex and MAC.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written. [`repair`](Self::repair) retries it.
    pub fn set_underlay(&mut self, ifindex: u32, mac: MacAddr) -> Result<(), RouterError> {
        let interface = keys::PodInterface {
            ifindex,
            gateway_mac: mac.0,
            uses_workers: self.with_sockets.contains(&InterfaceId::UNDERLAY).into(),
            ..keys::PodInterface::default()
        };
        self.underlay = Some((ifindex, mac));
        let doing = "cannot add the underlay interface to the fast path";
        self.maps.interfaces.set(0, interface, doing)
    }

    /// Clears the ifindex of a pod interface or of the underlay. The fast path then stops
    /// forwarding packets from and to that interface.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written. [`repair`](Self::repair) retries it.
    pub fn unset_link(&mut self, id: InterfaceId) -> Result<(), RouterError> {
        let doing = "cannot remove an interface from the fast path";
        self.with_sockets.remove(&id);
        if id == InterfaceId::UNDERLAY {
            self.underlay = None;
            return self.maps.interfaces.unset(&0, doing);
        }
        self.by_veth.remove(&id);
        let ifindex = self.links.remove(&id);
        let unlinked = ifindex.map_or(Ok(()), |ifindex| self.maps.links.unset(&ifindex, doing));
        let interface = self.interfaces.get(&id).copied();
        unlinked.and(interface.map_or(Ok(()), |interface| self.put_interface(id, &interface)))
    }

    /// Removes the fast-path entries that a FIB update affects. Call this before applying the
    /// update to the FIB. Until [`apply`](Self::apply) is called, the userspace workers forward the
    /// packets that matched the removed entries.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written. [`repair`](Self::repair) retries it.
    pub fn withdraw(&mut self, update: &FibUpdate) -> Result<(), RouterError> {
        let done = self.remove(update);
        done.and(self.begin_generation())
    }

    fn remove(&mut self, update: &FibUpdate) -> Result<(), RouterError> {
        let doing = "cannot remove a fast-path entry";
        let maps = &mut self.maps;
        match update {
            FibUpdate::PutNetwork { id, .. } | FibUpdate::RemoveNetwork { id } => {
                match self.vnis.get(id) {
                    Some(vni) => maps.vnis.unset(vni, doing),
                    None => Ok(()),
                }
            }
            // Disable the entry but keep its ifindex, which packets from the workers still need.
            FibUpdate::PutInterface { id, .. } | FibUpdate::RemoveInterface { id } => {
                match self.interfaces.get(id) {
                    Some(&interface) => self.write_interface(*id, &interface, false),
                    None => Ok(()),
                }
            }
            FibUpdate::PutLocal {
                network, address, ..
            }
            | FibUpdate::RemoveLocal { network, address } => maps
                .locals
                .unset(&LocalAddressKey::new(*network, *address), doing),
            FibUpdate::PutRemote {
                network, prefix, ..
            }
            | FibUpdate::RemoveRemote { network, prefix } => maps.remotes.unset(*network, *prefix),
            FibUpdate::PutNextHop { tunnel, .. } | FibUpdate::RemoveNextHop { tunnel } => {
                let old_count = self.hops.remove(tunnel).map_or(0, |hop| hop.path_count());
                let done = maps.next_hops.unset(&tunnel.0, doing);
                done.and(self.remove_paths(*tunnel, 0, old_count))
            }
        }
    }

    /// Writes a FIB update to the fast-path BPF maps. Call this after the update has been applied
    /// to the FIB.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written. [`repair`](Self::repair) retries it.
    pub fn apply(&mut self, update: &FibUpdate) -> Result<(), RouterError> {
        let done = self.put(update);
        done.and(self.begin_generation())
    }

    fn put(&mut self, update: &FibUpdate) -> Result<(), RouterError> {
        let doing = "cannot update a fast-path entry";
        let maps = &mut self.maps;
        match update {
            FibUpdate::PutNetwork { id, network } => self.put_network(*id, network),
            FibUpdate::PutInterface { id, interface } => self.put_interface(*id, interface),
            FibUpdate::RemoveInterface { id } => {
                self.interfaces.remove(id);
                maps.interfaces.unset(&id.0.into(), doing)
            }
            FibUpdate::PutLocal {
                network,
                address,
                interface,
            } => {
                let key = LocalAddressKey::new(*network, *address);
                maps.locals.set(key, interface.0.into(), doing)
            }
            FibUpdate::PutRemote {
                network,
                prefix,
                tunnel,
            } => maps.remotes.set(*network, *prefix, *tunnel),
            FibUpdate::PutNextHop { tunnel, next_hop } => self.put_next_hop(*tunnel, next_hop),
            // These entries were already withdrawn before the FIB removed them.
            FibUpdate::RemoveNetwork { .. }
            | FibUpdate::RemoveLocal { .. }
            | FibUpdate::RemoveRemote { .. }
            | FibUpdate::RemoveNextHop { .. } => self.remove(update),
        }
    }

    fn put_network(
        &mut self,
        id: NetworkId,
        network: &viaduct_fib::Network,
    ) -> Result<(), RouterError> {
        let doing = "cannot add a network to the fast path";
        let vni = network.vni.get();
        if let Some(before) = self.vnis.insert(id, vni).filter(|before| *before != vni) {
            self.maps.vnis.unset(&before, doing)?;
        }
        let value = BpfNetworkEntry {
            id: id.0,
            udp_port: network.udp_port.to_be_bytes(),
            vtep_mac: network.vtep_macs.v4.0,
            vtep_mac6: network.vtep_macs.v6.0,
        };
        self.maps.vnis.set(vni, value, doing)
    }

    fn put_interface(
        &mut self,
        id: InterfaceId,
        interface: &PodInterface,
    ) -> Result<(), RouterError> {
        self.interfaces.insert(id, *interface);
        self.write_interface(id, interface, true)
    }

    fn write_interface(
        &mut self,
        id: InterfaceId,
        interface: &PodInterface,
        enabled: bool,
    ) -> Result<(), RouterError> {
        let linked = self.links.contains_key(&id);
        let is_limited = interface.limits.from_pod || interface.limits.to_pod;
        let value = keys::PodInterface {
            // An interface without an ifindex can neither send nor receive.
            ifindex: self.links.get(&id).copied().unwrap_or(0),
            vni: self.vnis.get(&interface.network).copied().unwrap_or(0),
            network: interface.network.0,
            mtu: interface.mtu,
            mac: interface.mac.0,
            gateway_mac: interface.gateway_mac.0,
            // The kernel or the workers forward a limited direction.
            from: u8::from(enabled && linked && !interface.limits.from_pod),
            to: u8::from(enabled && linked && !interface.limits.to_pod),
            by_veth: u8::from(self.by_veth.contains(&id)),
            policed: u8::from(interface.policy_enforced),
            uses_workers: u8::from(enabled && !is_limited && self.with_sockets.contains(&id)),
            has_memif: u8::from(enabled && linked && !is_limited && self.with_memif.contains(&id)),
            has_ingress_limit: u16::from(interface.limits.to_pod),
        };
        let doing = "cannot update a pod interface in the fast path";
        self.maps.interfaces.set(id.0.into(), value, doing)
    }

    /// Writes a next hop and its ECMP paths to the BPF maps. New paths are written first, then the
    /// next hop's path count is updated, and finally any surplus paths are removed.
    fn put_next_hop(&mut self, id: TunnelId, next_hop: &NextHop) -> Result<(), RouterError> {
        let doing = "cannot add a next hop to the fast path";
        let hop = BpfNextHop::new(next_hop);
        let old_count = self.hops.insert(id, hop).map_or(0, |hop| hop.path_count());
        let mut result = Ok(());
        for (number, tunnel) in (0..).zip(ecmp_paths(next_hop)) {
            let path = TunnelPath::from_tunnel(tunnel);
            result = result.and(match number {
                0 => self.maps.first_paths.set(id.0, path, doing),
                _ => self
                    .maps
                    .ecmp_paths
                    .set(EcmpPathKey::new(id, number), path, doing),
            });
        }
        result = result.and(self.maps.next_hops.set(id.0, hop, doing));
        result.and(self.remove_paths(id, hop.path_count(), old_count))
    }

    fn remove_paths(&mut self, id: TunnelId, from: u32, to: u32) -> Result<(), RouterError> {
        let doing = "cannot remove a next hop's path from the fast path";
        (from..to)
            .map(|number| match number {
                0 => self.maps.first_paths.unset(&id.0, doing),
                _ => self
                    .maps
                    .ecmp_paths
                    .unset(&EcmpPathKey::new(id, number), doing),
            })
            .fold(Ok(()), Result::and)
    }

    /// Retries failed BPF map writes, and reverts changes that other processes made to the maps.
    /// Returns the number of entries reverted.
    pub fn repair(&mut self) -> usize {
        // A retried write may succeed, which also requires a new generation.
        let had_failures = self.generation_write_failed || !self.problems().is_empty();
        let repaired = self.maps.all_mut().map(RepairMap::repair).sum();
        if (had_failures || repaired > 0) && self.begin_generation().is_err() {
            return repaired + 1;
        }
        repaired
    }

    /// Returns a message for each fast-path map that is out of sync.
    pub fn problems(&self) -> Vec<String> {
        self.maps.all().filter_map(RepairMap::problem).collect()
    }

    /// Returns the fast path's packet and byte counters for the interface `interface`.
    ///
    /// # Errors
    /// Fails if the BPF map cannot be read.
    pub fn interface_counters(
        &self,
        interface: InterfaceId,
    ) -> Result<FastPathCounters, RouterError> {
        let [rx, tx, upcall_full, _] = self.read_counters(interface)?;
        Ok(FastPathCounters {
            rx_packets: rx.packets,
            rx_bytes: rx.bytes,
            tx_packets: tx.packets,
            tx_bytes: tx.bytes,
            refused: upcall_full.packets,
        })
    }

    /// Returns the number of packets and bytes that arrived on the kernel's VXLAN devices and that
    /// the tc program left for the kernel to forward. Traffic on devices without a tc program is
    /// not counted.
    ///
    /// # Errors
    /// Fails if the BPF map cannot be read.
    pub(crate) fn passed_to_kernel(&self) -> Result<(u64, u64), RouterError> {
        let [.., passed] = self.read_counters(InterfaceId::UNDERLAY)?;
        Ok((passed.packets, passed.bytes))
    }

    /// Returns the IP packets and bytes that the kernel has taken from pods, or from hosts to pods.
    pub(crate) fn passed_from_pods(&self) -> Result<(u64, u64), RouterError> {
        const ALL_PODS: InterfaceId = InterfaceId(1);
        let [.., passed] = self.read_counters(ALL_PODS)?;
        Ok((passed.packets, passed.bytes))
    }

    /// Returns an interface's counters in the order of `enum interface_counter`, summed over all
    /// CPUs.
    fn read_counters(
        &self,
        interface: InterfaceId,
    ) -> Result<[BpfTrafficCounter; COUNTERS_PER_INTERFACE], RouterError> {
        let doing = "cannot read the fast path's counters";
        let per_cpu = self.counters.get(&u32::from(interface.0), 0);
        let per_cpu = per_cpu.map_err(|e| failed(doing)(format_error_chain(&e)))?;
        Ok(std::array::from_fn(|counter| BpfTrafficCounter {
            packets: per_cpu.iter().map(|it| it[counter].packets).sum(),
            bytes: per_cpu.iter().map(|it| it[counter].bytes).sum(),
        }))
    }

    /// Returns the IDs of all interfaces, including the underlay interface.
    pub(super) fn interfaces(&self) -> impl Iterator<Item = InterfaceId> {
        std::iter::once(InterfaceId::UNDERLAY).chain(self.interfaces.keys().copied())
    }
}
