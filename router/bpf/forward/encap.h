// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// VXLAN encapsulation in tc. The agent prebuilds the outer headers for each path. This code copies
// them in, fills in the per-packet fields and decrements the inner TTL.
#ifndef VIADUCT_ENCAP_H
#define VIADUCT_ENCAP_H

#include <linux/pkt_cls.h>

#include "../base/compat.h"
#include "../base/csum.h"
#include "../base/parse.h"

#define ENCAP_FLAGS (BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET | \
		     BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN))
// The bytes before the inner IP header: Ethernet, IP, UDP, VXLAN and the inner Ethernet header.
#define ENCAP_LEN_V4 64
#define ENCAP_LEN_V6 84
// The longest inner IP packet for which the outer 16-bit length fields cannot overflow.
#define MAX_INNER_LEN (0xffff - ENCAP_LEN_V6)

// One path to another node, with its prebuilt headers.
struct tunnel_path {
	__u16 inner_mtu;
	__u8 header_len; // ENCAP_LEN_V4 or ENCAP_LEN_V6
	__u8 copies_dscp; // 1: the outer DSCP is copied from the inner packet
	__u8 tos; // the outer DSCP otherwise
	__u8 needs_udp_csum; // 1: the outer UDP checksum must be computed over the whole packet
	__u8 zero[2];
	__u8 header[ENCAP_LEN_V6];
};

// Decrements the TTL or hop limit, and returns the checksum delta. The caller has checked the
// header's bounds, and that the TTL does not expire.
static __always_inline __u32 decrement_ttl(const struct packet_info *pkt, void *ip)
{
	struct ipv6hdr *ip6 = ip;
	struct iphdr *ip4 = ip;
	__u16 before;

	if (pkt->is_ipv6) {
		before = *(__u16 *)&ip6->nexthdr;
		ip6->hop_limit--;
		return csum_delta(before, *(__u16 *)&ip6->nexthdr);
	}
	before = *(__u16 *)&ip4->ttl;
	ip4->ttl--;
	ipv4_csum_replace(ip4, before, *(__u16 *)&ip4->ttl);
	return 0;
}

// Returns the outer TOS or traffic class for a packet.
static __always_inline __u8 outer_tos(const struct packet_info *pkt, const struct tunnel_path *path)
{
	return path->copies_dscp ? pkt->tos : path->tos | (pkt->tos & ECN_MASK);
}

// Encodes a length. That of a GSO packet above 64 kB is 0.
static __always_inline __be16 length_field(__u32 length)
{
	return length > 0xffff ? 0 : bpf_htons(length);
}

// Fills in the per-packet fields of the outer IPv4 and UDP headers, like encap/src/tunnel.rs.
static __always_inline void fill_outer_ipv4(void *header, const struct packet_info *pkt, __u8 tos,
					    __u16 sport)
{
	struct iphdr *ip = header + sizeof(struct ethhdr);
	struct udphdr *udp = (void *)(ip + 1);
	__u32 length = pkt->length + ENCAP_LEN_V4 - ETH_HLEN;

	ip->tos = tos;
	ip->tot_len = length_field(length);
	ip->check = 0;
	ip->check = ~csum_fold16(ipv4_header_sum(ip));
	udp->source = bpf_htons(sport);
	udp->len = length_field(length - sizeof(*ip));
}

// The IPv6 version. The flow label repeats the source port, which holds the flow hash (RFC 6438).
static __always_inline void fill_outer_ipv6(void *header, const struct packet_info *pkt, __u8 tos,
					    __u16 sport)
{
	struct ipv6hdr *ip = header + sizeof(struct ethhdr);
	struct udphdr *udp = (void *)(ip + 1);
	__u32 length = pkt->length + ENCAP_LEN_V6 - ETH_HLEN - sizeof(*ip);

	*(__be32 *)ip = bpf_htonl(0x60000000 | (__u32)tos << 20 | sport);
	ip->payload_len = length_field(length);
	udp->source = bpf_htons(sport);
	udp->len = length_field(length);
}

// Adds the outer headers. `over_ipv6` must be a constant, so that the header length is one too.
// Returns TC_ACT_OK, TC_ACT_UNSPEC if the packet is unchanged, or TC_ACT_SHOT.
static __always_inline int push_tunnel_headers(struct __sk_buff *skb, const struct packet_info *pkt,
					       const struct tunnel_path *path, __u8 tos,
					       __u16 sport, bool over_ipv6)
{
	const __u32 length = over_ipv6 ? ENCAP_LEN_V6 : ENCAP_LEN_V4;
	__u64 flags = ENCAP_FLAGS |
		      (over_ipv6 ? BPF_F_ADJ_ROOM_ENCAP_L3_IPV6 : BPF_F_ADJ_ROOM_ENCAP_L3_IPV4);
	const void *header = path->header;
	void *data, *end;

	// A NIC that segments the packet has to know about the inner Ethernet header.
	if (has_5_13)
		flags |= BPF_F_ADJ_ROOM_ENCAP_L2_ETH;
	if (bpf_skb_adjust_room(skb, length - ETH_HLEN, BPF_ADJ_ROOM_MAC, flags))
		return TC_ACT_UNSPEC;
	data = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if (!ip_header_in_bounds(data + length, end))
		return TC_ACT_SHOT;
	// The casts make the compiler copy 8 bytes at a time.
	__builtin_memcpy((__u64 *)data, (const __u64 *)header, length);
	*(__be16 *)(data + length - sizeof(__be16)) = ethertype_of(pkt);
	if (over_ipv6)
		fill_outer_ipv6(data, pkt, tos, sport);
	else
		fill_outer_ipv4(data, pkt, tos, sport);
	return TC_ACT_OK;
}

// Like `push_tunnel_headers`, and also decrements the inner TTL.
static __always_inline int encapsulate(struct __sk_buff *skb, struct packet_info *pkt,
				       const struct tunnel_path *path, __u8 tos, __u16 sport,
				       bool over_ipv6)
{
	int ret = push_tunnel_headers(skb, pkt, path, tos, sport, over_ipv6);
	void *ip = (void *)(long)skb->data + (over_ipv6 ? ENCAP_LEN_V6 : ENCAP_LEN_V4);

	if (ret != TC_ACT_OK)
		return ret;
	if (!ip_header_in_bounds(ip, (void *)(long)skb->data_end))
		return TC_ACT_SHOT;
	update_skb_csum(skb, decrement_ttl(pkt, ip));
	return TC_ACT_OK;
}

// Gives a frame the MACs of a path's inner Ethernet header.
static __always_inline void copy_inner_macs(struct ethhdr *eth, const struct tunnel_path *path)
{
	if (path->header_len == ENCAP_LEN_V6)
		__builtin_memcpy(eth, path->header + ENCAP_LEN_V6 - ETH_HLEN, 2 * ETH_ALEN);
	else
		__builtin_memcpy(eth, path->header + ENCAP_LEN_V4 - ETH_HLEN, 2 * ETH_ALEN);
}

#endif
