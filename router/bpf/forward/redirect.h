// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The last step of the tc fast path: rewrites a packet's headers, counts it, and redirects it to a
// local pod or to another node.
#ifndef VIADUCT_REDIRECT_H
#define VIADUCT_REDIRECT_H

#include <linux/if_packet.h>
#include <linux/pkt_cls.h>

#include "../monitor/counters.h"
#include "encap.h"
#include "fib.h"
#include "../base/marks.h"
#include "native.h"
#include "standalone.h"

// The ifindexes of the kernel's VXLAN devices that have a program attached. Key 0 is the device for
// an IPv4 underlay, and key 1 for IPv6. Keys 2 and 3 are for tc_gateway.h.
DEFINE_MAP(overlays, BPF_MAP_TYPE_HASH, 4, __u32, __u32);

// Redirects a finished frame to a pod. `bpf_redirect_peer` bypasses XDP on the pod's end of the
// veth, so a pod with its own XDP program gets the frame through the veth pair.
static __always_inline int redirect_to_pod(struct __sk_buff *skb, const struct pod_interface *interface)
{
	if (!interface->by_veth)
		return bpf_redirect_peer(interface->ifindex, 0);
	// This path crosses the interlock. The fast path forwards only flows that policy allows.
	skb->priority = allowed_priority;
	return bpf_redirect(interface->ifindex, 0);
}

// Returns whether the fast path may deliver an IP packet of `wire_len` bytes to a pod.
static __always_inline bool can_deliver(struct __sk_buff *skb, const struct pod_interface *interface,
					__u32 wire_len, enum fast_path_mode mode)
{
	return interface && interface->forward_to && wire_len <= interface->mtu &&
	       (mode == MODE_MANAGED || interface_exists(skb, interface->ifindex));
}

// Decrements the TTL, rewrites the MACs and redirects the packet to a local pod.
static __always_inline int deliver(struct __sk_buff *skb, struct packet_info *pkt, __u32 src_id,
				   const struct interface_ref *dst)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;

	if (!ip_header_in_bounds(eth + 1, end))
		return TC_ACT_SHOT;
	update_skb_csum(skb, decrement_ttl(pkt, eth + 1));
	copy_mac(eth->h_dest, dst->entry->mac);
	copy_mac(eth->h_source, dst->entry->gateway_mac);
	count_packet(src_id, COUNTER_RX, pkt);
	count_packet(dst->id, COUNTER_TX, pkt);
	// The original destination MAC may have made the packet PACKET_OTHERHOST.
	if (skb->pkt_type != PACKET_HOST)
		bpf_skb_change_type(skb, PACKET_HOST);
	return redirect_to_pod(skb, dst->entry);
}

// Sends a packet through the kernel's VXLAN device, which computes the outer UDP checksum. The
// device's FDB selects the remote node by the destination MAC.
static __always_inline int redirect_to_vxlan_device(struct __sk_buff *skb, struct packet_info *pkt,
						    const struct interface_ref *src,
						    const struct tunnel_path *path)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	__u32 over_ipv6 = path->header_len == ENCAP_LEN_V6;
	struct ethhdr *eth = data;
	__u32 *ifindex;

	ifindex = bpf_map_lookup_elem(&overlays, &over_ipv6);
	if (src->entry->network != DEFAULT_NETWORK || !ifindex || !ip_header_in_bounds(eth + 1, end))
		return TC_ACT_UNSPEC;
	copy_inner_macs(eth, path);
	update_skb_csum(skb, decrement_ttl(pkt, eth + 1));
	count_packet(src->id, COUNTER_RX, pkt);
	count_packet(UNDERLAY_INTERFACE, COUNTER_TX, pkt);
	return bpf_redirect(*ifindex, 0);
}

// The entries that are needed to send a packet to another node.
struct tunnel_egress {
	struct next_hop *hop;
	struct pod_interface *underlay;
	struct tunnel_path *path;
	__u32 hash; // the flow hash
};

// Selects a packet's path to a next hop. Returns false if there is none, or the packet is too big.
static __always_inline bool lookup_egress(const struct packet_info *pkt, __u32 hop_id,
					  __u32 wire_len, struct tunnel_egress *egress)
{
	__u32 underlay_id = UNDERLAY_INTERFACE;

	egress->hash = flow_hash(pkt);
	egress->hop = bpf_map_lookup_elem(&next_hops, &hop_id);
	egress->underlay = bpf_map_lookup_elem(&pod_interfaces, &underlay_id);
	if (!egress->hop || !egress->underlay || !egress->underlay->ifindex ||
	    (!has_7_3 && pkt->length > MAX_INNER_LEN))
		return false;
	egress->path = select_path(egress->hop, hop_id, egress->hash);
	return egress->path && wire_len <= egress->path->inner_mtu;
}

// Without the agent the path may be stale, so this checks it against the kernel's routes.
static __always_inline bool egress_is_valid(struct __sk_buff *skb,
					    const struct tunnel_egress *egress, __u32 wire_len,
					    enum fast_path_mode mode)
{
	return mode != MODE_STANDALONE ||
	       kernel_routes_to_vtep(skb, egress->path, egress->underlay->ifindex,
				     wire_len + egress->path->header_len - ETH_HLEN);
}

// Encapsulates a packet, and redirects it to the underlay.
static __always_inline int encap_and_redirect(struct __sk_buff *skb, struct packet_info *pkt,
					      __u32 src_id, const struct tunnel_egress *egress,
					      enum fast_path_mode mode)
{
	const struct tunnel_path *path = egress->path;
	__u8 tos = outer_tos(pkt, path);
	int ret;

	if (path->header_len == ENCAP_LEN_V4)
		ret = encapsulate(skb, pkt, path, tos, vxlan_source_port(egress->hash), false);
	else if (path->header_len == ENCAP_LEN_V6)
		ret = encapsulate(skb, pkt, path, tos, vxlan_source_port(egress->hash), true);
	else
		return TC_ACT_UNSPEC;
	if (ret != TC_ACT_OK)
		return ret;
	count_packet(src_id, COUNTER_RX, pkt);
	count_packet(UNDERLAY_INTERFACE, COUNTER_TX, pkt);
	return mode == MODE_STANDALONE ? bpf_redirect_neigh(egress->underlay->ifindex, 0, 0, 0) :
					 bpf_redirect(egress->underlay->ifindex, 0);
}

// Redirects a packet to the underlay unencapsulated, with the MACs of the tunnel's outer header.
static __always_inline int redirect_native(struct __sk_buff *skb, struct packet_info *pkt,
					   __u32 src_id, const struct tunnel_egress *egress)
{
	struct ethhdr *eth = (void *)(long)skb->data;

	if (!ip_header_in_bounds(eth + 1, (void *)(long)skb->data_end))
		return TC_ACT_UNSPEC;
	__builtin_memcpy(eth, egress->path->header, 2 * ETH_ALEN);
	update_skb_csum(skb, decrement_ttl(pkt, eth + 1));
	count_packet(src_id, COUNTER_RX, pkt);
	count_packet(UNDERLAY_INTERFACE, COUNTER_TX, pkt);
	return bpf_redirect(egress->underlay->ifindex, 0);
}

// Sends a pod's packet to another node.
static __always_inline int forward_to_node(struct __sk_buff *skb, struct packet_info *pkt,
					   const struct interface_ref *src, __u32 hop_id, __u32 wire_len,
					   enum fast_path_mode mode)
{
	struct tunnel_egress egress;

	if (!lookup_egress(pkt, hop_id, wire_len, &egress))
		return TC_ACT_UNSPEC;
	// A pod's DSCP must not reach the underlay unless the network copies it.
	if (may_send_native(pkt, src->entry, hop_id, mode) &&
	    outer_tos(pkt, egress.path) == pkt->tos)
		return redirect_native(skb, pkt, src->id, &egress);
	// With several ECMP paths, the kernel's VXLAN device would choose by addresses alone.
	if (egress.path->needs_udp_csum)
		return egress.hop->path_count == 1 ?
			       redirect_to_vxlan_device(skb, pkt, src, egress.path) :
			       TC_ACT_UNSPEC;
	return egress_is_valid(skb, &egress, wire_len, mode) ?
		       encap_and_redirect(skb, pkt, src->id, &egress, mode) :
		       TC_ACT_UNSPEC;
}

#endif
