// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Tracks the connections of local pods that the kernel DNATs, for example by kube-proxy's rules.
// The backend sees the pod's own address and replies to it. The fast path or a worker could deliver
// that reply, but it must go through the kernel for reverse NAT.
//
// nftables marks DNATed packets (control/agent/src/fallback/ruleset/nat_tracking.rs), and an egress
// program records their connections here. The ingress programs must check every packet to a pod,
// so a prefilter rules out most packets with one array read.
//
// The agent removes finished connections in a garbage collection pass, called a walk, once a minute
// (router/src/bpf/kernel_nat.rs). The maps are pinned, so tracking continues without the agent.
#ifndef VIADUCT_KERNEL_NAT_H
#define VIADUCT_KERNEL_NAT_H

#include "conntrack.h"
#include "hash.h"
#include "maps.h"
#include "parse.h"
#include "scratch.h"
#include "trace.h"

#define MAX_KERNEL_NAT_FLOWS 65536
#define PREFILTER_BITS 18
// The number of walks for which a prefilter cell stays valid. Each walk refreshes the cells of live
// connections.
#define PREFILTER_TTL_WALKS 2

// The TCP events in `kernel_nat_entry.seen`.
#define SEEN_ESTABLISHED 1 // the client has sent a packet after its SYN
#define SEEN_CLIENT_FIN 2
#define SEEN_BACKEND_FIN 4
#define SEEN_RST 8

// The maps are separate so that many short UDP queries cannot evict TCP connections. The UDP map
// also holds SCTP.
DEFINE_MAP(translated_tcp, BPF_MAP_TYPE_LRU_HASH, MAX_KERNEL_NAT_FLOWS, struct flow_tuple,
	   struct kernel_nat_entry);
DEFINE_MAP(translated_udp, BPF_MAP_TYPE_LRU_HASH, MAX_KERNEL_NAT_FLOWS, struct flow_tuple,
	   struct kernel_nat_entry);

// The prefilter. Each cell holds the last walk in which a connection that hashes to it was active,
// or 0 if none ever was.
DEFINE_ARRAY(translated_cells, 1 << PREFILTER_BITS, __u32);

// The number of the current walk, or 0 until the first connection is recorded.
DEFINE_ARRAY(translated_walk, 1, __u32);

static __always_inline __u32 current_walk(void)
{
	__u32 zero = 0, *walk = bpf_map_lookup_elem(&translated_walk, &zero);

	return walk ? *(volatile __u32 *)walk : 0;
}

// Like `current_walk`, but starts the first walk if there is none.
static __always_inline __u32 current_or_first_walk(void)
{
	__u32 zero = 0, *walk = bpf_map_lookup_elem(&translated_walk, &zero);

	if (!walk)
		return 0;
	if (!*walk)
		*walk = 1;
	return *walk;
}

// Callers must use the high bits, because only those depend on the whole input.
static __always_inline __u64 hash_addr_port(const struct ip_addr *addr, __u16 port)
{
	__u64 words[2];

	__builtin_memcpy(words, addr, 16);
	return (words[0] ^ swap_halves(words[1]) ^ (__u64)port << 32) * HASH_MULTIPLIER;
}

// Returns a connection's prefilter cell, which is the same for both directions.
static __always_inline __u32 prefilter_flow_cell(const struct packet_info *pkt)
{
	return (hash_addr_port(&pkt->saddr, pkt->ports[0]) ^
		hash_addr_port(&pkt->daddr, pkt->ports[1])) >>
	       (64 - PREFILTER_BITS);
}

// Returns the prefilter cell that all of a pod's connections share, for packets without ports.
static __always_inline __u32 prefilter_client_cell(const struct ip_addr *client)
{
	return hash_addr_port(client, 0) >> (64 - PREFILTER_BITS);
}

// Returns the prefilter cell that all of a pod's connections to one backend port share.
static __always_inline __u32 prefilter_pair_cell(const struct packet_info *pkt, bool from_client)
{
	return (hash_addr_port(&pkt->saddr, from_client ? 0 : pkt->ports[0]) ^
		hash_addr_port(&pkt->daddr, from_client ? pkt->ports[1] : 0)) >>
	       (64 - PREFILTER_BITS);
}

static __always_inline bool prefilter_test(__u32 cell, __u32 walk)
{
	__u32 *last = bpf_map_lookup_elem(&translated_cells, &cell);

	return last && *last && walk - *last <= PREFILTER_TTL_WALKS;
}

static __always_inline void prefilter_set(__u32 cell, __u32 walk)
{
	__u32 *last = bpf_map_lookup_elem(&translated_cells, &cell);

	if (last && *last != walk)
		*last = walk;
}

// Returns a connection's SEEN_* flags after a packet from the client. A SYN clears them.
static __always_inline __u32 update_seen_flags(const struct packet_info *pkt, __u32 seen)
{
	if (pkt->protocol != IPPROTO_TCP)
		return 0;
	if (pkt->tcp_flags & TCP_SYN)
		return 0;
	if (pkt->tcp_flags & TCP_RST)
		return seen | SEEN_RST;
	return seen | SEEN_ESTABLISHED | (pkt->tcp_flags & TCP_FIN ? SEEN_CLIENT_FIN : 0);
}

// Records the connection of `scratch->pkt`, a client's packet that the kernel has DNATed.
static __always_inline void kernel_nat_record(struct scratch *scratch)
{
	struct kernel_nat_entry *entry, *new = &scratch->new_entry;
	struct flow_tuple *tuple = build_tuple(scratch, false);
	const struct packet_info *pkt = &scratch->pkt;
	bool is_tcp = pkt->protocol == IPPROTO_TCP;

	new->walk = current_or_first_walk();
	new->cells[0] = prefilter_flow_cell(pkt);
	new->cells[1] = prefilter_client_cell(&pkt->saddr);
	prefilter_set(new->cells[0], new->walk);
	prefilter_set(new->cells[1], new->walk);
	if (is_tcp)
		prefilter_set(prefilter_pair_cell(pkt, true), new->walk);
	entry = is_tcp ? bpf_map_lookup_elem(&translated_tcp, tuple) :
			 bpf_map_lookup_elem(&translated_udp, tuple);
	if (!entry) {
		new->seen = update_seen_flags(pkt, 0);
		if (is_tcp)
			bpf_map_update_elem(&translated_tcp, tuple, new, BPF_ANY);
		else
			bpf_map_update_elem(&translated_udp, tuple, new, BPF_ANY);
	} else {
		entry->walk = new->walk;
		entry->seen = update_seen_flags(pkt, entry->seen);
	}
}

// Whether a packet to a local pod needs reverse NAT in the kernel.
enum reply_match {
	REPLY_NO,
	REPLY_YES,
	REPLY_MAYBE, // a fragment or an ICMP error, to a pod that has NATed connections
};

// Refreshes the entry that a reply has matched. `entry` is NULL if there was no match.
static __always_inline enum reply_match kernel_nat_refresh(struct kernel_nat_entry *entry,
							   __u8 tcp_flags, __u32 walk)
{
	if (!entry)
		return REPLY_NO;
	// The reply is counted after reverse NAT, when it has the Service's address as its source.
	trace_set_accountable(false);
	entry->walk = walk;
	if (tcp_flags & (TCP_FIN | TCP_RST))
		entry->seen |= tcp_flags & TCP_RST ? SEEN_RST : SEEN_BACKEND_FIN;
	return REPLY_YES;
}

// Sends the next packet that is DNATed to the tuple of `scratch->pkt` through the kernel, so that
// its connection is recorded again.
static __always_inline void expire_offloaded_request(struct scratch *scratch)
{
	struct ct_entry *entry = bpf_map_lookup_elem(&conntrack, build_tuple(scratch, true));

	if (!has_nat(entry))
		return;
	reverse_tuple(&scratch->tuple, &entry->nat_tuple);
	entry = bpf_map_lookup_elem(&conntrack, &scratch->tuple);
	if (entry)
		entry->validated_ns = 0;
}

// Looks up `scratch->pkt` as a reply. `from_pod` is nonzero if a local pod sent the packet.
//
// A pod may reuse the source port of a Service connection to contact the same backend directly.
// That deletes the old entry, because the replies must not be NATed.
__noinline int kernel_nat_lookup(__u32 walk, __u32 from_pod)
{
	struct scratch *scratch = get_scratch();
	struct packet_info *pkt;

	if (!scratch)
		return REPLY_NO;
	pkt = &scratch->pkt;
	if (is_fragment_or_icmp_error(pkt))
		return prefilter_test(prefilter_client_cell(&pkt->daddr), walk) ? REPLY_MAYBE :
										  REPLY_NO;
	if (pkt->protocol != IPPROTO_TCP) {
		if (from_pod && !bpf_map_delete_elem(&translated_udp, build_tuple(scratch, false)))
			expire_offloaded_request(scratch);
		return kernel_nat_refresh(
			bpf_map_lookup_elem(&translated_udp, build_tuple(scratch, true)), 0, walk);
	}
	if (from_pod && is_initial_syn(pkt))
		bpf_map_delete_elem(&translated_tcp, build_tuple(scratch, false));
	return kernel_nat_refresh(bpf_map_lookup_elem(&translated_tcp, build_tuple(scratch, true)),
				  pkt->tcp_flags, walk);
}

// Returns false if the prefilter rules out that the packet belongs to a NATed connection.
static __always_inline bool prefilter_matches(const struct packet_info *pkt, __u32 walk)
{
	if (pkt->is_fragment || !protocol_has_ports(pkt))
		return true;
	return prefilter_test(prefilter_flow_cell(pkt), walk);
}

// Returns whether a direct TCP connection could have the same ports as a DNATed one, because its
// client also reaches that backend port through DNAT. Only conntrack can keep the two apart.
static __always_inline bool may_clash_with_nat(const struct packet_info *pkt, bool from_client)
{
	__u32 walk = current_walk();

	return walk && (prefilter_test(prefilter_pair_cell(pkt, from_client), walk) ||
			prefilter_test(prefilter_flow_cell(pkt), walk));
}

// Returns whether a parsed packet needs, or may need, reverse NAT.
static __always_inline bool needs_reverse_nat(const struct packet_info *pkt, bool from_pod)
{
	__u32 walk = current_walk();
	struct scratch *scratch;

	if (!walk || !prefilter_matches(pkt, walk))
		return false;
	scratch = get_scratch();
	if (!scratch)
		return false;
	scratch->pkt = *pkt;
	return kernel_nat_lookup(walk, from_pod) != REPLY_NO;
}

// Like `needs_reverse_nat`, for a packet that the fast path has not parsed.
static __always_inline enum reply_match match_nat_reply(void *ip, void *end, __be16 ethertype,
							bool from_pod)
{
	__u32 walk = current_walk();
	struct scratch *scratch;

	if (!walk)
		return REPLY_NO;
	scratch = get_scratch();
	if (!scratch)
		return REPLY_NO;
	__builtin_memset(&scratch->pkt, 0, sizeof(scratch->pkt));
	if (!parse_flow(ip, end, ethertype, &scratch->pkt) ||
	    !prefilter_matches(&scratch->pkt, walk))
		return REPLY_NO;
	return kernel_nat_lookup(walk, from_pod);
}

#endif
