// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Decides whether a flow's sender, NAT and route allow a lease (lease.h).
//
// A worker applies DNAT before it routes a pod's packet, and reverse NAT after it has routed a
// packet to a pod. A flow that needs both stays on the fast path.
#ifndef VIADUCT_ADMISSION_H
#define VIADUCT_ADMISSION_H

#include "../forward/fib.h"
#include "../flow/flow_track.h"

// Must match router/src/bpf/leases.rs.
enum admission {
	ADMIT_NONE,
	ADMIT_PLAIN,
	ADMIT_ALLOWED, // to a pod under a policy
	ADMIT_DNAT,
	ADMIT_REVERSE_NAT,
};

static __always_inline const struct ip_addr *address_of_end(const struct flow_ref *ref, __u64 end)
{
	barrier_var(end);
	return (const struct ip_addr *)&ref->key + (end & 1);
}

// Returns the `enum admission` that a flow's NAT needs, and sets `scratch->nat_tuple`.
static __always_inline enum admission admit_nat(const struct flow_entry *entry,
						struct scratch *scratch)
{
	bool from_pod = scratch->lease.src_id != UNDERLAY_INTERFACE;
	const struct flow_ref *ref = &scratch->flow.ref;

	if (entry->has_nat != ref->end + 1 ||
	    (from_pod ? entry->in_ifindex != scratch->flow.sender : !entry->is_reply))
		return ADMIT_NONE;
	scratch->nat_tuple = entry->nat_tuple;
	if (!entry->is_reply)
		return addr_equal((void *)scratch->nat_tuple.saddr, address_of_end(ref, ref->end)) ?
			       ADMIT_DNAT :
			       ADMIT_NONE;
	return entry->counts_nat &&
			       addr_equal((void *)scratch->nat_tuple.daddr, address_of_end(ref, ~ref->end)) ?
		       ADMIT_REVERSE_NAT :
		       ADMIT_NONE;
}

// Returns whether the kernel has no part in a flow. The table owns only TCP and UDP in the default
// network.
static __always_inline bool bypasses_kernel(const struct flow_entry *entry,
					    const struct scratch *scratch)
{
	return entry->owner == OWNER_FLOW_TABLE ||
	       (!entry->owner && (scratch->flow.ref.key.zone || !is_tcp_or_udp(&scratch->pkt)));
}

// Returns the `enum admission` of the flow `scratch->flow.ref`, which arrives on the interface
// `scratch->lease.src_id`. Sets the route in `scratch->lease`, and adds the destination to the flags.
static __always_inline enum admission admit(struct flow_entry *entry, struct scratch *scratch,
					    bool from_memif)
{
	const struct pod_interface *src = lookup_interface(scratch->lease.src_id).entry, *dst;
	bool from_pod = scratch->lease.src_id != UNDERLAY_INTERFACE;
	const struct flow_ref *ref = &scratch->flow.ref;
	enum admission admission = ADMIT_NONE;
	struct route route;

	// The table has to see each packet of a closing connection.
	if (!src || own_end(entry, ref)->state != END_OPEN || other_end(entry, ref)->state > END_OPEN)
		return ADMIT_NONE;
	if (entry->has_nat) {
		admission = admit_nat(entry, scratch);
	} else if (bypasses_kernel(entry, scratch)) {
		__builtin_memcpy(scratch->nat_tuple.daddr, (__u64 *)address_of_end(ref, ~ref->end), 16);
		admission = ADMIT_PLAIN;
	}
	if (!admission)
		return ADMIT_NONE;
	route = lookup_route(ref->key.zone, scratch->flow.vni ?: src->vni,
			     (void *)scratch->nat_tuple.daddr);
	scratch->lease.is_local = route.type == ROUTE_LOCAL;
	scratch->lease.route_id = route.id;
	dst = lookup_interface(route.type == ROUTE_LOCAL ? route.id : UNDERLAY_INTERFACE).entry;
	if (!dst)
		return ADMIT_NONE;
	if (route.type != ROUTE_LOCAL)
		return route.type == ROUTE_REMOTE && route.in_cluster && from_pod &&
				       (from_memif || src->uses_workers) && admission != ADMIT_REVERSE_NAT &&
				       (admission == ADMIT_PLAIN || dst->ifindex != entry->out_ifindex) ?
			       admission :
			       ADMIT_NONE;
	if (!(dst->uses_workers || dst->forward_to) ||
	    !(from_memif || (src->uses_workers ? from_pod || dst->uses_workers || dst->has_memif :
						 dst->has_memif && !src->has_memif)))
		return ADMIT_NONE;
	scratch->flow.flags |= dst->policy_enforced * TRACK_ENFORCED;
	if (admission == ADMIT_PLAIN)
		return dst->policy_enforced ? ADMIT_ALLOWED : ADMIT_PLAIN;
	return dst->ifindex == entry->out_ifindex ? admission : ADMIT_NONE;
}

// Makes the next packets of an admitted flow go to a worker.
static __always_inline void mark_leased(struct flow_entry *entry, struct scratch *scratch)
{
	own_end(entry, &scratch->flow.ref)->lease =
		entry->has_nat || (scratch->flow.flags & TRACK_ENFORCED) ? LEASE_WITH_KERNEL : LEASE_PLAIN;
}

// Offers the tracked flow to the workers, if the table has allowed its packet. A short connection
// gains nothing from a worker, so TCP waits for a few segments. NAT may have changed `scratch->pkt`.
__noinline int offer_flow(void)
{
	struct scratch *scratch = get_scratch();
	struct flow_entry *entry;
	struct flow_end *own;

	if (!scratch || !can_lease(&scratch->pkt) ||
	    (scratch->flow.has_nat ? scratch->flow.has_nat != NAT_LOADED :
				     scratch->flow.action != FLOW_FORWARD))
		return 0;
	entry = lookup_entry(scratch, &scratch->flow.ref.key);
	if (!entry || entry->is_bulk)
		return 0;
	own = own_end(entry, &scratch->flow.ref);
	if (own->lease && own->lease <= LEASE_BACKOFF)
		own->lease--;
	if (!own->lease && (own->stage >= STAGE_READY || scratch->pkt.protocol != IPPROTO_TCP) &&
	    admit(entry, scratch, false))
		mark_leased(entry, scratch);
	return 0;
}

// Prepares a tc program for the leases of a packet from `src`.
static __always_inline void begin_leases(struct scratch *scratch, const struct interface_ref *src,
					 const struct __sk_buff *skb)
{
	scratch->lease.src_id = src->id;
	scratch->lease.may_offer = has_memif | src->entry->uses_workers;
	// A decrypted packet has a priority, which a reinjection would lose.
	if (has_memif && !src->entry->uses_workers && !scratch->lease.is_reinjected &&
	    (src->id != UNDERLAY_INTERFACE || !skb->priority))
		scratch->lease.ifindex = skb->ifindex;
}

static __always_inline void finish_leases(void)
{
	const struct scratch *scratch = get_scratch();

	if (scratch && scratch->lease.may_offer)
		offer_flow();
}

#endif
