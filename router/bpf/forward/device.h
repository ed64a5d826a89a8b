// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The attached interfaces, and the AF_XDP sockets through which the workers receive their packets.
// router/src/bpf/keys.rs mirrors these types.
#ifndef VIADUCT_DEVICE_H
#define VIADUCT_DEVICE_H

#include "../base/maps.h"
#include "../base/packet.h"

// Must match router/fib/src/ids.rs.
#define MAX_INTERFACES 4096

// An attached interface. The socket of queue q is in slot `xsk_base` + q of `xsks`.
struct device_entry {
	__u32 xsk_base;
	__u32 queues;
	__u32 workers;
	__u32 vni; // of the pod's network; unused on the underlay
	__u8 mac[6]; // the pod's MAC; on the underlay, the interface's own, or zero while unknown
	__u8 no_kernel_fallback; // 1: the kernel does not forward the pod's network
	__u8 native_veth; // 1: a veth with native XDP
	__u16 interface_id;
	__u8 bypasses_workers; // 1: the kernel enforces the pod's policies or bandwidth limit
	__u8 generic_xdp; // 1: XDP runs in generic mode
	__u32 first_worker; // the owner of queue 0
};

static __always_inline __u32 queue_owner(const struct device_entry *dev, __u32 queue)
{
	return dev->workers > 1 ? (dev->first_worker + queue) % dev->workers : 0;
}

// Keyed by ifindex.
DEFINE_MAP(devices, BPF_MAP_TYPE_HASH, 4096, __u32, struct device_entry);

// The loader sets the capacity.
DEFINE_MAP(xsks, BPF_MAP_TYPE_XSKMAP, 64, __u32, __u32);

// Returns whether a frame is for another host, as with switch flooding or promiscuous mode. Callers
// pass such a frame to the kernel, which drops it (PACKET_OTHERHOST, set by eth_type_trans). No
// packet is lost that way if the MAC has just changed and the map is out of date.
static __always_inline bool is_for_other_host(const struct ethhdr *eth,
					      const struct device_entry *dev)
{
	__u8 unknown[ETH_ALEN] __attribute__((aligned(2))) = {};

	return !mac_equal(eth->h_dest, dev->mac) && !mac_equal(dev->mac, unknown);
}

#endif
