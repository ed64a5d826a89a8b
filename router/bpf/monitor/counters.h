// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Packet and byte counters per interface. router/src/bpf/fast_path/mod.rs reads them.
#ifndef VIADUCT_COUNTERS_H
#define VIADUCT_COUNTERS_H

#include "../forward/fib.h"
#include "../base/maps.h"

enum interface_counter {
	COUNTER_RX, // forwarded from the interface by the fast path
	COUNTER_TX, // forwarded to the interface by the fast path
	COUNTER_UPCALL_FULL, // received from the interface, and dropped by the upcall quota
	COUNTER_PASSED, // to the kernel: at its VXLAN device for UNDERLAY_INTERFACE, and for ALL_PODS
	COUNTERS_PER_INTERFACE
};

// The entry whose COUNTER_PASSED has the kernel's other packets: from all pods, and from hosts to pods.
#define ALL_PODS 1

struct traffic_counter {
	__u64 packets;
	__u64 bytes;
};

// One entry per interface, because the kernel allocates each entry of a per-CPU array separately.
struct interface_counters {
	struct traffic_counter counters[COUNTERS_PER_INTERFACE];
};

DEFINE_PERCPU_ARRAY(iface_counters, MAX_INTERFACES, struct interface_counters);

static __always_inline void counter_add(__u32 interface_id, enum interface_counter counter, __u32 packets,
					__u32 bytes)
{
	struct interface_counters *iface = bpf_map_lookup_elem(&iface_counters, &interface_id);

	if (iface) {
		iface->counters[counter].packets += packets;
		iface->counters[counter].bytes += bytes;
	}
}

static __always_inline void count_packet(__u32 interface_id, enum interface_counter counter,
					 const struct packet_info *pkt)
{
	counter_add(interface_id, counter, pkt->wire_packets, pkt->wire_bytes);
}

#endif
