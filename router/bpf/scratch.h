// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Per-CPU scratch space for connection lookups. It holds values that do not fit on the 512-byte BPF
// stack, and passes the current packet to global functions.
#ifndef VIADUCT_SCRATCH_H
#define VIADUCT_SCRATCH_H

#include "maps.h"
#include "packet.h"

// The key of all connection maps. kernel_nat.h stores a connection once, with its client as the
// source. conntrack.h stores each direction separately.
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

// One direction of a connection that the kernel tracks (conntrack.h).
struct ct_entry {
	struct flow_tuple nat_tuple; // the tuple after NAT
	__u64 validated_ns; // when the kernel last forwarded a packet this way; 0 if never
	__u64 probed_ns; // when a packet was last sent to the kernel for revalidation
	__u32 in_ifindex; // 0 without NAT
	__u32 out_ifindex; // with NAT, the interface to which the kernel forwards the packets
	// The rules that allowed the connection: the policy generation of the packet's mark. A NATed
	// packet has another mark, so its entry holds the ruleset epoch.
	__u32 generation;
	__u16 is_reply; // with NAT, 1: from the backend to the client
	__u8 is_unmanaged; // with NAT, 1: the agent will not remove the entry, so its expiry is final
	__u8 closing; // without NAT, 1 after a FIN or RST: the kernel handles the remaining packets
};

// The pod sets that contain a pod, with one bit per set (policy_rules.h).
struct identity {
	__u64 pod_sets[4];
};

// The cached verdict that a client may connect to a server port (policy.h).
struct verdict_entry {
	__u64 validated_ns; // when the policies last allowed a packet
	__u64 probed_ns; // when a packet was last sent to the kernel for revalidation
	__u64 generation; // of the policies that allowed the packet
};

struct scratch {
	struct packet_info pkt;
	struct flow_tuple tuple;
	// The next three fields are for nat.h.
	struct flow_tuple nat_tuple; // the packet's tuple after NAT
	__u32 wire_len; // from `measure_wire_len`
	__u32 target; // a port ID, an ifindex or a next hop ID; see `enum nat_action`
	struct bpf_fib_lookup fib_params;
	struct kernel_nat_entry new_entry;
	struct ct_entry new_ct_entry;
	struct verdict_entry new_verdict;
	struct {
		__u32 state; // the policy state before the rules were evaluated
		__u8 results; // of both ends' rules, as RULES_* flags
		bool is_pure_ack;
	} policy;
	// The peer that policy_rules.h is matching.
	struct {
		__u64 address[2]; // in host byte order
		struct identity identity;
	} peer;
	// A request to open a flow (udp_flows.h).
	struct {
		struct packet_info pkt;
		__u32 state, client_id, caller;
	} udp;
	// The remaining fields are for nodeport.h.
	struct flow_tuple reply_tuple;
	struct {
		__u32 seq, ack;
		__u32 end_seq; // after the payload
	} tcp;
};

DEFINE_PERCPU_ARRAY(scratch_space, 1, struct scratch);

static __always_inline struct scratch *get_scratch(void)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(&scratch_space, &zero);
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
