// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Packet and byte counters per interface. router/src/bpf/fast_path/mod.rs reads them.
#ifndef VIADUCT_COUNTERS_H
#define VIADUCT_COUNTERS_H

#include "../forward/fib.h"
#include "../base/maps.h"

enum port_counter {
	COUNTER_RX, // forwarded from the interface by the fast path
	COUNTER_TX, // forwarded to the interface by the fast path
	COUNTER_UPCALL_FULL, // received from the interface, and dropped by the upcall quota
	COUNTER_PASSED, // to the kernel: at its VXLAN device for UNDERLAY_PORT, and for ALL_PODS
	COUNTERS_PER_PORT
};

// The entry whose COUNTER_PASSED has the kernel's other packets: from all pods, and from hosts to pods.
#define ALL_PODS 1

struct traffic_counter {
	__u64 packets;
	__u64 bytes;
};

// One entry per interface, because the kernel allocates each entry of a per-CPU array separately.
struct port_counters {
	struct traffic_counter counters[COUNTERS_PER_PORT];
};

DEFINE_PERCPU_ARRAY(port_counters, MAX_PORTS, struct port_counters);

static __always_inline void counter_add(__u32 port_id, enum port_counter counter, __u32 packets,
					__u32 bytes)
{
	struct port_counters *port = bpf_map_lookup_elem(&port_counters, &port_id);

	if (port) {
		port->counters[counter].packets += packets;
		port->counters[counter].bytes += bytes;
	}
}

static __always_inline void count_packet(__u32 port_id, enum port_counter counter,
					 const struct packet_info *pkt)
{
	counter_add(port_id, counter, pkt->wire_packets, pkt->wire_bytes);
}

#endif
