// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Flow accounting. A packet is traced where it enters this node's part of the overlay: from a pod,
// from another node or from the host. It is therefore counted once, whichever datapath forwards it.
// The agent drains the counters every second (router/src/bpf/flows.rs).
//
// A program resets the trace record (trace.h), fills in the flow with `trace_set_flow` or
// `trace_load_skb`, and calls `trace_report` once it knows which datapath handles the packet.
#ifndef VIADUCT_FLOWS_H
#define VIADUCT_FLOWS_H

#include <linux/errno.h>

#include "capture.h"
#include "decap.h"
#include "fib.h"
#include "trace.h"
#include "verdict.h"

// Set by the loader: 0 disables flow accounting.
volatile const __u32 counts_flows = 1;

// The loader sets the capacity. A full map takes no new flows until the agent drains it. An LRU map
// would lose as many flows, but would pay for an eviction each time and could not count the loss.
DEFINE_MAP(flows, BPF_MAP_TYPE_HASH, 65536, struct flow_key, struct flow_counts);

// The number of batches that the agent has removed from `flows`.
DEFINE_ARRAY(flow_drains, 1, __u64);

struct flow_overflow {
	__u64 packets; // whose flow did not fit into the map
	__u64 full_until; // the value of `flow_drains` at which the map has room again
};

DEFINE_PERCPU_ARRAY(flow_overflows, 1, struct flow_overflow);

// Copies a packet's headers into the trace record, and parses its flow. Copies more of the packet
// if a capture needs it.
__noinline int trace_load_skb(struct __sk_buff *skb, __u32 point)
{
	__u32 length = skb->len < MAX_HEADERS_LEN ? skb->len : MAX_HEADERS_LEN;
	struct trace_record *trace = get_trace();

	if (!trace)
		return 0;
	trace->done = true;
	if (length < ETH_HLEN || bpf_skb_load_bytes(skb, 0, trace->frame, bounded_len(length)))
		return 0;
	trace_init_frame(trace, skb->len, length);
	if (!trace_parse_frame(trace, point, skb->gso_size))
		return 0;
	if (point == TRACE_FROM_POD)
		trace->flow.sender = skb->ifindex;
	length = apply_capture_filter(trace);
	if (length && length <= MAX_SAMPLE_LEN &&
	    !bpf_skb_load_bytes(skb, 0, trace->frame, bounded_len(length)))
		trace->copied_len = length;
	return 0;
}

// Loads a packet that the fast path did not forward. Must run before steering changes the packet.
static __always_inline void trace_before_steering(struct __sk_buff *skb, enum trace_point point)
{
	if (counts_flows)
		trace_load_skb(skb, point);
}

// Starts tracing a packet, and copies it unmodified if a capture is running. Only the trace record
// shows whether it was copied: a return value would make the verifier check the rest of the program
// twice.
static __always_inline void trace_begin_skb(struct __sk_buff *skb, enum trace_point point)
{
	if (!counts_flows)
		return;
	trace_reset(point);
	if (capture_enabled())
		trace_load_skb(skb, point);
}

// Fills in the flow from a packet that the fast path has parsed, which avoids copying it.
static __always_inline void trace_set_flow(const struct packet_info *pkt, __u32 sender, __u32 vni)
{
	struct trace_record *trace = get_trace();
	struct flow_key *flow;

	if (!counts_flows || !trace)
		return;
	flow = &trace->flow;
	__builtin_memcpy(flow->saddr, &pkt->saddr, 16);
	__builtin_memcpy(&flow->daddr, &pkt->daddr, 16);
	flow->ports[0] = pkt->ports[0];
	flow->ports[1] = pkt->ports[1];
	flow->sender = sender;
	flow->vni = vni;
	flow->protocol = pkt->protocol;
	flow->drop_reason = 0;
	trace->wire_packets = pkt->wire_packets;
	trace->wire_bytes = pkt->wire_bytes;
	trace->tcp_flags = pkt->tcp_flags;
	trace->done = 0;
}

// Like `trace_set_flow`, for a VXLAN packet from another node.
static __always_inline void trace_set_tunnel_flow(const struct decap_info *decap)
{
	struct in6_addr node;

	__builtin_memcpy(&node, &decap->outer.saddr, 16);
	trace_set_flow(&decap->pkt, decap->outer.is_ipv6 ? node_number(&node) : node.s6_addr32[3],
		       decap->outer.vni);
}

// Skips the current packet if its source is a local pod or belongs to another node. Such a packet
// was counted when it arrived.
__noinline int trace_skip_if_counted(__u32 network)
{
	struct local_address_key key = { .network = network };
	struct trace_record *trace = get_trace();

	if (!trace || trace->done)
		return 0;
	__builtin_memcpy(&key.address, trace->flow.saddr, 16);
	trace->done = bpf_map_lookup_elem(&locals, &key) || lookup_remote(network, &key.address);
	return 0;
}

// Creates the entry of the current packet's flow, or counts the packet as an overflow. Returns
// false if it did neither, because another CPU has just created the entry.
static __always_inline bool count_new_flow(struct trace_record *trace)
{
	__u32 zero = 0;
	struct flow_overflow *overflow = bpf_map_lookup_elem(&flow_overflows, &zero);
	volatile __u64 *current_drains = bpf_map_lookup_elem(&flow_drains, &zero);
	__u64 drains;

	if (!overflow || !current_drains)
		return true;
	drains = *current_drains;
	// A failed insertion searches the free lists of all CPUs, so it is not repeated.
	if (drains >= overflow->full_until) {
		__u64 now = bpf_ktime_get_ns();
		// Before Linux 6.4, the result is not sign-extended to 64 bits.
		int error;

		trace->new_counts = (struct flow_counts){
			.packets = trace->wire_packets,
			.bytes = trace->wire_bytes,
			.first_ns = now,
			.last_ns = now,
			.syn_ns = trace->tcp_flags & TCP_SYN ? now : 0,
			.tcp_flags = trace->tcp_flags,
			.handler = trace->handler,
		};
		error = bpf_map_update_elem(&flows, &trace->flow, &trace->new_counts, BPF_NOEXIST);
		if (!error || error == -EEXIST)
			return !error;
		if (error == -E2BIG)
			overflow->full_until = drains + 1;
	}
	overflow->packets += trace->wire_packets;
	return true;
}

// Adds the current packet to its flow's counters.
static __always_inline void count_flow(struct trace_record *trace)
{
	struct flow_counts *counts = bpf_map_lookup_elem(&flows, &trace->flow);

	if (!counts && !count_new_flow(trace))
		counts = bpf_map_lookup_elem(&flows, &trace->flow);
	if (!counts)
		return;
	__sync_fetch_and_add(&counts->packets, trace->wire_packets);
	__sync_fetch_and_add(&counts->bytes, trace->wire_bytes);
	counts->last_ns = coarse_now_ns();
	counts->handler = trace->handler;
	if (trace->flow.protocol != IPPROTO_TCP)
		return;
	counts->tcp_flags |= trace->tcp_flags;
	if (trace->tcp_flags & TCP_SYN) {
		counts->syn_ns = bpf_ktime_get_ns();
		counts->rtt_us = 0;
	} else if (counts->syn_ns) {
		counts->rtt_us = (bpf_ktime_get_ns() - counts->syn_ns) / 1000;
		counts->syn_ns = 0;
	}
}

// Counts the current packet, and emits a sample if a capture needs one. `handler` is an
// `enum packet_handler`.
__noinline int trace_finish(__u32 handler)
{
	const struct sample_filter *filter = get_capture_filter();
	struct trace_record *trace = get_trace();

	if (!trace || trace->done || (handler != HANDLER_FAST_PATH && !trace->accountable))
		return 0;
	trace->done = true;
	trace->handler = handler;
	if (handler == HANDLER_NONE)
		trace->flow.drop_reason = trace->outcome + 1;
	if (handler != HANDLER_WORKER_TX)
		count_flow(trace);
	// Drops bypass the address filter. A spoofed packet does not have its pod's address, but a
	// capture may still select it by interface.
	if (filter && filter->enabled &&
	    (handler == HANDLER_NONE ||
	     (trace->matches_filter && (!filter->drops_only || handler == HANDLER_KERNEL))))
		emit_sample(trace);
	return 0;
}

static __always_inline void trace_report(enum packet_handler handler)
{
	if (counts_flows)
		trace_finish(handler);
}

// Reports a pod's packet that the fast path has forwarded, and may have encapsulated.
static __always_inline void trace_report_forwarded(struct __sk_buff *skb)
{
	if (capture_tx_enabled())
		capture_encapsulated(skb);
	trace_report(HANDLER_FAST_PATH);
}

static __always_inline void trace_report_verdict(enum verdict verdict)
{
	trace_report(verdict == VERDICT_UPCALL ? HANDLER_WORKERS :
		     verdict == VERDICT_DROP   ? HANDLER_NONE :
						 HANDLER_KERNEL);
}

#endif
