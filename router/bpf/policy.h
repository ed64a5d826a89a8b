// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Offloads connections that network policy allows. nftables evaluates the policies
// (control/policy/src/ruleset), and marks the packets of allowed connections. An egress program on
// the pod's veth or on the VXLAN device records those connections here. The ingress programs then
// forward their later packets on the fast path.
//
// Every second or two, one packet goes through the kernel again. This refreshes conntrack and
// revalidates the connection. For TCP, a pure ACK is preferred, because reordering it is harmless.
// The mark includes the policy generation, and entries of any other generation are ignored.
#ifndef VIADUCT_POLICY_H
#define VIADUCT_POLICY_H

#include "compat.h"
#include "maps.h"
#include "parse.h"
#include "scratch.h"

#define MAX_ALLOWED_FLOWS 65536
// The ages of an entry at which a pure ACK goes to the kernel, at which any one packet does, and at
// which all packets do.
#define REVALIDATE_ACK_NS 1000000000ULL
#define REVALIDATE_ANY_NS 2000000000ULL
#define OFFLOAD_EXPIRY_NS 3000000000ULL
// The time to wait for one packet to revalidate the entry before another is sent to the kernel.
#define REVALIDATE_RETRY_NS 20000000ULL

struct allowed_flow_entry {
	__u64 validated_ns; // when the kernel last allowed a packet
	__u64 probed_ns; // when a packet was last sent to the kernel for revalidation
	__u32 generation; // of the policies that allowed the connection
	__u32 closing; // 1 after a FIN or RST: the kernel handles the rest of the connection
};

// One entry per direction.
DEFINE_MAP(permitted, BPF_MAP_TYPE_LRU_HASH, MAX_ALLOWED_FLOWS, struct flow_tuple,
	   struct allowed_flow_entry);

// The current policy generation.
DEFINE_ARRAY(policies, 1, __u32);

// Returns whether a packet of an offloaded flow may take the fast path. If the packet has to
// revalidate the flow in the kernel instead, updates `probed_ns`. NAT offload uses this too.
static __always_inline bool may_skip_kernel(__u64 validated_ns, __u64 *probed_ns, __u32 is_pure_ack)
{
	__u64 now = coarse_now_ns(), age = now - validated_ns;

	if (age < (is_pure_ack ? REVALIDATE_ACK_NS : REVALIDATE_ANY_NS))
		return true;
	if (age >= OFFLOAD_EXPIRY_NS || now - *probed_ns >= REVALIDATE_RETRY_NS) {
		*probed_ns = now;
		return false;
	}
	return true;
}

// Returns whether `scratch->pkt` may take the fast path, because the kernel has recently allowed
// its flow.
__noinline int policy_lookup(__u32 is_pure_ack)
{
	__u32 zero = 0, *current = bpf_map_lookup_elem(&policies, &zero);
	struct scratch *scratch = get_scratch();
	struct allowed_flow_entry *entry;

	// Conntrack has to see connections open and close.
	if (!scratch || !current || (scratch->pkt.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST)))
		return false;
	entry = bpf_map_lookup_elem(&permitted, build_tuple(scratch, false));
	if (!entry || entry->closing || entry->generation != *(volatile __u32 *)current)
		return false;
	return may_skip_kernel(entry->validated_ns, &entry->probed_ns, is_pure_ack);
}

// Returns whether a packet from or to a pod that a policy selects may take the fast path. False
// does not mean denied: the kernel evaluates the packet.
static __always_inline bool policy_allows_fast_path(const struct packet_info *pkt, void *l4,
						    void *end)
{
	struct scratch *scratch = get_scratch();
	bool is_pure_ack = false;

	if (!scratch || !is_tcp_or_udp(pkt))
		return false;
	// The bounds check and the read share one branch, because the verifier of Linux 6.1 does
	// not relate two tests of the protocol.
	if (pkt->protocol == IPPROTO_TCP) {
		if (l4 + TCP_HLEN > end)
			return false;
		is_pure_ack = tcp_payload_is_empty(pkt, l4);
	}
	scratch->pkt = *pkt;
	return policy_lookup(is_pure_ack);
}

// Creates or refreshes the entry for one direction of the connection of `scratch->pkt`.
static __always_inline void policy_record_direction(struct scratch *scratch, bool reverse,
						    const struct allowed_flow_entry *new)
{
	struct flow_tuple *tuple = build_tuple(scratch, reverse);
	struct allowed_flow_entry *entry = bpf_map_lookup_elem(&permitted, tuple);

	if (!entry || new->closing) {
		bpf_map_update_elem(&permitted, tuple, new, BPF_ANY);
	} else if (!entry->closing) {
		entry->generation = new->generation;
		entry->validated_ns = new->validated_ns;
	}
}

// Records the connection of a packet that the kernel has allowed. Policies apply to connections, so
// this covers both directions. A SYN deletes the entries of an earlier connection instead.
static __always_inline void policy_record(struct ethhdr *eth, void *end, struct scratch *scratch,
					  __u32 policy_generation)
{
	struct allowed_flow_entry new = {
		.validated_ns = coarse_now_ns(),
		.generation = policy_generation,
	};
	struct packet_info *pkt = &scratch->pkt;

	// `parse_flow` would misread IPv4 options as ports. The other packets that only it accepts
	// never take the fast path, so they need no entry.
	if (!parse_packet(eth, end, pkt) || !is_tcp_or_udp(pkt))
		return;
	if (pkt->tcp_flags & TCP_SYN) {
		bpf_map_delete_elem(&permitted, build_tuple(scratch, false));
		bpf_map_delete_elem(&permitted, build_tuple(scratch, true));
		return;
	}
	new.closing = !!(pkt->tcp_flags & (TCP_FIN | TCP_RST));
	policy_record_direction(scratch, false, &new);
	policy_record_direction(scratch, true, &new);
}

#endif
