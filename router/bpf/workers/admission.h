// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Decides whether a worker may forward a packet that comes from XDP or from memif.
//
// A packet is admitted if the flow table has verified its sender, and has a current verdict and NAT
// for it. The worker validates it as usual. Any other packet is left uncounted.
//
// A worker applies DNAT before it routes a pod's packet, and reverse NAT after it has routed a
// packet to a pod. A flow that needs both stays on the fast path.
//
// The kernel has to see a packet that revalidates its flow, a NATed FIN or RST, and the fragments
// that conntrack reassembles. From XDP, such a packet waits in the worker's queue like the
// rest of its flow. The worker then *reinjects* it: the packet arrives on its interface again, and
// XDP passes it to the tc programs. A datagram needs all its fragments, so only the first one waits.
#ifndef VIADUCT_ADMISSION_H
#define VIADUCT_ADMISSION_H

#include "../forward/fib.h"
#include "../flow/flow_track.h"

// Precedes a frame that is NATed, or that goes to a pod under a policy. No sender can spoof it,
// because only IP is steered to the workers. Must match router/src/forward/admitted.rs.
struct admission_header {
	__be16 ports[2]; // after NAT, like the addresses
	__u8 nat; // an `enum admission` minus ADMIT_ALLOWED
	__u8 unused[7];
	__be16 ethertype;
	__u16 unused2;
	__u64 saddr[2], daddr[2];
};

enum admission {
	ADMIT_NONE,
	ADMIT_NEEDS_RULES,
	ADMIT_PLAIN,
	// These need the header.
	ADMIT_ALLOWED,
	ADMIT_DNAT,
	ADMIT_REVERSE_NAT,
	ADMIT_REINJECT,
};

// Returns the `enum admission` that a flow's NAT needs.
static __always_inline enum admission admit_nat(const struct flow_entry *entry,
						struct scratch *scratch)
{
	const struct packet_info *pkt = &scratch->pkt;
	bool from_pod = scratch->xsk.src_id != UNDERLAY_INTERFACE;

	if (entry->has_nat != scratch->flow.ref.end + 1 ||
	    (from_pod && entry->in_ifindex != scratch->flow.sender))
		return ADMIT_NONE;
	scratch->nat_tuple = entry->nat_tuple;
	scratch->nat.out_ifindex = entry->out_ifindex;
	if (entry->is_reply)
		return entry->counts_nat && addr_equal((void *)scratch->nat_tuple.daddr, &pkt->daddr) ?
			       ADMIT_REVERSE_NAT :
			       ADMIT_NONE;
	return from_pod && addr_equal((void *)scratch->nat_tuple.saddr, &pkt->saddr) ? ADMIT_DNAT :
										       ADMIT_NONE;
}

static __always_inline bool fits_path(const struct packet_info *pkt, __u32 hop_id)
{
	const struct next_hop *hop = bpf_map_lookup_elem(&next_hops, &hop_id);
	const struct tunnel_path *path =
		hop ? select_path(hop, hop_id, hop->path_count > 1 ? flow_hash(pkt) : 0) : 0;

	return path && pkt->length <= path->inner_mtu;
}

// Checks that a worker may forward the packet to `scratch->nat_tuple.daddr`, and returns its
// `enum admission`. A worker sends no ICMP errors for a policy's or a NATed flow, so the result for
// a packet that is too big is ADMIT_REINJECT. `is_following` is set if a memif flow follows its
// fragments, which only the fast path can end.
static __always_inline enum admission admit_destination(struct scratch *scratch,
							enum admission admission, bool from_memif,
							bool is_following)
{
	const struct pod_interface *interface;
	struct route route;

	route = lookup_route(scratch->flow.ref.key.zone, scratch->xsk.vni,
			     (void *)scratch->nat_tuple.daddr);
	if (route.type == ROUTE_LOCAL) {
		interface = lookup_interface(route.id).entry;
		if (!interface || (is_following && interface->forward_to) ||
		    !(interface->uses_workers ||
		      (interface->forward_to && (from_memif || scratch->xsk.src_id != UNDERLAY_INTERFACE))))
			return ADMIT_NONE;
		scratch->flow.flags |= interface->policy_enforced * TRACK_ENFORCED;
		if (scratch->pkt.length > interface->mtu)
			return ADMIT_REINJECT;
		if (admission == ADMIT_PLAIN)
			return interface->policy_enforced ? ADMIT_ALLOWED : ADMIT_PLAIN;
		return interface->ifindex == scratch->nat.out_ifindex ? admission : ADMIT_NONE;
	}
	if (route.type != ROUTE_REMOTE || !route.in_cluster || scratch->xsk.src_id == UNDERLAY_INTERFACE ||
	    admission == ADMIT_REVERSE_NAT || is_following)
		return ADMIT_NONE;
	if (admission == ADMIT_PLAIN && !scratch->flow.flags && !from_memif)
		return ADMIT_PLAIN;
	interface = lookup_interface(UNDERLAY_INTERFACE).entry;
	if (!interface || (admission == ADMIT_DNAT && interface->ifindex == scratch->nat.out_ifindex))
		return ADMIT_NONE;
	return fits_path(&scratch->pkt, route.id) ? admission : ADMIT_REINJECT;
}

// Like `check_verdict`, but leaves a verdict's age to `schedule_revalidation`.
static __always_inline enum flow_action check_policies(struct flow_entry *entry,
						       struct scratch *scratch, bool is_evaluated)
{
	bool is_allowed;

	if (!(scratch->flow.flags & TRACK_ENFORCED))
		return FLOW_FORWARD;
	if (entry->has_nat)
		is_allowed = entry->generation == current_ruleset_epoch();
	else if (entry->owner != OWNER_FLOW_TABLE)
		is_allowed = false;
	else if (is_evaluated)
		is_allowed = apply_evaluation(entry, scratch);
	else
		return check_verdict(entry, scratch);
	return is_allowed ? FLOW_FORWARD : FLOW_NEEDS_VERDICT;
}

// Returns the `enum admission` of a packet whose flow depends on the kernel (revalidation.h).
static __always_inline enum admission schedule_revalidation(struct flow_entry *entry,
							    const struct scratch *scratch,
							    enum admission admission)
{
	bool ends_nat = entry->has_nat && opens_or_closes(&scratch->pkt);
	// As `probed_ns`, it is so old that the tc program sends the reinjected packet to the kernel.
	__u64 probe_is_queued = entry->validated_ns + 1;

	if (!ends_nat && is_fresh(entry, scratch))
		return admission;
	if (!scratch->xsk.stage || only_acknowledges(&scratch->pkt) ||
	    is_older(entry->validated_ns, scratch->now_ns, OFFLOAD_EXPIRY))
		return ADMIT_NONE;
	if (ends_nat)
		return ADMIT_REINJECT;
	if (entry->probed_ns == probe_is_queued || may_skip_kernel(entry, scratch))
		return admission;
	entry->probed_ns = probe_is_queued;
	return ADMIT_REINJECT;
}

// Returns whether the kernel has no part in a flow. The table owns only TCP and UDP in the default
// network.
static __always_inline bool bypasses_kernel(const struct flow_entry *entry,
					    const struct scratch *scratch)
{
	return entry->owner == OWNER_FLOW_TABLE ||
	       (!entry->owner && (scratch->flow.ref.key.zone || !is_tcp_or_udp(&scratch->pkt)));
}

// Returns whether steering would leave a fragmented or oversized `scratch->pkt` to the kernel.
static __always_inline bool kernel_reassembles(const struct flow_entry *entry,
					       const struct scratch *scratch)
{
	return entry->has_nat || (scratch->flow.flags & TRACK_ENFORCED) ||
	       (!scratch->flow.ref.key.zone && may_need_conntrack(&scratch->pkt));
}

// Returns the `enum admission` of `scratch->pkt`, and tracks the packet if it is admitted. `ctx`
// and `is_gso` are NULL for a packet from memif.
static __always_inline int admit(__u32 is_evaluated, struct xdp_md *ctx,
				 bool (*is_gso)(struct xdp_md *))
{
	struct scratch *scratch = get_scratch();
	struct flow_entry *entry = scratch ? lookup_packet_flow(scratch, &scratch->flow.ref) : 0;
	enum admission admission = ADMIT_NONE;
	enum flow_action action;
	struct flow_end *own;

	if (!entry)
		return ADMIT_NONE;
	own = own_end(entry, &scratch->flow.ref);
	if (own->state < END_OPEN || own->sender != scratch->flow.sender ||
	    own->vni != scratch->flow.vni || has_lapsed(entry, scratch) ||
	    (scratch->xsk.stage && !may_use_worker(entry, own, &scratch->pkt)) ||
	    (is_gso && scratch->xsk.may_be_gso && is_gso(ctx)))
		return ADMIT_NONE;
	if (entry->has_nat) {
		admission = admit_nat(entry, scratch);
	} else if (bypasses_kernel(entry, scratch)) {
		__builtin_memcpy(scratch->nat_tuple.daddr, (__u64 *)&scratch->pkt.daddr, 16);
		admission = ADMIT_PLAIN;
	}
	if (admission)
		admission = admit_destination(scratch, admission, !is_gso,
					      !is_gso && own->stage >= STAGE_FOLLOWING);
	if (admission == ADMIT_REINJECT || (is_gso && scratch->pkt.is_fragment))
		return is_gso && admission && scratch->pkt.protocol == IPPROTO_UDP &&
				       kernel_reassembles(entry, scratch) ?
			       ADMIT_REINJECT :
			       ADMIT_NONE;
	action = admission ? check_policies(entry, scratch, is_evaluated) : FLOW_NEEDS_VERDICT;
	if (action != FLOW_FORWARD)
		return action == FLOW_NEEDS_RULES ? ADMIT_NEEDS_RULES : ADMIT_NONE;
	if (entry->has_nat || is_evaluated) {
		admission = schedule_revalidation(entry, scratch, admission);
		if (admission == ADMIT_NONE || admission == ADMIT_REINJECT)
			return admission;
	}

	advance_flow(entry, &scratch->flow.ref, scratch);
	own->handler = scratch->flow.handler = HANDLER_WORKERS;
	scratch->flow.action = FLOW_FORWARD;
	if (entry->owner != OWNER_DNAT)
		count_in_flow(own, scratch->pkt.tcp_flags, 1, scratch->pkt.length);
	if (admission == ADMIT_REVERSE_NAT)
		count_nat_packet(entry, &scratch->pkt);
	else if (admission != ADMIT_DNAT)
		own->stage = scratch->xsk.stage;
	return admission;
}

static __always_inline void write_admission_header(struct admission_header *header,
						   const struct scratch *scratch, __u32 admission)
{
	header->ports[0] = bpf_htons(scratch->nat_tuple.ports[0]);
	header->ports[1] = bpf_htons(scratch->nat_tuple.ports[1]);
	header->nat = admission - ADMIT_ALLOWED;
	header->ethertype = bpf_htons(ETH_P_802_EX1);
	__builtin_memcpy(header->saddr, scratch->nat_tuple.saddr, 16);
	__builtin_memcpy(header->daddr, scratch->nat_tuple.daddr, 16);
}

#endif
