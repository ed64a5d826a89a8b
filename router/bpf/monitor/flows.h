// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Flow accounting. A packet is traced where it enters this node's part of the overlay: from a pod,
// from another node or from the host. It is therefore counted once, whichever datapath forwards it.
//
// flow_track.h counts most packets, for the datapath that it expects to forward them.
// `trace_report` corrects that if necessary, and counts the other packets from the trace record
// (trace.h).
#ifndef VIADUCT_FLOWS_H
#define VIADUCT_FLOWS_H

#include "capture.h"
#include "../forward/decap.h"
#include "../forward/fib.h"
#include "trace.h"
#include "../base/verdict.h"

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

// Returns whether a steered packet has to be loaded into the trace record, to be counted from
// there.
static __always_inline bool needs_trace(enum verdict verdict)
{
	const struct trace_record *trace = get_trace();

	return counts_flows && trace && trace->done && trace->accountable &&
	       (verdict == VERDICT_DROP || !is_tracked());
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

	if (!counts_flows || !trace)
		return;
	trace_copy_flow(trace, pkt);
	trace->flow.sender = sender;
	trace->flow.vni = vni;
	trace->flow.drop_reason = 0;
	trace->done = 0;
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

// Corrects the count of a tracked packet that has gone to another datapath, or has been dropped.
static __always_inline void correct_count(struct scratch *scratch, __u32 handler)
{
	struct flow_entry *entry = lookup_entry(scratch, &scratch->flow.ref.key);
	struct flow_end *own = entry ? own_end(entry, &scratch->flow.ref) : 0;

	if (own && handler != HANDLER_NONE) {
		own->handler = handler;
	} else if (own) {
		__sync_fetch_and_add(&own->packets, -(__u64)scratch->pkt.wire_packets);
		__sync_fetch_and_add(&own->bytes, -(__u64)scratch->pkt.wire_bytes);
	}
}

// Prepares `flow_track` for the packet in the trace record.
static __always_inline void load_traced_flow(struct scratch *scratch,
					     const struct trace_record *trace)
{
	const struct flow_key *flow = &trace->flow;
	__u32 zone = (flow->sender ^ (__u64)flow->vni << 32) * HASH_MULTIPLIER >> 48;
	// It matters only for a packet that leaves the kernel, which has been parsed.
	__u32 tcp_number = scratch->pkt.tcp_number;

	scratch->pkt = (struct packet_info){
		.protocol = flow->protocol,
		.ports = { flow->ports[0], flow->ports[1] },
		.tcp_flags = trace->tcp_flags,
		.is_pure_ack = !(trace->tcp_flags & ~(TCP_ACK | TCP_RST)) && trace->tcp_flags,
		.tcp_number = tcp_number,
		.length = trace->wire_bytes,
		.wire_packets = trace->wire_packets,
		.wire_bytes = trace->wire_bytes,
	};
	__builtin_memcpy(&scratch->pkt, flow, 2 * sizeof(struct ip_addr));
	set_flow_origin(scratch, flow->sender || flow->vni ? UNVERIFIED_ZONE | zone : 0, flow->sender,
			flow->vni, trace->handler);
	scratch->flow.ref.key.drop_reason = flow->drop_reason;
	scratch->flow.action = FLOW_UNTRACKED;
}

// Emits a sample of the current packet if a capture needs one. `handler` is an
// `enum packet_handler`. Returns true if `flow_track` has yet to count the packet.
__noinline int trace_finish(__u32 handler)
{
	const struct sample_filter *filter = get_capture_filter();
	struct trace_record *trace = get_trace();
	struct scratch *scratch = get_scratch();

	if (!trace || !scratch)
		return false;
	if (handler != HANDLER_FAST_PATH)
		uncount_nat(scratch);
	if (scratch->flow.action == FLOW_NAT_REPLY && handler != HANDLER_NONE)
		return false;
	if (scratch->flow.action != FLOW_UNTRACKED && scratch->flow.action != FLOW_NAT_REPLY &&
	    scratch->flow.handler != handler)
		correct_count(scratch, handler);
	if (trace->done || (handler != HANDLER_FAST_PATH && !trace->accountable))
		return false;
	trace->done = true;
	trace->handler = handler;
	if (handler == HANDLER_NONE)
		trace->flow.drop_reason = trace->outcome + 1;
	// Drops bypass the address filter. A spoofed packet does not have its pod's address, but a
	// capture may still select it by interface.
	if (filter && filter->enabled &&
	    (handler == HANDLER_NONE ||
	     (trace->matches_filter && (!filter->drops_only || handler == HANDLER_KERNEL))))
		emit_sample(trace);
	if (scratch->flow.action != FLOW_UNTRACKED && handler != HANDLER_NONE)
		return false;
	load_traced_flow(scratch, trace);
	return true;
}

// Reports the datapath that handles the current packet. Overwrites `scratch->pkt`.
static __always_inline void trace_report(enum packet_handler handler)
{
	const struct scratch *scratch = get_scratch();
	const struct trace_record *trace = get_trace();

	if (counts_flows && scratch && trace && (!trace->done || scratch->flow.handler != handler) &&
	    trace_finish(handler))
		flow_track(0);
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
