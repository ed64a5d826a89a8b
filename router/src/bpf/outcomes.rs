//! Reads the verdict counters of the XDP and tc programs.

use aya::maps::{MapData, PerCpuArray};

use super::BpfDatapath;

/// Packet counts by eBPF verdict, summed over all CPUs and devices.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BpfVerdictCounts {
    /// Packets redirected to a worker's socket.
    pub redirected: u64,
    /// Packets passed to the kernel because they are not overlay traffic.
    pub passed: u64,
    /// The number of packets that were passed to the kernel instead of a worker, because the
    /// worker's heartbeat had timed out or its AF_XDP socket was gone.
    pub stale: u64,
    /// The number of packets that were dropped because their worker's heartbeat had timed out or
    /// its AF_XDP socket was gone. Such packets are dropped only in fail-closed mode, and are
    /// otherwise passed to the kernel.
    pub closed: u64,
    /// The number of packets from pods that were dropped instead of being passed to the kernel. A
    /// packet is counted here if it has a spoofed source IP or MAC address, or if it is a router
    /// advertisement or a redirect message.
    pub spoofed: u64,
    /// VXLAN packets that were dropped instead of being passed to the kernel, because the sending
    /// node does not own the inner source address.
    pub unknown_vtep: u64,
    /// Pod packets dropped because they were addressed to a node's VXLAN port.
    pub tunnel_from_pod: u64,
    /// Packets that would have been passed to the kernel, but were dropped because the kernel does
    /// not forward packets for their network.
    pub no_kernel_fallback: u64,
    /// Multicast and broadcast packets from pods that were dropped. Neighbour discovery is exempt.
    pub multicast: u64,
    /// Frames dropped because they have a VLAN tag.
    pub vlan_tagged: u64,
    /// VXLAN packets dropped because the inner packet is not IP or has a truncated header.
    pub malformed: u64,
    /// The number of VXLAN packets whose outer destination MAC is not the MAC of the underlay
    /// interface. These packets are passed to the kernel, which drops them.
    pub foreign_mac: u64,
    /// Packets from a worker that were dropped because the target interface was gone.
    pub interface_gone: u64,
    /// The number of packets that were dropped on their way to a pod that a network policy
    /// isolates, because the nftables policy rules had not evaluated those packets.
    pub unjudged: u64,
    /// Packets that were dropped because they need the kernel, and their NodePort connection had
    /// not been handed over to conntrack yet.
    pub awaits_conntrack: u64,
}

impl BpfDatapath {
    /// Returns the eBPF programs' verdict counters.
    pub fn outcomes(&self) -> BpfVerdictCounts {
        let read = |index| {
            let map = PerCpuArray::<&MapData, u64>::try_from(self.ebpf.map("outcomes")?).ok()?;
            Some(map.get(&index, 0).ok()?.iter().sum())
        };
        let n = |index| read(index).unwrap_or(0);
        BpfVerdictCounts {
            redirected: n(0),
            passed: n(1),
            stale: n(2),
            closed: n(3),
            spoofed: n(4),
            unknown_vtep: n(5),
            tunnel_from_pod: n(6),
            no_kernel_fallback: n(7),
            multicast: n(8),
            vlan_tagged: n(9),
            malformed: n(10),
            foreign_mac: n(11),
            interface_gone: n(12),
            unjudged: n(13),
            awaits_conntrack: n(14),
        }
    }
}
