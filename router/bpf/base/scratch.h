// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Per-CPU scratch space for connection lookups. It holds values that do not fit on the 512-byte BPF
// stack, and passes the current packet to global functions.
#ifndef VIADUCT_SCRATCH_H
#define VIADUCT_SCRATCH_H

#include "../flow/flow_entry.h"
#include "maps.h"
#include "parse.h"

// The result of a packet's lookup in the flow table (flow_track.h).
enum flow_action {
	FLOW_UNTRACKED, // there has been no lookup
	FLOW_FORWARD,
	FLOW_NEEDS_RULES, // the policy maps may allow the flow
	FLOW_NEEDS_VERDICT, // nftables has to evaluate the policies
	FLOW_NEEDS_CONNTRACK,
	FLOW_NAT_REPLY, // it needs reverse NAT, and is counted under its tuple after that
	FLOW_FOLLOWS, // it is allowed, but must not overtake the packets that a worker holds
	FLOW_LEASED, // a worker evaluates and counts it (lease.h)
};

// The pod sets that contain a pod, with one bit per set (policy_rules.h).
struct identity {
	__u64 pod_sets[4];
};

// A value of `flow.has_nat`: `nat` and `nat_tuple` hold a NAT that needs no revalidation.
#define NAT_LOADED 4

#define INTERFACE_ID_HINTS 256

struct scratch {
	__u64 flow_lookups; // in the flow table; tests/datapath/flow_lookups.rs reads this field
	struct packet_info pkt;
	__u64 now_ns; // the coarse time at which the program started
	// The packet's own flow (flow_track.h).
	struct {
		struct flow_ref ref;
		__u32 sender, vni;
		__u8 leader; // the `stage` of the end that the packet may follow (flow_handover.h)
		__u8 flags, action, handler, has_nat;
		__u8 is_nat_counted; // the packet is in the `nat_packets` of the entry at `ref`
		__u8 to_cluster; // TRACK_BETWEEN_PODS if steering finds the destination in the cluster
		bool is_fragmented_udp; // a fragment, or a datagram that is too big for its path
	} flow;
	__u64 detour_ns; // when a flow last began a detour on this CPU (tc_tunnel.h)
	__u32 fragment_worker; // the worker of this CPU's last first fragment (flow_handover.h)
	// A request to open a flow (udp_flows.h).
	struct {
		bool is_second_pass;
		__u32 state, client_id;
	} udp;
	// The last VXLAN packet's network (decap.h).
	struct {
		__u64 stamp;
		__u32 vni;
		struct vtep_key vtep;
		struct network_entry network;
	} tunnel;
	// For lease.h and admission.h.
	struct {
		__u32 ifindex; // the ingress interface, if tc may steer the packet; otherwise 0
		bool is_reinjected, may_offer;
		bool is_local; // whether `route_id` is the ID of an interface, or of a next hop
		__u32 route_id;
		__u32 src_id; // the ID of the ingress interface
		__u32 slot; // of the worker's socket in `xsks`
	} lease;
	__u16 interface_ids[INTERFACE_ID_HINTS]; // by ifindex (fib.h)
	struct flow_ref ref; // for all other lookups, which are in the default network
	struct flow_tuple tuple;
	// The next three fields are for nat.h.
	struct flow_tuple nat_tuple; // the packet's tuple after NAT
	__u32 wire_len; // from `measure_segments`
	__u32 target; // an interface ID, an ifindex or a next hop ID; see `enum nat_action`
	// As in `struct flow_entry`, for nat_offload.h.
	struct {
		__u32 in_ifindex, out_ifindex, is_reply, generation;
		__u32 outer_len; // of a tunnelled reply, or 0 if it needs the VXLAN device
	} nat;
	struct bpf_fib_lookup fib_params;
	struct flow_entry new_flow; // all zero, except for the fields that each insertion sets
	struct {
		__u32 state; // the policy state before the rules were evaluated
		__u8 results; // of both ends' rules, as RULES_* flags
		__u8 client; // the index of the end that they are evaluated for
	} policy;
	// The peer that policy_rules.h is matching.
	struct {
		__u64 address[2]; // in host byte order
		struct identity identity;
	} peer;
	// For the check of a VXLAN packet's source (steering.h).
	struct {
		struct prefix_key prefix;
		struct ip_addr vtep;
	} origin;
	struct packet_info traced; // the packet in the trace record (trace.h)
	// The remaining fields are for nodeport.h.
	struct flow_tuple nodeport_key;
	struct {
		__u32 seq, ack;
		__u32 end_seq; // after the payload
		bool is_last; // a reply that ends its connection
	} tcp;
};

DEFINE_PERCPU_ARRAY(scratch_space, 1, struct scratch);

static __always_inline struct scratch *get_scratch(void)
{
	return lookup_first(&scratch_space);
}

static __always_inline __u64 packet_time_ns(void)
{
	const struct scratch *scratch = get_scratch();

	return scratch ? scratch->now_ns : 0;
}

// Parses the frame at `offset` in an skb into `scratch->pkt`, like `parse_packet`.
__noinline int parse_skb_frame(struct __sk_buff *skb, __u32 offset)
{
	struct ethhdr *eth = (void *)(long)skb->data + (offset & 0xff);
	void *end = (void *)(long)skb->data_end;
	struct scratch *scratch = get_scratch();

	if (!scratch || (void *)(eth + 1) > end)
		return false;
	scratch->pkt = (struct packet_info){ .length = big_tcp_len(skb->len - offset) };
	return parse_packet(eth, end, &scratch->pkt);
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

#endif
