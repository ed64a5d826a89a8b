// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Internet checksums (RFC 1071), and their incremental update (RFC 1624).
//
// An skb may hold a sum over the whole packet, computed by the NIC or the kernel
// (CHECKSUM_COMPLETE). A function that rewrites an IP header therefore returns a checksum delta for
// `update_skb_csum`. The delta is 0 for IPv4, whose header checksum cancels out the change.
#ifndef VIADUCT_CSUM_H
#define VIADUCT_CSUM_H

#include "packet.h"

// Folds a ones' complement sum to 16 bits, without inverting it.
static __always_inline __u16 csum_fold16(__u32 sum)
{
	sum = (sum & 0xffff) + (sum >> 16);
	return (sum & 0xffff) + (sum >> 16);
}

// Sums an IPv4 header that has no options.
static __always_inline __u32 ipv4_header_sum(const struct iphdr *ip)
{
	__u32 words[5];
	__u64 sum;

	__builtin_memcpy(words, ip, sizeof(words));
	sum = (__u64)words[0] + words[1] + words[2] + words[3] + words[4];
	return (sum & 0xffff) + (sum >> 16);
}

// Updates the header checksum after one 16-bit word has changed (RFC 1624, equation 3).
static __always_inline void ipv4_csum_replace(struct iphdr *ip, __u16 before, __u16 after)
{
	ip->check = ~csum_fold16((__u16)~ip->check + (__u16)~before + after);
}

// Returns the checksum delta of a change to one 16-bit word.
static __always_inline __u32 csum_delta(__u16 before, __u16 after)
{
	return (__u32)(__u16)~before + after;
}

static __always_inline void update_skb_csum(struct __sk_buff *skb, __u32 delta)
{
	if (delta)
		bpf_csum_update(skb, delta);
}

#endif
