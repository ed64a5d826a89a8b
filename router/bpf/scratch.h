// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Per-CPU scratch space for connection lookups. It holds values that do not fit on the 512-byte BPF
// stack, and passes the current packet to global functions.
#ifndef VIADUCT_SCRATCH_H
#define VIADUCT_SCRATCH_H

#include "maps.h"
#include "packet.h"

// The key of all connection maps. kernel_nat.h stores a connection once, with its client as the
// source. policy.h and nat_offload.h store each direction separately.
struct flow_tuple {
	__u64 saddr[2], daddr[2]; // the bytes of a `struct ip_addr`
	__u16 ports[2]; // source and destination, in host byte order
	__u8 protocol;
	__u8 zero[3];
};

// The state of a connection that the kernel NATs (kernel_nat.h).
struct kernel_nat_entry {
	__u32 walk; // the garbage collection pass in which the connection was last active
	__u32 seen; // SEEN_* flags
	__u32 cells[2]; // the prefilter cells of the connection and of its client
};

struct scratch {
	struct packet_info pkt;
	struct flow_tuple tuple;
	// The next three fields are for nat_offload.h.
	struct flow_tuple nat_tuple; // the packet's tuple after NAT
	__u32 wire_len; // from `measure_wire_len`
	__u32 target; // a port ID, an ifindex or a next hop ID; see `enum nat_action`
	struct bpf_fib_lookup fib_params;
	struct kernel_nat_entry new_entry;
};

DEFINE_PERCPU_ARRAY(desk, 1, struct scratch);

static __always_inline struct scratch *get_scratch(void)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(&desk, &zero);
}

// Builds `scratch->tuple` from `scratch->pkt`, and returns it. `reverse` swaps the source and the
// destination.
static __always_inline struct flow_tuple *build_tuple(struct scratch *scratch, bool reverse)
{
	struct flow_tuple *tuple = &scratch->tuple;
	struct packet_info *pkt = &scratch->pkt;
	const __u64 *saddr = (void *)&pkt->saddr, *daddr = (void *)&pkt->daddr;

	tuple->saddr[0] = reverse ? daddr[0] : saddr[0];
	tuple->saddr[1] = reverse ? daddr[1] : saddr[1];
	tuple->daddr[0] = reverse ? saddr[0] : daddr[0];
	tuple->daddr[1] = reverse ? saddr[1] : daddr[1];
	tuple->ports[0] = pkt->ports[reverse];
	tuple->ports[1] = pkt->ports[!reverse];
	tuple->protocol = pkt->protocol;
	return tuple;
}

static __always_inline void reverse_tuple(struct flow_tuple *dst, const struct flow_tuple *src)
{
	dst->saddr[0] = src->daddr[0];
	dst->saddr[1] = src->daddr[1];
	dst->daddr[0] = src->saddr[0];
	dst->daddr[1] = src->saddr[1];
	dst->ports[0] = src->ports[1];
	dst->ports[1] = src->ports[0];
	dst->protocol = src->protocol;
}

static __always_inline bool tuple_equal(const struct flow_tuple *a, const struct flow_tuple *b)
{
	return a->saddr[0] == b->saddr[0] && a->saddr[1] == b->saddr[1] &&
	       a->daddr[0] == b->daddr[0] && a->daddr[1] == b->daddr[1] &&
	       a->ports[0] == b->ports[0] && a->ports[1] == b->ports[1] &&
	       a->protocol == b->protocol;
}

#endif
