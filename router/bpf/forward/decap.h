// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The receive side of VXLAN: parses the outer headers, validates the sender, finds the destination
// pod and propagates ECN.
#ifndef VIADUCT_DECAP_H
#define VIADUCT_DECAP_H

#include "fib.h"
#include "../flow/flow_track.h"

#define UDP_VXLAN_HLEN (sizeof(struct udphdr) + sizeof(struct vxlanhdr))

// The parsed outer headers of a VXLAN packet.
struct outer_info {
	struct ip_addr saddr;
	struct vtep_key dst;
	__u32 vni;
	__u32 inner_frame_len; // according to the UDP header
	__u8 tos;
	bool is_ipv6;
	bool has_udp_csum;
};

static __always_inline bool parse_vxlan(struct udphdr *udp, void *end, __u32 ip_payload_len,
					struct outer_info *outer)
{
	struct vxlanhdr *vxlan;
	__u32 length;

	// Makes the check and the reads use one register. The compiler would otherwise compute the
	// check per outer family, which costs the verifier of Linux 7.3 another pass.
	barrier_var(udp);
	vxlan = (void *)(udp + 1);
	// Reserved bits indicate an extension such as GBP or GPE (encap/src/vxlan.rs).
	if ((void *)(vxlan + 1) > end || vxlan->flags != VXLAN_VNI_VALID || vxlan->reserved[0] ||
	    vxlan->reserved[1] || vxlan->reserved[2] || vxlan->reserved2)
		return false;
	length = ip_payload_len > 0xffff ? ip_payload_len : bpf_ntohs(udp->len);
	// Trailing bytes after the datagram are left to a worker or the kernel.
	if (length != ip_payload_len || length < UDP_VXLAN_HLEN + ETH_HLEN)
		return false;
	outer->inner_frame_len = length - UDP_VXLAN_HLEN;
	outer->dst.port = udp->dest;
	outer->has_udp_csum = udp->check;
	outer->vni = vxlan_vni(vxlan);
	return true;
}

static __always_inline bool parse_outer_ipv4(struct iphdr *ip, void *end, __u32 gso_len,
					     struct outer_info *outer)
{
	if ((void *)(ip + 1) > end || *(__u8 *)ip != IPV4_NO_OPTIONS ||
	    ip->protocol != IPPROTO_UDP || (ip->frag_off & bpf_htons(IP_MF_OR_OFFSET)) ||
	    csum_fold16(ipv4_header_sum(ip)) != 0xffff || ipv4_length(ip, gso_len) < sizeof(*ip))
		return false;
	outer->tos = ip->tos;
	set_v4mapped(&outer->saddr, ip->saddr);
	set_v4mapped(&outer->dst.address, ip->daddr);
	return parse_vxlan((void *)(ip + 1), end, ipv4_length(ip, gso_len) - sizeof(*ip), outer);
}

static __always_inline bool parse_outer_ipv6(struct ipv6hdr *ip, void *end, __u32 gso_len,
					     struct outer_info *outer)
{
	if ((void *)(ip + 1) > end || ip->version != 6 || ip->nexthdr != IPPROTO_UDP)
		return false;
	outer->is_ipv6 = true;
	outer->tos = ipv6_traffic_class(ip);
	__builtin_memcpy(&outer->saddr, &ip->saddr, 16);
	__builtin_memcpy(&outer->dst.address, &ip->daddr, 16);
	return parse_vxlan((void *)(ip + 1), end, ipv6_length(ip, gso_len) - sizeof(*ip), outer);
}

// Computes the inner ECN field after decapsulation (RFC 6040, figure 4). Returns false if the
// packet must be dropped, which the fast path leaves to a worker.
static __always_inline bool decap_ecn(__u8 outer_tos, __u8 inner_tos, __u8 *ecn)
{
	*ecn = inner_tos & ECN_MASK;
	if (!(inner_tos & ECN_MASK))
		return (outer_tos & ECN_MASK) != ECN_CE;
	if ((inner_tos & ECN_MASK) != ECN_CE &&
	    ((outer_tos & ECN_MASK) == ECN_CE || (outer_tos & ECN_MASK) == ECN_ECT_1))
		*ecn = outer_tos & ECN_MASK;
	return true;
}

// Writes the ECN field of an IP header, and returns the checksum delta.
static __always_inline __u32 set_ecn(const struct packet_info *pkt, void *ip, __u8 ecn)
{
	__u8 tos = (pkt->tos & ~ECN_MASK) | ecn;
	struct ipv6hdr *ip6 = ip;
	struct iphdr *ip4 = ip;
	__u16 before = *(__u16 *)ip;

	if (tos == pkt->tos)
		return 0;
	if (pkt->is_ipv6) {
		*(__be16 *)ip6 = (*(__be16 *)ip6 & bpf_htons(0xf00f)) | bpf_htons((__u16)tos << 4);
		return csum_delta(before, *(__u16 *)ip);
	}
	ip4->tos = tos;
	ipv4_csum_replace(ip4, before, *(__u16 *)ip);
	return 0;
}

// A parsed VXLAN packet, and its destination. The inner packet is in `scratch->pkt`.
struct decap_info {
	struct outer_info outer;
	struct interface_ref dst;
	struct ethhdr *inner_eth;
	__u32 outer_len; // the bytes to remove
	__u8 ecn; // the inner ECN field after decapsulation
	// The sender is valid, but the packet cannot be delivered as it is. It may be a reply that
	// needs reverse NAT.
	bool maybe_nat_reply;
	bool is_for_node; // its destination is in the cluster, and the kernel serves it
	__u8 track_flags; // set by the caller
};

// Returns the network of a VXLAN packet, or NULL if its tunnel does not end here. The result is
// cached until the clock ticks or the FIB changes.
static __always_inline const struct network_entry *lookup_network(struct scratch *scratch,
								  const struct outer_info *outer)
{
	const struct fast_path_generation *gen = current_generation();
	__u64 stamp = scratch->now_ns + (gen ? gen->number : 0);
	const struct network_entry *network;

	if (scratch->tunnel.stamp != stamp || scratch->tunnel.vni != outer->vni ||
	    scratch->tunnel.vtep.port != outer->dst.port ||
	    !addr_equal(&scratch->tunnel.vtep.address, &outer->dst.address)) {
		network = bpf_map_lookup_elem(&vnis, &outer->vni);
		if (!network || network->udp_port != outer->dst.port ||
		    !bpf_map_lookup_elem(&vteps, &outer->dst))
			return 0;
		scratch->tunnel.stamp = stamp;
		scratch->tunnel.vni = outer->vni;
		scratch->tunnel.vtep = outer->dst;
		scratch->tunnel.network = *network;
	}
	return &scratch->tunnel.network;
}

// Parses the inner packet, and checks that the sending node owns its source. Returns true if the
// packet can be delivered unchanged to the local pod `decap->dst`.
static __always_inline bool validate_inner(struct decap_info *decap, struct scratch *scratch,
					   void *end, __u32 gso_size)
{
	const struct network_entry *network = lookup_network(scratch, &decap->outer);
	struct ethhdr *eth = decap->inner_eth;
	struct route src_route, dst_route;
	struct next_hop *owner;
	__u32 flags;

	scratch->pkt = (struct packet_info){ .length = big_tcp_len(decap->outer.inner_frame_len) };
	if (!network)
		return false;
	if (!mac_equal(eth->h_dest,
		       decap->outer.is_ipv6 ? network->vtep_mac6 : network->vtep_mac) ||
	    (eth->h_dest[0] & 1) || !parse_packet(eth, end, &scratch->pkt) ||
	    decap->outer.inner_frame_len != sizeof(*eth) + scratch->pkt.length || scratch->pkt.ttl <= 1)
		return false;
	discount_damaged_rst(eth + 1, end, &scratch->pkt);
	src_route = lookup_route(network->id, decap->outer.vni, &scratch->pkt.saddr);
	owner = bpf_map_lookup_elem(&next_hops, &src_route.id);
	if (src_route.type != ROUTE_REMOTE || !owner || !owner->present ||
	    !addr_equal(&owner->vtep, &decap->outer.saddr))
		return false;
	dst_route = lookup_route(network->id, decap->outer.vni, &scratch->pkt.daddr);
	decap->dst = lookup_interface(dst_route.id);
	// A packet for this node itself may be a reply to an external client that was SNATed.
	decap->maybe_nat_reply = network->id == DEFAULT_NETWORK && dst_route.type == ROUTE_NONE &&
				 dst_route.in_cluster != FOR_WORKERS;
	decap->is_for_node = dst_route.in_cluster == FOR_KERNEL;
	scratch->wire_len = measure_segments(&scratch->pkt, gso_size);
	if (dst_route.type != ROUTE_LOCAL || !decap->dst.entry)
		return false;
	if (scratch->wire_len > decap->dst.entry->mtu)
		note_too_big(scratch, eth, end);
	// Conntrack needs a node's TCP replies (steering.h).
	if (!src_route.in_cluster && scratch->pkt.protocol == IPPROTO_TCP)
		return false;
	scratch->lease.may_offer &= !!src_route.in_cluster;
	set_flow_origin(scratch, network->id, node_number(&decap->outer.saddr), decap->outer.vni,
			HANDLER_FAST_PATH);
	flags = src_route.in_cluster * TRACK_BETWEEN_PODS |
		decap->dst.entry->policy_enforced * TRACK_ENFORCED;
	if (track_on_fast_path(scratch, flags | decap->track_flags) == FLOW_FORWARD)
		return true;
	decap->maybe_nat_reply = scratch->flow.action == FLOW_NAT_REPLY;
	if (scratch->flow.action == FLOW_FOLLOWS &&
	    (!decap->dst.entry->forward_to || scratch->wire_len > decap->dst.entry->mtu))
		scratch->flow.action = FLOW_FORWARD;
	return false;
}

// Parses a frame's outer headers into the zeroed `decap`. Returns false unless it is VXLAN.
static __always_inline bool parse_outer(void *data, void *end, __u32 frame_len,
					struct decap_info *decap)
{
	struct ethhdr *eth = data;

	if ((void *)(eth + 1) > end)
		return false;
	if (eth->h_proto == bpf_htons(ETH_P_IP)) {
		decap->outer_len = ENCAP_LEN_V4 - ETH_HLEN;
		if (!parse_outer_ipv4((void *)(eth + 1), end, big_tcp_len(frame_len), &decap->outer))
			return false;
		decap->inner_eth = data + ENCAP_LEN_V4 - ETH_HLEN;
	} else if (eth->h_proto == bpf_htons(ETH_P_IPV6)) {
		decap->outer_len = ENCAP_LEN_V6 - ETH_HLEN;
		if (!parse_outer_ipv6((void *)(eth + 1), end, big_tcp_len(frame_len), &decap->outer))
			return false;
		decap->inner_eth = data + ENCAP_LEN_V6 - ETH_HLEN;
	} else {
		return false;
	}
	return (void *)(decap->inner_eth + 1) <= end &&
	       frame_len == decap->outer_len + decap->outer.inner_frame_len;
}

// Parses and validates a frame from the underlay. Returns true if it is a VXLAN packet that the
// fast path may deliver. `decap` must be zeroed, apart from `track_flags`.
static __always_inline bool parse_tunnel_packet(void *data, void *end, __u32 frame_len,
						__u32 gso_size, struct decap_info *decap,
						struct scratch *scratch)
{
	return parse_outer(data, end, frame_len, decap) &&
	       validate_inner(decap, scratch, end, gso_size) &&
	       decap_ecn(decap->outer.tos, scratch->pkt.tos, &decap->ecn);
}

#endif
