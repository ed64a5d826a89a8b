// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The lifetime of a flow's verdict (policy.h) and NAT (nat_offload.h).
//
// Unless the policy maps renew it, one packet per entry goes through the kernel every second or
// two. That revalidates the entry, and refreshes conntrack. The fast path never denies: a packet
// without a valid entry goes to the kernel.
#ifndef VIADUCT_REVALIDATION_H
#define VIADUCT_REVALIDATION_H

#include "flow_table.h"

// The ages of an entry, in seconds, at which a pure ACK goes to the kernel, at which any one packet
// does, and at which all packets do. Reordering a pure ACK is harmless.
#define REVALIDATE_PREFERRED 1
#define REVALIDATE_ANY 2
#define OFFLOAD_EXPIRY 3
// The time to wait for one packet to revalidate the entry before another is sent to the kernel.
#define REVALIDATE_RETRY_NS 20000000

// The number of nftables transactions that the agent has completed.
DEFINE_ARRAY(ruleset_epoch, 1, __u32);

static __always_inline __u32 current_ruleset_epoch(void)
{
	volatile __u32 *epoch = lookup_first(&ruleset_epoch);

	return epoch ? *epoch : 0;
}

static __always_inline bool is_fresh(const struct flow_entry *entry, const struct scratch *scratch)
{
	return !is_older(entry->validated_ns, scratch->now_ns,
			 scratch->pkt.is_pure_ack ? REVALIDATE_PREFERRED : REVALIDATE_ANY);
}

// Returns whether `scratch->pkt` may take the fast path. If it has to revalidate its flow in the
// kernel instead, updates `probed_ns`.
static __always_inline bool may_skip_kernel(struct flow_entry *entry, const struct scratch *scratch)
{
	__u64 now = scratch->now_ns;

	if (is_fresh(entry, scratch))
		return true;
	if (!is_older(entry->validated_ns, now, OFFLOAD_EXPIRY) &&
	    now - entry->probed_ns < REVALIDATE_RETRY_NS)
		return true;
	entry->probed_ns = now;
	return false;
}

// Returns the entry that rewrites the packets with `tuple`, or NULL.
static __always_inline struct flow_entry *lookup_nat(struct scratch *scratch,
						     const struct flow_tuple *tuple)
{
	struct flow_entry *entry = lookup_flow(&scratch->ref, tuple);

	return entry && entry->has_nat == scratch->ref.end + 1 ? entry : 0;
}

static __always_inline void load_nat(const struct flow_entry *entry, struct scratch *scratch)
{
	scratch->flow.has_nat = NAT_LOADED;
	scratch->nat_tuple = entry->nat_tuple;
	scratch->nat.in_ifindex = entry->in_ifindex;
	scratch->nat.out_ifindex = entry->out_ifindex;
	scratch->nat.is_reply = entry->is_reply;
	scratch->nat.generation = entry->generation;
}

#endif
