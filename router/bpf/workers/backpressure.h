// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Stops XDP from steering to a worker that falls behind. The fast path then forwards its flows.
//
// A worker *stalls* if a packet has waited `max_queue_wait_ns` without a heartbeat. All its flows
// leave at once, and overtake their queued packets. So the worker drops those when it runs again,
// and reopens after a hold-down (router/src/worker/backpressure.rs).
//
// A queue *overflows* if its credit is used up. The worker renews the credit with each refill of
// the fill ring. Only this queue closes, and nothing is dropped: its flows leave like bulk flows,
// behind their queued packets (flow_handover.h).
//
// In the steady state, a packet costs two inlined array lookups and one atomic addition. The worker
// touches that cache line once per refill.
#ifndef VIADUCT_BACKPRESSURE_H
#define VIADUCT_BACKPRESSURE_H

#include "upcall_slots.h"

// Set by the loader. 0 makes XDP steer to every live worker.
volatile const __u64 max_queue_wait_ns = 0;

#define OVERFLOW_HOLD_DOWN_NS 2000000000

// The credit of an AF_XDP socket, in frames. It fills a cache line.
struct queue_credit {
	__u32 used;
	__u32 limit; // of `used`; the only field that the worker writes
	__u64 closed_until_ns;
	__u64 pad[6];
};

// Indexed like `xsks`. The loader sets the capacity.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, 64);
	__type(key, __u32);
	__type(value, struct queue_credit);
} queue_credits SEC(".maps");

static __always_inline void close_queue(struct worker_heartbeat *beat, struct queue_credit *credit,
					__u64 now_ns)
{
	credit->closed_until_ns = now_ns + OVERFLOW_HOLD_DOWN_NS;
	__sync_fetch_and_add(&beat->overflows, 1);
}

// Returns whether a worker is alive and keeps up with the socket in `slot`. Sets `scratch->lease.slot`.
static __always_inline bool queue_is_open(struct scratch *scratch, __u32 worker, __u32 slot)
{
	struct queue_credit *credit = bpf_map_lookup_elem(&queue_credits, &slot);
	struct worker_heartbeat *beat = lookup_heartbeat(worker);

	if (!credit || !beat)
		return false;
	scratch->lease.slot = slot;
	if (!max_queue_wait_ns)
		return heartbeat_is_fresh(beat);
	if (beat->intake != INTAKE_OPEN)
		return false;
	if (has_waiting_packets(beat) &&
	    (__s64)(scratch->now_ns - beat->waiting_since_ns) >= (__s64)max_queue_wait_ns) {
		beat->intake = INTAKE_STALLED;
		return false;
	}
	if (!heartbeat_is_fresh(beat) || scratch->now_ns < credit->closed_until_ns)
		return false;
	if ((__s32)(credit->limit - credit->used) > 0)
		return true;
	close_queue(beat, credit, scratch->now_ns);
	return false;
}

// Returns a worker's upcall veth, if its queue is open.
static __always_inline const struct upcall_entry *open_upcall_veth(struct scratch *scratch,
								   __u32 worker)
{
	const struct upcall_entry *veth = bpf_map_lookup_elem(&upcall_veths, &worker);

	return veth && queue_is_open(scratch, worker, veth->xsk_slot) &&
			       bpf_map_lookup_elem(&xsks, &veth->xsk_slot) ?
		       veth :
		       0;
}

// Accounts for a packet that goes to the socket in `scratch->lease.slot`. Without `frames`, it has
// found no room.
static __always_inline void charge_queue(struct scratch *scratch, __u32 worker, __u32 frames)
{
	struct queue_credit *credit = bpf_map_lookup_elem(&queue_credits, &scratch->lease.slot);
	struct worker_heartbeat *beat = lookup_heartbeat(worker);

	if (!max_queue_wait_ns || !beat || !credit)
		return;
	if (!frames)
		return close_queue(beat, credit, scratch->now_ns);
	__sync_fetch_and_add(&credit->used, frames);
	note_waiting_packet(beat, scratch->now_ns);
}

#endif
