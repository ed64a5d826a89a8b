// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The slots of each worker's upcall veth (upcall.h).
//
// Interfaces share the veth's slots by a quota per round. A round ends when the worker has received
// everything that was queued when the round began. The queue therefore holds the packets of at most
// two rounds, and must be large enough for them. Slots are not returned per packet, so a packet
// that is lost on the way occupies its slot only until the round ends.
//
// Each interface that sent in this round or the previous one gets an equal share, and one share is
// reserved for a new sender. An interface's first packet in a round is always admitted.
#ifndef VIADUCT_UPCALL_SLOTS_H
#define VIADUCT_UPCALL_SLOTS_H

#include "../forward/device.h"
#include "heartbeat.h"

// Set by the loader: the length of the longest frame that a worker accepts.
volatile const __u32 upcall_max_frame_len = 0;
// The bytes of a packet that fit in one slot, which is a frame of the worker's UMEM.
#define UPCALL_SLOT_LEN 1664

static __always_inline __u32 slots_for(__u32 frame_len)
{
	return (frame_len - 1) / UPCALL_SLOT_LEN + 1;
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

#endif
