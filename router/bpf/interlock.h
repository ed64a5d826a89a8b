// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The interlock keeps an isolated pod closed while the firewall table is missing, as after `nft flush
// ruleset`. Hooks cannot see the table, so each packet on the kernel's path needs something that only
// the table does to it. Neither direction uses the packet's mark, which other programs share.
//
// To the pod: the table gives the packets that it has allowed a priority (interlock.rs of
// control/policy/src/ruleset), and the hook drops forwarded packets without it. No sender can set that
// priority: it is not on the wire, and a veth clears it (____dev_forward_skb, include/linux/netdevice.h).
//
// From the pod: a packet may leave by an interface without hooks, so the kernel has to drop it. The hook
// sets its type to broadcast, which ip_forward and ip6_forward drop, and the table sets it back if it is allowed.
// UDP to the host itself arrives whatever its type, and a VXLAN device resets the type. So the packet gets
// another priority, too, which the table clears, and the hook at that device drops what still has it.
#ifndef VIADUCT_INTERLOCK_H
#define VIADUCT_INTERLOCK_H

#include <linux/if_packet.h>

#include "steering.h"

// The priority of packets that may go to an isolated pod (fib/src/ids.rs).
volatile const __u32 judged_priority;
// The priority of packets from such a pod until the table has seen them.
#define UNSEEN_PRIORITY (judged_priority + 1)

// The interfaces of isolated pods, by index.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 4096);
	__type(key, __u32);
	__type(value, __u32);
} interlocked SEC(".maps");

static __always_inline bool is_interlocked(const struct __sk_buff *skb)
{
	__u32 ifindex = skb->ifindex;

	return bpf_map_lookup_elem(&interlocked, &ifindex);
}

// Whether the kernel has forwarded this packet to an isolated pod without judging it. The host's own
// packets have come from no interface, and are always allowed.
static __always_inline bool is_unjudged(const struct __sk_buff *skb)
{
	return skb->ingress_ifindex && skb->priority != judged_priority && is_interlocked(skb);
}

// Keeps the kernel from forwarding an isolated pod's packet unless the table has seen it.
static __always_inline void require_judgement(struct __sk_buff *skb)
{
	if (skb->protocol == bpf_htons(ETH_P_ARP) || !is_interlocked(skb))
		return;
	skb->priority = UNSEEN_PRIORITY;
	if (skb->pkt_type == PACKET_HOST)
		bpf_skb_change_type(skb, PACKET_BROADCAST);
}

#endif
