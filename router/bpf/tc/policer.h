// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Drops the traffic above a pod's bandwidth limit, on a node without the kernel fallback that cannot
// add the pod's qdiscs. router/src/bpf/policer.rs mirrors these types.
#ifndef VIADUCT_POLICER_H
#define VIADUCT_POLICER_H

#include "../flow/flow_table.h"

// Set by the loader: 1 if a network has no kernel fallback.
volatile const __u32 has_policers;

struct policer_key {
	__u32 ifindex;
	__u32 is_from_pod;
};

struct policer {
	__u64 bytes_per_second, burst_bytes;
};

struct policer_state {
	__u64 drained_ns; // when the packets so far would have left at the rate
	__u64 drops;
};

DEFINE_MAP_NO_PREALLOC(policers, BPF_MAP_TYPE_HASH, 8192, struct policer_key, struct policer);
// The agent adds an entry for each policer.
DEFINE_MAP_NO_PREALLOC(policer_states, BPF_MAP_TYPE_HASH, 8192, struct policer_key,
		       struct policer_state);

// Returns whether to drop a packet. One packet may overdraw the burst, so that GSO packets pass.
static __always_inline bool exceeds_rate(const struct __sk_buff *skb, bool is_from_pod)
{
	struct policer_key key = { .is_from_pod = is_from_pod };
	const struct policer *limit;
	struct policer_state *state;
	__u64 now;

	if (!has_policers)
		return false;
	key.ifindex = skb->ifindex;
	limit = bpf_map_lookup_elem(&policers, &key);
	state = limit ? bpf_map_lookup_elem(&policer_states, &key) : 0;
	if (!state)
		return false;
	now = bpf_ktime_get_ns();
	if (state->drained_ns > now + limit->burst_bytes * NS_PER_SECOND / limit->bytes_per_second) {
		__sync_fetch_and_add(&state->drops, 1);
		return true;
	}
	if (state->drained_ns < now)
		state->drained_ns = now;
	__sync_fetch_and_add(&state->drained_ns, skb->len * NS_PER_SECOND / limit->bytes_per_second);
	return false;
}

#endif
