// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// How hooks in tc send on what they carry: to a pod of this node, or to another node.
#ifndef VIADUCT_CARRY_H
#define VIADUCT_CARRY_H

#include <linux/if_packet.h>
#include <linux/pkt_cls.h>

#include "standalone.h"

// The kernel's VXLAN device over IPv4 (0) and over IPv6 (1).
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 2);
	__type(key, __u32);
	__type(value, __u32);
} overlays SEC(".maps");

// Has the rules' bytes in one piece, unless as many as needed are. Bytes that move cost an allocation,
// and the receiver's copy of what is left gets slower.
static __always_inline void pull(struct __sk_buff *skb, __u32 needed)
{
	__u32 there = (long)skb->data_end - (long)skb->data;

	if (there < needed && there < skb->len)
		bpf_skb_pull_data(skb, skb->len < HEADERS ? skb->len : HEADERS);
}

// How long the headers of a frame are, up to TCP's without options.
static __always_inline __u32 headers_of(const struct ethhdr *eth, const void *end)
{
	if ((const void *)(eth + 1) > end)
		return HEADERS;
	return sizeof(*eth) + TCP_LEN +
	       (eth->h_proto == bpf_htons(ETH_P_IP) ? sizeof(struct iphdr) : sizeof(struct ipv6hdr));
}

// Whether a port takes packets from hooks, of so many bytes at most.
static __always_inline bool takes(struct __sk_buff *skb, const struct port *port, __u32 wire,
				  enum carrying how)
{
	return port && port->to && wire <= port->mtu &&
	       (how == LED || is_there(skb, port->ifindex));
}

// Sends a packet to a pod of this node.
static __always_inline int deliver(struct __sk_buff *skb, struct inner *in, __u32 from,
				   const struct numbered *to)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;

	if (!has_header(eth + 1, end))
		return TC_ACT_SHOT;
	sum_follows(skb, take_hop(in, eth + 1));
	__builtin_memcpy(eth->h_dest, to->port->mac, 6);
	__builtin_memcpy(eth->h_source, to->port->gateway_mac, 6);
	count(from, RECEIVED, in);
	count(to->id, SENT, in);
	// From the underlay with another node's VTEP MAC, it was nobody's.
	bpf_skb_change_type(skb, PACKET_HOST);
	return to_pod(skb, to->port);
}

// Has the kernel's VXLAN device put the outer header in front, with a checksum over the whole packet:
// its entries lead to the node whose MAC is the destination.
static __always_inline int over_overlay(struct __sk_buff *skb, struct inner *in,
					const struct numbered *from, const struct way *way)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	__u32 family = way->length == HEADER_V6;
	struct ethhdr *eth = data;
	__u32 *device;

	device = bpf_map_lookup_elem(&overlays, &family);
	if (from->port->network != DEFAULT_NETWORK || !device || !has_header(eth + 1, end))
		return HAND_OVER;
	if (family)
		__builtin_memcpy(eth, way->header + HEADER_V6 - ETH_HLEN, 2 * ETH_ALEN);
	else
		__builtin_memcpy(eth, way->header + HEADER_V4 - ETH_HLEN, 2 * ETH_ALEN);
	sum_follows(skb, take_hop(in, eth + 1));
	count(from->id, RECEIVED, in);
	count(0, SENT, in);
	return bpf_redirect(*device, 0);
}

// Where a packet goes to another node.
struct departure {
	struct next_hop *hop;
	struct port *out; // the underlay
	struct way *way;
	__u32 hash; // of the flow
};

// Finds the way of a packet to another node. False: it is a worker's, or the kernel's.
static __always_inline bool departs(const struct inner *in, __u32 id, __u32 wire, struct departure *by)
{
	__u32 underlay = 0;

	by->hash = flow_hash(in);
	by->hop = bpf_map_lookup_elem(&next_hops, &id);
	by->out = bpf_map_lookup_elem(&ports, &underlay);
	// The outer header has to have room for its length, too.
	if (!by->hop || !by->out || !by->out->ifindex || in->length > LONGEST_INNER)
		return false;
	by->way = way_of(by->hop, id, by->hash);
	return by->way && wire <= by->way->room;
}

// Whether the kernel sends there, too, as far as nobody follows it for hooks.
static __always_inline bool is_open(struct __sk_buff *skb, const struct departure *by, __u32 wire,
				    enum carrying how)
{
	return how != ALONE ||
	       leads_out(skb, by->way, by->out->ifindex, wire + by->way->length - ETH_HLEN);
}

// Puts a pod's packet into the tunnel, and sends it.
static __always_inline int depart(struct __sk_buff *skb, struct inner *in, __u32 from,
				  const struct departure *by, enum carrying how)
{
	const struct way *way = by->way;
	__u8 tos = way->copies_dscp ? in->tos : way->tos | (in->tos & ECN);
	int done;

	if (way->length == HEADER_V4)
		done = encapsulate(skb, in, way, tos, source_port(by->hash), false);
	else if (way->length == HEADER_V6)
		done = encapsulate(skb, in, way, tos, source_port(by->hash), true);
	else
		return HAND_OVER;
	if (done != TC_ACT_OK)
		return done;
	count(from, RECEIVED, in);
	count(0, SENT, in);
	return how == ALONE ? bpf_redirect_neigh(by->out->ifindex, 0, 0, 0) :
			      bpf_redirect(by->out->ifindex, 0);
}

// Sends a pod's packet to another node.
static __always_inline int to_node(struct __sk_buff *skb, struct inner *in,
				   const struct numbered *from, __u32 id, __u32 wire,
				   enum carrying how)
{
	struct departure by;

	if (!departs(in, id, wire, &by))
		return HAND_OVER;
	// The kernel's VXLAN device would choose among several ways by addresses alone.
	if (by.way->summed)
		return by.hop->ways == 1 ? over_overlay(skb, in, from, by.way) : HAND_OVER;
	return is_open(skb, &by, wire, how) ? depart(skb, in, from->id, &by, how) : HAND_OVER;
}

#endif
