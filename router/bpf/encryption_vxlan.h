// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Confines the kernel's VXLAN devices to the underlay interface, where their packets are encrypted.
// nftables does the same, but these programs also survive `nft flush ruleset`.
#ifndef VIADUCT_ENCRYPTION_VXLAN_H
#define VIADUCT_ENCRYPTION_VXLAN_H

#include <linux/errno.h>
#include <linux/if_packet.h>

#include "compat.h"
#include "encryption_maps.h"

// Socket lookup in the node's network namespace. The kernel's VXLAN sockets listen on all
// interfaces, and `viaduct_tc_admit` guards only the underlay.
SEC("sk_lookup")
int viaduct_vxlan_lookup(struct bpf_sk_lookup *ctx)
{
	const struct underlay *own = get_underlay();

	if (!required || ctx->protocol != IPPROTO_UDP || !is_vxlan_port(ctx->local_port))
		return SK_PASS;
	// GRO on the kernel's WireGuard device looks up the socket too.
	if ((own && ctx->ingress_ifindex == own->ifindex) || ctx->ingress_ifindex == kernel_device)
		return SK_PASS;
	count(DROPPED_PLAINTEXT, 1);
	return SK_DROP;
}

// Ingress of a VXLAN device. The kernel delivers a broadcast datagram without a socket lookup.
SEC("classifier")
int viaduct_tc_vxlan_in(struct __sk_buff *skb)
{
	__u64 destination = 0;

	if (skb->priority != decrypted_priority)
		return required ? drop(skb, DROPPED_PLAINTEXT) : TC_ACT_UNSPEC;
	skb->priority = 0;
	// Without its DNAT rule, a packet for direct server return would leave again, in plaintext.
	// So it is locked until the table releases it (interlock.h).
	if (required && !bpf_skb_load_bytes(skb, 0, &destination, ETH_ALEN) && destination == dsr_mac)
		bpf_skb_change_type(skb, PACKET_BROADCAST);
	return TC_ACT_UNSPEC;
}

// Returns whether the kernel may route VXLAN for `vtep` through another interface than `own`.
static __always_inline bool may_bypass_underlay(struct __sk_buff *skb, const struct underlay *own,
						const struct ip_addr *vtep, __u32 mark)
{
	// Without a length, the helper would compare this packet with the route's MTU.
	struct bpf_fib_lookup params = {
		.family = AF_INET6,
		.l4_protocol = IPPROTO_UDP,
		.dport = bpf_htons(fallback_port),
		.tot_len = sizeof(struct ipv6hdr),
		.ifindex = own->ifindex,
	};
	__u32 flags = BPF_FIB_LOOKUP_OUTPUT | FIB_LOOKUP_SKIP_NEIGH | (mark ? FIB_LOOKUP_MARK : 0);

	__builtin_memcpy(params.smac, &mark, sizeof(mark));
	__builtin_memcpy(params.ipv6_src, &own->addresses[1], 16);
	__builtin_memcpy(params.ipv6_dst, vtep, 16);
	switch (bpf_fib_lookup(skb, &params, sizeof(params), flags)) {
	case BPF_FIB_LKUP_RET_SUCCESS:
		return params.ifindex != own->ifindex;
	// The kernel drops these packets itself.
	case BPF_FIB_LKUP_RET_BLACKHOLE:
	case BPF_FIB_LKUP_RET_UNREACHABLE:
	case BPF_FIB_LKUP_RET_PROHIBIT:
	case BPF_FIB_LKUP_RET_NOT_FWDED:
		return false;
	// The kernel lacks FIB_LOOKUP_MARK.
	case -EINVAL:
		return !mark;
	default:
		return true;
	}
}

// Egress of a VXLAN device. Unlike IPv4, IPv6 follows a route through any interface, although the
// device is bound to the underlay.
SEC("classifier")
int viaduct_tc_vxlan_out(struct __sk_buff *skb)
{
	const struct underlay *own = get_underlay();
	const struct ip_addr *vtep;
	struct mac_key mac;

	if (!required || !own || bpf_skb_load_bytes(skb, 0, &mac, sizeof(mac)))
		return TC_ACT_UNSPEC;
	vtep = bpf_map_lookup_elem(&ipv6_vteps, &mac);
	// A later program may clear the mark.
	if (vtep && (may_bypass_underlay(skb, own, vtep, 0) ||
		     (skb->mark && may_bypass_underlay(skb, own, vtep, skb->mark))))
		return drop(skb, DROPPED_PLAINTEXT);
	return TC_ACT_UNSPEC;
}

#endif
