// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// NAT in tc: rewrites the packet in `scratch->pkt` from `scratch->tuple` to `scratch->nat_tuple`,
// and forwards it. nat_offload.h and nodeport.h decide on the rewrite.
#ifndef VIADUCT_NAT_H
#define VIADUCT_NAT_H

#include "../monitor/flows.h"
#include "../forward/redirect.h"
#include "../base/scratch.h"

static __always_inline void set_ipv4_addresses(struct iphdr *ip, const struct flow_tuple *tuple)
{
	ip->saddr = ((const __be32 *)tuple->saddr)[3];
	ip->daddr = ((const __be32 *)tuple->daddr)[3];
	ip->check = 0;
	ip->check = ~csum_fold16(ipv4_header_sum(ip));
}

static __always_inline void set_ipv6_addresses(struct ipv6hdr *ip, const struct flow_tuple *tuple)
{
	__builtin_memcpy(&ip->saddr, tuple->saddr, 16);
	__builtin_memcpy(&ip->daddr, tuple->daddr, 16);
}

// Rewrites the packet from `scratch->tuple` to `scratch->nat_tuple`, which invalidates packet
// pointers. Returns TC_ACT_OK, TC_ACT_UNSPEC if the packet is unchanged, or TC_ACT_SHOT.
__noinline int nat_rewrite(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	__u32 is_udp, is_ipv6, l4_offset, csum_offset, old_ports, new_ports, delta;
	void *ip, *end;
	__u64 flags;

	if (!scratch)
		return TC_ACT_UNSPEC;
	is_udp = scratch->pkt.protocol == IPPROTO_UDP;
	is_ipv6 = scratch->pkt.is_ipv6;
	l4_offset = ETH_HLEN + (is_ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr));
	csum_offset = l4_offset + (is_udp ? 6 : 16);
	old_ports = bpf_htons(scratch->tuple.ports[0]) | (__u32)bpf_htons(scratch->tuple.ports[1]) << 16;
	new_ports = bpf_htons(scratch->nat_tuple.ports[0]) |
		    (__u32)bpf_htons(scratch->nat_tuple.ports[1]) << 16;
	// A zero UDP checksum means that there is none, and must stay zero.
	flags = is_udp ? BPF_F_MARK_MANGLED_0 : 0;
	// `saddr` and `daddr` are adjacent, so one call covers both.
	delta = bpf_csum_diff((void *)scratch->tuple.saddr, 32, (void *)scratch->nat_tuple.saddr,
			      32, 0);
	if (bpf_l4_csum_replace(skb, csum_offset, 0, delta, BPF_F_PSEUDO_HDR | flags))
		return TC_ACT_UNSPEC;
	if (bpf_l4_csum_replace(skb, csum_offset, old_ports, new_ports, sizeof(new_ports) | flags))
		return TC_ACT_SHOT;
	// The helper updates skb->csum as if an IP header checksum cancelled out the new addresses.
	// IPv6 has no such checksum.
	if (is_ipv6)
		update_skb_csum(skb, delta);
	ip = (void *)(long)skb->data + ETH_HLEN;
	end = (void *)(long)skb->data_end;
	if (is_ipv6) {
		if (ip + sizeof(struct ipv6hdr) + sizeof(new_ports) > end)
			return TC_ACT_SHOT;
		set_ipv6_addresses(ip, &scratch->nat_tuple);
		*(__u32 *)(ip + sizeof(struct ipv6hdr)) = new_ports;
	} else {
		if (ip + sizeof(struct iphdr) + sizeof(new_ports) > end)
			return TC_ACT_SHOT;
		set_ipv4_addresses(ip, &scratch->nat_tuple);
		*(__u32 *)(ip + sizeof(struct iphdr)) = new_ports;
	}
	return TC_ACT_OK;
}

__noinline int swap_nat_tuples(void)
{
	struct scratch *scratch = get_scratch();
	__u64 *old, *new, word;

	if (!scratch)
		return 0;
	old = (void *)&scratch->tuple;
	new = (void *)&scratch->nat_tuple;
#pragma unroll
	for (unsigned int i = 0; i < sizeof(struct flow_tuple) / sizeof(word); i++) {
		word = old[i];
		old[i] = new[i];
		new[i] = word;
	}
	return 0;
}

// Reverts `nat_rewrite`. Returns TC_ACT_UNSPEC, or TC_ACT_SHOT.
static __always_inline int nat_revert(struct __sk_buff *skb)
{
	int ret;

	swap_nat_tuples();
	ret = nat_rewrite(skb);
	swap_nat_tuples();
	return ret == TC_ACT_OK ? TC_ACT_UNSPEC : TC_ACT_SHOT;
}

// Updates `scratch->pkt` to the addresses and ports after NAT.
static __always_inline void nat_update_info(struct scratch *scratch)
{
	__builtin_memcpy(&scratch->pkt.saddr, scratch->nat_tuple.saddr, 16);
	__builtin_memcpy(&scratch->pkt.daddr, scratch->nat_tuple.daddr, 16);
	scratch->pkt.ports[0] = scratch->nat_tuple.ports[0];
	scratch->pkt.ports[1] = scratch->nat_tuple.ports[1];
}

// Returns whether the kernel routes a packet like `scratch->pkt` through the underlay interface. If
// so, `scratch->fib_params` holds the next hop. The kernel routes after DNAT and before SNAT, so the
// lookup uses the source of `old` and the destination of `new`.
static __always_inline bool kernel_routes_to_external(struct __sk_buff *skb,
						      struct scratch *scratch,
						      const struct flow_tuple *old,
						      const struct flow_tuple *new,
						      __u32 underlay_ifindex, __u32 wire_len)
{
	struct bpf_fib_lookup *params = init_fib_params(skb, scratch->pkt.protocol, wire_len);
	const struct packet_info *pkt = &scratch->pkt;

	if (!params)
		return false;
	params->sport = bpf_htons(old->ports[0]);
	params->dport = bpf_htons(new->ports[1]);
	params->tos = pkt->tos & ~ECN_MASK;
	if (pkt->is_ipv6) {
		params->family = AF_INET6;
		params->flowinfo = 0;
		__builtin_memcpy(params->ipv6_src, old->saddr, 16);
		__builtin_memcpy(params->ipv6_dst, new->daddr, 16);
	} else {
		params->family = AF_INET;
		params->ipv4_src = ((const __be32 *)old->saddr)[3];
		params->ipv4_dst = ((const __be32 *)new->daddr)[3];
	}
	return kernel_fib_lookup(skb, params) == BPF_FIB_LKUP_RET_SUCCESS &&
	       params->ifindex == underlay_ifindex;
}

// Traces `scratch->pkt` as a packet from the host. This is for packets that bypass the egress
// program that would count them.
static __always_inline void trace_as_host_packet(struct __sk_buff *skb, struct scratch *scratch)
{
	if (!counts_flows)
		return;
	scratch->flow.action = scratch->flow.is_nat_counted ? FLOW_FORWARD : FLOW_UNTRACKED;
	scratch->flow.handler = HANDLER_FAST_PATH;
	trace_begin_skb(skb, TRACE_FROM_HOST);
	if (!scratch->flow.is_nat_counted)
		trace_set_flow(&scratch->pkt, 0, 0);
}

// Returns whether `nat_to_external` can forward `scratch->pkt`, and finds its next hop.
__noinline int route_to_external(struct __sk_buff *skb, __u32 underlay_ifindex)
{
	struct scratch *scratch = get_scratch();

	return scratch && kernel_routes_to_external(skb, scratch, &scratch->tuple, &scratch->nat_tuple,
						    underlay_ifindex, scratch->wire_len);
}

// Applies NAT, and sends the packet unencapsulated through the underlay, as for an external client.
// `src_id` is the sending pod's port ID, or UNDERLAY_INTERFACE if that pod is on another node.
__noinline int nat_to_external(struct __sk_buff *skb, __u32 src_id)
{
	struct scratch *scratch = get_scratch();
	struct bpf_redir_neigh neigh;
	void *ip;
	int ret;

	if (!scratch)
		return TC_ACT_UNSPEC;
	ret = nat_rewrite(skb);
	if (ret != TC_ACT_OK)
		return ret;
	ip = (void *)(long)skb->data + ETH_HLEN;
	if (!ip_header_in_bounds(ip, (void *)(long)skb->data_end))
		return TC_ACT_SHOT;
	update_skb_csum(skb, decrement_ttl(&scratch->pkt, ip));
	count_packet(src_id, COUNTER_RX, &scratch->pkt);
	count_packet(UNDERLAY_INTERFACE, COUNTER_TX, &scratch->pkt);
	neigh.nh_family = scratch->fib_params.family;
	__builtin_memcpy(neigh.ipv6_nh, scratch->fib_params.ipv6_dst, 16);
	return bpf_redirect_neigh(scratch->fib_params.ifindex, &neigh, sizeof(neigh), 0);
}

// Applies NAT, and tunnels the packet to another node. `src_id` is the sending pod's port ID, or
// UNDERLAY_INTERFACE for an external client.
__noinline int nat_to_node(struct __sk_buff *skb, __u32 src_id, __u32 hop_id, __u32 mode)
{
	struct scratch *scratch = get_scratch();
	struct tunnel_egress egress;
	__u32 length;
	int ret;

	if (!scratch)
		return TC_ACT_UNSPEC;
	nat_update_info(scratch);
	if (!lookup_egress(&scratch->pkt, hop_id, scratch->wire_len, &egress) ||
	    egress.path->needs_udp_csum || !egress_is_valid(skb, &egress, scratch->wire_len, mode))
		return TC_ACT_UNSPEC;
	// Trim the Ethernet padding of a small frame, which must not enter the tunnel.
	length = ETH_HLEN + scratch->pkt.length;
	if (skb->len > length && bpf_skb_change_tail(skb, length, 0))
		return TC_ACT_UNSPEC;
	ret = nat_rewrite(skb);
	if (ret != TC_ACT_OK)
		return ret;
	if (src_id == UNDERLAY_INTERFACE)
		trace_as_host_packet(skb, scratch);
	ret = encap_and_redirect(skb, &scratch->pkt, src_id, &egress, mode);
	// Only the kernel can encapsulate a packet of a pod's own tunnel, and it applies the NAT itself.
	return ret == TC_ACT_UNSPEC ? nat_revert(skb) : ret;
}

// Applies NAT, and delivers the packet to a local pod.
__noinline int nat_to_pod(struct __sk_buff *skb, __u32 src_id, __u32 dst_id)
{
	struct interface_ref dst = lookup_interface(dst_id);
	struct scratch *scratch = get_scratch();
	int ret;

	if (!scratch || !dst.entry)
		return TC_ACT_UNSPEC;
	ret = nat_rewrite(skb);
	if (ret != TC_ACT_OK)
		return ret;
	nat_update_info(scratch);
	if (src_id == UNDERLAY_INTERFACE || scratch->nat.is_reply)
		trace_as_host_packet(skb, scratch);
	return deliver(skb, &scratch->pkt, src_id, &dst);
}

// Parses an unencapsulated packet for this node into `scratch->pkt`. Returns false if the fast
// path cannot NAT it.
static __always_inline bool parse_plain_packet(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();

	if (!scratch || skb->pkt_type != PACKET_HOST || skb->vlan_present)
		return false;
	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	if (!parse_skb_frame(skb, 0))
		return false;
	scratch->wire_len = measure_segments(&scratch->pkt, skb->gso_size);
	// Ethernet padding can make the frame longer than the packet.
	return skb->len >= ETH_HLEN + scratch->pkt.length && scratch->pkt.ttl > 1 &&
	       is_tcp_or_udp(&scratch->pkt);
}

#endif
