// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Lets the kernel's VXLAN devices receive only decrypted packets. nftables does the same, but these
// programs also survive `nft flush ruleset`.
#ifndef VIADUCT_ENCRYPTION_VXLAN_H
#define VIADUCT_ENCRYPTION_VXLAN_H

#include <linux/if_packet.h>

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

#endif
