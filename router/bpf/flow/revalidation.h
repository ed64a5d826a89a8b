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

// When a NAT was last set or revalidated, by the ports before NAT. That spares other packets from the
// underlay a lookup.
#define NAT_PORT_BUCKETS 16384
DEFINE_ARRAY(nat_ports, NAT_PORT_BUCKETS, __u64);

static __always_inline __u64 *lookup_nat_ports(const __u16 *ports)
{
	__u32 bucket = (ports[0] ^ ports[1]) % NAT_PORT_BUCKETS;

	return bpf_map_lookup_elem(&nat_ports, &bucket);
}

static __always_inline void note_nat_ports(const struct flow_tuple *tuple)
{
	__u64 *used_ns = lookup_nat_ports(tuple->ports);

	if (used_ns)
		*used_ns = coarse_now_ns();
}

static __always_inline bool may_have_nat(const struct scratch *scratch)
{
	const __u64 *used_ns = lookup_nat_ports(scratch->pkt.ports);

	return used_ns && *used_ns && !is_older(*used_ns, scratch->now_ns, NAT_TIMEOUT);
}

// Returns the entry that rewrites the packets with `tuple`, or NULL.
static __always_inline struct flow_entry *lookup_nat(struct scratch *scratch,
						     const struct flow_tuple *tuple)
{
	struct flow_entry *entry;

	set_flow_ref(&scratch->ref, (const void *)tuple, tuple->ports, tuple->protocol);
	entry = lookup_entry(scratch, &scratch->ref.key);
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
