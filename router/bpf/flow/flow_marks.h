// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The exchange between the flow table and nftables, by packet marks (marks.h).
//
// A packet between pods enters the kernel with its direction, if it is a SYN or if the table knows
// its flow. nftables then evaluates the policies without conntrack. Any other packet is a request,
// unless conntrack knows better. When it leaves the kernel, the table takes over its flow and the
// verdict.
#ifndef VIADUCT_FLOW_MARKS_H
#define VIADUCT_FLOW_MARKS_H

#include "../forward/fib.h"
#include "../services/kernel_nat.h"
#include "../policy/policy.h"

// Undoes an alias port in a reply, or in the request that an ICMP error quotes. If that fails,
// conntrack discards the packet.
static __always_inline void restore_port(struct __sk_buff *skb, const struct packet_info *pkt,
					 bool is_quoted, __u16 real_port)
{
	__u32 l4 = ETH_HLEN + (is_quoted ? basic_ip_hlen(pkt) : pkt->ip_hlen);

	if (is_quoted)
		replace_port(skb, IPPROTO_ICMP, l4, l4 + ICMP_HLEN + pkt->ip_hlen, pkt->ports[0],
			     real_port);
	else
		replace_port(skb, pkt->protocol, l4, l4 + sizeof(__be16), pkt->ports[1], real_port);
}

// Returns whether `scratch->pkt` will leave the kernel through an egress program.
__noinline int goes_to_pod(void)
{
	struct local_address_key key = { .network = DEFAULT_NETWORK };
	const struct scratch *scratch = get_scratch();

	if (!scratch)
		return false;
	key.address = scratch->pkt.daddr;
	return bpf_map_lookup_elem(&locals, &key) || lookup_remote(DEFAULT_NETWORK, &key.address);
}

static __always_inline __u32 select_mark(struct __sk_buff *skb, struct scratch *scratch)
{
	__u32 unknown_mark = flow_mark;
	struct packet_info *pkt = &scratch->pkt;
	bool is_quoted, from_client;
	struct flow_entry *entry;

	// A reassembled packet has the mark of its first fragment.
	if (!parse_flow_or_quoted(skb, pkt, &is_quoted) || pkt->is_later_fragment ||
	    !protocol_has_ports(pkt))
		return NO_FLOW_MARK;
	if (is_quoted || !is_tcp_or_udp(pkt))
		unknown_mark = NO_FLOW_MARK;
	entry = lookup_packet_flow(scratch, &scratch->ref);
	if (!entry)
		return has_overflowed(scratch, &pkt->saddr) || has_overflowed(scratch, &pkt->daddr) ?
			       conntrack_mark :
			       unknown_mark;
	from_client = entry->client == scratch->ref.end;
	if (entry->owner >= OWNER_CONNTRACK) {
		if (entry->real_port && from_client == is_quoted)
			restore_port(skb, pkt, is_quoted, entry->real_port);
		return entry->owner == OWNER_DNAT && !from_client && !is_quoted ? nat_reply_mark :
										  conntrack_mark;
	}
	// Conntrack would see only the SYN, and keep its entry for two minutes.
	if (from_client && !is_quoted && is_initial_syn(pkt) && goes_to_pod())
		return flow_mark | KNOWN_BIT;
	if (entry->owner == OWNER_NONE || has_lapsed(entry, scratch))
		return unknown_mark;
	if (is_quoted)
		return RELATED_MARK;
	if (from_client)
		return flow_mark | KNOWN_BIT;
	return may_be_reply(pkt) ? flow_mark | KNOWN_BIT | REPLY_BIT : NO_FLOW_MARK;
}

// Marks a packet that goes to the kernel.
__noinline int mark_for_kernel(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();

	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	if (scratch)
		skb->mark = select_mark(skb, scratch);
	return 0;
}

// Takes over the flow of `scratch->pkt`, which has left the kernel with the flow mark `mark`.
// Returns false if conntrack owns the flow, as when the kernel has changed its source port.
__noinline int confirm_flow(__u32 mark)
{
	struct scratch *scratch = get_scratch();
	struct flow_entry *entry = scratch ? lookup_packet_flow(scratch, &scratch->ref) : 0;

	if (!entry || entry->owner >= OWNER_CONNTRACK)
		return mark & KNOWN_BIT;
	// Conntrack has seen this SYN, so it has to see the connection close.
	if ((mark & (KNOWN_BIT | PERMITTED_BIT)) == PERMITTED_BIT && is_initial_syn(&scratch->pkt)) {
		entry->owner = OWNER_CONNTRACK;
		set_uses_conntrack(&scratch->pkt.saddr);
		return false;
	}
	if (!(mark & KNOWN_BIT) && has_lapsed(entry, scratch))
		reopen_flow(entry, &scratch->ref, OWNER_NONE);
	advance_flow(entry, &scratch->ref, scratch);
	if (mark & PERMITTED_BIT)
		store_verdict(entry, mark, scratch->ref.end ^ !!(mark & REPLY_BIT), scratch->now_ns);
	entry->owner = OWNER_FLOW_TABLE;
	return true;
}

#endif
