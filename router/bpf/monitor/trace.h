// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The trace record: per-CPU state that describes the current packet, for flow accounting (flows.h)
// and packet capture (capture.h).
//
// The first bytes of a packet are copied into the record and parsed here if a capture is running,
// if the packet is dropped, or if flow_track.h has not counted it.
#ifndef VIADUCT_TRACE_H
#define VIADUCT_TRACE_H

#include "../base/scratch.h"

// The most bytes that are captured of a packet. A power of two.
#define MAX_SAMPLE_LEN 2048
#define VXLAN_OFFSET_V4 (ETH_HLEN + sizeof(struct iphdr) + sizeof(struct udphdr))
#define VXLAN_OFFSET_V6 (ETH_HLEN + sizeof(struct ipv6hdr) + sizeof(struct udphdr))
#define VXLAN_TO_INNER_IP (sizeof(struct vxlanhdr) + ETH_HLEN)

// The point at which a packet is traced.
enum trace_point {
	TRACE_FROM_POD, // a local pod sends it
	TRACE_UNDERLAY, // it is a VXLAN packet on the underlay interface
	TRACE_FROM_HOST, // the kernel sends it to a pod or into its VXLAN device
};

// The datapath that last handled a packet.
enum packet_handler {
	HANDLER_NONE, // an eBPF program dropped the packet
	HANDLER_FAST_PATH,
	HANDLER_WORKERS,
	HANDLER_KERNEL,
	HANDLER_WORKER_TX, // a worker is sending the packet to another node
};

// Identifies a unidirectional flow.
struct flow_key {
	__u64 saddr[2], daddr[2];
	__u16 ports[2]; // 0 if the packet has none
	// The ifindex of the sending pod's host-side veth, or the sending node's `node_number`. It
	// is 0 for the host.
	__u32 sender;
	__u32 vni; // 0 unless another node sent the packet
	__u8 protocol;
	__u8 drop_reason; // `enum outcome` plus 1, or 0 if no program dropped the packet
	__u8 zero[2];
};

// router/src/bpf/capture.rs mirrors this type.
struct trace_record {
	__u64 timestamp_ns; // CLOCK_MONOTONIC
	struct flow_key flow;
	__u32 frame_len;
	__u32 copied_len; // valid bytes in `frame`
	__u32 wire_packets, wire_bytes;
	__u16 ip_offset; // in `frame`
	__u8 handler;
	__u8 tcp_flags;
	__u8 outcome; // the last one counted for this packet
	__u8 accountable; // the packet is from or to a pod, and is not counted elsewhere
	__u8 matches_filter; // of the capture
	__u8 done; // the packet has been reported, or is not to be reported
	__u8 frame[MAX_SAMPLE_LEN];
};

DEFINE_PERCPU_ARRAY(trace_records, 1, struct trace_record);

static __always_inline struct trace_record *get_trace(void)
{
	return lookup_first(&trace_records);
}

static __always_inline void trace_set_outcome(__u32 outcome)
{
	struct trace_record *trace = get_trace();

	if (trace)
		trace->outcome = outcome;
}

static __always_inline void trace_set_accountable(bool accountable)
{
	struct trace_record *trace = get_trace();

	if (trace)
		trace->accountable = accountable;
}

// Resets the record for a new packet. The packet is not reported unless its flow is filled in.
static __always_inline void trace_reset(enum trace_point point)
{
	struct trace_record *trace = get_trace();

	if (!trace)
		return;
	trace->outcome = 0;
	// An underlay packet may be unrelated to Viaduct. Steering decides that later.
	trace->accountable = point != TRACE_UNDERLAY;
	trace->matches_filter = 0;
	trace->done = 1;
}

// Prepares the record for parsing the bytes that were just copied into `frame`.
static __always_inline void trace_init_frame(struct trace_record *trace, __u32 frame_len,
					     __u32 copied_len)
{
	__builtin_memset(&trace->flow, 0, sizeof(trace->flow));
	trace->frame_len = frame_len;
	trace->copied_len = copied_len;
	trace->handler = HANDLER_NONE;
}

// Folds a node's 16-byte address into 32 bits.
static __always_inline __u32 node_number(const void *addr)
{
	const __be32 *words = addr;

	return is_v4mapped(addr) ? words[3] : words[0] ^ words[1] ^ words[2] ^ words[3];
}

// Returns whether an IPv6 address is in fe80::/10 or ff02::/16.
static __always_inline bool is_link_scoped(const struct ip_addr *addr)
{
	__u16 first = bpf_ntohs(*(const __be16 *)addr);

	return (first & 0xffc0) == 0xfe80 || first == 0xff02;
}

static __always_inline void trace_copy_flow(struct trace_record *trace,
					    const struct packet_info *pkt)
{
	__builtin_memcpy(&trace->flow, pkt, 2 * sizeof(struct ip_addr));
	trace->flow.ports[0] = pkt->ports[0];
	trace->flow.ports[1] = pkt->ports[1];
	trace->flow.protocol = pkt->protocol;
	trace->wire_packets = pkt->wire_packets;
	trace->wire_bytes = pkt->wire_bytes;
	trace->tcp_flags = pkt->tcp_flags;
}

// Parses the IP packet at `offset` in the copied frame. Returns false if it is not to be reported,
// such as neighbour discovery and multicast to 224.0.0.0/24.
static __always_inline bool trace_parse_ip(struct trace_record *trace, __u8 offset, __u32 gso_size)
{
	__be16 ethertype = *(__be16 *)(trace->frame + offset - sizeof(__be16));
	struct scratch *scratch = get_scratch();
	struct packet_info *pkt;

	if (!scratch)
		return false;
	pkt = &scratch->traced;
	*pkt = (struct packet_info){ .length = big_tcp_len(trace->frame_len + ETH_HLEN - offset) };
	// Any packet with addresses is reported, even if it cannot belong to a tracked flow.
	parse_flow(trace->frame + offset, trace->frame + (__u8)trace->copied_len, ethertype, pkt);
	measure_segments(pkt, gso_size);
	trace_copy_flow(trace, pkt);
	trace->ip_offset = offset;
	if (pkt->is_ipv6)
		return !is_link_scoped(&pkt->saddr) && !is_link_scoped(&pkt->daddr);
	return is_v4mapped(&pkt->daddr) && bpf_ntohl(node_number(&pkt->daddr)) >> 8 != 0xe00000;
}

// Parses any UDP packet as VXLAN. `steer_from_underlay` makes the packet accountable only if the
// tunnel really ends at this node. Returns the offset of the inner IP header, or 0.
static __always_inline __u8 trace_parse_vxlan(struct trace_record *trace)
{
	const struct ethhdr *eth = (void *)trace->frame;
	const struct ipv6hdr *ip6 = (void *)(eth + 1);
	const struct iphdr *ip4 = (void *)(eth + 1);
	__u32 offset;

	if (eth->h_proto == bpf_htons(ETH_P_IP)) {
		if (*(const __u8 *)ip4 != IPV4_NO_OPTIONS || ip4->protocol != IPPROTO_UDP)
			return 0;
		trace->flow.sender = ip4->saddr;
		offset = VXLAN_OFFSET_V4;
	} else {
		if (eth->h_proto != bpf_htons(ETH_P_IPV6) || ip6->nexthdr != IPPROTO_UDP)
			return 0;
		trace->flow.sender = node_number(&ip6->saddr);
		offset = VXLAN_OFFSET_V6;
	}
	trace->flow.vni = vxlan_vni((void *)(trace->frame + offset));
	return offset + VXLAN_TO_INNER_IP;
}

// Fills in the flow from the copied frame. Returns false if the packet is not to be reported.
static __always_inline bool trace_parse_frame(struct trace_record *trace, enum trace_point point,
					      __u32 gso_size)
{
	__u8 offset = point == TRACE_UNDERLAY ? trace_parse_vxlan(trace) : ETH_HLEN;

	trace->done = !offset || !trace_parse_ip(trace, offset, gso_size);
	return !trace->done;
}

#endif
