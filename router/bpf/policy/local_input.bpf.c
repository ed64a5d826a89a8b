// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Drops an isolated pod's packets to the host if they are locked (interlock.h), multicast or
// broadcast. This is a netfilter program at LOCAL_IN, so `nft flush ruleset` does not remove it.
#include <linux/netfilter.h>

#include "interlock.h"

#include <bpf/bpf_core_read.h>

// The kernel's types, reduced to the fields in use. libbpf relocates those.
#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct sk_buff {
	__u8 pkt_type : 3;
	int skb_iif;
};

struct bpf_nf_ctx {
	void *skb; // with its type, clang 14 would describe the kfunc below in a way that libbpf rejects
};
#pragma clang attribute pop

extern int bpf_dynptr_from_skb(struct __sk_buff *skb, __u64 flags, struct bpf_dynptr *ptr) __ksym;

// Like ARP, neighbour discovery needs no table: the fast path depends on it.
static __always_inline bool is_neighbour_discovery(const struct bpf_nf_ctx *ctx)
{
	struct bpf_dynptr packet;
	struct {
		struct ipv6hdr ip;
		__u8 icmp_type;
	} headers;

	return !bpf_dynptr_from_skb(ctx->skb, 0, &packet) &&
	       !bpf_dynptr_read(&headers, sizeof(headers), &packet, 0, 0) &&
	       headers.ip.version == 6 && headers.ip.nexthdr == IPPROTO_ICMPV6 &&
	       headers.icmp_type >= NDISC_ROUTER_SOLICITATION && headers.icmp_type < NDISC_REDIRECT;
}

SEC("netfilter")
int viaduct_local_in(struct bpf_nf_ctx *ctx)
{
	const struct sk_buff *skb = ctx->skb;

	if (BPF_CORE_READ_BITFIELD(skb, pkt_type) == PACKET_HOST ||
	    !is_interlocked(skb->skb_iif) || is_neighbour_discovery(ctx))
		return NF_ACCEPT;
	return NF_DROP;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
