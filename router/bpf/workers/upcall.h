// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The upcall veth: one veth pair per worker, between the tc programs and the worker's AF_XDP
// socket. The source MAC of each frame holds the ID of its ingress or egress interface.
//
// Interfaces share the veth's slots by a quota per round. A round ends when the worker has received
// everything that was queued when the round began. The queue therefore holds the packets of at most
// two rounds, and must be large enough for them. Slots are not returned per packet, so a packet
// that is lost on the way occupies its slot only until the round ends.
//
// Each interface that sent in this round or the previous one gets an equal share, and one share is
// reserved for a new sender. An interface's first packet in a round is always admitted.
#ifndef VIADUCT_UPCALL_H
#define VIADUCT_UPCALL_H

#include "../monitor/counters.h"
#include "../forward/fib.h"
#include "heartbeat.h"
#include "steering.h"

// Set by the loader: the length of the longest frame that a worker accepts.
volatile const __u32 upcall_max_frame_len = 0;
// The bytes of a packet that fit in one slot, which is a frame of the worker's UMEM.
#define UPCALL_SLOT_LEN 1664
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
#define UPCALL_REINJECTED 8 // the ID is that of the ingress interface (admission.h)

static __always_inline bool is_upcall_mac(const struct upcall_mac *mac)
{
	const __u8 prefix[] = UPCALL_MAC_PREFIX;

	return mac->prefix[0] == prefix[0] && mac->prefix[1] == prefix[1] &&
	       mac->prefix[2] == prefix[2];
}

// Returns whether a worker has reinjected the frame, and then restores a pod's source MAC. A sender
// that imitates such a frame only skips the workers.
static __always_inline bool accept_reinjected(struct ethhdr *eth, const struct device_entry *dev)
{
	const struct upcall_mac *mac = (void *)eth->h_source;

	if (mac->flags != UPCALL_REINJECTED || !is_upcall_mac(mac))
		return false;
	if (dev->interface_id != UNDERLAY_INTERFACE)
		copy_mac(eth->h_source, dev->mac);
	return true;
}

struct upcall_entry {
	__u32 ifindex; // of the veth's host end
	__u32 xsk_slot; // of the worker's socket in `xsks`
	__u32 slots_per_round;
};

// Keyed by worker.
DEFINE_MAP(upcall_veths, BPF_MAP_TYPE_HASH, MAX_WORKERS, __u32, struct upcall_entry);

// Maps the ifindex of a veth's worker end, in its own network namespace, to the slot in `xsks`.
DEFINE_MAP(upcall_slots, BPF_MAP_TYPE_HASH, MAX_WORKERS, __u32, __u32);

// The slots used in one round. Each packet or GSO segment uses one, or more if it is jumbo.
struct slot_usage {
	__u32 round;
	__u32 slots;
};

// The usage of one upcall veth by all interfaces. All CPUs write it, so it fills a cache line.
struct upcall_usage {
	struct slot_usage total;
	__u32 shares; // held by the interfaces that have sent in this round
	__u32 previous_shares; // the same count for the previous round
	__u64 pad[6];
};

// Indexed by worker.
DEFINE_ARRAY(upcall_usage, MAX_WORKERS, struct upcall_usage);
// Indexed by worker * MAX_INTERFACES + interface ID. The loader sizes it for the actual number of
// workers.
DEFINE_ARRAY(upcall_shares, MAX_WORKERS * MAX_INTERFACES, struct slot_usage);

// Resets the usage if a new round has begun. CPUs that race here may lose some of their counts.
static __always_inline void advance_round(struct upcall_usage *usage, __u32 round)
{
	__u32 last = usage->total.round;

	if (last == round)
		return;
	usage->previous_shares = last + 1 == round ? usage->shares : 0;
	usage->shares = 0;
	usage->total.slots = 0;
	usage->total.round = round;
}

// Charges `slots` to an interface. Returns false if its quota is used up. A GSO packet may
// overdraw the quota, or it would never find enough slots on a busy veth. The underlay gets two
// shares, because it receives for many pods.
static __always_inline bool reserve_slots(const struct upcall_entry *veth, __u32 worker,
					  __u32 round, __u32 interface_id, __u32 slots)
{
	__u32 key = worker * MAX_INTERFACES + interface_id, shares = interface_id ? 1 : 2, all_shares;
	struct upcall_usage *usage = bpf_map_lookup_elem(&upcall_usage, &worker);
	struct slot_usage *own = bpf_map_lookup_elem(&upcall_shares, &key);

	if (!usage || !own)
		return false;
	advance_round(usage, round);
	if (own->round != round) {
		own->slots = 0;
		own->round = round;
		__sync_fetch_and_add(&usage->shares, shares);
	} else {
		all_shares = usage->previous_shares > usage->shares ? usage->previous_shares :
								      usage->shares;
		if (usage->total.slots >= veth->slots_per_round ||
		    own->slots >= veth->slots_per_round * shares / (all_shares + 1))
			return false;
	}
	__sync_fetch_and_add(&usage->total.slots, slots);
	__sync_fetch_and_add(&own->slots, slots);
	return true;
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

static __always_inline __u32 slots_for(__u32 frame_len)
{
	return (frame_len - 1) / UPCALL_SLOT_LEN + 1;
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

// The `upcall_fn` of the tc programs. All packets of a flow go to the same worker.
static __always_inline enum verdict upcall_via_veth(const struct packet_view *view,
						    const struct device_entry *dev)
{
	struct __sk_buff *skb = view->ctx;
	struct ethhdr *eth = view->data;
	__u32 worker, bucket, *last_round, packets = segment_count(skb), len = max_segment_len(skb);
	const struct scratch *scratch = get_scratch();
	const struct upcall_entry *veth;
	struct worker_heartbeat *beat;
	__u8 flags = 0;

	if (!scratch || !dev->queues || !dev->workers || (void *)(eth + 1) > view->end ||
	    len > upcall_max_frame_len)
		return VERDICT_PASS;
	worker = scratch->flow.action == FLOW_FOLLOWS ? scratch->flow.leader % MAX_WORKERS :
							select_worker(skb, dev);
	if (scratch->flow.is_fragmented_udp)
		worker = (__u32)lead_with_fragment(worker) % dev->workers;
	veth = lookup_upcall(worker);
	beat = lookup_heartbeat(worker);
	if (!veth || !beat)
		return VERDICT_PASS;
	if (!reserve_slots(veth, worker, beat->upcall_round, dev->interface_id, packets * slots_for(len))) {
		counter_add(dev->interface_id, COUNTER_UPCALL_FULL, packets, skb->len);
		trace_set_outcome(OUTCOME_UPCALL_FULL);
		return VERDICT_DROP;
	}
	bucket = bpf_get_hash_recalc(skb) % FLOW_BUCKETS;
	last_round = bpf_map_lookup_elem(&queued_rounds, &bucket);
	if (scratch->flow.action == FLOW_FOLLOWS)
		flags = UPCALL_FOLLOWER;
	else if (last_round)
		*last_round = beat->upcall_round;
	if (scratch->flow.is_fragmented_udp ? can_await_fragment(beat) :
					    flags && !only_acknowledges(&scratch->pkt)) {
		flags |= UPCALL_AWAITED;
		count_followers(beat, scratch);
	}
	set_upcall_mac(eth, dev, flags);
	count_outcome(OUTCOME_REDIRECTED);
	return bpf_redirect(veth->ifindex, 0) == TC_ACT_REDIRECT ? VERDICT_UPCALL : VERDICT_DROP;
}

#endif
