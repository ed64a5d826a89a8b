// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The interlock keeps a pod isolated while the nftables table is missing, as after `nft flush
// ruleset`. The programs cannot see the table, so each packet that the kernel forwards needs a
// change that only the table makes. Neither direction uses the mark, which other software shares.
//
// To the pod: the table sets a priority on the packets that it allows
// (control/policy/src/ruleset/interlock.rs), and the egress program drops forwarded packets without
// it. No sender can set that priority: it is not on the wire, and a veth clears it
// (____dev_forward_skb, include/linux/netdevice.h).
//
// From the pod: a packet may leave through an interface without programs, so the kernel has to drop
// it. The ingress program sets the packet type to broadcast, which ip_forward and ip6_forward drop,
// and the table restores the type of allowed packets. Linux delivers UDP and ICMP to the host
// itself whatever their type, so local_input.bpf.c drops those. Older kernels have only the IPv4
// sysctl `drop_unicast_in_l2_multicast`.
//
// A VXLAN device resets the type. So the packet also gets another priority, which the table clears.
// The program on the VXLAN device drops packets that still have it.
//
// IPVS picks a backend only after the type has been restored, and a flowtable ignores the type.
// Their packets have that priority until they are evaluated, so the egress programs drop it too.
//
// If encryption is required, this direction applies to every pod. Without the DNAT rules, a packet
// for a Service would follow the default route in plaintext. It also does with egress IPs.
#ifndef VIADUCT_INTERLOCK_H
#define VIADUCT_INTERLOCK_H

#include <linux/if_packet.h>

#include "../base/maps.h"
#include "../base/marks.h"
#include "../base/packet.h"

// Set by the loader: 1 if the packets from all pods need the table.
volatile const __u32 locks_all_pods;

// The set of isolated pods' interfaces, keyed by ifindex.
DEFINE_MAP(interlocked, BPF_MAP_TYPE_HASH, 4096, __u32, __u32);

static __always_inline bool is_interlocked(__u32 ifindex)
{
	return bpf_map_lookup_elem(&interlocked, &ifindex);
}

// Returns whether the kernel has forwarded a packet to or from an isolated pod without evaluating
// policy. The host's own packets have no ingress interface, and are always allowed.
static __always_inline bool bypassed_policy(const struct __sk_buff *skb)
{
	if (!skb->ingress_ifindex || skb->priority == allowed_priority)
		return false;
	return skb->priority == UNEVALUATED_PRIORITY || is_interlocked(skb->ifindex);
}

// Keeps the kernel from forwarding a pod's packet unless the table has evaluated it.
static __always_inline void lock_packet(struct __sk_buff *skb)
{
	if (skb->protocol == bpf_htons(ETH_P_ARP) ||
	    !(locks_all_pods || is_interlocked(skb->ifindex)))
		return;
	skb->priority = UNEVALUATED_PRIORITY;
	if (skb->pkt_type == PACKET_HOST)
		bpf_skb_change_type(skb, PACKET_BROADCAST);
}

#endif
