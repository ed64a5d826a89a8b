// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Moves a flow between the fast path and a worker, without reordering it.
//
// A flow starts on the fast path, which queues nothing, so it can move to a worker at any time
// (lease.h).
//
// A bulk flow returns to the fast path for good, in both directions. Its worker may still hold
// packets, so the next ones become *followers*. They go to that worker through its upcall veth,
// where the kernel segments them, and the worker sends them after its queued packets. The flow moves
// once the worker has sent all followers. Meanwhile the other end's ACKs queue behind them, which
// makes a TCP sender pause. A flow that does not pause moves after MAX_FOLLOWERS all the same.
//
// The flows of a full queue leave in the same way. No flow follows a stalled worker, which drops
// its packets (backpressure.h).
//
// In every mode, the packets after a fragmented UDP datagram follow its fragments in the same way,
// whether the sender or a worker makes them.
//
// A NATed flow has no followers.
#ifndef VIADUCT_FLOW_HANDOVER_H
#define VIADUCT_FLOW_HANDOVER_H

#include "../flow/flow_table.h"
#include "heartbeat.h"

// The `stage` of a flow's end. Lower values count its packets with payload. The last two stages
// have the worker's index added.
#define STAGE_READY 8
#define STAGE_ON_WORKER MAX_WORKERS
#define STAGE_FOLLOWING (2 * MAX_WORKERS)

// Limits the packets of one handover, and the segments that wait for one worker.
#define MAX_FOLLOWERS 256
// A follower that its worker has not sent after this time counts as lost.
#define FOLLOWER_TIMEOUT_NS 200000000

// Returns whether a packet is a GSO packet, or a TCP segment of one. Only the last has PSH.
static __always_inline bool is_bulk_packet(const struct packet_info *pkt)
{
	return pkt->wire_packets > 1 ||
	       (!pkt->is_pure_ack &&
		(pkt->tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST | TCP_PSH | TCP_ACK)) == TCP_ACK);
}

// Records a packet that no lease covers.
static __always_inline void advance_stage(struct flow_entry *entry, struct flow_end *own,
					  const struct packet_info *pkt)
{
	if (is_bulk_packet(pkt) && !entry->is_bulk)
		entry->is_bulk = true;
	if (own->stage < STAGE_READY && !pkt->is_pure_ack)
		own->stage++;
}

static __always_inline void count_followers(struct worker_heartbeat *beat,
					    const struct scratch *scratch)
{
	beat->follower_queued_ns = scratch->now_ns;
	note_waiting_packet(beat, scratch->now_ns);
	__sync_fetch_and_add(&beat->followers_queued, scratch->pkt.wire_packets);
}

// A stream of fragments must not keep lost followers from timing out.
static __always_inline bool can_await_fragment(const struct worker_heartbeat *beat)
{
	return (__s32)(beat->followers_queued - beat->followers_sent) < MAX_FOLLOWERS;
}

static __always_inline bool only_acknowledges(const struct packet_info *pkt)
{
	return pkt->is_pure_ack && !opens_or_closes(pkt);
}

// Returns the end whose queued packets `scratch->pkt` may have to follow.
static __always_inline struct flow_end *leading_end(struct flow_entry *entry,
						    const struct scratch *scratch)
{
	__u64 index = scratch->flow.ref.end ^ only_acknowledges(&scratch->pkt);

	barrier_var(index);
	return &entry->ends[index & 1];
}

// Returns whether the tracked packet is a follower, and sets `scratch->flow.leader`.
__noinline int follows_worker(void)
{
	struct scratch *scratch = get_scratch();
	struct flow_entry *entry = scratch ? lookup_entry(scratch, &scratch->flow.ref.key) : 0;
	struct worker_heartbeat *beat;
	struct flow_end *end;
	__s32 waiting;
	__u8 stage;

	if (!entry || scratch->lease.is_reinjected)
		return false;
	end = leading_end(entry, scratch);
	scratch->flow.leader = stage = end->stage;
	beat = lookup_heartbeat(stage % MAX_WORKERS);
	if (!beat || stage < STAGE_ON_WORKER)
		return false;
	if ((__s64)(scratch->now_ns - beat->follower_queued_ns) > FOLLOWER_TIMEOUT_NS)
		beat->followers_queued = beat->followers_sent;
	waiting = beat->intake == INTAKE_STALLED ? 0 : beat->followers_queued - beat->followers_sent;
	if (only_acknowledges(&scratch->pkt))
		return stage >= STAGE_FOLLOWING && waiting > 0;
	if (!heartbeat_is_fresh(beat) || waiting >= MAX_FOLLOWERS ||
	    (stage < STAGE_FOLLOWING ? beat->intake != INTAKE_OPEN :
				       waiting <= 0 || !--end->followers_left)) {
		end->stage = STAGE_READY;
		return false;
	}
	if (stage < STAGE_FOLLOWING) {
		end->followers_left = (__u8)MAX_FOLLOWERS;
		end->stage = STAGE_FOLLOWING + stage % MAX_WORKERS;
	}
	return true;
}

// Records whether a worker or the kernel will fragment `scratch->pkt`, which is too big for its path.
static __always_inline void note_too_big(struct scratch *scratch, const struct ethhdr *eth,
					 const void *end)
{
	const struct iphdr *ip = (void *)(eth + 1);

	scratch->flow.is_fragmented_udp = (void *)(ip + 1) <= end && !scratch->pkt.is_ipv6 &&
					  scratch->pkt.protocol == IPPROTO_UDP &&
					  !(ip->frag_off & bpf_htons(IP_DF));
}

// Makes a flow's next packets follow the fragment in `scratch->pkt`. Returns the fragment's worker,
// which is `worker` unless another one holds packets of the flow. A later fragment has no ports, but
// arrives right after the first.
__noinline int lead_with_fragment(__u32 worker)
{
	struct scratch *scratch = get_scratch();
	struct flow_entry *entry;
	struct flow_end *own;

	if (!scratch)
		return worker;
	if (scratch->pkt.is_later_fragment)
		return scratch->fragment_worker;
	entry = scratch->flow.action ? lookup_entry(scratch, &scratch->flow.ref.key) : 0;
	if (entry) {
		own = own_end(entry, &scratch->flow.ref);
		if (own->stage >= STAGE_ON_WORKER)
			worker = own->stage;
		own->followers_left = (__u8)MAX_FOLLOWERS;
		own->stage = STAGE_FOLLOWING + worker % MAX_WORKERS;
	}
	return scratch->fragment_worker = worker % MAX_WORKERS;
}

#endif
