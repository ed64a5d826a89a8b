// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The receive path of native routing (native.h), on the ingress of the underlay interface.
//
// A native packet is an unencapsulated packet from another node's pod prefix to a cluster address.
// It is accepted only from that node's MAC. That needs no lease and no agent.
//
// If the fast path cannot deliver the packet, it gets the VXLAN headers that its sender omitted.
// NAT, the workers and the kernel fallback therefore treat it exactly like a tunnelled packet.
#ifndef VIADUCT_TC_NATIVE_H
#define VIADUCT_TC_NATIVE_H

#include "../monitor/flows.h"
#include "../forward/native.h"
#include "tc_skb.h"
#include "../workers/upcall.h"

// Reads the addresses of any IP packet, including those that `parse_packet` rejects.
static __always_inline bool parse_addresses(struct ethhdr *eth, void *end, struct packet_info *pkt)
{
	struct ipv6hdr *ip6 = (void *)(eth + 1);
	struct iphdr *ip4 = (void *)(eth + 1);

	if ((void *)(ip4 + 1) > end)
		return false;
	if (eth->h_proto == bpf_htons(ETH_P_IP)) {
		set_v4mapped(&pkt->saddr, ip4->saddr);
		set_v4mapped(&pkt->daddr, ip4->daddr);
		return true;
	}
	if (eth->h_proto != bpf_htons(ETH_P_IPV6) || (void *)(ip6 + 1) > end)
		return false;
	__builtin_memcpy(&pkt->saddr, &ip6->saddr, 16);
	__builtin_memcpy(&pkt->daddr, &ip6->daddr, 16);
	return true;
}

// Returns whether an address is this node's VTEP, which may lie within the cluster's prefixes.
static __always_inline bool is_own_vtep(const struct ip_addr *addr, __be16 udp_port)
{
	struct vtep_key key = { .port = udp_port };

	key.address = *addr;
	return bpf_map_lookup_elem(&vteps, &key);
}

// Returns the `sender` of a flow from this node.
static __always_inline __u32 peer_node_number(const struct tunnel_path *peer)
{
	const void *ip = peer->header + ETH_HLEN;

	return peer->header_len == ENCAP_LEN_V4 ? ((const struct iphdr *)ip)->saddr :
						  node_number(&((const struct ipv6hdr *)ip)->saddr);
}

// Adds the peer's headers at ingress. `over_ipv6` must be a constant.
static __always_inline int push_peer_headers(struct __sk_buff *skb, const struct packet_info *pkt,
					     const struct tunnel_path *peer, __u32 hash,
					     bool over_ipv6)
{
	const __u32 length = over_ipv6 ? ENCAP_LEN_V6 : ENCAP_LEN_V4;
	int ret = push_tunnel_headers(skb, pkt, peer, 0, vxlan_source_port(hash), over_ipv6);
	void *data = (void *)(long)skb->data;

	if (ret != TC_ACT_OK)
		return ret;
	if (data + length > (void *)(long)skb->data_end)
		return TC_ACT_SHOT;
	// The helper sums whole 32-bit words, so the inner EtherType at the end is its seed.
	update_skb_csum(skb, bpf_csum_diff(0, 0, data + ETH_HLEN,
					   length - ETH_HLEN - sizeof(__be16), ethertype_of(pkt)));
	return TC_ACT_OK;
}

// Passes a packet to the kernel as if its VXLAN device had decapsulated it.
static __always_inline int inject_at_vxlan_device(struct __sk_buff *skb,
						  const struct tunnel_path *peer, __u32 mode)
{
	__u32 over_ipv6 = peer->header_len == ENCAP_LEN_V6;
	__u32 *ifindex = bpf_map_lookup_elem(&overlays, &over_ipv6);
	struct ethhdr *eth = (void *)(long)skb->data;

	if (mode == MODE_OFF || !ifindex || (void *)(eth + 1) > (void *)(long)skb->data_end)
		return to_tc_action(drop(mode == MODE_OFF ? OUTCOME_CLOSED : OUTCOME_NO_KERNEL_FALLBACK));
	copy_inner_macs(eth, peer);
	count_outcome(OUTCOME_PASSED);
	return bpf_redirect(*ifindex, BPF_F_INGRESS);
}

// Turns a native IP packet of `length` bytes into the VXLAN packet that the node `hop_id` would
// have sent, and returns TC_ACT_UNSPEC. Returns another tc action if that is impossible, as for a
// GRO packet that is too long or already has a tunnel's offload state.
__noinline int restore_tunnel(struct __sk_buff *skb, __u32 hop_id, __u32 length, __u32 mode)
{
	const struct tunnel_path *peer = bpf_map_lookup_elem(&native_peers, &hop_id);
	struct packet_info pkt = {
		.length = length,
		.is_ipv6 = skb->protocol == bpf_htons(ETH_P_IPV6),
	};
	__u32 hash = bpf_get_hash_recalc(skb);
	int ret = TC_ACT_UNSPEC;

	// Trim the Ethernet padding of a small frame.
	if (!peer ||
	    (skb->len > ETH_HLEN + length && bpf_skb_change_tail(skb, ETH_HLEN + length, 0)))
		return to_tc_action(drop(OUTCOME_MALFORMED));
	if (length <= MAX_INNER_LEN)
		ret = peer->header_len == ENCAP_LEN_V4 ?
			      push_peer_headers(skb, &pkt, peer, hash, false) :
			      push_peer_headers(skb, &pkt, peer, hash, true);
	if (ret == TC_ACT_UNSPEC)
		return inject_at_vxlan_device(skb, peer, mode);
	// The hash selects the worker, and keeps the flow's later packets from overtaking this one.
	bpf_set_hash(skb, hash);
	return ret == TC_ACT_OK ? TC_ACT_UNSPEC : ret;
}

// Handles a native packet. Returns TC_ACT_UNSPEC for any other packet, which stays unchanged, and
// for a native packet that has become a VXLAN packet.
__noinline int native_from_underlay(struct __sk_buff *skb, __u32 mode)
{
	const struct native_config *config = get_native_config();
	struct scratch *scratch = get_scratch();
	const struct tunnel_path *peer;
	struct route src_route, dst_route;
	struct packet_info *pkt;
	struct interface_ref dst;
	struct ethhdr *eth;
	__u32 wire_len;
	void *end;
	int ret;

	if (!config || !scratch || skb->pkt_type == PACKET_OTHERHOST)
		return TC_ACT_UNSPEC;
	pkt = &scratch->pkt;
	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if ((void *)(eth + 1) > end || !parse_addresses(eth, end, pkt))
		return TC_ACT_UNSPEC;
	// The destination comes first, so that external clients do not fill the route cache.
	dst_route = lookup_route(DEFAULT_NETWORK, config->vni, &pkt->daddr);
	if (dst_route.type != ROUTE_LOCAL && !dst_route.in_cluster)
		return TC_ACT_UNSPEC;
	src_route = lookup_route(DEFAULT_NETWORK, config->vni, &pkt->saddr);
	if (src_route.type != ROUTE_REMOTE || !src_route.in_cluster ||
	    (dst_route.type != ROUTE_LOCAL && is_own_vtep(&pkt->daddr, config->udp_port)))
		return TC_ACT_UNSPEC;
	peer = bpf_map_lookup_elem(&native_peers, &src_route.id);
	if (!peer || !peer->header_len || skb->pkt_type != PACKET_HOST ||
	    !mac_equal(eth->h_source, peer->header + ETH_ALEN))
		return to_tc_action(drop(OUTCOME_UNKNOWN_VTEP));

	if (!parse_skb_frame(skb, 0) || skb->len < ETH_HLEN + pkt->length)
		return restore_tunnel(skb, src_route.id, skb->len - ETH_HLEN, mode);
	if (is_probe(pkt)) {
		pull_headers(skb, MAX_HEADERS_LEN);
		return handle_probe(skb, src_route.id, mode);
	}
	discount_damaged_rst(eth + 1, end, pkt);
	wire_len = measure_segments(pkt, skb->gso_size);
	dst = lookup_interface(dst_route.id);
	if (mode == MODE_OFF || dst_route.type != ROUTE_LOCAL || pkt->ttl <= 1 ||
	    !can_deliver(skb, dst.entry, wire_len, mode) ||
	    (mode == MODE_MANAGED && flow_pending_on_upcall(skb, skb->ifindex)))
		return restore_tunnel(skb, src_route.id, pkt->length, mode);
	set_flow_origin(scratch, DEFAULT_NETWORK, peer_node_number(peer), config->vni,
			HANDLER_FAST_PATH);
	if (track_on_fast_path(scratch, TRACK_BETWEEN_PODS | dst.entry->policy_enforced *
								     TRACK_ENFORCED) != FLOW_FORWARD)
		return restore_tunnel(skb, src_route.id, pkt->length, mode);
	// The frame has no outer headers, like one from the host.
	trace_begin_skb(skb, TRACE_FROM_HOST);
	if (capture_enabled())
		trace_set_flow(pkt, scratch->flow.sender, config->vni);
	ret = deliver(skb, pkt, UNDERLAY_INTERFACE, &dst);
	trace_report(HANDLER_FAST_PATH);
	return ret;
}

#endif
