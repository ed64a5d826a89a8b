// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Handles a client's packet that exceeds the DSR tunnel's MTU, as a router would: it is fragmented
// (RFC 791) or answered with an ICMP error (RFC 1191, RFC 8201). The kernel cannot do that, because
// it forwards a Service's packet only after NAT, which would split the flow.
#ifndef VIADUCT_DSR_RESIZE_H
#define VIADUCT_DSR_RESIZE_H

#include <linux/pkt_cls.h>

#include "../base/hash.h"
#include "../base/maps.h"
#include "../base/parse.h"

// A power of two above the largest jumbo frame.
#define MAX_PAYLOAD_LEN 16384
#define QUOTED_LEN 256
// The smallest length to which an skb can be trimmed after `clear_offloads`.
#define MIN_CLEARED_LEN 224
#define ERROR_TTL 64
// A client gets 100 errors per second, with a burst of 50, as from a worker.
#define ERROR_INTERVAL_NS 10000000ULL
#define ERROR_BURST 50
#define ERROR_BUCKETS 256
#define IPV4_HEADERS_LEN (ETH_HLEN + sizeof(struct iphdr))

// Indexes `dsr_drops`. router/src/bpf/dsr.rs depends on the order.
enum dsr_drop_reason { DSR_TOO_BIG, DSR_GRO_TOO_LONG, DSR_REWRITE_FAILED, NUM_DSR_DROP_REASONS };

DEFINE_PERCPU_ARRAY(dsr_drops, NUM_DSR_DROP_REASONS, __u64);

// Counts a drop, and returns its tc action.
static __always_inline int dsr_drop(__u32 reason)
{
	__u64 *count = bpf_map_lookup_elem(&dsr_drops, &reason);

	if (count)
		(*count)++;
	return TC_ACT_SHOT;
}

// The time at which each token bucket is full again. A client's IP selects its bucket, so one
// client cannot stop the others' path MTU discovery.
DEFINE_ARRAY(error_buckets, ERROR_BUCKETS, __u64);

// Takes a token for an ICMP error (RFC 4443, 2.4 (f)). CPUs that race may share one.
static __always_inline bool may_send_error(const struct packet_info *pkt)
{
	__u64 now = bpf_ktime_get_ns(), client[2], start, *full_at;
	__u32 bucket;

	__builtin_memcpy(client, &pkt->saddr, sizeof(client));
	bucket = (hash_mix(hash_mix(0, client[0]), client[1]) >> 32) % ERROR_BUCKETS;
	full_at = bpf_map_lookup_elem(&error_buckets, &bucket);
	if (!full_at)
		return false;
	start = *full_at > now ? *full_at : now;
	if (start - now >= ERROR_BURST * ERROR_INTERVAL_NS)
		return false;
	*full_at = start + ERROR_INTERVAL_NS;
	return true;
}

struct too_big {
	__u8 type, code;
	__u16 checksum;
	__be32 mtu;
	__u8 quoted[QUOTED_LEN];
};

// A packet's bytes, while its skb is rewritten.
union packet_copy {
	// The verifier needs room for the largest length at the largest offset.
	__u8 payload[2 * MAX_PAYLOAD_LEN];
	struct too_big error;
};

DEFINE_PERCPU_ARRAY(packet_copy, 1, union packet_copy);

static __always_inline void *get_packet_copy(void)
{
	return lookup_first(&packet_copy);
}

// Returns a `len` between 1 and `most`, which is a power of two, in a form that the verifier
// accepts as a size.
static __always_inline __u64 verified_len(__u64 len, __u64 most)
{
	len--;
	barrier_var(len);
	return (len & (most - 1)) + 1;
}

// Clears the GSO and checksum offloads of an skb, and destroys its payload. A checksum offload ends
// only when its start is removed from the packet (`skb_postpull_rcsum`).
static __always_inline bool clear_offloads(struct __sk_buff *skb)
{
	return !bpf_skb_change_tail(skb, MIN_CLEARED_LEN, 0) &&
	       !bpf_skb_adjust_room(skb, -128, BPF_ADJ_ROOM_NET, 0) &&
	       !bpf_skb_adjust_room(skb, 128, BPF_ADJ_ROOM_NET, 0);
}

// Replaces everything after the Ethernet header with an IPv4 header and `len` bytes of payload.
static __always_inline bool write_ipv4(struct __sk_buff *skb, struct iphdr *ip, const void *payload,
				       __u32 len)
{
	ip->tot_len = bpf_htons(sizeof(*ip) + len);
	ip->check = 0;
	ip->check = ~csum_fold16(ipv4_header_sum(ip));
	return !bpf_skb_change_tail(skb, IPV4_HEADERS_LEN + len, 0) &&
	       !bpf_skb_store_bytes(skb, ETH_HLEN, ip, sizeof(*ip), 0) &&
	       !bpf_skb_store_bytes(skb, IPV4_HEADERS_LEN, payload,
				    verified_len(len, MAX_PAYLOAD_LEN), 0);
}

// Turns a packet into the ICMP error for its sender, from the Service's address.
static __always_inline int reply_too_big(struct __sk_buff *skb, const struct packet_info *pkt,
					 __u32 mtu)
{
	struct too_big *error = get_packet_copy();
	__u8 macs[2 * ETH_ALEN];
	__u32 sum = 0;

	// The packet is lost, whether or not the error can be sent.
	dsr_drop(DSR_TOO_BIG);
	// No error is sent about a later fragment, or to a multicast address (RFC 1812, 4.3.2.7).
	if (!error || pkt->is_later_fragment ||
	    (pkt->is_ipv6 ? pkt->saddr.bytes[0] == 0xff : pkt->saddr.bytes[12] >= 0xe0) ||
	    !may_send_error(pkt) ||
	    bpf_skb_load_bytes(skb, 0, macs + ETH_ALEN, ETH_ALEN) ||
	    bpf_skb_load_bytes(skb, ETH_ALEN, macs, ETH_ALEN) ||
	    bpf_skb_load_bytes(skb, ETH_HLEN, error->quoted, QUOTED_LEN) || !clear_offloads(skb) ||
	    bpf_skb_store_bytes(skb, 0, macs, sizeof(macs), 0))
		return TC_ACT_SHOT;
	error->type = pkt->is_ipv6 ? 2 : 3;
	error->code = pkt->is_ipv6 ? 0 : 4;
	error->checksum = 0;
	error->mtu = bpf_htonl(mtu);
	if (pkt->is_ipv6)
		sum = bpf_csum_diff(0, 0, (__be32 *)&pkt->saddr, 2 * sizeof(pkt->saddr),
				    bpf_htons(sizeof(*error) + IPPROTO_ICMPV6));
	error->checksum = ~csum_fold16(bpf_csum_diff(0, 0, (__be32 *)error, sizeof(*error), sum));
	if (pkt->is_ipv6) {
		struct ipv6hdr ip = {
			.version = 6,
			.payload_len = bpf_htons(sizeof(*error)),
			.nexthdr = IPPROTO_ICMPV6,
			.hop_limit = ERROR_TTL,
		};

		__builtin_memcpy(&ip.saddr, &pkt->daddr, 16);
		__builtin_memcpy(&ip.daddr, &pkt->saddr, 16);
		if (bpf_skb_change_tail(skb, ETH_HLEN + sizeof(ip) + sizeof(*error), 0) ||
		    bpf_skb_store_bytes(skb, ETH_HLEN, &ip, sizeof(ip), 0) ||
		    bpf_skb_store_bytes(skb, ETH_HLEN + sizeof(ip), error, sizeof(*error), 0))
			return TC_ACT_SHOT;
	} else {
		struct iphdr ip = { .version = 4, .ihl = 5, .ttl = ERROR_TTL };

		ip.protocol = IPPROTO_ICMP;
		__builtin_memcpy(&ip.saddr, pkt->daddr.bytes + 12, 4);
		__builtin_memcpy(&ip.daddr, pkt->saddr.bytes + 12, 4);
		if (!write_ipv4(skb, &ip, error, sizeof(*error)))
			return TC_ACT_SHOT;
	}
	return bpf_redirect(skb->ifindex, 0);
}

// Prepares the transport checksum of a whole packet for fragmentation. A virtual sender leaves only
// the pseudo-header's sum in it. UDP can go without a checksum. Returns false for TCP, which cannot.
static __always_inline bool drop_unfinished_checksum(struct iphdr *ip, __u16 *payload, __u32 len)
{
	__u16 unfinished =
		csum_fold16(bpf_csum_diff(0, 0, &ip->saddr, 8, bpf_htons(len + ip->protocol)));

	if (ip->protocol == IPPROTO_TCP)
		return payload[8] != unfinished;
	if (ip->protocol == IPPROTO_UDP && payload[3] == unfinished)
		payload[3] = 0;
	return true;
}

// Splits a packet into two fragments, or reports the MTU if it must not be fragmented. Both
// fragments enter the interface again, where the second may be split further.
static __always_inline int fragment_or_reply(struct __sk_buff *skb, const struct packet_info *pkt,
					     __u32 mtu)
{
	__u32 len = pkt->length - sizeof(struct iphdr), first = (mtu - sizeof(struct iphdr)) & ~7;
	void *payload = get_packet_copy();
	struct iphdr ip;
	__u16 frag_off;

	if (pkt->is_ipv6 || skb->gso_size || !payload || len > MAX_PAYLOAD_LEN ||
	    mtu < 2 * MIN_CLEARED_LEN ||
	    bpf_skb_load_bytes(skb, ETH_HLEN, &ip, sizeof(ip)) || (ip.frag_off & bpf_htons(IP_DF)) ||
	    bpf_skb_load_bytes(skb, IPV4_HEADERS_LEN, payload, verified_len(len, MAX_PAYLOAD_LEN)) ||
	    !(pkt->is_fragment || drop_unfinished_checksum(&ip, payload, len)))
		return reply_too_big(skb, pkt, mtu);
	if (len - first < MIN_CLEARED_LEN)
		first = (len - MIN_CLEARED_LEN) & ~7;
	frag_off = bpf_ntohs(ip.frag_off);
	ip.frag_off |= bpf_htons(IP_MF);
	if ((frag_off & IP_OFFSET) + first / 8 > IP_OFFSET ||
	    !(pkt->is_fragment || clear_offloads(skb)) || !write_ipv4(skb, &ip, payload, first) ||
	    bpf_clone_redirect(skb, skb->ifindex, BPF_F_INGRESS))
		return dsr_drop(DSR_REWRITE_FAILED);
	ip.frag_off = bpf_htons(frag_off + first / 8);
	if (!write_ipv4(skb, &ip, payload + verified_len(first, MAX_PAYLOAD_LEN), len - first))
		return dsr_drop(DSR_REWRITE_FAILED);
	return bpf_redirect(skb->ifindex, BPF_F_INGRESS);
}

#endif
