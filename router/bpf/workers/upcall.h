// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The upcall veth: one veth pair per worker, between the tc programs and the worker's AF_XDP
// socket. The source MAC of each frame holds the ID of its ingress or egress interface.
#ifndef VIADUCT_UPCALL_H
#define VIADUCT_UPCALL_H

#include "../monitor/counters.h"
#include "../forward/fib.h"
#include "steering.h"
#include "upcall_slots.h"

// The longest headers of a segment that the kernel cuts from a GSO packet: both Ethernet headers,
// outer IPv6, UDP, VXLAN, inner IPv6, and TCP with all options.
#define MAX_SEGMENT_HEADERS_LEN (2 * ETH_HLEN + 40 + 8 + 8 + 40 + 60)

// The source MAC of frames on the upcall veth. Must match router/src/upcall/mac.rs.
struct upcall_mac {
	__u8 prefix[3];
	__u8 flags;
	__be16 interface_id;
};

#define UPCALL_MAC_PREFIX { 0x02, 0x76, 0x64 }
#define UPCALL_OWN_MAC 1 // the original source MAC was the pod's own
#define UPCALL_FOLLOWER 2 // see flow_handover.h
#define UPCALL_AWAITED 4 // the follower or fragment is counted in `followers_queued`
#define UPCALL_REINJECTED 8 // the ID is that of the ingress interface (lease.h)
#define UPCALL_LEASED 16 // the worker has to admit and count the packet

static __always_inline bool is_upcall_mac(const struct upcall_mac *mac)
{
	const __u8 prefix[] = UPCALL_MAC_PREFIX;

	return mac->prefix[0] == prefix[0] && mac->prefix[1] == prefix[1] &&
	       mac->prefix[2] == prefix[2];
}

// A sender that imitates a reinjected frame only skips the workers.
static __always_inline bool is_reinjected(const struct ethhdr *eth)
{
	const struct upcall_mac *mac = (void *)eth->h_source;

	return mac->flags == UPCALL_REINJECTED && is_upcall_mac(mac);
}

// Notes whether a worker has reinjected the frame, and then restores a pod's source MAC.
__noinline int accept_reinjected(struct __sk_buff *skb)
{
	struct ethhdr *eth = (void *)(long)skb->data;
	struct scratch *scratch = get_scratch();
	const struct device_entry *dev;
	__u32 ifindex = skb->ifindex;

	if (!scratch || (void *)(eth + 1) > (void *)(long)skb->data_end || !is_reinjected(eth))
		return 0;
	scratch->lease.is_reinjected = true;
	dev = bpf_map_lookup_elem(&devices, &ifindex);
	if (dev && dev->interface_id != UNDERLAY_INTERFACE)
		copy_mac(eth->h_source, dev->mac);
	return 0;
}

// The size of the arrays that keep flows in order across datapaths. They are indexed by flow hash.
#define FLOW_BUCKETS 4096
// For this long after a FIB change, a flow stays with its worker while it has packets queued there.
// After that, even a flow that never pauses moves to the fast path.
#define ORDERING_WINDOW_NS 1000000000

// The round in which each flow bucket last queued a packet on its worker's upcall veth.
DEFINE_ARRAY(queued_rounds, FLOW_BUCKETS, __u32);

static __always_inline __u32 select_worker(struct __sk_buff *skb, const struct device_entry *dev)
{
	return dev->workers > 1 ? bpf_get_hash_recalc(skb) % dev->workers : 0;
}

// Returns whether a worker may still hold packets of this flow, which the fast path would overtake.
// A packet queued in round n has been sent by the time that round n + 2 begins.
static __always_inline bool flow_pending_on_upcall(struct __sk_buff *skb, __u32 ifindex)
{
	const struct fast_path_generation *gen = current_generation();
	const struct device_entry *dev;
	const struct worker_heartbeat *beat;
	__u32 bucket, *last_round;

	// The comparison is signed, because the coarse clock may be behind `changed_ns`.
	if (!gen || (__s64)(packet_time_ns() - gen->changed_ns) > ORDERING_WINDOW_NS)
		return false;
	dev = bpf_map_lookup_elem(&devices, &ifindex);
	bucket = bpf_get_hash_recalc(skb) % FLOW_BUCKETS;
	last_round = bpf_map_lookup_elem(&queued_rounds, &bucket);
	if (!dev || !last_round)
		return false;
	beat = lookup_heartbeat(select_worker(skb, dev));
	return beat && *last_round && beat->upcall_round - *last_round < 2;
}

// Returns the length of a packet, or an upper bound for each segment of a GSO packet.
static __always_inline __u32 max_segment_len(const struct __sk_buff *skb)
{
	return skb->gso_size ? skb->gso_size + MAX_SEGMENT_HEADERS_LEN : skb->len;
}

// Returns the upcall veth of a live worker, or NULL.
static __always_inline const struct upcall_entry *lookup_upcall(__u32 worker)
{
	const struct upcall_entry *veth = bpf_map_lookup_elem(&upcall_veths, &worker);

	// A missing socket reveals a crash before the heartbeat times out.
	return veth && worker_is_alive(worker) && bpf_map_lookup_elem(&xsks, &veth->xsk_slot) ? veth : 0;
}

static __always_inline void set_upcall_mac(struct ethhdr *eth, const struct device_entry *dev,
					   __u8 flags)
{
	struct upcall_mac mac = {
		.prefix = UPCALL_MAC_PREFIX,
		.flags = flags | mac_equal(eth->h_source, dev->mac) * UPCALL_OWN_MAC,
		.interface_id = bpf_htons(dev->interface_id),
	};

	__builtin_memcpy(eth->h_source, &mac, ETH_ALEN);
}

// Takes a packet's slots on a worker's upcall veth, and sets its `flags`. Returns false after
// counting a drop.
static __always_inline bool queue_upcall(struct __sk_buff *skb, const struct device_entry *dev,
					 const struct upcall_entry *veth, __u32 worker, __u8 *flags)
{
	__u32 bucket, *last_round, packets = segment_count(skb);
	struct worker_heartbeat *beat = lookup_heartbeat(worker);
	const struct scratch *scratch = get_scratch();

	if (!scratch || !beat ||
	    !reserve_slots(veth, worker, beat->upcall_round, dev->interface_id,
			   packets * slots_for(max_segment_len(skb)))) {
		counter_add(dev->interface_id, COUNTER_UPCALL_FULL, packets, skb->len);
		trace_set_outcome(OUTCOME_UPCALL_FULL);
		return false;
	}
	bucket = bpf_get_hash_recalc(skb) % FLOW_BUCKETS;
	last_round = bpf_map_lookup_elem(&queued_rounds, &bucket);
	*flags = scratch->flow.action == FLOW_FOLLOWS ? UPCALL_FOLLOWER : 0;
	if (!*flags && last_round)
		*last_round = beat->upcall_round;
	if (scratch->flow.is_fragmented_udp ? can_await_fragment(beat) :
					    *flags && !only_acknowledges(&scratch->pkt)) {
		*flags |= UPCALL_AWAITED;
		count_followers(beat, scratch);
	}
	return true;
}

// The `upcall_fn` of the tc programs. All packets of a flow go to the same worker.
static __always_inline enum verdict upcall_via_veth(const struct packet_view *view,
						    const struct device_entry *dev)
{
	const struct scratch *scratch = get_scratch();
	struct __sk_buff *skb = view->ctx;
	struct ethhdr *eth = view->data;
	const struct upcall_entry *veth;
	__u8 flags = UPCALL_LEASED;
	__u32 worker;

	if (!scratch || !dev->queues || !dev->workers || (void *)(eth + 1) > view->end ||
	    max_segment_len(skb) > upcall_max_frame_len)
		return VERDICT_PASS;
	worker = has_leader(scratch) ? scratch->flow.leader % MAX_WORKERS : select_worker(skb, dev);
	if (scratch->flow.is_fragmented_udp)
		worker = (__u32)lead_with_fragment(worker) % dev->workers;
	veth = lookup_upcall(worker);
	if (!veth)
		return VERDICT_PASS;
	if (!is_steered(scratch) && !queue_upcall(skb, dev, veth, worker, &flags))
		return VERDICT_DROP;
	set_upcall_mac(eth, dev, flags);
	count_outcome(OUTCOME_REDIRECTED);
	return bpf_redirect(veth->ifindex, 0) == TC_ACT_REDIRECT ? VERDICT_UPCALL : VERDICT_DROP;
}

#endif
