// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The flow table: one entry for both directions of each flow, with its client, TCP state, policy
// verdict, NAT and counters. This header has the life cycle of an entry.
//
// - flow_track.h looks each packet up, and counts it.
// - policy.h, nat_offload.h and nodeport.h keep the verdict and the NAT.
// - flow_marks.h tells nftables the direction, and kernel_nat.h records the flows that conntrack
//   owns.
// - flow_control.h drains and expires entries for the agent.
//
// Each client has a share, which grows only while it is smaller than the free space. Once the table
// is three quarters full, the limit is a quarter of that, so a new client always finds room. The
// agent evicts finished flows before a share gets there (router/src/bpf/flow_eviction.rs). A flow
// between pods that gets no entry goes to the kernel, and conntrack tracks it.
//
// Conntrack then also owns that client's UDP flows of the next two minutes, which could be replies.
// While the agent is down, closed connections stay in the table.
#ifndef VIADUCT_FLOW_TABLE_H
#define VIADUCT_FLOW_TABLE_H

#include "../base/hash.h"
#include "../base/maps.h"
#include "../base/scratch.h"

#define NS_PER_SECOND 1000000000LL

// Idle timeouts in seconds. They must match router/src/bpf/flow_timeouts.rs, which has TCP's too.
#define MIN_TIMEOUT 2
#define UNOWNED_TIMEOUT 4
#define NAT_TIMEOUT 60
// The duration after which conntrack takes a UDP flow for a stream.
#define UDP_STREAM_NS (2 * NS_PER_SECOND)

// The most bytes that a TCP sender is assumed to have in flight.
#define INTERACTIVE_WINDOW (1 << 16)
#define BULK_WINDOW (1 << 23)

// The loader sets the capacity.
DEFINE_MAP(flow_table, BPF_MAP_TYPE_HASH, 131072, struct flow_tuple, struct flow_entry);

#define SHARE_BITS 12
// The share of the reply entries of nodeport.h, and of no client.
#define NODEPORT_SHARE 4095

#define EVICTION_TIME_SHIFT 30

// Clients with the same hash have one share.
struct flow_share {
	__s32 entries;
	// In a client's UDP share: 1 once conntrack has owned one of its flows. After the eviction of a
	// DNATed flow, it is the time of that, shifted by EVICTION_TIME_SHIFT.
	__u32 uses_conntrack;
	__u64 overflow_ns; // when a flow between pods last got no entry; 0 if never
};

struct flow_usage {
	__s64 entries;
	struct flow_share shares[1 << SHARE_BITS];
};

// Pinned together with the table.
DEFINE_ARRAY(flow_usage, 1, struct flow_usage);

struct flow_config {
	__u32 capacity; // 0 while the table is being resized
	__u32 udp_timeout, udp_stream_timeout, tcp_timeout, sctp_timeout; // conntrack's, in seconds
	__u32 is_conntrack_crowded; // 1 while conntrack is three quarters full
};

// The reply tuples of the DNATed queries that were evicted last (udp_flows.bpf.c).
struct {
	__uint(type, BPF_MAP_TYPE_QUEUE);
	__uint(max_entries, 65536);
	__type(value, struct flow_tuple);
} evicted_flows SEC(".maps");

DEFINE_ARRAY(flow_config, 1, struct flow_config);

// Returns the index of an address's share. TCP has its own, so that UDP queries cannot use it up.
static __always_inline __u32 share_index(const void *addr, __u8 protocol)
{
	const __u64 *words = addr;
	__u64 hash = (words[0] * HASH_MULTIPLIER ^ swap_halves(words[1])) * HASH_MULTIPLIER;

	return (hash >> 32) * (NODEPORT_SHARE - 1) >> 32 ^ (protocol == IPPROTO_TCP);
}

static __always_inline struct flow_share *get_share(struct flow_usage *usage, __u64 index)
{
	barrier_var(index);
	return &usage->shares[index % (1 << SHARE_BITS)];
}

static __always_inline struct flow_entry *lookup_entry(struct scratch *scratch,
						       const struct flow_tuple *key)
{
	scratch->flow_lookups++;
	return bpf_map_lookup_elem(&flow_table, key);
}

// Looks up the flow of `scratch->pkt`, and points `ref` to its source.
static __always_inline struct flow_entry *lookup_packet_flow(struct scratch *scratch,
							     struct flow_ref *ref)
{
	set_flow_ref(ref, (const void *)&scratch->pkt, scratch->pkt.ports, scratch->pkt.protocol);
	return lookup_entry(scratch, &ref->key);
}

// Adds `new`, even if its share is full. Returns false if that fails.
static __always_inline bool store_entry(struct flow_usage *usage, const struct flow_tuple *key,
					const struct flow_entry *new)
{
	if ((int)bpf_map_update_elem(&flow_table, key, new, BPF_NOEXIST))
		return false;
	__sync_fetch_and_add(&get_share(usage, new->share)->entries, 1);
	__sync_fetch_and_add(&usage->entries, 1);
	return true;
}

// Adds `new`, whose share is set. Returns false if there is no room, or if the key has an entry.
static __always_inline bool add_entry(const struct flow_tuple *key, const struct flow_entry *new)
{
	const struct flow_config *config = lookup_first(&flow_config);
	struct flow_usage *usage = lookup_first(&flow_usage);
	__s64 room;

	if (!config || !usage)
		return false;
	room = config->capacity - usage->entries;
	if (room < config->capacity / 4)
		room >>= 2;
	return room > 0 && get_share(usage, new->share)->entries < room && store_entry(usage, key, new);
}

// Returns false if the key has no entry.
static __always_inline bool remove_entry(const struct flow_tuple *key, __u32 share)
{
	struct flow_usage *usage = lookup_first(&flow_usage);

	if (!usage || (int)bpf_map_delete_elem(&flow_table, key))
		return false;
	__sync_fetch_and_add(&get_share(usage, share)->entries, -1);
	__sync_fetch_and_add(&usage->entries, -1);
	return true;
}

// Adds `new` as a flow that the end `ref` opens. Returns NULL if there is no room.
static __always_inline struct flow_entry *insert_flow(const struct flow_ref *ref,
						      struct flow_entry *new)
{
	new->client = ref->end;
	new->opened_ns = bpf_ktime_get_ns();
	add_entry(&ref->key, new);
	return bpf_map_lookup_elem(&flow_table, &ref->key);
}

// Reuses an entry for a new flow that the end `ref` opens. The counters continue.
static __always_inline void reopen_flow(struct flow_entry *entry, const struct flow_ref *ref,
					enum flow_owner owner)
{
	entry->owner = owner;
	entry->client = ref->end;
	entry->has_nat = 0;
	entry->generation = entry->in_ifindex = entry->out_ifindex = 0;
	entry->ends[0].state = entry->ends[1].state = END_SILENT;
	entry->ends[0].stage = entry->ends[1].stage = entry->is_bulk = 0;
	entry->ends[0].lease = entry->ends[1].lease = 0;
	entry->opened_ns = bpf_ktime_get_ns();
}

// Returns whether a FIN or an RST is one that its receiver discards (RFC 9293, section 3.10.7.4).
static __always_inline bool is_outside_window(struct flow_entry *entry, const struct flow_ref *ref,
					      const struct packet_info *pkt)
{
	__u32 acked = *last_ack(entry, ~ref->end);
	__u32 window = entry->is_bulk ? BULK_WINDOW : INTERACTIVE_WINDOW;
	// A FIN may come with data that the receiver already has.
	__u32 overlap = pkt->is_pure_ack ? own_end(entry, ref)->state >= END_FIN : pkt->length;

	return acked && pkt->tcp_number && pkt->tcp_number - acked + overlap > window + overlap;
}

// Records a packet from the end `ref`.
static __always_inline void advance_flow(struct flow_entry *entry, const struct flow_ref *ref,
					 const struct scratch *scratch)
{
	struct flow_end *own = own_end(entry, ref), *other;
	__u8 flags = scratch->pkt.tcp_flags;

	own->last_ns = scratch->now_ns;
	if (own->state == END_OPEN && !flags)
		return;
	other = other_end(entry, ref);
	if (flags & (TCP_FIN | TCP_RST)) {
		if (entry->owner == OWNER_FLOW_TABLE && is_outside_window(entry, ref, &scratch->pkt))
			return;
	} else if (entry->owner == OWNER_FLOW_TABLE && (flags & TCP_ACK)) {
		*last_ack(entry, ref->end) = scratch->pkt.tcp_number;
		// This may be a challenge ACK (RFC 5961). An end that has really closed resets again.
		if (other->state == END_RESET && own->state < END_DONE)
			other->state = END_OPEN;
	}
	if (flags & TCP_RST) {
		own->state = END_RESET;
		// A worker would hide a challenge ACK.
		other->lease = 0;
	} else if (flags & TCP_SYN) {
		if (own->state != END_OPEN)
			own->state = END_SYN;
	} else if (!(flags & TCP_FIN) && own->state != END_FIN && own->state != END_DONE) {
		if (own->state == END_SYN && entry->client == ref->end)
			entry->rtt_us = (bpf_ktime_get_ns() - entry->opened_ns) / 1000;
		own->state = END_OPEN;
	} else if ((flags & TCP_FIN) || !scratch->pkt.is_pure_ack) {
		// A retransmission shows that the other end's ACK was not the last one.
		own->state = END_FIN;
		if (other->state == END_DONE)
			other->state = END_FIN;
	} else if (other->state >= END_FIN) {
		own->state = END_DONE;
	}
}

static __always_inline bool is_closed(const struct flow_entry *entry)
{
	return entry->ends[0].state >= END_DONE || entry->ends[1].state >= END_DONE;
}

static __always_inline __u64 last_active_ns(const struct flow_entry *entry)
{
	return MAX(entry->opened_ns, MAX(entry->ends[0].last_ns, entry->ends[1].last_ns));
}

static __always_inline __u32 datagram_timeout(const struct flow_entry *entry, __u8 protocol)
{
	const struct flow_config *config;

	if (!entry->owner)
		return entry->has_nat && !entry->is_unmanaged ? NAT_TIMEOUT : UNOWNED_TIMEOUT;
	config = lookup_first(&flow_config);
	if (!config)
		return 0;
	if (protocol == IPPROTO_SCTP)
		return 1 + config->sctp_timeout;
	// The additional second lets conntrack's entry expire first.
	return 1 + (last_active_ns(entry) - entry->opened_ns > UDP_STREAM_NS ?
			    config->udp_stream_timeout :
			    config->udp_timeout);
}

// The comparison is signed, because another CPU may have read the clock later.
static __always_inline bool is_older(__u64 then_ns, __u64 now_ns, __s64 seconds)
{
	return (__s64)(now_ns - then_ns) > seconds * NS_PER_SECOND;
}

// Returns whether `scratch->pkt` finds an expired entry that the agent has not removed yet. A TCP
// entry holds until a SYN replaces it.
static __always_inline bool has_lapsed(const struct flow_entry *entry, const struct scratch *scratch)
{
	return scratch->pkt.protocol != IPPROTO_TCP &&
	       is_older(entry->ends[entry->client & 1].last_ns, scratch->now_ns, MIN_TIMEOUT) &&
	       is_older(last_active_ns(entry), scratch->now_ns,
			datagram_timeout(entry, scratch->pkt.protocol));
}

// Notes that conntrack owns a flow of `client`.
static __always_inline void set_uses_conntrack(const void *client)
{
	struct flow_usage *usage = lookup_first(&flow_usage);
	struct flow_share *share = usage ? get_share(usage, share_index(client, IPPROTO_UDP)) : 0;

	if (share && !share->uses_conntrack)
		share->uses_conntrack = 1;
}

// Notes that the flow of `scratch->pkt` has found no room in the share of `scratch->new_flow`.
static __always_inline void record_overflow(const struct scratch *scratch)
{
	struct flow_usage *usage = lookup_first(&flow_usage);

	if (usage)
		get_share(usage, scratch->new_flow.share)->overflow_ns = scratch->now_ns;
	set_uses_conntrack(&scratch->pkt.saddr);
}

// Returns whether conntrack may still have a flow like `scratch->pkt` that `client` opened while
// its share was full.
static __always_inline bool has_overflowed(const struct scratch *scratch, const void *client)
{
	struct flow_usage *usage = lookup_first(&flow_usage);
	const struct flow_config *config = lookup_first(&flow_config);
	__u8 protocol = scratch->pkt.protocol;
	__u64 at;

	if (!usage || !config)
		return false;
	at = get_share(usage, share_index(client, protocol))->overflow_ns;
	return at && !is_older(at, scratch->now_ns, protocol == IPPROTO_TCP ? config->tcp_timeout :
									      config->udp_stream_timeout);
}

// Returns whether `scratch->pkt` may be a reply in a flow that has outlived its entry in conntrack.
// A UDP flow does so by eviction, and a connection by an RST that conntrack has ignored.
static __always_inline bool may_be_late_reply(const struct scratch *scratch)
{
	struct flow_usage *usage = lookup_first(&flow_usage);
	const struct flow_config *config = lookup_first(&flow_config);
	__u64 used;

	if (!usage || !config)
		return false;
	used = get_share(usage, share_index(&scratch->pkt.daddr, IPPROTO_UDP))->uses_conntrack;
	if (scratch->pkt.protocol == IPPROTO_TCP)
		return used;
	return used > 1 &&
	       !is_older(used << EVICTION_TIME_SHIFT, scratch->now_ns, config->udp_stream_timeout);
}

// Returns whether a packet that has no ports of its own may belong to a flow that conntrack owns.
static __always_inline bool may_need_conntrack(const struct packet_info *pkt)
{
	struct flow_usage *usage = is_fragment_or_icmp_error(pkt) ? lookup_first(&flow_usage) : 0;

	return usage && (get_share(usage, share_index(&pkt->saddr, IPPROTO_UDP))->uses_conntrack ||
			 get_share(usage, share_index(&pkt->daddr, IPPROTO_UDP))->uses_conntrack);
}

#endif
