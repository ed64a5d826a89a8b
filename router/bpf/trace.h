// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The trace record: per-CPU state that describes the current packet, for flow accounting (flows.h)
// and packet capture (capture.h).
//
// The first bytes of a packet are copied into the record and parsed here if a capture is running,
// if the packet is dropped, or if flow_track.h has not counted it.
#ifndef VIADUCT_TRACE_H
#define VIADUCT_TRACE_H

#include "maps.h"
#include "parse.h"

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
	__u32 zero = 0;

	return bpf_map_lookup_elem(&trace_records, &zero);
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
	trace->tcp_flags = 0;
}

static __always_inline void set_key_ipv4(__u64 *dst, __be32 addr)
{
	__be32 *words = (void *)dst;

	words[0] = 0;
	words[1] = 0;
	words[2] = bpf_htonl(0xffff);
	words[3] = addr;
}

static __always_inline void set_key_ipv6(__u64 *dst, const struct in6_addr *addr)
{
	__be32 *words = (void *)dst;

	words[0] = addr->s6_addr32[0];
	words[1] = addr->s6_addr32[1];
	words[2] = addr->s6_addr32[2];
	words[3] = addr->s6_addr32[3];
}

// Folds a node's 16-byte address into 32 bits.
static __always_inline __u32 node_number(const void *addr)
{
	const __be32 *words = addr;

	return is_v4mapped(addr) ? words[3] : words[0] ^ words[1] ^ words[2] ^ words[3];
}

// The fields of an IP header that are needed to parse and count its payload.
struct l3_info {
	__u32 hlen, length;
	bool is_later_fragment; // not the first fragment, so it has no ports
};

static __always_inline bool trace_parse_ipv4(struct trace_record *trace, const struct iphdr *ip,
					     struct l3_info *l3)
{
	// Ignore link-local multicast, 224.0.0.0/24.
	if ((ip->daddr & bpf_htonl(0xffffff00)) == bpf_htonl(0xe0000000))
		return false;
	set_key_ipv4(trace->flow.saddr, ip->saddr);
	set_key_ipv4(trace->flow.daddr, ip->daddr);
	trace->flow.protocol = ip->protocol;
	l3->hlen = ip->ihl * 4;
	l3->length = ipv4_length(ip, l3->length);
	l3->is_later_fragment = ip->frag_off & bpf_htons(IP_OFFSET);
	return true;
}

// Returns whether an IPv6 address is in fe80::/10 or ff02::/16, given its first word.
static __always_inline bool is_link_scoped(__be32 first_word)
{
	return (first_word & bpf_htonl(0xffc00000)) == bpf_htonl(0xfe800000) ||
	       (first_word & bpf_htonl(0xffff0000)) == bpf_htonl(0xff020000);
}

static __always_inline bool trace_parse_ipv6(struct trace_record *trace, const struct ipv6hdr *ip,
					     struct l3_info *l3)
{
	const __u8 *payload = (const void *)(ip + 1);

	// Ignore link-scoped traffic, such as neighbour discovery.
	if (is_link_scoped(ip->saddr.s6_addr32[0]) || is_link_scoped(ip->daddr.s6_addr32[0]))
		return false;
	set_key_ipv6(trace->flow.saddr, &ip->saddr);
	set_key_ipv6(trace->flow.daddr, &ip->daddr);
	trace->flow.protocol = ip->nexthdr;
	l3->hlen = sizeof(*ip);
	l3->length = ipv6_length(ip, l3->length);
	l3->is_later_fragment = false;
	if (ip->nexthdr == IPPROTO_FRAGMENT) {
		// RFC 8200, section 4.5.
		trace->flow.protocol = payload[0];
		l3->hlen += 8;
		l3->is_later_fragment = payload[2] || (payload[3] & 0xf8);
	}
	return true;
}

// Parses the IP packet at `offset` in the copied frame. Returns false if it is not to be reported.
static __always_inline bool trace_parse_ip(struct trace_record *trace, __u32 offset,
					   __be16 ethertype, __u32 gso_size)
{
	struct flow_key *flow = &trace->flow;
	struct l3_info l3 = { .length = big_tcp_len(trace->frame_len + ETH_HLEN - offset) };
	__u32 headers, l4_copied;
	const __u8 *l4;

	offset &= 0x7f;
	trace->ip_offset = offset;
	if (ethertype == bpf_htons(ETH_P_IP)) {
		if (offset + sizeof(struct iphdr) > trace->copied_len ||
		    !trace_parse_ipv4(trace, (void *)(trace->frame + offset), &l3))
			return false;
	} else if (ethertype != bpf_htons(ETH_P_IPV6) ||
		   offset + sizeof(struct ipv6hdr) > trace->copied_len ||
		   !trace_parse_ipv6(trace, (void *)(trace->frame + offset), &l3)) {
		return false;
	}
	l3.hlen &= 0x3c;
	l4 = trace->frame + offset + l3.hlen;
	l4_copied = trace->copied_len - offset - l3.hlen;
	headers = l3.hlen + UDP_HLEN;
	trace->wire_packets = 1;
	trace->wire_bytes = l3.length;
	if (l3.is_later_fragment || (__s32)l4_copied < 4)
		return true;
	if (flow->protocol == IPPROTO_TCP || flow->protocol == IPPROTO_UDP ||
	    flow->protocol == IPPROTO_SCTP) {
		flow->ports[0] = l4[0] << 8 | l4[1];
		flow->ports[1] = l4[2] << 8 | l4[3];
	}
	if (flow->protocol == IPPROTO_TCP && l4_copied >= 14) {
		trace->tcp_flags = l4[13];
		headers = l3.hlen + (l4[12] >> 4) * 4;
	}
	if (gso_size && l3.length > headers + gso_size) {
		trace->wire_packets = (l3.length - headers - 1) / gso_size + 1;
		trace->wire_bytes += (trace->wire_packets - 1) * headers;
	}
	return true;
}

// Parses any UDP packet as VXLAN. `steer_from_underlay` makes the packet accountable only if the
// tunnel really ends at this node.
static __always_inline bool trace_parse_vxlan(struct trace_record *trace, __u32 gso_size)
{
	const struct ethhdr *eth = (void *)trace->frame;
	const struct ipv6hdr *ip6 = (void *)(eth + 1);
	const struct iphdr *ip4 = (void *)(eth + 1);
	const struct vxlanhdr *vxlan;
	__u32 offset;

	if (eth->h_proto == bpf_htons(ETH_P_IP)) {
		if (*(const __u8 *)ip4 != IPV4_NO_OPTIONS || ip4->protocol != IPPROTO_UDP)
			return false;
		trace->flow.sender = ip4->saddr;
		offset = VXLAN_OFFSET_V4;
	} else {
		if (eth->h_proto != bpf_htons(ETH_P_IPV6) || ip6->nexthdr != IPPROTO_UDP)
			return false;
		trace->flow.sender = node_number(&ip6->saddr);
		offset = VXLAN_OFFSET_V6;
	}
	vxlan = (void *)(trace->frame + offset);
	trace->flow.vni = vxlan_vni(vxlan);
	eth = (void *)(vxlan + 1);
	return trace_parse_ip(trace, offset + VXLAN_TO_INNER_IP, eth->h_proto, gso_size);
}

// Fills in the flow from the copied frame. Returns false if the packet is not to be reported.
static __always_inline bool trace_parse_frame(struct trace_record *trace, enum trace_point point,
					      __u32 gso_size)
{
	const struct ethhdr *eth = (void *)trace->frame;

	trace->done = !(point == TRACE_UNDERLAY ?
				trace_parse_vxlan(trace, gso_size) :
				trace_parse_ip(trace, ETH_HLEN, eth->h_proto, gso_size));
	return !trace->done;
}

#endif
