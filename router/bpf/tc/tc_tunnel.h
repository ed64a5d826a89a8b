// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Helpers for the tc programs that add and remove VXLAN headers.
#ifndef VIADUCT_TC_TUNNEL_H
#define VIADUCT_TC_TUNNEL_H

#include "../forward/decap.h"
#include "../workers/upcall.h"
#include "tc_skb.h"

// The longest time that a packet takes through the kernel's VXLAN device. It waits only in the
// queues of one softirq, during which the coarse clock can advance by a tick of up to 10 ms.
#define VXLAN_DEVICE_TRANSIT_NS 12000000

#define DECAP_FLAGS (BPF_F_ADJ_ROOM_FIXED_GSO | (has_7_3 ? DECAP_L4_UDP : 0))

// The times at which a flow bucket's packets last went to the VXLAN device.
struct detour {
	__u64 start_ns; // a GRO packet or a fragment
	__u64 last_ns; // that, or a UDP packet that followed it
};

DEFINE_ARRAY(last_detour, FLOW_BUCKETS, struct detour);

// Returns false if the linear data shows that a packet is not UDP. Does not pull any data.
static __always_inline bool may_be_vxlan(const struct __sk_buff *skb)
{
	const struct ethhdr *eth = (void *)(long)skb->data;
	const struct ipv6hdr *ip6 = (void *)(eth + 1);
	const struct iphdr *ip4 = (void *)(eth + 1);
	const void *end = (void *)(long)skb->data_end;

	if ((void *)(eth + 1) > end)
		return true;
	if (eth->h_proto == bpf_htons(ETH_P_IP))
		return (void *)(ip4 + 1) > end || ip4->protocol == IPPROTO_UDP;
	if (eth->h_proto == bpf_htons(ETH_P_IPV6))
		return (void *)(ip6 + 1) > end || ip6->nexthdr == IPPROTO_UDP;
	return false;
}

// Returns whether the flow of `scratch->pkt` has just taken a detour, or `starts` one. A UDP flow's
// receiver does not restore the order, so its detour lasts until it pauses, or ORDERING_WINDOW_NS.
__noinline int is_on_detour(__u32 starts)
{
	struct scratch *scratch = get_scratch();
	struct detour *detour;
	__u32 bucket;

	if (!scratch)
		return true;
	// A collision costs only a detour, so the ports and a part of the source address suffice.
	bucket = *(__u32 *)scratch->pkt.ports ^ ((__u32 *)&scratch->pkt.saddr)[3];
	bucket = (bucket * HASH_MULTIPLIER >> 32) % FLOW_BUCKETS;
	detour = bpf_map_lookup_elem(&last_detour, &bucket);
	if (!detour)
		return true;
	if (starts)
		detour->start_ns = scratch->now_ns;
	else if (scratch->now_ns - detour->last_ns >= VXLAN_DEVICE_TRANSIT_NS)
		return false;
	else if (scratch->pkt.protocol != IPPROTO_UDP ||
		 scratch->now_ns - detour->start_ns >= ORDERING_WINDOW_NS)
		return true;
	detour->last_ns = scratch->detour_ns = scratch->now_ns;
	return true;
}

// Returns whether the kernel's VXLAN device has to decapsulate `scratch->pkt`. That applies to a GRO
// packet, because without DECAP_L4_UDP a program cannot clear the tunnel GSO type. It also applies
// to the packets after a GRO packet or a fragment, which they could otherwise overtake.
static __always_inline bool needs_vxlan_device(struct __sk_buff *skb, const struct scratch *scratch)
{
	if (!has_7_3)
		return is_on_detour(skb->gso_size);
	return scratch->now_ns - scratch->detour_ns < VXLAN_DEVICE_TRANSIT_NS && is_on_detour(false);
}

// The kernel has already compared a unicast frame's MAC, which saves a lookup.
static __always_inline bool is_for_this_host(struct __sk_buff *skb, const struct ethhdr *eth)
{
	__u32 ifindex = skb->ifindex;
	const struct device_entry *dev;

	if (skb->pkt_type == PACKET_HOST)
		return true;
	dev = bpf_map_lookup_elem(&devices, &ifindex);
	return !dev || !is_for_other_host(eth, dev);
}

// Like `headers_len`, for a VXLAN packet including its outer headers.
static __always_inline __u32 tunnel_headers_len(const void *data, const void *end)
{
	const struct ethhdr *eth = data;

	if ((const void *)(eth + 1) > end)
		return MAX_HEADERS_LEN;
	if (eth->h_proto == bpf_htons(ETH_P_IP))
		return ENCAP_LEN_V4 - ETH_HLEN + headers_len(data + ENCAP_LEN_V4 - ETH_HLEN, end);
	return ENCAP_LEN_V6 - ETH_HLEN + headers_len(data + ENCAP_LEN_V6 - ETH_HLEN, end);
}

// Returns whether a packet for the kernel can be decapsulated without the VXLAN device.
static __always_inline bool can_skip_vxlan_device(struct __sk_buff *skb,
						  const struct decap_info *decap,
						  const struct scratch *scratch)
{
	const struct packet_info *pkt = &scratch->pkt;

	return !decap->outer.has_udp_csum && decap->outer.is_ipv6 == pkt->is_ipv6 &&
	       !((decap->outer.tos ^ pkt->tos) & ECN_MASK) && !needs_vxlan_device(skb, scratch);
}

// Adds the outer headers to a packet that the kernel has routed to a VXLAN device. Returns TC_ACT_OK,
// TC_ACT_UNSPEC if the packet is unchanged, or TC_ACT_SHOT.
static __always_inline int push_for_kernel(struct __sk_buff *skb, const struct packet_info *pkt,
					   const struct tunnel_egress *egress)
{
	const struct tunnel_path *path = egress->path;
	__u16 sport = vxlan_source_port(egress->hash);
	int ret;

	if (path->needs_udp_csum)
		return TC_ACT_UNSPEC;
	ret = path->header_len == ENCAP_LEN_V4 ?
		      push_tunnel_headers(skb, pkt, path, outer_tos(pkt, path), sport, false) :
		      push_tunnel_headers(skb, pkt, path, outer_tos(pkt, path), sport, true);
	if (ret == TC_ACT_OK)
		count_packet(UNDERLAY_INTERFACE, COUNTER_TX, pkt);
	return ret;
}

#endif
