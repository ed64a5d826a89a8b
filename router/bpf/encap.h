// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// A packet goes into a tunnel: the outer header as the control side has prepared it, and what changes of it, and
// in the inner one, with each packet.
#ifndef VIADUCT_PUSH_H
#define VIADUCT_PUSH_H

#include <linux/pkt_cls.h>

#include "packet.h"

// Set by the loader: whether the kernel has what programs of Linux 5.13 can call, and say to what they call.
volatile const __u32 has_5_13 = 1;

// TCX_NEXT, and with clsact TC_ACT_UNSPEC: the next program's, or the stack's.
#define HAND_OVER (-1)
#define PUSH (BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET | \
	      BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN))
#define LONGEST_INNER (0xffff - HEADER_V6)
#define HEADER_V4 64
#define HEADER_V6 84

// A way to another node: the whole outer header, but for what differs from packet to packet.
struct way {
	__u16 room; // the longest inner IP packet
	__u8 length; // of the header
	__u8 copies_dscp;
	__u8 tos; // DSCP, where it is fixed
	__u8 summed; // the outer UDP checksum is computed, over all the packet
	__u8 zero[2];
	__u8 header[HEADER_V6];
};

// Checks the bounds of an IP header again, after a helper has invalidated the packet pointers. The
// fields that are rewritten lie in the first 20 bytes in both families. The length is a constant
// because a bound that depends on the family costs the verifier of Linux 7.3 several more passes.
static __always_inline bool has_header(void *ip, void *end)
{
	return ip + sizeof(struct iphdr) <= end;
}

static __always_inline __u16 kind_of(const struct inner *in)
{
	return in->v6 ? bpf_htons(ETH_P_IPV6) : bpf_htons(ETH_P_IP);
}

// The change of the sum over a packet whose IPv6 header has another value in one of its words. A NIC or
// the kernel may have made that sum (CHECKSUM_COMPLETE). IPv4's own checksum makes up for what changes
// in its header.
static __always_inline __u32 changed_v6(__u16 before, __u16 after)
{
	return (__u32)(__u16)~before + after;
}

// One hop less: the change of the packet's sum. The header is known to be there, and to have one.
static __always_inline __u32 take_hop(const struct inner *in, void *ip)
{
	struct ipv6hdr *ip6 = ip;
	struct iphdr *ip4 = ip;
	__u16 before;

	if (in->v6) {
		before = *(__u16 *)&ip6->nexthdr;
		ip6->hop_limit--;
		return changed_v6(before, *(__u16 *)&ip6->nexthdr);
	}
	before = *(__u16 *)&ip4->ttl;
	ip4->ttl--;
	change_v4(ip4, before, *(__u16 *)&ip4->ttl);
	return 0;
}

// The longest IP packet on the wire that comes of this one: of its segments, where the kernel or the
// device is still to cut it. How many they are is noted: a change of the packet's room forgets it.
static __always_inline __u32 on_the_wire(struct __sk_buff *skb, void *ip, void *end, struct inner *in)
{
	__u8 *offset = ip + in->header + 12;
	__u32 headers = in->header + UDP_LEN;

	in->packets = 1;
	in->bytes = in->length;
	if (!skb->gso_size)
		return in->length;
	if (in->protocol == IPPROTO_TCP) {
		if ((void *)(offset + 1) > end)
			return in->length;
		headers = in->header + (*offset >> 4) * 4;
	}
	if (in->length > headers + skb->gso_size) {
		in->packets = (in->length - headers - 1) / skb->gso_size + 1;
		in->bytes += (in->packets - 1) * headers;
	}
	return headers + skb->gso_size;
}

// A sum over the whole packet, which a NIC or the kernel may have made, follows what has changed in it.
static __always_inline void sum_follows(struct __sk_buff *skb, __u32 change)
{
	if (change)
		bpf_csum_update(skb, change);
}

// What differs from packet to packet of an outer header over IPv4 (encap/src/tunnel.rs).
static __always_inline void patch_v4(void *header, const struct inner *in, __u8 tos, __u16 port)
{
	struct iphdr *ip = header + sizeof(struct ethhdr);
	struct udphdr *udp = (void *)(ip + 1);
	__u32 length = in->length + HEADER_V4 - ETH_HLEN;

	ip->tos = tos;
	ip->tot_len = bpf_htons(length);
	ip->check = 0;
	ip->check = ~fold(sum_v4(ip));
	udp->source = bpf_htons(port);
	udp->len = bpf_htons(length - sizeof(*ip));
}

// Over IPv6, whose flow label carries the flow's hash, too (RFC 6438).
static __always_inline void patch_v6(void *header, const struct inner *in, __u8 tos, __u16 port)
{
	struct ipv6hdr *ip = header + sizeof(struct ethhdr);
	struct udphdr *udp = (void *)(ip + 1);
	__u32 length = in->length + HEADER_V6 - ETH_HLEN - sizeof(*ip);

	*(__be32 *)ip = bpf_htonl(0x60000000 | (__u32)tos << 20 | port);
	ip->payload_len = bpf_htons(length);
	udp->source = bpf_htons(port);
	udp->len = bpf_htons(length);
}

// Puts an outer header in front of the inner packet. Its size and version are constants here.
static __always_inline int encapsulate(struct __sk_buff *skb, struct inner *in,
				       const struct way *way, __u8 tos, __u16 port, bool over_v6)
{
	const __u32 length = over_v6 ? HEADER_V6 : HEADER_V4;
	__u64 flags = PUSH | (over_v6 ? BPF_F_ADJ_ROOM_ENCAP_L3_IPV6 : BPF_F_ADJ_ROOM_ENCAP_L3_IPV4);
	void *data, *end;

	// NICs that cut segments have to know that there is an Ethernet header inside.
	if (has_5_13)
		flags |= BPF_F_ADJ_ROOM_ENCAP_L2_ETH;
	if (bpf_skb_adjust_room(skb, length - ETH_HLEN, BPF_ADJ_ROOM_MAC, flags))
		return HAND_OVER;
	data = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if (!has_header(data + length, end))
		return TC_ACT_SHOT;
	__builtin_memcpy(data, way->header, length);
	*(__be16 *)(data + length - sizeof(__be16)) = kind_of(in);
	if (over_v6)
		patch_v6(data, in, tos, port);
	else
		patch_v4(data, in, tos, port);
	sum_follows(skb, take_hop(in, data + length));
	return TC_ACT_OK;
}

#endif
