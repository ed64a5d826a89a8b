// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Worker liveness. Each worker writes a heartbeat to a memory-mapped array
// (router/src/bpf/heartbeat.rs). The heartbeat of worker 0 also stands for the agent's.
#ifndef VIADUCT_HEARTBEAT_H
#define VIADUCT_HEARTBEAT_H

#include <stdbool.h>
#include <linux/futex.h>

#include "../base/compat.h"
#include "../base/scratch.h"

// Set by the loader.
volatile const __u64 heartbeat_timeout_ns = 500000000;

#define MAX_WORKERS 64
// A running worker leaves its heartbeat unchanged for this long.
#define HEARTBEAT_INTERVAL_NS 1000000

// Whether XDP steers flows to a worker (backpressure.h). XDP makes the first transition, and the
// worker makes the others.
enum intake {
	INTAKE_OPEN,
	INTAKE_STALLED, // its queues hold packets that their flows have overtaken
	INTAKE_HELD_DOWN, // it has dropped them
};

// A worker's shared state. The round changes in every iteration of the worker's loop, so it
// has its own cache line. Most packets need only the first, which changes about once a millisecond.
struct worker_heartbeat {
	__u64 timestamp_ns; // CLOCK_MONOTONIC
	__u32 futex; // a robust futex that the worker's thread holds
	__u32 intake; // an `enum intake`
	__u64 waiting_since_ns; // see `has_waiting_packets`
	__u32 overflows; // the number of times that XDP has closed one of its queues
	__u32 timestamp_pad[9];
	__u32 upcall_round; // the current round on the worker's upcall veth (upcall.h)
	// The segments that have followed their flow to this worker (flow_handover.h).
	__u32 followers_sent;
	__u32 unused;
	__u32 followers_queued; // the programs write this field and the next
	__u64 follower_queued_ns;
	__u64 round_pad[5];
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(map_flags, BPF_F_MMAPABLE);
	__uint(max_entries, MAX_WORKERS);
	__type(key, __u32);
	__type(value, struct worker_heartbeat);
} heartbeat SEC(".maps");

static __always_inline struct worker_heartbeat *lookup_heartbeat(__u32 worker)
{
	return bpf_map_lookup_elem(&heartbeat, &worker);
}

static __always_inline bool heartbeat_is_fresh(const struct worker_heartbeat *beat)
{
	// The comparison is signed, because most heartbeats are newer than the coarse clock.
	return beat && !(beat->futex & FUTEX_OWNER_DIED) &&
	       (__s64)(packet_time_ns() - beat->timestamp_ns) <= (__s64)heartbeat_timeout_ns;
}

// Returns whether a packet was queued at `waiting_since_ns`, and the worker has not run since.
// An idle worker sleeps, so the age of its heartbeat alone does not show that.
static __always_inline bool has_waiting_packets(const struct worker_heartbeat *beat)
{
	return (__s64)(beat->waiting_since_ns - beat->timestamp_ns) > HEARTBEAT_INTERVAL_NS;
}

// Writes at most once a millisecond, because every CPU reads this cache line.
static __always_inline void note_waiting_packet(struct worker_heartbeat *beat, __u64 now_ns)
{
	if (!has_waiting_packets(beat) && now_ns - beat->waiting_since_ns >= HEARTBEAT_INTERVAL_NS)
		beat->waiting_since_ns = now_ns;
}

static __always_inline bool worker_is_alive(__u32 worker)
{
	return heartbeat_is_fresh(lookup_heartbeat(worker));
}

#endif
