// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The one lookup of a packet in the flow table, where the packet enters this node's part of the
// overlay. It advances the flow's state, counts the packet, and decides whether the packet may
// bypass the kernel.
#ifndef VIADUCT_FLOW_TRACK_H
#define VIADUCT_FLOW_TRACK_H

#include "../workers/lease.h"
#include "../policy/policy.h"
#include "../monitor/trace.h"

// Set by the loader: 0 disables flow accounting.
volatile const __u32 counts_flows = 1;

// The number of packets whose flow got no entry.
DEFINE_PERCPU_ARRAY(flow_overflows, 1, __u64);

// The flags of `flow_track`.
#define TRACK_BETWEEN_PODS 1 // both addresses are in the default network's cluster prefixes
#define TRACK_ENFORCED 2 // a policy selects a local end
#define TRACK_UNVERIFIED 4 // the source address may be spoofed
#define TRACK_FOR_NAT 8 // the fast path will forward the packet if the entry has a NAT

// Starts the handling of a packet. Each program calls this first.
static __always_inline void begin_packet(void)
{
	struct scratch *scratch = get_scratch();

	if (!scratch)
		return;
	scratch->now_ns = coarse_now_ns();
	// A datagram that returns from udp_flows.bpf.c is already tracked.
	if (!scratch->udp.is_second_pass)
		scratch->flow.action = scratch->flow.handler = scratch->flow.has_nat = 0;
	scratch->udp.is_second_pass = scratch->flow.is_nat_counted = false;
	scratch->flow.is_fragmented_udp = false;
	scratch->lease.ifindex = scratch->lease.is_reinjected = scratch->lease.may_offer = 0;
}

static __always_inline bool is_tracked(void)
{
	const struct scratch *scratch = get_scratch();

	return scratch && scratch->flow.action != FLOW_UNTRACKED;
}

// Describes `scratch->pkt` for `flow_track`. `handler` is the datapath that is expected to forward
// it, and `sender` and `vni` are as in `struct flow_key`.
static __always_inline void set_flow_origin(struct scratch *scratch, __u32 zone, __u32 sender,
					    __u32 vni, enum packet_handler handler)
{
	scratch->flow.ref.key.zone = zone;
	scratch->flow.ref.key.drop_reason = 0;
	scratch->flow.sender = sender;
	scratch->flow.vni = vni;
	scratch->flow.handler = handler;
}

// Sets the share and the owner of `scratch->new_flow`.
static __always_inline void classify_new_flow(struct scratch *scratch)
{
	const struct packet_info *pkt = &scratch->pkt;
	struct flow_entry *new = &scratch->new_flow;

	new->owner = OWNER_NONE;
	if (!(scratch->flow.flags & TRACK_BETWEEN_PODS)) {
		// These sources can be spoofed, so the share is that of the interface.
		new->share = scratch->flow.vni ? 1 : scratch->flow.sender % NODEPORT_SHARE;
		return;
	}
	new->share = share_index(&pkt->saddr, pkt->protocol);
	if (is_initial_syn(pkt))
		return;
	if (has_overflowed(scratch, &pkt->daddr)) {
		// The replies to a flood must not use up the victim's share.
		new->share = share_index(&pkt->daddr, pkt->protocol);
		new->owner = OWNER_CONNTRACK;
	} else if (has_overflowed(scratch, &pkt->saddr) || may_be_late_reply(scratch)) {
		new->owner = OWNER_CONNTRACK;
	}
}

// Returns whether the policies may have revoked a flow. Its packets then change its state only once
// they are allowed. Otherwise a denied client could close the entry, and the server's next packet
// would reopen it in the other direction.
static __always_inline bool may_be_revoked(const struct flow_entry *entry,
					   const struct scratch *scratch)
{
	return ((scratch->flow.flags & TRACK_ENFORCED) || scratch->flow.handler == HANDLER_KERNEL) &&
	       entry->owner == OWNER_FLOW_TABLE &&
	       entry->generation != verdict_tag(current_policy_state(), entry->client);
}

// Returns whether a SYN ends the flow that `entry` holds. Otherwise it is a retransmission, or
// conntrack has to tell the two flows apart.
static __always_inline bool syn_replaces_flow(const struct flow_entry *entry, __u32 end)
{
	if (entry->owner == OWNER_NONE || is_closed(entry))
		return entry->direct_state != END_OPEN;
	return entry->owner == OWNER_FLOW_TABLE && entry->client != end;
}

// Returns whether a SYN leaves a connection as it is. Its receiver discards it or, if that has lost
// the connection too, accepts a new one that continues in this entry.
static __always_inline bool outlasts_syn(const struct flow_entry *entry, const struct scratch *scratch)
{
	__u8 first = entry->ends[0].state, second = entry->ends[1].state;

	return entry->owner == OWNER_FLOW_TABLE && first && second && !is_closed(entry) &&
	       (first == END_OPEN || second == END_OPEN) && !may_be_revoked(entry, scratch);
}

// Returns whether the agent has ended a deleted pod's flow, so that its client is meaningless.
static __always_inline bool has_ended(const struct flow_entry *entry)
{
	return !(entry->owner | entry->has_nat | entry->ends[0].state | entry->ends[1].state);
}

// Returns the entry for `scratch->pkt`, given the one that the lookup found.
static __always_inline struct flow_entry *open_if_new(struct flow_entry *entry,
						      struct scratch *scratch)
{
	const struct flow_ref *ref = &scratch->flow.ref;

	if (entry && !is_initial_syn(&scratch->pkt)) {
		if (!has_ended(entry) && !has_lapsed(entry, scratch))
			return entry;
	} else if (entry && outlasts_syn(entry, scratch)) {
		return entry;
	} else if (entry && !syn_replaces_flow(entry, ref->end)) {
		if (entry->owner != OWNER_DNAT && !may_be_revoked(entry, scratch))
			reopen_flow(entry, ref, entry->owner);
		return entry;
	}
	classify_new_flow(scratch);
	if (!entry)
		return insert_flow(ref, &scratch->new_flow);
	entry->direct_state = entry->real_port = 0;
	reopen_flow(entry, ref, scratch->new_flow.owner);
	return entry;
}

static __always_inline enum flow_action handle_overflow(struct scratch *scratch)
{
	__u64 *packets = lookup_first(&flow_overflows);

	if (packets)
		*packets += scratch->pkt.wire_packets;
	if (scratch->flow.flags & TRACK_BETWEEN_PODS) {
		record_overflow(scratch);
		return FLOW_NEEDS_CONNTRACK;
	}
	return scratch->flow.flags & TRACK_ENFORCED ? FLOW_NEEDS_VERDICT : FLOW_FORWARD;
}

// Handles a client's direct packet that has the tuple of one of its DNATed flows (kernel_nat.h).
static __always_inline void track_direct_flow(struct flow_entry *entry, struct scratch *scratch)
{
	own_end(entry, &scratch->flow.ref)->last_ns = scratch->now_ns;
	if (is_initial_syn(&scratch->pkt))
		entry->direct_state = END_SYN;
	else if (scratch->pkt.tcp_flags & (TCP_FIN | TCP_RST))
		entry->direct_state = END_FIN;
	else if (entry->direct_state == END_SYN)
		entry->direct_state = END_OPEN;
}

static __always_inline enum flow_action select_action(struct flow_entry *entry,
						      struct scratch *scratch)
{
	bool can_own = (scratch->flow.flags & TRACK_BETWEEN_PODS) && is_tcp_or_udp(&scratch->pkt);

	if (entry->owner >= OWNER_CONNTRACK)
		return FLOW_NEEDS_CONNTRACK;
	if (scratch->flow.flags & TRACK_ENFORCED)
		return can_own ? check_verdict(entry, scratch) : FLOW_NEEDS_VERDICT;
	// The kernel may deny the packet, so an egress program confirms its flow.
	if (entry->owner == OWNER_NONE && can_own && !entry->has_nat &&
	    scratch->flow.handler != HANDLER_KERNEL)
		entry->owner = OWNER_FLOW_TABLE;
	return FLOW_FORWARD;
}

static __always_inline void count_nat_packet(struct flow_entry *entry, const struct packet_info *pkt)
{
	if (!counts_flows)
		return;
	entry->nat_tcp_flags |= pkt->tcp_flags;
	__sync_fetch_and_add(&entry->nat_bytes, pkt->wire_bytes);
	__sync_fetch_and_add(&entry->nat_packets, pkt->wire_packets);
}

// Counts `scratch->pkt` ahead of its NAT, which saves a lookup of the tuple after NAT.
static __always_inline void count_nat(struct flow_entry *entry, const struct flow_tuple *key,
				      struct scratch *scratch)
{
	if (!counts_flows)
		return;
	scratch->flow.ref.key = *key;
	scratch->flow.is_nat_counted = true;
	count_nat_packet(entry, &scratch->pkt);
}

// Undoes `count_nat`, if it was called, for a packet that this program does not forward.
static __always_inline void uncount_nat(struct scratch *scratch)
{
	struct flow_entry *entry =
		scratch->flow.is_nat_counted ? lookup_entry(scratch, &scratch->flow.ref.key) : 0;

	scratch->flow.is_nat_counted = false;
	if (entry) {
		__sync_fetch_and_add(&entry->nat_packets, -(__u64)scratch->pkt.wire_packets);
		__sync_fetch_and_add(&entry->nat_bytes, -(__u64)scratch->pkt.wire_bytes);
	}
}

// Saves nat_offload.h a second lookup, unless it has to change the entry.
static __always_inline void note_nat(struct flow_entry *entry, struct scratch *scratch)
{
	scratch->flow.has_nat = true;
	if (!(scratch->flow.flags & TRACK_FOR_NAT))
		return;
	scratch->flow.handler = HANDLER_FAST_PATH;
	if (entry->has_nat != scratch->flow.ref.end + 1 || !is_fresh(entry, scratch) ||
	    opens_or_closes(&scratch->pkt))
		return;
	load_nat(entry, scratch);
	if (entry->counts_nat)
		count_nat(entry, &scratch->flow.ref.key, scratch);
}

static __always_inline void count_in_flow(struct flow_end *own, __u8 tcp_flags, __u64 packets,
					  __u64 bytes)
{
	if (!counts_flows)
		return;
	own->tcp_flags |= tcp_flags;
	__sync_fetch_and_add(&own->bytes, bytes);
	__sync_fetch_and_add(&own->packets, packets);
}

static __always_inline enum flow_action track_and_count(struct scratch *scratch)
{
	struct flow_ref *ref = &scratch->flow.ref;
	struct flow_entry *entry = lookup_packet_flow(scratch, ref);
	struct flow_end *own;

	// The source of this sender's earlier packets has been verified.
	if ((scratch->flow.flags & TRACK_UNVERIFIED) &&
	    (!entry || own_end(entry, ref)->sender != scratch->flow.sender ||
	     own_end(entry, ref)->vni != scratch->flow.vni))
		return FLOW_UNTRACKED;
	scratch->flow.has_nat = scratch->flow.leader = 0;
	entry = open_if_new(entry, scratch);
	if (!entry)
		return handle_overflow(scratch);
	if (has_memif && scratch->lease.ifindex && is_leased(entry, scratch) && steer_at_tc(entry, scratch))
		return FLOW_LEASED;
	if (entry->has_nat)
		note_nat(entry, scratch);
	if (entry->owner == OWNER_DNAT && entry->client == ref->end)
		track_direct_flow(entry, scratch);
	else if (!may_be_revoked(entry, scratch))
		advance_flow(entry, ref, scratch);
	own = own_end(entry, ref);
	own->sender = scratch->flow.sender;
	own->vni = scratch->flow.vni;
	advance_stage(entry, own, &scratch->pkt);
	own->handler = scratch->flow.handler;
	// Such a reply is counted after reverse NAT, when it has the Service's address as its source.
	if (entry->owner == OWNER_DNAT && entry->client != ref->end)
		return FLOW_NAT_REPLY;
	scratch->flow.leader = leading_end(entry, scratch)->stage;
	count_in_flow(own, scratch->pkt.tcp_flags, scratch->pkt.wire_packets, scratch->pkt.wire_bytes);
	return select_action(entry, scratch);
}

// Tracks `scratch->pkt`, unless that has been done. Returns an `enum flow_action`.
__noinline int flow_track(__u32 flags)
{
	struct scratch *scratch = get_scratch();

	if (!scratch)
		return FLOW_NEEDS_CONNTRACK;
	if (scratch->flow.action == FLOW_UNTRACKED) {
		scratch->flow.flags = flags;
		scratch->flow.action = track_and_count(scratch);
	}
	return scratch->flow.action;
}

// Tracks a packet that the fast path has parsed into `scratch->pkt` and validated.
static __always_inline enum flow_action track_on_fast_path(struct scratch *scratch, __u32 flags)
{
	if (scratch->flow.ref.key.zone || !is_tcp_or_udp(&scratch->pkt))
		flags &= ~TRACK_BETWEEN_PODS;
	// These calls are in sequence, because on Linux 6.1 the stack has no room for nested ones.
	if (flow_track(flags) == FLOW_NEEDS_RULES) {
		evaluate_both_ends();
		scratch->flow.action = finish_evaluation();
	}
	if (!scratch->flow.ref.key.zone && may_need_conntrack(&scratch->pkt) && !is_steered(scratch))
		scratch->flow.action = FLOW_NEEDS_CONNTRACK;
	if (scratch->flow.leader >= STAGE_ON_WORKER && scratch->flow.action == FLOW_FORWARD &&
	    follows_worker())
		scratch->flow.action = FLOW_FOLLOWS;
	return scratch->flow.action;
}

#endif
