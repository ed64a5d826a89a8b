//! Key and value types of the BPF maps that steer packets to the workers or the kernel, and of the
//! maps that describe the upcall veths. They mirror `steering.h`, `antispoof.h`, `device.h` and
//! `upcall.h` in `router/bpf/`.

use std::net::IpAddr;

use viaduct_encap::Vni;

/// The settings of an attached device (`struct device_entry`).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeviceEntry {
    /// The device's first slot in the XSK map.
    pub(crate) base: u32,
    /// The number of the device's queues that are served by workers.
    pub(crate) queues: u32,
    pub(crate) workers: u32,
    /// The VNI of the pod's network.
    pub(crate) vni: u32,
    /// The pod's MAC address, if this entry describes a pod interface. If it describes the underlay
    /// interface, this is that interface's own MAC address, or zero while the address is unknown.
    pub(crate) mac: [u8; 6],
    /// 1 if the kernel cannot forward packets for the pod's network, so that there is no kernel
    /// fallback.
    pub(crate) no_kernel_fallback: u8,
    /// 1 if the interface is a veth that runs native XDP. Because of VLAN offload, a packet on such
    /// an interface might have its VLAN tag in metadata instead of in its headers.
    pub(crate) native_veth: u8,
    /// The interface's `InterfaceId`.
    pub(crate) interface_id: u16,
    /// 1 if the pod's packets are not steered to the workers.
    pub(crate) bypasses_workers: u8,
    pub(crate) generic_xdp: u8,
    /// The owner of queue 0.
    pub(crate) first_worker: u32,
}
bpf_struct! { DeviceEntry = device_entry {
    base: xsk_base, queues, workers, vni, mac, no_kernel_fallback, native_veth,
    interface_id: interface_id, bypasses_workers, generic_xdp, first_worker
} }

/// A map entry that describes a worker's upcall veth, which passes packets between the tc programs
/// and that worker (`struct upcall_entry`).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UpcallEntry {
    /// The ifindex of the upcall veth's end in the host's network namespace.
    pub(crate) ifindex: u32,
    /// The XSK map slot of the worker's socket.
    pub(crate) slot: u32,
    /// The maximum number of packets that can be queued for the worker on its upcall veth in one
    /// accounting round. A round ends once the worker has received all packets that were already
    /// queued when the round began.
    pub(crate) places: u32,
}
bpf_struct! { UpcallEntry = upcall_entry { ifindex, slot: xsk_slot, places: slots_per_round } }

#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct VtepKey {
    pub(super) address: [u8; 16],
    pub(super) port: [u8; 2],
    pub(super) zero: [u8; 2],
}
bpf_struct! { VtepKey = vtep_key { address, port, zero } }

#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PodKey {
    pub(super) vni: u32,
    pub(super) address: [u8; 16],
}
bpf_struct! { PodKey = pod_key { vni, address } }

#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PrefixKey {
    /// The prefix length of this key in bits. It is the IP prefix length plus 32 bits for the VNI.
    pub(super) bits: u32,
    pub(super) vni: [u8; 4],
    pub(super) address: [u8; 16],
}
bpf_struct! { PrefixKey = prefix_key { bits, vni: network, address } }

#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SourceKey {
    pub(super) ifindex: u32,
    pub(super) address: [u8; 16],
}
bpf_struct! { SourceKey = source_key { ifindex, address } }

/// Converts an address to the 16-byte form used in BPF maps. An IPv4 address becomes an IPv4-mapped
/// IPv6 address.
pub(crate) fn to_mapped_octets(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(a) => a.to_ipv6_mapped().octets(),
        IpAddr::V6(a) => a.octets(),
    }
}

pub(super) fn vtep_key(address: IpAddr, port: u16) -> VtepKey {
    VtepKey {
        address: to_mapped_octets(address),
        port: port.to_be_bytes(),
        zero: [0; 2],
    }
}

/// Builds an LPM trie key from a VNI and an IP prefix. `length` is the ordinary prefix length: up
/// to 32 for IPv4, and up to 128 for IPv6.
pub(super) fn prefix_key(vni: Vni, address: IpAddr, length: u8) -> PrefixKey {
    PrefixKey {
        bits: 32 + u32::from(length) + if address.is_ipv4() { 96 } else { 0 },
        vni: vni.get().to_be_bytes(),
        address: to_mapped_octets(address),
    }
}
