// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Parsers that fill a `struct packet_info`. `parse_packet` accepts only the packets that the fast
// path can forward. `parse_flow` is lenient, and identifies the flows of other packets too.
#ifndef VIADUCT_PARSE_H
#define VIADUCT_PARSE_H

#include "csum.h"
#include "packet.h"

// The most bytes that are parsed: a VXLAN packet's headers, through the inner transport header.
#define MAX_HEADERS_LEN 160
// The longest IPv6 options header that is skipped.
#define MAX_OPTIONS_LEN 64
// The length of TCP's timestamp option, with padding.
#define TCP_TIMESTAMPS_LEN 12
// A distance between sequence numbers that exceeds every window.
#define BEYOND_WINDOW 0x55555555

// Pulls the headers into the skb's linear area, unless `needed` bytes are already there. Pulling
// costs an allocation, and slows down the receiver's copy of the remaining data.
static __always_inline void pull_headers(struct __sk_buff *skb, __u32 needed)
{
	__u32 linear = (long)skb->data_end - (long)skb->data;

	if (linear < needed && linear < skb->len)
		bpf_skb_pull_data(skb, skb->len < MAX_HEADERS_LEN ? skb->len : MAX_HEADERS_LEN);
}

// Returns the length of a frame's headers, assuming a TCP header without options.
static __always_inline __u32 headers_len(const struct ethhdr *eth, const void *end)
{
	if ((const void *)(eth + 1) > end)
		return MAX_HEADERS_LEN;
	return sizeof(*eth) + TCP_HLEN +
	       (eth->h_proto == bpf_htons(ETH_P_IP) ? sizeof(struct iphdr) :
						      sizeof(struct ipv6hdr));
}

// Checks the bounds of an IP header again, after a helper has invalidated the packet pointers. The
// fields that are rewritten lie in the first 20 bytes in both families. The length is a constant
// because a bound that depends on the family costs the verifier of Linux 7.3 several more passes.
static __always_inline bool ip_header_in_bounds(void *ip, void *end)
{
	return ip + sizeof(struct iphdr) <= end;
}

// The length fields of a GSO packet above 64 kB are 0 (BIG TCP). These functions then return
// `gso_len`, which is 0 for other packets.
static __always_inline __u32 ipv4_length(const struct iphdr *ip, __u32 gso_len)
{
	return bpf_ntohs(ip->tot_len) ?: gso_len;
}

static __always_inline __u32 ipv6_length(const struct ipv6hdr *ip, __u32 gso_len)
{
	return ip->payload_len || gso_len <= 0xffff ? bpf_ntohs(ip->payload_len) + sizeof(*ip) : gso_len;
}

// Returns the `gso_len` of a frame. The parsers expect it in `pkt->length`.
static __always_inline __u32 big_tcp_len(__u32 frame_len)
{
	return frame_len > ETH_HLEN + 0xffff ? frame_len - ETH_HLEN : 0;
}

// Returns `packet_info.tcp_number`. A branch would make the verifier check each caller again.
static __always_inline __u32 tcp_number(const __be32 *header, __u32 flags)
{
	__u32 closes = -((flags | flags / TCP_RST) & TCP_FIN);
	__u64 number = bpf_ntohl((header[1] & closes) | (header[2] & ~closes));

	barrier_var(number);
	return number | (number - 1) >> 63;
}

// Gives an RST with a wrong checksum a number outside the window, so that the flow table ignores it.
// Call this once, between parsing and tracking. Only a bare header is verified, with or without
// timestamps. The volatile reads save registers.
static __always_inline void discount_damaged_rst(void *ip, void *end, struct packet_info *pkt)
{
	const volatile __u32 *words = (void *)pkt;
	__u64 len, sum;
	void *l4;

	if (__builtin_expect(!(*(volatile __u8 *)&pkt->tcp_flags & TCP_RST), 1))
		return;
	l4 = ip + *(volatile __u8 *)&pkt->ip_hlen;
	if (l4 + TCP_HLEN > end)
		return;
	len = pkt->length - pkt->ip_hlen;
	sum = bpf_htonl(IPPROTO_TCP + len);
	// The pseudo-header. The prefix of an IPv4-mapped address adds nothing.
	for (int i = 0; i < 2 * sizeof(struct ip_addr) / 4; i++)
		sum += words[i];
	// A virtual link does not finish an offloaded checksum.
	if (((__u16 *)l4)[8] == csum_fold16((sum & 0xffff) + (sum >> 16)))
		return;
	words = l4;
	for (int i = 0; i < TCP_HLEN / 4; i++)
		sum += words[i];
	if (len != TCP_HLEN) {
		words += TCP_HLEN / 4;
		if (len != TCP_HLEN + TCP_TIMESTAMPS_LEN || (void *)words + TCP_TIMESTAMPS_LEN > end)
			return;
		for (int i = 0; i < TCP_TIMESTAMPS_LEN / 4; i++)
			sum += words[i];
	}
	if (csum_fold16((sum & 0xffff) + (sum >> 16)) != 0xffff)
		pkt->tcp_number += BEYOND_WINDOW;
}

// Reads the ports and TCP flags, or the ICMP type. Returns false for a truncated header, for
// neighbour discovery, and for protocols other than TCP, UDP, SCTP and the family's own ICMP.
static __always_inline bool parse_l4(void *l4, void *end, struct packet_info *pkt)
{
	__be16 *ports = l4;
	__u8 *bytes = l4;

	if ((void *)(ports + 2) > end)
		return false;
	if (protocol_has_ports(pkt)) {
		pkt->ports[0] = bpf_ntohs(ports[0]);
		pkt->ports[1] = bpf_ntohs(ports[1]);
		pkt->l4_hlen = UDP_HLEN;
		if (pkt->protocol == IPPROTO_TCP && l4 + TCP_HLEN <= end) {
			// This read comes first. Otherwise clang 19 shares it between the families, with
			// a variable offset that costs the verifier of Linux 7.3 another pass.
			pkt->l4_hlen = MAX(TCP_HLEN, (bytes[12] >> 4) * 4);
			pkt->tcp_flags = bytes[13];
			pkt->tcp_number = tcp_number(l4, pkt->tcp_flags);
			pkt->is_pure_ack = pkt->length == pkt->ip_hlen + pkt->l4_hlen;
		}
		return true;
	}
	pkt->icmp_type = *bytes;
	if (pkt->protocol == IPPROTO_ICMPV6)
		return pkt->is_ipv6 &&
		       (*bytes < NDISC_ROUTER_SOLICITATION || *bytes > NDISC_REDIRECT);
	return pkt->protocol == IPPROTO_ICMP && !pkt->is_ipv6;
}

// Like `parse_l4`, but also requires the IP payload to be as long as the protocol's minimum header.
// Rejects SCTP, whose checksum a worker has to complete.
static __always_inline bool parse_l4_strict(void *l4, void *end, struct packet_info *pkt)
{
	__u32 l4_len = pkt->length - pkt->ip_hlen;

	if (pkt->protocol == IPPROTO_SCTP ||
	    (pkt->protocol == IPPROTO_TCP ? l4_len < TCP_HLEN : l4_len < UDP_HLEN))
		return false;
	return parse_l4(l4, end, pkt);
}

static __always_inline bool parse_ipv4(struct iphdr *ip, void *end, struct packet_info *pkt)
{
	if ((void *)(ip + 1) > end || *(__u8 *)ip != IPV4_NO_OPTIONS ||
	    (ip->frag_off & bpf_htons(IP_MF_OR_OFFSET)) ||
	    csum_fold16(ipv4_header_sum(ip)) != 0xffff)
		return false;
	pkt->length = ipv4_length(ip, pkt->length);
	pkt->ip_hlen = sizeof(*ip);
	if (pkt->length < sizeof(*ip))
		return false;
	pkt->is_ipv6 = false;
	pkt->tos = ip->tos;
	pkt->ttl = ip->ttl;
	pkt->protocol = ip->protocol;
	set_v4mapped(&pkt->saddr, ip->saddr);
	set_v4mapped(&pkt->daddr, ip->daddr);
	// Multicast is 224.0.0.0/4.
	return (pkt->daddr.bytes[12] & 0xf0) != 0xe0 && parse_l4_strict(ip + 1, end, pkt);
}

static __always_inline bool parse_ipv6(struct ipv6hdr *ip, void *end, struct packet_info *pkt)
{
	if ((void *)(ip + 1) > end || ip->version != 6)
		return false;
	pkt->length = ipv6_length(ip, pkt->length);
	pkt->ip_hlen = sizeof(*ip);
	pkt->is_ipv6 = true;
	pkt->tos = ipv6_traffic_class(ip);
	pkt->ttl = ip->hop_limit;
	pkt->protocol = ip->nexthdr;
	__builtin_memcpy(&pkt->saddr, &ip->saddr, 16);
	__builtin_memcpy(&pkt->daddr, &ip->daddr, 16);
	// Multicast is ff00::/8.
	return pkt->daddr.bytes[0] != 0xff && parse_l4_strict(ip + 1, end, pkt);
}

// Parses the IP packet after an Ethernet header. Accepts well-formed TCP, UDP and ICMP, except for
// multicast, fragments, IPv4 options, IPv6 extension headers and neighbour discovery.
static __always_inline bool parse_packet(struct ethhdr *eth, void *end, struct packet_info *pkt)
{
	if (eth->h_proto == bpf_htons(ETH_P_IP))
		return parse_ipv4((void *)(eth + 1), end, pkt);
	if (eth->h_proto == bpf_htons(ETH_P_IPV6))
		return parse_ipv6((void *)(eth + 1), end, pkt);
	return false;
}

// Reads only the fields that identify a packet's flow, and accepts fragments. `pkt` must be zeroed.
// Returns false if the packet cannot belong to a tracked flow.
static __always_inline bool parse_flow(void *ip, void *end, __be16 ethertype,
				       struct packet_info *pkt)
{
	struct ipv6hdr *ip6 = ip;
	struct iphdr *ip4 = ip;
	struct frag_hdr *frag;

	if (ethertype == bpf_htons(ETH_P_IP)) {
		if ((void *)(ip4 + 1) > end)
			return false;
		set_v4mapped(&pkt->saddr, ip4->saddr);
		set_v4mapped(&pkt->daddr, ip4->daddr);
		pkt->protocol = ip4->protocol;
		pkt->is_fragment = ip4->frag_off & bpf_htons(IP_MF_OR_OFFSET);
		pkt->is_later_fragment = ip4->frag_off & bpf_htons(IP_OFFSET);
		pkt->length = ipv4_length(ip4, pkt->length);
		pkt->ip_hlen = ip4->ihl * 4;
	} else {
		if (ethertype != bpf_htons(ETH_P_IPV6) || (void *)(ip6 + 1) > end)
			return false;
		pkt->is_ipv6 = true;
		__builtin_memcpy(&pkt->saddr, &ip6->saddr, 16);
		__builtin_memcpy(&pkt->daddr, &ip6->daddr, 16);
		pkt->protocol = ip6->nexthdr;
		pkt->length = ipv6_length(ip6, pkt->length);
		pkt->ip_hlen = sizeof(*ip6);
		if (pkt->protocol == IPPROTO_HOPOPTS || pkt->protocol == IPPROTO_DSTOPTS) {
			struct ipv6_opt_hdr *options = (void *)(ip6 + 1);

			if ((void *)(options + 1) > end || options->hdrlen >= MAX_OPTIONS_LEN / 8)
				return false;
			pkt->protocol = options->nexthdr;
			pkt->ip_hlen += 8 + 8 * options->hdrlen;
		}
		if (pkt->protocol == IPPROTO_FRAGMENT) {
			frag = ip + *(volatile __u8 *)&pkt->ip_hlen;
			if ((void *)(frag + 1) > end)
				return false;
			pkt->is_fragment = true;
			pkt->is_later_fragment = frag->frag_off & bpf_htons(0xfff8);
			pkt->protocol = frag->nexthdr;
			pkt->ip_hlen += sizeof(*frag);
		}
	}
	if (pkt->is_later_fragment)
		return true;
	return parse_l4(ip + *(volatile __u8 *)&pkt->ip_hlen, end, pkt) || pkt->is_fragment;
}

// Such packets cannot be matched by their own ports. The ICMP error types are those of RFC 792 and
// RFC 4443, section 2.1.
static __always_inline bool is_fragment_or_icmp_error(const struct packet_info *pkt)
{
	if (pkt->is_fragment || protocol_has_ports(pkt))
		return pkt->is_fragment;
	return pkt->is_ipv6 ? pkt->icmp_type < 128 :
			      pkt->icmp_type == 3 || pkt->icmp_type == 11 || pkt->icmp_type == 12;
}

// Like `parse_flow`, for the frame in an skb. For an ICMP error, parses the packet that it quotes.
static __always_inline bool parse_flow_or_quoted(struct __sk_buff *skb, struct packet_info *pkt,
						 bool *is_quoted)
{
	struct ethhdr *eth = (void *)(long)skb->data;
	void *end = (void *)(long)skb->data_end;
	struct ip_addr daddr;

	__builtin_memset(pkt, 0, sizeof(*pkt));
	if ((void *)(eth + 1) > end || !parse_flow(eth + 1, end, eth->h_proto, pkt))
		return false;
	*is_quoted = !pkt->is_fragment && is_fragment_or_icmp_error(pkt);
	if (!*is_quoted)
		return true;
	if (pkt->ip_hlen != basic_ip_hlen(pkt))
		return false;
	daddr = pkt->daddr;
	pull_headers(skb, MAX_HEADERS_LEN);
	// An error goes to the sender of the packet that caused it.
	return parse_flow((void *)(long)skb->data + ETH_HLEN + basic_ip_hlen(pkt) + ICMP_HLEN,
			  (void *)(long)skb->data_end, ethertype_of(pkt), pkt) &&
	       addr_equal(&daddr, &pkt->saddr);
}

// Returns the length to check against the MTU: that of the IP packet, or of its longest segment if
// it is a GSO packet. Also sets `wire_packets` and `wire_bytes`, because `bpf_skb_adjust_room`
// resets the skb's segment count.
static __always_inline __u32 measure_segments(struct packet_info *pkt, __u32 gso_size)
{
	__u32 headers = pkt->ip_hlen + pkt->l4_hlen;

	pkt->wire_packets = 1;
	pkt->wire_bytes = pkt->length;
	if (!gso_size)
		return pkt->length;
	if (pkt->length > headers + gso_size) {
		pkt->wire_packets = (pkt->length - headers - 1) / gso_size + 1;
		pkt->wire_bytes += (pkt->wire_packets - 1) * headers;
	}
	return headers + gso_size;
}

// Returns the number of segments in an skb. The result is an estimate if `gso_segs` is not set.
static __always_inline __u32 segment_count(const struct __sk_buff *skb)
{
	if (!skb->gso_size)
		return 1;
	return skb->gso_segs ? skb->gso_segs : skb->len / skb->gso_size + 1;
}

#endif
