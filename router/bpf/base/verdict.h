// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The verdicts for packets that leave the fast path, and the counters of their reasons.
#ifndef VIADUCT_VERDICT_H
#define VIADUCT_VERDICT_H

#include "maps.h"
#include "../monitor/trace.h"

// Set by the loader: 1 drops the packets of a dead worker instead of passing them to the kernel.
volatile const __u32 fail_closed = 0;

// Indexes `outcomes`. `BpfVerdictCounts` in router/src/bpf/outcomes.rs describes each counter. That
// file and router/src/bpf/flows.rs depend on the order.
enum outcome {
	OUTCOME_REDIRECTED,
	OUTCOME_PASSED,
	OUTCOME_STALE,
	OUTCOME_CLOSED,
	OUTCOME_SPOOFED,
	OUTCOME_UNKNOWN_VTEP,
	OUTCOME_TUNNEL_FROM_POD,
	OUTCOME_NO_KERNEL_FALLBACK,
	OUTCOME_MULTICAST,
	OUTCOME_VLAN_TAGGED,
	OUTCOME_MALFORMED,
	OUTCOME_FOREIGN_MAC,
	OUTCOME_INTERFACE_GONE,
	OUTCOME_NO_POLICY_RULES,
	OUTCOME_AWAITS_CONNTRACK,
	NUM_OUTCOMES
};

// A drop reason for the trace record only. These drops are counted per interface
// (COUNTER_UPCALL_FULL), so they have no entry in `outcomes`.
#define OUTCOME_UPCALL_FULL NUM_OUTCOMES

DEFINE_PERCPU_ARRAY(outcomes, NUM_OUTCOMES, __u64);

// A global function, so that the verifier checks it once instead of at each of its many calls.
__noinline int count_outcome(__u32 outcome)
{
	__u64 *count = bpf_map_lookup_elem(&outcomes, &outcome);

	if (count)
		(*count)++;
	trace_set_outcome(outcome);
	return 0;
}

enum verdict {
	VERDICT_PASS, // pass to the kernel
	VERDICT_DROP,
	VERDICT_UPCALL, // redirected to a worker
};

static __always_inline enum verdict pass(void)
{
	count_outcome(OUTCOME_PASSED);
	return VERDICT_PASS;
}

static __always_inline enum verdict drop(__u32 outcome)
{
	count_outcome(outcome);
	return VERDICT_DROP;
}

// Returns the verdict for a packet that should go to a worker when none can take it.
static __always_inline enum verdict no_worker_verdict(void)
{
	count_outcome(fail_closed ? OUTCOME_CLOSED : OUTCOME_STALE);
	return fail_closed ? VERDICT_DROP : VERDICT_PASS;
}

#endif
