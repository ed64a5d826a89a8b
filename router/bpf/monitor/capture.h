// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Packet capture. Trace records that match the capture filter go to the agent through a ring buffer
// (router/src/bpf/capture.rs). While no capture is running, the only cost is reading the filter.
#ifndef VIADUCT_CAPTURE_H
#define VIADUCT_CAPTURE_H

#include "../workers/heartbeat.h"
#include "../base/maps.h"
#include "trace.h"

// Set by the loader: 0 disables capture. benches/ebpf.rs uses that to measure its idle cost.
volatile const __u32 captures_packets = 1;

#define MAX_FILTER_ADDRESSES 16

// The union of the filters of all running captures.
struct sample_filter {
	__u32 enabled;
	__u32 drops_only; // 1: only packets dropped here, or passed to the kernel and its firewall
	__u32 snap_len; // the most bytes to copy from each packet
	__u32 address_count; // 0 matches all packets
	__u32 capture_tx; // 1: also capture packets as they leave, with their outer headers
	__u32 zero;
	__u64 addresses[MAX_FILTER_ADDRESSES][2];
};

DEFINE_ARRAY(capture_filter, 1, struct sample_filter);
// The number of samples lost because the ring buffer was full.
DEFINE_ARRAY(capture_lost, 1, __u64);

// Each sample is a `struct trace_record`, truncated after the copied bytes of the frame.
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 1 << 21);
} sights SEC(".maps");

static __always_inline const struct sample_filter *get_capture_filter(void)
{
	return captures_packets ? lookup_first(&capture_filter) : 0;
}

static __always_inline bool capture_enabled(void)
{
	const struct sample_filter *filter = get_capture_filter();

	return filter && *(volatile __u32 *)&filter->enabled;
}

static __always_inline bool capture_tx_enabled(void)
{
	const struct sample_filter *filter = get_capture_filter();

	return filter && *(volatile __u32 *)&filter->capture_tx;
}

static __always_inline bool filter_has_address(const struct sample_filter *filter,
					       const struct flow_key *flow)
{
	for (int i = 0; i < MAX_FILTER_ADDRESSES; i++) {
		const __u64 *addr = filter->addresses[i];

		if (i >= filter->address_count)
			return false;
		if ((addr[0] == flow->saddr[0] && addr[1] == flow->saddr[1]) ||
		    (addr[0] == flow->daddr[0] && addr[1] == flow->daddr[1]))
			return true;
	}
	return false;
}

// Applies the capture filter to the current packet, and sets `matches_filter`. Returns the total
// number of bytes to copy, or 0 if no more are needed than the record already holds.
static __always_inline __u32 apply_capture_filter(struct trace_record *trace)
{
	const struct sample_filter *filter = get_capture_filter();
	__u32 length;

	// Ignore a filter that a dead agent has left behind.
	if (!filter || !filter->enabled || !worker_is_alive(0) ||
	    (filter->address_count && !filter_has_address(filter, &trace->flow)))
		return 0;
	trace->matches_filter = 1;
	length = filter->snap_len < trace->frame_len ? filter->snap_len : trace->frame_len;
	return length > trace->copied_len && length <= MAX_SAMPLE_LEN ? length : 0;
}

// Returns `length`, which is 1 to MAX_SAMPLE_LEN, in a form whose bounds every verifier sees. The
// verifier of Linux 6.1 does not apply a comparison to another copy of the value, and the compiler
// may pass such a copy to the helper.
static __always_inline __u64 bounded_len(__u32 length)
{
	__u64 last = length - 1;

	asm volatile("" : "+r"(last));
	return (last & (MAX_SAMPLE_LEN - 1)) + 1;
}

static __always_inline void emit_sample(struct trace_record *trace)
{
	__u32 zero = 0, copied = trace->copied_len;
	__u64 *lost;

	if (copied > MAX_SAMPLE_LEN)
		return;
	trace->timestamp_ns = bpf_ktime_get_ns();
	if (!bpf_ringbuf_output(&sights, trace,
				__builtin_offsetof(struct trace_record, frame) + copied, 0))
		return;
	lost = bpf_map_lookup_elem(&capture_lost, &zero);
	if (lost)
		__sync_fetch_and_add(lost, 1);
}

// Copies the packet again if it has been encapsulated, so that the sample has the outer headers.
__noinline int capture_encapsulated(struct __sk_buff *skb)
{
	const struct sample_filter *filter = get_capture_filter();
	struct trace_record *trace = get_trace();
	__u32 length = skb->len;

	if (!trace || !filter || trace->done || !trace->matches_filter ||
	    length <= trace->frame_len)
		return 0;
	trace->ip_offset += length - trace->frame_len;
	trace->frame_len = length;
	if (length > filter->snap_len)
		length = filter->snap_len;
	if (length && length <= MAX_SAMPLE_LEN &&
	    !bpf_skb_load_bytes(skb, 0, trace->frame, bounded_len(length)))
		trace->copied_len = length;
	return 0;
}

#endif
