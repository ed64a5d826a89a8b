// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Adds and removes the VXLAN headers of the tunnel to egress gateways
// (control/reconciler/src/egress.rs), in place of the kernel's devices. The outer packet thereby
// skips routing and netfilter on both nodes. The inner packet still passes nftables, which selects
// and guards its egress IP.
//
// The devices do the work without the agent, with encryption or IPsec policies, and for other
// packets than TCP and UDP.
#ifndef VIADUCT_TC_GATEWAY_H
#define VIADUCT_TC_GATEWAY_H

#include "../policy/interlock.h"
#include "../services/nat_offload.h"
#include "tc_tunnel.h"

// Must match router/fib/src/ids.rs.
#define EGRESS_VNI 0xfffffd
// The key of the tunnel's device for an IPv4 underlay in `overlays`. That for IPv6 follows.
#define EGRESS_DEVICE_KEY 2

struct gateway_node {
	struct ip_addr overlay; // routes to the node, unless another node has a longer prefix
	struct ip_addr vtep;
};

// Maps a gateway's tag, padded with zeros, to its node.
DEFINE_MAP_NO_PREALLOC(gateway_tags, BPF_MAP_TYPE_HASH, 16384, __u64, struct gateway_node);

// A request has a tag as its destination MAC, and a reply has the MAC of the pod's node.
static __always_inline bool is_tag(const __u8 *mac)
{
	return mac[0] & 1;
}

// Egress of the tunnel's devices.
SEC("classifier")
int viaduct_tc_gateway(struct __sk_buff *skb)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	const __u8 vni[] = { EGRESS_VNI >> 16, (__u8)(EGRESS_VNI >> 8), (__u8)EGRESS_VNI };
	struct packet_info pkt = { .length = big_tcp_len(skb->len) };
	struct ethhdr macs __attribute__((aligned(2)));
	const struct gateway_node *gateway = 0;
	struct tunnel_egress egress;
	__u32 *hop_id, offset;
	__u64 mac = 0;
	int ret;

	begin_packet();
	// A marked packet has not passed the guard.
	if (skb->mark || skb->priority == UNEVALUATED_PRIORITY || !may_tunnel_for_kernel() ||
	    data + ETH_HLEN > end || !parse_packet(data, end, &pkt) || !is_tcp_or_udp(&pkt) ||
	    skb->len != ETH_HLEN + pkt.length)
		return TC_ACT_UNSPEC;
	copy_mac((__u8 *)&mac, data);
	if (is_tag(data)) {
		gateway = bpf_map_lookup_elem(&gateway_tags, &mac);
		if (!gateway)
			return TC_ACT_UNSPEC;
	} else if (pkt.protocol != IPPROTO_TCP && skb->gso_size) {
		return TC_ACT_UNSPEC;
	}
	hop_id = lookup_remote(DEFAULT_NETWORK, gateway ? &gateway->overlay : &pkt.daddr);
	if (!hop_id || !lookup_egress(&pkt, *hop_id, measure_segments(&pkt, skb->gso_size), &egress))
		return TC_ACT_UNSPEC;
	copy_inner_macs(&macs, egress.path);
	if (gateway ? !addr_equal(&gateway->vtep, &egress.hop->vtep) :
		      !mac_equal((__u8 *)&mac, macs.h_dest))
		return TC_ACT_UNSPEC;
	offset = egress.path->header_len - ETH_HLEN;
	ret = push_for_kernel(skb, &pkt, &egress);
	if (ret != TC_ACT_OK)
		return ret;
	if (bpf_skb_store_bytes(skb, offset - VXLAN_HLEN + __builtin_offsetof(struct vxlanhdr, vni),
				vni, sizeof(vni), 0) ||
	    bpf_skb_store_bytes(skb, offset, &mac, ETH_ALEN, 0))
		return to_tc_action(drop(OUTCOME_MALFORMED));
	return bpf_redirect(egress.underlay->ifindex, 0);
}

// Returns whether nftables would accept the sender (control/reconciler/src/ruleset/antispoof.rs). A
// request's source must belong to the sending node, and a reply may come from any node.
static __always_inline bool is_valid_sender(const struct outer_info *outer,
					    const struct packet_info *pkt, bool is_request)
{
	struct vtep_key sender = { .address = outer->saddr, .port = outer->dst.port };
	const struct next_hop *owner;
	__u32 *hop_id;

	if (!is_request)
		return bpf_map_lookup_elem(&nodes, &sender);
	hop_id = lookup_remote(DEFAULT_NETWORK, &pkt->saddr);
	owner = hop_id ? bpf_map_lookup_elem(&next_hops, hop_id) : 0;
	return owner && owner->present && addr_equal(&owner->vtep, &outer->saddr);
}

// Decapsulates a packet of the tunnel, and passes it to the kernel at the tunnel's device. Returns
// TC_ACT_UNSPEC if the packet is unchanged.
__noinline int from_gateway_tunnel(struct __sk_buff *skb)
{
	struct decap_info decap = {};
	struct scratch *scratch = get_scratch();
	struct packet_info *pkt;
	__u32 key, *ifindex;
	void *data, *end;
	__u64 mac = 0;

	// Older kernels check the MTU in a redirect.
	if (!has_5_13 || !scratch || skb->vlan_present || skb->pkt_type != PACKET_HOST ||
	    !may_be_vxlan(skb))
		return TC_ACT_UNSPEC;
	pull_headers(skb, tunnel_headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	data = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if (!parse_outer(data, end, skb->len, &decap) || decap.outer.vni != EGRESS_VNI)
		return TC_ACT_UNSPEC;
	key = EGRESS_DEVICE_KEY + decap.outer.is_ipv6;
	ifindex = bpf_map_lookup_elem(&overlays, &key);
	pkt = &scratch->pkt;
	copy_mac((__u8 *)&mac, decap.inner_eth->h_dest);
	if (!ifindex || !parse_skb_frame(skb, decap.outer_len) || !is_tcp_or_udp(pkt) ||
	    decap.outer.inner_frame_len != ETH_HLEN + pkt->length)
		return TC_ACT_UNSPEC;
	if (!may_tunnel_for_kernel() || !bpf_map_lookup_elem(&vteps, &decap.outer.dst) ||
	    !is_valid_sender(&decap.outer, pkt, is_tag((__u8 *)&mac)) ||
	    !can_skip_vxlan_device(skb, &decap, scratch) ||
	    bpf_skb_adjust_room(skb, -(__s32)decap.outer_len, BPF_ADJ_ROOM_MAC, DECAP_FLAGS))
		return TC_ACT_UNSPEC;
	if (bpf_skb_store_bytes(skb, 0, &mac, ETH_ALEN, 0))
		return to_tc_action(drop(OUTCOME_MALFORMED));
	count_outcome(OUTCOME_PASSED);
	return bpf_redirect(*ifindex, BPF_F_INGRESS);
}

#endif
