// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Records the flows between pods that conntrack owns, as they leave the kernel. Most are local
// pods' connections that the kernel DNATs, for example by kube-proxy's rules. The backend replies
// to the pod's own address, and that reply must go through the kernel for reverse NAT.
//
// A DNATed flow and a direct one can have the same tuple. The newer one gets another source port:
//
// - A newer direct flow goes through the kernel, whose NAT sees the clash.
// - Conntrack does not know an older direct flow. So the egress program gives the DNATed packets an
//   alias port, and the ingress program restores the port in their replies (flow_marks.h).
#ifndef VIADUCT_KERNEL_NAT_H
#define VIADUCT_KERNEL_NAT_H

#include "../flow/flow_table.h"

// The first attempts pick a port below Linux's ephemeral ports, where a further clash is unlikely.
// The others pick any unprivileged port. The kernel's own NAT starts with as many attempts.
#define PREFERRED_ALIAS_ATTEMPTS 8
#define ALIAS_ATTEMPTS 128
// The share of all aliases. They need an entry even if their client's share is full.
#define ALIAS_SHARE 2

// Returns whether `scratch->pkt`, a packet that conntrack tracks, has found another flow's entry.
static __always_inline bool clashes(struct flow_entry *entry, const struct scratch *scratch)
{
	const struct flow_end *own = own_end(entry, &scratch->ref);

	if (own->alias_port)
		return true;
	if (entry->real_port ? entry->client != scratch->ref.end : entry->owner != OWNER_FLOW_TABLE)
		return false;
	if (scratch->pkt.protocol == IPPROTO_TCP)
		return is_initial_syn(&scratch->pkt) && !is_closed(entry);
	// If this end is silent, the entry comes from a late reply to the packet's own flow.
	return own->state != END_SILENT && !has_lapsed(entry, scratch);
}

// Records `scratch->pkt` as a packet of a flow of `owner`. `entry` is the result of its lookup.
// Returns NULL if there is no room.
static __always_inline struct flow_entry *claim_flow(struct flow_entry *entry,
						     struct scratch *scratch, __u32 owner)
{
	if (!entry) {
		set_uses_conntrack(&scratch->pkt.saddr);
		scratch->new_flow.owner = owner;
		scratch->new_flow.share = share_index(&scratch->pkt.saddr, scratch->pkt.protocol);
		entry = insert_flow(&scratch->ref, &scratch->new_flow);
	}
	if (!entry) {
		record_overflow(scratch);
		return 0;
	}
	// The packet belongs to the direct flow that shares this entry.
	if (entry->owner > owner) {
		if (entry->direct_state && (scratch->pkt.tcp_flags & TCP_RST))
			entry->direct_state = END_FIN;
		return entry;
	}
	if (entry->owner != owner || entry->real_port)
		set_uses_conntrack(&scratch->pkt.saddr);
	if (is_initial_syn(&scratch->pkt) || has_lapsed(entry, scratch))
		reopen_flow(entry, &scratch->ref, owner);
	if (owner == OWNER_DNAT)
		entry->client = scratch->ref.end;
	entry->owner = owner;
	advance_flow(entry, &scratch->ref, scratch);
	return entry;
}

// Replaces the port at `offset`, and updates the checksum of `protocol`'s header at `l4_offset`.
// Invalidates packet pointers. Returns false if that fails.
static __always_inline bool replace_port(struct __sk_buff *skb, __u8 protocol, __u32 l4_offset,
					 __u32 offset, __u16 old, __u16 new)
{
	__u32 csum = l4_offset + (protocol == IPPROTO_TCP ? 16 : protocol == IPPROTO_UDP ? 6 : 2);
	__u64 flags = sizeof(new) | (protocol == IPPROTO_UDP ? BPF_F_MARK_MANGLED_0 : 0);
	__be16 port = bpf_htons(new);

	return !bpf_l4_csum_replace(skb, csum, bpf_htons(old), port, flags) &&
	       !bpf_skb_store_bytes(skb, offset, &port, sizeof(port), 0);
}

static __always_inline __u16 random_port(__u32 first, __u32 end)
{
	return first + bpf_get_prandom_u32() % (end - first);
}

// Returns whether the source port of `scratch->pkt` is, or has become, an alias for `real_port`.
// Only attempt 0 keeps that port, if it is set.
__noinline int reserve_alias(__u32 real_port, __u32 attempt)
{
	struct scratch *scratch = get_scratch();
	struct flow_entry *entry;

	if (!scratch)
		return false;
	if (attempt >= PREFERRED_ALIAS_ATTEMPTS)
		scratch->pkt.ports[0] = random_port(1024, 65536);
	else if (attempt || !scratch->pkt.ports[0])
		scratch->pkt.ports[0] = random_port(16384, 32768);
	entry = lookup_packet_flow(scratch, &scratch->ref);
	if (!entry) {
		scratch->new_flow.owner = OWNER_CONNTRACK;
		scratch->new_flow.share = ALIAS_SHARE;
		scratch->new_flow.real_port = real_port;
		entry = insert_flow(&scratch->ref, &scratch->new_flow);
		scratch->new_flow.real_port = 0;
	}
	return entry && entry->real_port == real_port;
}

// Gives the packet and `scratch->pkt` the alias port of `own`. Returns false if there is none.
static __always_inline bool apply_alias(struct __sk_buff *skb, struct scratch *scratch,
					struct flow_end *own)
{
	struct packet_info *pkt = &scratch->pkt;
	__u16 real_port = pkt->ports[0];

	pkt->ports[0] = own->alias_port;
	// Older verifiers reject the back edge that clang emits for a loop with more branches.
	for (int i = 0; !reserve_alias(real_port, i);)
		if (++i == ALIAS_ATTEMPTS)
			return false;
	own->alias_port = pkt->ports[0];
	return replace_port(skb, pkt->protocol, ETH_HLEN + pkt->ip_hlen, ETH_HLEN + pkt->ip_hlen,
			    real_port, pkt->ports[0]);
}

// Records the flow of `scratch->pkt` for an `enum flow_owner`. Returns false if the packet must be
// dropped, because it would break another flow.
__noinline int record_kernel_flow(struct __sk_buff *skb, __u32 owner)
{
	struct scratch *scratch = get_scratch();
	struct flow_entry *entry;

	if (!scratch)
		return false;
	entry = lookup_packet_flow(scratch, &scratch->ref);
	if (entry && clashes(entry, scratch)) {
		if (!apply_alias(skb, scratch, own_end(entry, &scratch->ref)))
			return false;
		entry = lookup_entry(scratch, &scratch->ref.key);
	} else if (entry && entry->client == scratch->ref.end) {
		entry->real_port = 0;
	}
	entry = claim_flow(entry, scratch, owner);
	// The entry ends with this pod's interface.
	if (entry && owner == OWNER_DNAT)
		own_end(entry, &scratch->ref)->sender = skb->ingress_ifindex;
	return true;
}

#endif
