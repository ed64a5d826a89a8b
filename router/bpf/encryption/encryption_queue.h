// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Shares the queue of an encryption worker's TAP device among the senders.
//
// Senders get slots per round, as in upcall.h. A sender's limit is proportional to the slots that
// are still free, so a flood always leaves room for others. The worker starts the next round when it
// reads a frame that is stamped with the current one (router/wireguard/src/fairness.rs). The queue
// therefore holds at most two rounds, and a lost packet occupies its slot only until its round
// ends.
#ifndef VIADUCT_ENCRYPTION_QUEUE_H
#define VIADUCT_ENCRYPTION_QUEUE_H

#include "encryption_maps.h"

// Each packet or GSO segment uses one slot. `QUEUE_LEN` in router/src/tap.rs depends on this number.
#define SLOTS_PER_ROUND 8192
// The first frames of a round have no stamp, which saves the worker a system call per packet.
#define UNSTAMPED_SLOTS 128
// A lone sender gets half the slots for TCP, which fits a whole window, and an eighth for the rest.
#define DATAGRAM_WEIGHT 7

struct queue_usage {
	__u32 round;
	__u32 slots;
};

struct sender {
	struct ip_addr address;
	__u32 ingress_ifindex; // separates masqueraded pods
	__u32 tap;
	__u32 is_tcp; // a pod's datagrams must not starve its own connections
};

// Keyed by the ifindex of a TAP device.
DEFINE_MAP_NO_PREALLOC(queues, BPF_MAP_TYPE_HASH, 1024, __u32, struct queue_usage);
DEFINE_MAP(queue_shares, BPF_MAP_TYPE_LRU_HASH, 8192, struct sender, struct queue_usage);

// Identifies the sender of a VXLAN packet whose inner frame starts at `offset`. All clients of
// direct server return count as one sender, because their number has no limit.
static __always_inline void read_inner_sender(struct __sk_buff *skb, __u32 offset,
					      struct sender *sender)
{
	__u64 destination = 0;
	union {
		struct iphdr v4;
		struct ipv6hdr v6;
	} ip;

	if (bpf_skb_load_bytes(skb, offset, &destination, ETH_ALEN) || destination == dsr_mac ||
	    bpf_skb_load_bytes(skb, offset + ETH_HLEN, &ip, sizeof(ip.v4)))
		return;
	if (ip.v4.version == 4) {
		set_v4mapped(&sender->address, ip.v4.saddr);
		sender->is_tcp = ip.v4.protocol == IPPROTO_TCP;
	} else if (!bpf_skb_load_bytes(skb, offset + ETH_HLEN, &ip, sizeof(ip.v6))) {
		__builtin_memcpy(&sender->address, &ip.v6.saddr, 16);
		sender->is_tcp = ip.v6.nexthdr == IPPROTO_TCP;
	}
}

// Redirects a packet to the TAP device, unless its sender has used up its share. A sender's first
// packet in a round is always admitted.
static __always_inline int enqueue(struct __sk_buff *skb, const struct sender *sender)
{
	struct queue_usage *total = bpf_map_lookup_elem(&queues, &sender->tap);
	struct queue_usage *own = bpf_map_lookup_elem(&queue_shares, sender);
	struct queue_usage packet = { .slots = skb->gso_segs ?: 1 };

	// The worker has not started its first round.
	if (!total)
		return bpf_redirect(sender->tap, 0);
	packet.round = total->round;
	if (!own)
		bpf_map_update_elem(&queue_shares, sender, &packet, BPF_ANY);
	else if (own->round != packet.round)
		*own = packet;
	else if (own->slots * (sender->is_tcp ? 1 : DATAGRAM_WEIGHT) + total->slots < SLOTS_PER_ROUND)
		__sync_fetch_and_add(&own->slots, packet.slots);
	else
		return drop(skb, DROPPED_QUEUE_FULL);
	__sync_fetch_and_add(&total->slots, packet.slots);
	if (total->slots > UNSTAMPED_SLOTS) {
		// The stamp replaces the MACs, which are not sent. No unicast MAC starts like this.
		__u32 stamp[2] = { ~0U, packet.round };

		bpf_skb_store_bytes(skb, 0, stamp, sizeof(stamp), 0);
	}
	return bpf_redirect(sender->tap, 0);
}

#endif
