// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Helpers that all tc programs share.
#ifndef VIADUCT_TC_SKB_H
#define VIADUCT_TC_SKB_H

#include "../forward/redirect.h"
#include "../workers/steering.h"

static __always_inline int to_tc_action(enum verdict verdict)
{
	if (verdict == VERDICT_UPCALL)
		return TC_ACT_REDIRECT;
	return verdict == VERDICT_DROP ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}

static __always_inline struct packet_view skb_view(struct __sk_buff *skb, __u32 ifindex)
{
	return (struct packet_view){
		.ctx = skb,
		.data = (void *)(long)skb->data,
		.end = (void *)(long)skb->data_end,
		.ifindex = ifindex,
		.gso_size = skb->gso_size,
		.len = skb->len,
	};
}

// Parses an skb's flow into `scratch->pkt`. Returns false if the packet has no ports.
__noinline int load_flow(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	struct ethhdr *eth;
	void *end;

	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if (!scratch || (void *)(eth + 1) > end)
		return false;
	scratch->pkt = (struct packet_info){ .length = big_tcp_len(skb->len) };
	if (!parse_flow(eth + 1, end, eth->h_proto, &scratch->pkt))
		return false;
	discount_damaged_rst(eth + 1, end, &scratch->pkt);
	measure_segments(&scratch->pkt, skb->gso_size);
	return scratch->pkt.l4_hlen;
}

// Counts a packet for the kernel's share, unless it only serves the link: ARP, NDP or MLD.
__noinline int count_passed(struct __sk_buff *skb)
{
	struct ipv6hdr *ip6 = (void *)(long)skb->data + ETH_HLEN;

	if (skb->protocol == bpf_htons(ETH_P_IPV6)) {
		if ((void *)(ip6 + 1) <= (void *)(long)skb->data_end &&
		    (ip6->daddr.s6_addr[0] == 0xff ||
		     (ip6->nexthdr == IPPROTO_ICMPV6 && ip6->hop_limit == 255)))
			return 0;
	} else if (skb->protocol != bpf_htons(ETH_P_IP)) {
		return 0;
	}
	counter_add(ALL_PODS, COUNTER_PASSED, segment_count(skb), skb->len - ETH_HLEN);
	return 0;
}

// Removes offloaded priority tags (VID 0). Returns false if the packet is in a VLAN.
static __always_inline bool pop_priority_tags(struct __sk_buff *skb)
{
#pragma unroll
	for (int i = 0; i < MAX_VLAN_TAGS && skb->vlan_present; i++) {
		if ((skb->vlan_tci & VLAN_VID_MASK) || bpf_skb_vlan_pop(skb))
			return false;
	}
	return !skb->vlan_present;
}

#endif
