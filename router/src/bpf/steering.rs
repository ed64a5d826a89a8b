//! Writes the maps of the steering filter, of anti-spoofing and of the upcall veths.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::RawFd;

use ipnet::IpNet;
use viaduct_encap::{MacAddr, Vni};

use super::BpfDatapath;
use super::keys::{
    DeviceEntry, PodKey, PrefixKey, SourceKey, UpcallEntry, VtepKey, prefix_key, to_mapped_octets,
    vtep_key,
};
use crate::error::RouterError;

impl BpfDatapath {
    /// Sets the ifindexes of the pods that a network policy isolates. On these interfaces, the eBPF
    /// programs keep the pods isolated even while the nftables table with the policy rules is
    /// missing. This safeguard is called the policy interlock.
    pub(crate) fn set_interlocked(
        &mut self,
        interfaces: &BTreeSet<u32>,
    ) -> Result<(), RouterError> {
        let wanted = interfaces.iter().map(|&it| (it, 1)).collect();
        let doing = "cannot update the fast path's list of isolated pods";
        self.maps.interlocked.replace(wanted, doing)
    }

    pub(crate) fn set_socket(&mut self, slot: u32, fd: RawFd) -> Result<(), RouterError> {
        let doing = format_args!("cannot put a socket into slot {slot} of the socket map");
        self.maps.sockets.set(slot, fd, doing)
    }

    /// Removes a socket from the XSK map. Call this before closing the socket, because its
    /// descriptor number may be reused.
    pub(crate) fn remove_socket(&mut self, slot: u32) {
        let _ = self.maps.sockets.unset(&slot, "");
    }

    /// Registers the upcall veth, which is the veth pair that passes packets between the tc
    /// programs and a worker. `worker_ifindex` identifies the worker's end of the pair, and is
    /// valid in that end's network namespace.
    pub(crate) fn set_upcall(
        &mut self,
        worker: u32,
        upcall: UpcallEntry,
        worker_ifindex: u32,
    ) -> Result<(), RouterError> {
        let doing = format_args!("cannot register the upcall veth of worker {worker}");
        self.maps
            .upcall_slots
            .set(worker_ifindex, upcall.slot, doing)?;
        self.maps.upcall_veths.set(worker, upcall, doing)
    }

    /// Records the ifindex of a kernel VXLAN device under its key in `overlays`
    /// (`router/bpf/forward/redirect.h`). An `ifindex` of 0 clears the entry.
    pub(crate) fn set_overlay(&mut self, key: u32, ifindex: u32) -> Result<(), RouterError> {
        let doing = "cannot register the kernel's VXLAN device";
        match ifindex {
            0 => self.maps.overlays.unset(&key, doing),
            _ => self.maps.overlays.set(key, ifindex, doing),
        }
    }

    /// Sets the overlay address and the VTEP of the node behind each egress gateway's tag.
    pub(crate) fn set_gateway_tags(
        &mut self,
        tags: &[(MacAddr, [IpAddr; 2])],
    ) -> Result<(), RouterError> {
        let entry = |&(MacAddr([a, b, c, d, e, f]), node): &(_, [IpAddr; 2])| {
            ([a, b, c, d, e, f, 0, 0], node.map(to_mapped_octets))
        };
        let doing = "cannot register the egress gateways with the eBPF programs";
        (self.maps.gateway_tags).replace(tags.iter().map(entry).collect(), doing)
    }

    /// Registers a device's settings. Call this before attaching a program to the device.
    pub(crate) fn set_device(
        &mut self,
        name: &str,
        ifindex: u32,
        device: DeviceEntry,
    ) -> Result<(), RouterError> {
        let doing = format_args!("cannot register {name} with the eBPF programs");
        self.maps.devices.set(ifindex, device, doing)
    }

    /// Removes a device's settings from the BPF maps. If the removal fails, `repair` retries it.
    pub(crate) fn remove_device(&mut self, ifindex: u32) {
        let _ = self.maps.devices.unset(&ifindex, "");
    }

    /// Allows a pod to send from these source addresses.
    pub(crate) fn set_sources(
        &mut self,
        ifindex: u32,
        addresses: &[IpAddr],
        granted: &[IpNet],
    ) -> Result<(), RouterError> {
        for prefix in granted {
            let doing = format_args!("cannot register the source grant {prefix}");
            self.maps
                .granted_sources
                .set(grant_key(ifindex, prefix), 1, doing)?;
        }
        for &address in addresses {
            let key = SourceKey {
                ifindex,
                address: to_mapped_octets(address),
            };
            let doing = format_args!("cannot register pod address {address}");
            self.maps.sources.set(key, 1, doing)?;
        }
        Ok(())
    }

    /// Stops allowing a pod to send from these source addresses. If removing an address from the
    /// BPF map fails, `repair` retries the removal.
    pub(crate) fn remove_sources(&mut self, ifindex: u32, addresses: &[IpAddr], granted: &[IpNet]) {
        for prefix in granted {
            let _ = self
                .maps
                .granted_sources
                .unset(&grant_key(ifindex, prefix), "");
        }
        for &address in addresses {
            let address = to_mapped_octets(address);
            let _ = self.maps.sources.unset(&SourceKey { ifindex, address }, "");
        }
    }

    /// Registers a network by its VNI. `kernel_fallback` indicates whether the kernel can also
    /// forward that network's packets. Packets with an unregistered VNI go to the kernel.
    ///
    /// # Errors
    /// Fails if the map is full.
    pub fn add_network(&mut self, vni: Vni, kernel_fallback: bool) -> Result<(), RouterError> {
        let doing = format!("cannot register network {}", vni.get());
        self.maps
            .networks
            .set(vni.get(), u32::from(kernel_fallback), doing)
    }

    /// Sets the VTEP that owns a prefix (address and length), or clears the owner if `vtep` is
    /// `None`. If any other node sends a VXLAN packet whose inner source address is in the prefix,
    /// the packet never reaches the kernel.
    ///
    /// # Errors
    /// Fails if the map is full.
    pub fn set_origin(
        &mut self,
        vni: Vni,
        (address, length): (IpAddr, u8),
        vtep: Option<IpAddr>,
    ) -> Result<(), RouterError> {
        let key = prefix_key(vni, address, length);
        let doing = format_args!("cannot update which node owns {address}/{length}");
        match vtep {
            Some(vtep) => self.maps.origins.set(key, to_mapped_octets(vtep), doing),
            None => self.maps.origins.unset(&key, doing),
        }
    }

    /// Sets the VTEP addresses and UDP ports of all nodes. Packets that pods send to these VTEPs
    /// never reach the kernel, which prevents pods from injecting VXLAN packets.
    ///
    /// # Errors
    /// Fails if a map update fails. [`maintain`](crate::Router::maintain) retries it.
    pub fn set_nodes(
        &mut self,
        nodes: impl Iterator<Item = (IpAddr, u16)>,
    ) -> Result<(), RouterError> {
        let doing = "cannot register all nodes' VTEPs, to block tunnel packets from pods";
        self.maps.nodes.replace(vtep_entries(nodes), doing)
    }

    /// Sets the local VTEP addresses and UDP ports on which the underlay interface's eBPF program
    /// accepts VXLAN packets.
    ///
    /// # Errors
    /// Fails if a map update fails. [`maintain`](crate::Router::maintain) retries it.
    pub fn set_vteps(
        &mut self,
        vteps: impl Iterator<Item = (IpAddr, u16)>,
    ) -> Result<(), RouterError> {
        let doing = "cannot add steering filters for all of this node's addresses";
        self.maps.vteps.replace(vtep_entries(vteps), doing)
    }

    /// Starts steering VXLAN packets for a local pod's address to the datapath.
    ///
    /// # Errors
    /// Fails if the map is full.
    pub fn add_pod(&mut self, vni: Vni, address: IpAddr) -> Result<(), RouterError> {
        let doing = format_args!("cannot add the steering filter for pod {address}");
        self.maps.pods.set(pod_key(vni, address), 1, doing)
    }

    /// Stops steering VXLAN packets for a local pod's address to the datapath.
    ///
    /// # Errors
    /// Fails if the map entry may still exist. [`maintain`](crate::Router::maintain) retries.
    pub fn remove_pod(&mut self, vni: Vni, address: IpAddr) -> Result<(), RouterError> {
        let doing = format_args!("cannot remove the steering filter for pod {address}");
        let done = self.maps.pods.unset(&pod_key(vni, address), doing);
        done.and(self.fast_path.begin_generation())
    }

    /// Sets the cluster's destination prefixes. Packets that pods send to these prefixes are
    /// steered to the datapath instead of the kernel. An entry can also exempt an address within
    /// such a prefix, so that the kernel handles packets to that address.
    ///
    /// # Errors
    /// Fails if a map update fails. [`maintain`](crate::Router::maintain) retries it.
    pub fn set_cluster<'a>(
        &mut self,
        prefixes: impl Iterator<Item = &'a ClusterPrefix>,
    ) -> Result<(), RouterError> {
        let wanted = prefixes.map(|it| it.entry()).collect();
        let doing = "cannot add the pods' steering filters for all cluster prefixes";
        let done = self.maps.cluster.replace(wanted, doing);
        done.and(self.fast_path.begin_generation())
    }
}

/// A rule that determines whether packets from pods to one destination go to the userspace workers
/// or to the kernel. The destination is either one of the cluster's IP prefixes or a single address
/// within such a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterPrefix {
    /// The VNI of the prefix's network.
    pub vni: Vni,
    /// The first address of the prefix.
    pub address: IpAddr,
    /// The prefix length, which is at most 32 for IPv4 and at most 128 for IPv6.
    pub length: u8,
    /// Whether pods' packets to the prefix go to the workers instead of the kernel.
    pub to_workers: bool,
}

impl ClusterPrefix {
    pub(super) fn entry(self) -> (PrefixKey, u32) {
        let key = prefix_key(self.vni, self.address, self.length);
        (key, u32::from(self.to_workers))
    }
}

/// Builds a key of `granted_sources`, which has the ifindex in place of a VNI.
fn grant_key(ifindex: u32, prefix: &IpNet) -> PrefixKey {
    PrefixKey {
        bits: 32 + 128 - u32::from(prefix.max_prefix_len() - prefix.prefix_len()),
        vni: ifindex.to_ne_bytes(),
        address: to_mapped_octets(prefix.network()),
    }
}

pub(super) fn pod_key(vni: Vni, address: IpAddr) -> PodKey {
    PodKey {
        vni: vni.get(),
        address: to_mapped_octets(address),
    }
}

pub(super) fn vtep_entries(all: impl Iterator<Item = (IpAddr, u16)>) -> BTreeMap<VtepKey, u32> {
    all.map(|(address, port)| (vtep_key(address, port), 1))
        .collect()
}
