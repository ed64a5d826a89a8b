// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Which flows there are, and who watches their packets. Each packet is looked at once, where it comes to this node's part of
// the overlay: from a pod, from another node, or from the host itself. So it is counted once, whoever carries it.
//
// The control side takes the flows out each second (router/src/bpf/flows.rs). Who watches gets the packets themselves through a ring
// buffer (router/src/bpf/capture.rs); while nobody does, that is a look at one cell of an array.
#ifndef VIADUCT_FLOWS_H
#define VIADUCT_FLOWS_H

#include "decap.h"

// Without it, flows are not counted.
volatile const __u32 counts_flows = 1;
// Without it, nobody can watch packets: benches/hooks.rs measures what that costs while nobody does.
volatile const __u32 shows_packets = 1;

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 65536);
	__type(key, struct flow_key);
	__type(value, struct flow_counts);
} flows SEC(".maps");

#define WATCHED_ADDRESSES 16

// What those want who watch, all together.
struct watch {
	__u32 on; // 0: nobody does
	__u32 drops; // 1: only what hooks drop, and what is left to the kernel, whose firewall may
	__u32 bytes; // of each packet, at most
	__u32 count; // of addresses; 0: all packets
	__u32 sent; // 1: packets as they leave, too, with their outer headers
	__u32 zero;
	__u64 addresses[WATCHED_ADDRESSES][2];
};

CELLS(watched, BPF_MAP_TYPE_ARRAY, 1, struct watch);
// Packets for which the ring had no room.
CELLS(unseen, BPF_MAP_TYPE_ARRAY, 1, __u64);

struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 1 << 21);
} sights SEC(".maps");

static __always_inline const struct watch *watch(void)
{
	__u32 zero = 0;

	return shows_packets ? bpf_map_lookup_elem(&watched, &zero) : 0;
}

// Whether somebody watches packets now.
static __always_inline bool is_watched(void)
{
	const struct watch *watch_ = watch();

	return watch_ && *(volatile __u32 *)&watch_->on;
}

static __always_inline bool is_among(const struct watch *watch_, const struct flow_key *flow)
{
	for (int i = 0; i < WATCHED_ADDRESSES; i++) {
		const __u64 *it = watch_->addresses[i];

		if (i >= watch_->count)
			return false;
		if ((it[0] == flow->source[0] && it[1] == flow->source[1]) ||
		    (it[0] == flow->destination[0] && it[1] == flow->destination[1]))
			return true;
	}
	return false;
}

// How many bytes more are wanted of the packet at hand; 0: none.
static __always_inline __u32 more_wanted(struct sight *it)
{
	const struct watch *watch_ = watch();
	__u32 bytes;

	// Without a router nobody watches, whatever the last one has left here.
	if (!watch_ || !watch_->on || !lives(0) || (watch_->count && !is_among(watch_, &it->flow)))
		return 0;
	it->wanted = 1;
	bytes = watch_->bytes < it->length ? watch_->bytes : it->length;
	return bytes > it->copied && bytes <= LONGEST_SAMPLE ? bytes : 0;
}

// Returns `length`, which is 1 to LONGEST_SAMPLE, in a form whose bounds every verifier sees. That of Linux 6.1 does not
// apply a comparison to another copy of the value, which the compiler may pass on.
static __always_inline __u64 bounded(__u32 length)
{
	__u64 last = length - 1;

	asm volatile("" : "+r"(last));
	return (last & (LONGEST_SAMPLE - 1)) + 1;
}

// A function of its own, as the next ones: the verifier looks at it once, and not wherever it is called.
__noinline int see_skb(struct __sk_buff *skb, __u32 where)
{
	__u32 length = skb->len < HEADERS ? skb->len : HEADERS;
	struct sight *it = own_sight();

	if (!it)
		return 0;
	it->told = true;
	if (length < ETH_HLEN || bpf_skb_load_bytes(skb, 0, it->frame, bounded(length)))
		return 0;
	begin_sight(it, skb->len, length);
	if (!sees_frame(it, where, skb->gso_size))
		return 0;
	if (where == AT_POD)
		it->flow.sender = skb->ifindex;
	length = more_wanted(it);
	if (length && length <= LONGEST_SAMPLE && !bpf_skb_load_bytes(skb, 0, it->frame, bounded(length)))
		it->copied = length;
	return 0;
}

// Looks at a packet that hooks do not carry, before anybody else has it.
static __always_inline void see(struct __sk_buff *skb, enum seen_at where)
{
	if (counts_flows)
		see_skb(skb, where);
}

// Begins with a packet, which is copied as it comes if somebody watches. Whether that is so stands in its sight alone: as a value
// here, it would have the verifier look at all that follows twice.
static __always_inline void begin_skb(struct __sk_buff *skb, enum seen_at where)
{
	if (!counts_flows)
		return;
	begin(where);
	if (is_watched())
		see_skb(skb, where);
}

// Counts the packet at hand for its flow.
static __always_inline void count_flow(struct sight *it)
{
	struct flow_counts *flow = bpf_map_lookup_elem(&flows, &it->flow);

	if (!flow) {
		__u64 now = bpf_ktime_get_ns();

		it->new = (struct flow_counts){
			.packets = it->packets, .bytes = it->bytes, .first = now, .last = now,
			.opened = it->flags & TCP_SYN ? now : 0, .flags = it->flags, .tier = it->tier,
		};
		if (!bpf_map_update_elem(&flows, &it->flow, &it->new, BPF_NOEXIST))
			return;
		// Another processor has had one of its packets just now.
		flow = bpf_map_lookup_elem(&flows, &it->flow);
		if (!flow)
			return;
	}
	__sync_fetch_and_add(&flow->packets, it->packets);
	__sync_fetch_and_add(&flow->bytes, it->bytes);
	flow->last = tick_ns();
	flow->tier = it->tier;
	if (it->flow.protocol != IPPROTO_TCP)
		return;
	flow->flags |= it->flags;
	if (it->flags & TCP_SYN) {
		flow->opened = bpf_ktime_get_ns();
		flow->round_trip = 0;
	} else if (flow->opened) {
		flow->round_trip = (bpf_ktime_get_ns() - flow->opened) / 1000;
		flow->opened = 0;
	}
}

static __always_inline void show(struct sight *it)
{
	__u32 zero = 0, copied = it->copied;
	__u64 *lost;

	if (copied > LONGEST_SAMPLE)
		return;
	it->at = bpf_ktime_get_ns();
	if (!bpf_ringbuf_output(&sights, it, __builtin_offsetof(struct sight, frame) + copied, 0))
		return;
	lost = bpf_map_lookup_elem(&unseen, &zero);
	if (lost)
		__sync_fetch_and_add(lost, 1);
}

// Says who had the packet at hand.
__noinline int tell_tier(__u32 tier)
{
	const struct watch *watch_ = watch();
	struct sight *it = own_sight();

	if (!it || it->told || (tier != HOOKS && !it->ours))
		return 0;
	it->told = true;
	it->tier = tier;
	if (tier == NOBODY)
		it->flow.reason = it->outcome + 1;
	if (tier != SENT_BY_WORKER)
		count_flow(it);
	// A forged packet has another's address: by the interface it may be wanted all the same.
	if (watch_ && watch_->on && (tier == NOBODY || (it->wanted && (!watch_->drops || tier == KERNEL))))
		show(it);
	return 0;
}

static __always_inline void tell(enum tier tier)
{
	if (counts_flows)
		tell_tier(tier);
}

// Notes what hooks have read of a packet that they are about to carry: that is all its flow needs.
static __always_inline void know(const struct inner *in, __u32 sender, __u32 vni)
{
	struct sight *it = own_sight();
	struct flow_key *flow;

	if (!counts_flows || !it)
		return;
	flow = &it->flow;
	__builtin_memcpy(flow->source, &in->source, 16);
	__builtin_memcpy(flow->destination, &in->destination, 16);
	flow->ports[0] = in->ports[0];
	flow->ports[1] = in->ports[1];
	flow->sender = sender;
	flow->vni = vni;
	flow->protocol = in->protocol;
	flow->reason = 0;
	it->packets = in->packets;
	it->bytes = in->bytes;
	it->flags = in->flags;
	it->told = 0;
}

// The same for one that another node has sent.
static __always_inline void know_arrived(const struct arrived *it)
{
	struct in6_addr node;

	__builtin_memcpy(&node, &it->outer.source, 16);
	know(&it->in, it->outer.v6 ? fold_node(&node) : node.s6_addr32[3], it->outer.vni);
}

// Copies the packet again, as it leaves by now: with its outer header, if it has got one.
__noinline int see_again(struct __sk_buff *skb)
{
	const struct watch *watch_ = watch();
	struct sight *it = own_sight();
	__u32 length = skb->len;

	if (!it || !watch_ || it->told || !it->wanted || length <= it->length)
		return 0;
	it->ip += length - it->length;
	it->length = length;
	if (length > watch_->bytes)
		length = watch_->bytes;
	if (length && length <= LONGEST_SAMPLE && !bpf_skb_load_bytes(skb, 0, it->frame, bounded(length)))
		it->copied = length;
	return 0;
}

// Whether somebody wants to see packets as they leave.
static __always_inline bool shows_sent(void)
{
	const struct watch *watch_ = watch();

	return watch_ && *(volatile __u32 *)&watch_->sent;
}

// Says that hooks have carried the packet at hand.
static __always_inline void tell_carried(struct __sk_buff *skb)
{
	if (shows_sent())
		see_again(skb);
	tell(HOOKS);
}

// Says nothing of the packet at hand if a pod or another node has sent it: then it was seen there.
__noinline int leave_seen(__u32 network)
{
	struct place place = { .network = network };
	struct sight *it = own_sight();

	if (!it || it->told)
		return 0;
	__builtin_memcpy(&place.address, it->flow.source, 16);
	it->told = bpf_map_lookup_elem(&locals, &place) || remote_of(network, &place.address);
	return 0;
}

// The same by a verdict of the rules.
static __always_inline void tell_verdict(enum verdict verdict)
{
	tell(verdict == GIVEN ? WORKERS : verdict == DROP ? NOBODY : KERNEL);
}

#endif
