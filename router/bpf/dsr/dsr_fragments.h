// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Makes all fragments of a client's datagram go to the same DSR node, which reassembles them. Only
// the first fragment has the ports that select the node.
//
// A fragment that overtakes the first one goes to the kernel, because it may be for the host. A
// copy is held, and enters the interface again if the first fragment selects another node.
#ifndef VIADUCT_DSR_FRAGMENTS_H
#define VIADUCT_DSR_FRAGMENTS_H

#include "dsr_resize.h"

#define MAX_DATAGRAMS 8192
#define MAX_HELD_FRAMES 512
#define MAX_HELD_PER_DATAGRAM 8
#define MAX_HELD_LEN 2048
// After this time, a fragment with the same ID belongs to another datagram.
#define DATAGRAM_LIFETIME_NS 2000000000

struct datagram_key {
	struct ip_addr saddr, daddr;
	__u32 id;
	__u16 protocol;
	__u16 held_index; // 0 in `datagrams`
};

struct datagram {
	struct ip_addr node; // zero if this node's kernel gets the fragments
	__u64 began_ns;
	__u32 held; // the number of fragments that overtook the first one, or 0 once that has arrived
	__u32 zero;
};

struct held_frame {
	__u32 len;
	__u8 bytes[MAX_HELD_LEN];
};

DEFINE_MAP(datagrams, BPF_MAP_TYPE_LRU_HASH, MAX_DATAGRAMS, struct datagram_key, struct datagram);
DEFINE_MAP(held_frames, BPF_MAP_TYPE_LRU_HASH, MAX_HELD_FRAMES, struct datagram_key,
	   struct held_frame);

// Parses a TCP or UDP fragment without IPv4 options or other IPv6 extension headers.
static __always_inline bool parse_fragment(struct ethhdr *eth, void *end, struct packet_info *pkt,
					   struct datagram_key *key)
{
	struct ipv6hdr *ip6 = (void *)(eth + 1);
	struct frag_hdr *frag = (void *)(ip6 + 1);
	struct iphdr *ip4 = (void *)(eth + 1);

	if (!parse_flow(eth + 1, end, eth->h_proto, pkt) || !pkt->is_fragment || !is_tcp_or_udp(pkt))
		return false;
	if (pkt->is_ipv6) {
		if ((void *)(frag + 1) > end || ip6->nexthdr != IPPROTO_FRAGMENT)
			return false;
		pkt->tos = ipv6_traffic_class(ip6);
		pkt->ttl = ip6->hop_limit;
		key->id = frag->identification;
	} else {
		if ((void *)(ip4 + 1) > end || *(__u8 *)ip4 != IPV4_NO_OPTIONS ||
		    csum_fold16(ipv4_header_sum(ip4)) != 0xffff)
			return false;
		pkt->tos = ip4->tos;
		pkt->ttl = ip4->ttl;
		key->id = ip4->id;
	}
	key->saddr = pkt->saddr;
	key->daddr = pkt->daddr;
	key->protocol = pkt->protocol;
	return true;
}

// Returns a copy of a datagram's entry. `began_ns` is 0 if there is none.
static __always_inline struct datagram lookup_datagram(const struct datagram_key *key)
{
	const struct datagram *known = bpf_map_lookup_elem(&datagrams, key);

	if (known && bpf_ktime_get_ns() - known->began_ns < DATAGRAM_LIFETIME_NS)
		return *known;
	return (struct datagram){};
}

// Stores the node of a later fragment in `node`, or holds a copy of the fragment.
static __always_inline void follow_first_fragment(struct __sk_buff *skb, struct datagram_key *key,
						  struct ip_addr *node)
{
	struct datagram datagram = lookup_datagram(key);
	struct held_frame *frame = get_packet_copy();

	*node = datagram.node;
	if ((datagram.began_ns && !datagram.held) || datagram.held >= MAX_HELD_PER_DATAGRAM ||
	    !frame || skb->len > MAX_HELD_LEN ||
	    bpf_skb_load_bytes(skb, 0, frame->bytes, verified_len(skb->len, MAX_HELD_LEN)))
		return;
	frame->len = skb->len;
	datagram.began_ns = bpf_ktime_get_ns();
	datagram.held++;
	bpf_map_update_elem(&datagrams, key, &datagram, BPF_ANY);
	key->held_index = datagram.held;
	bpf_map_update_elem(&held_frames, key, frame, BPF_ANY);
}

// Records the node of a first fragment. Returns the number of held fragments.
static __always_inline __u32 record_first_fragment(const struct datagram_key *key,
						   const struct ip_addr *node)
{
	__u32 held = lookup_datagram(key).held;
	struct datagram datagram = { .node = *node, .began_ns = bpf_ktime_get_ns() };

	return bpf_map_update_elem(&datagrams, key, &datagram, BPF_ANY) ? 0 : held;
}

// Makes a first fragment enter the interface again, followed by the `held` ones.
static __always_inline int replay_fragments(struct __sk_buff *skb, struct datagram_key *key,
					    __u32 held)
{
	if (bpf_clone_redirect(skb, skb->ifindex, BPF_F_INGRESS))
		dsr_drop(DSR_REWRITE_FAILED);
	for (__u32 i = 1; i <= MAX_HELD_PER_DATAGRAM && i <= held; i++) {
		const struct held_frame *frame;

		key->held_index = i;
		frame = bpf_map_lookup_elem(&held_frames, key);
		if (!frame || bpf_skb_change_tail(skb, frame->len, 0) ||
		    bpf_skb_store_bytes(skb, 0, frame->bytes, verified_len(frame->len, MAX_HELD_LEN), 0) ||
		    bpf_clone_redirect(skb, skb->ifindex, BPF_F_INGRESS))
			return dsr_drop(DSR_REWRITE_FAILED);
	}
	return TC_ACT_STOLEN;
}

#endif
