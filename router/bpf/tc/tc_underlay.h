// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The tc program on the ingress of the underlay interface.
#ifndef VIADUCT_TC_UNDERLAY_H
#define VIADUCT_TC_UNDERLAY_H

#include "../forward/decap.h"
#include "../monitor/flows.h"
#include "../base/marks.h"
#include "../services/nat_offload.h"
#include "../services/node_clients.h"
#include "tc_gateway.h"
#include "tc_native.h"
#include "../services/nodeport.h"
#include "tc_tunnel.h"
#include "../workers/admission.h"
#include "../workers/upcall.h"

// Additional results of `fast_path_from_underlay`.
//
// The kernel's VXLAN device decapsulates the packet, and the program on that device delivers it.
#define VIA_VXLAN_DEVICE (-2)
// The packet is still encapsulated, and is a reply whose NAT is offloaded.
#define OFFLOADED_REPLY (-3)
// The packet is still encapsulated, and is a reply on a connection of nodeport.h.
#define NODEPORT_REPLY (-10)
// The packet is still encapsulated, and only the inner packet needs the kernel.
#define KERNEL_REPLY (-11)

// Returns whether the kernel has a VXLAN device for this packet, with a program attached.
static __always_inline bool has_vxlan_device(const struct outer_info *outer, __u32 network)
{
	__u32 over_ipv6 = outer->is_ipv6;

	return network == DEFAULT_NETWORK && bpf_map_lookup_elem(&overlays, &over_ipv6);
}

// Marks a validated packet for delivery by the program on the VXLAN device, if there is one.
static __always_inline int defer_to_vxlan_device(struct __sk_buff *skb,
						 const struct outer_info *outer, __u32 network)
{
	if (!has_vxlan_device(outer, network))
		return TC_ACT_UNSPEC;
	skb->mark = validated_mark;
	return VIA_VXLAN_DEVICE;
}

// Removes the outer headers, and delivers the packet.
static __always_inline int decapsulate(struct __sk_buff *skb, struct decap_info *decap,
				       struct packet_info *pkt)
{
	__u64 flags = DECAP_FLAGS;
	void *data, *end;

	// Kernels before 6.4 reject these flags, so the VXLAN device handles a change of family.
	if (pkt->is_ipv6 != decap->outer.is_ipv6)
		flags |= pkt->is_ipv6 ? DECAP_L3_IPV6 : DECAP_L3_IPV4;
	if (bpf_skb_adjust_room(skb, -(__s32)decap->outer_len, BPF_ADJ_ROOM_MAC, flags))
		return defer_to_vxlan_device(skb, &decap->outer, decap->dst.entry->network);
	data = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if (!ip_header_in_bounds(data + sizeof(struct ethhdr), end))
		return TC_ACT_SHOT;
	((struct ethhdr *)data)->h_proto = ethertype_of(pkt);
	update_skb_csum(skb, set_ecn(pkt, data + sizeof(struct ethhdr), decap->ecn));
	return deliver(skb, pkt, UNDERLAY_INTERFACE, &decap->dst);
}

static __always_inline bool decapsulate_reply(struct __sk_buff *skb, const struct scratch *scratch)
{
	return scratch->nat.outer_len && !bpf_skb_adjust_room(skb, -(__s32)scratch->nat.outer_len,
							      BPF_ADJ_ROOM_MAC, DECAP_FLAGS);
}

// Handles a VXLAN packet that may be a reply to a local pod or to an external client. If its NAT is
// not on the fast path, it goes to the kernel, with a mark that saves nftables from validating the
// sender again.
static __always_inline int classify_nat_reply(struct __sk_buff *skb, const struct decap_info *decap,
					      struct scratch *scratch)
{
	scratch->nat.outer_len = can_skip_vxlan_device(skb, decap, scratch) ? decap->outer_len : 0;
	if (has_nodeport && !is_tracked() && scratch->nat.outer_len && !may_have_nat(scratch) &&
	    nodeport_match_reply(skb, scratch->nat.outer_len))
		return NODEPORT_REPLY;
	if (!has_vxlan_device(&decap->outer, DEFAULT_NETWORK))
		return TC_ACT_UNSPEC;
	if (!is_tracked() && is_tcp_or_udp(&scratch->pkt)) {
		set_flow_origin(scratch, DEFAULT_NETWORK, node_number(&decap->outer.saddr),
				decap->outer.vni, HANDLER_KERNEL);
		flow_track(TRACK_BETWEEN_PODS | TRACK_FOR_NAT);
	}
	if (is_steered(scratch))
		return TC_ACT_UNSPEC;
	if (scratch->flow.has_nat)
		return OFFLOADED_REPLY;
	skb->mark = known_sender_mark;
	if (decap->is_for_node)
		return scratch->pkt.protocol == IPPROTO_TCP ? KERNEL_REPLY : TC_ACT_UNSPEC;
	return scratch->flow.action == FLOW_NAT_REPLY ? KERNEL_REPLY : TC_ACT_UNSPEC;
}

// Validates a VXLAN packet from another node, and delivers it if the fast path has a route for it.
__noinline int fast_path_from_underlay(struct __sk_buff *skb, enum fast_path_mode mode)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct decap_info decap = { .track_flags = has_7_3 || !skb->gso_size ? TRACK_FOR_NAT : 0 };
	struct interface_ref src = lookup_interface(UNDERLAY_INTERFACE);
	struct scratch *scratch = get_scratch();

	if (!scratch || !src.entry)
		return TC_ACT_UNSPEC;
	begin_leases(scratch, &src, skb);
	if (!parse_tunnel_packet(data, end, skb->len, skb->gso_size, &decap, scratch))
		return decap.maybe_nat_reply ? classify_nat_reply(skb, &decap, scratch) : TC_ACT_UNSPEC;
	if (!can_deliver(skb, decap.dst.entry, scratch->wire_len, mode))
		return TC_ACT_UNSPEC;
	// Verifying an outer UDP checksum is left to the kernel.
	if (decap.outer.has_udp_csum || needs_vxlan_device(skb, scratch))
		return defer_to_vxlan_device(skb, &decap.outer, decap.dst.entry->network);
	return decapsulate(skb, &decap, &scratch->pkt);
}

// Forwards a reply whose NAT is offloaded, or else leaves it to the program on the VXLAN device.
static __always_inline int forward_nat_reply(struct __sk_buff *skb, enum fast_path_mode mode)
{
	struct scratch *scratch = get_scratch();
	int action = NAT_PASS, ret;

	if (!scratch)
		return TC_ACT_UNSPEC;
	if (scratch->flow.has_nat == NAT_LOADED && scratch->nat.outer_len)
		action = select_nat_action(skb, UNDERLAY_INTERFACE, mode);
	if (action == NAT_TO_POD && decapsulate_reply(skb, scratch)) {
		ret = nat_to_pod(skb, UNDERLAY_INTERFACE, scratch->target);
	} else if (action == NAT_TO_EXTERNAL && route_to_external(skb, scratch->target) &&
		   decapsulate_reply(skb, scratch)) {
		ret = nat_to_external(skb, UNDERLAY_INTERFACE);
	} else {
		uncount_nat(scratch);
		skb->mark = validated_mark;
		trace_set_accountable(true);
		trace_report(scratch->flow.has_nat == NAT_LOADED && !scratch->nat.outer_len ?
				     HANDLER_FAST_PATH :
				     HANDLER_KERNEL);
		return TC_ACT_UNSPEC;
	}
	trace_report(HANDLER_FAST_PATH);
	return ret == TC_ACT_UNSPEC ? TC_ACT_SHOT : ret;
}

static __always_inline int forward_nodeport_reply(struct __sk_buff *skb, enum fast_path_mode mode)
{
	struct scratch *scratch = get_scratch();

	if (!scratch || !decapsulate_reply(skb, scratch))
		return to_tc_action(drop(OUTCOME_AWAITS_CONNTRACK));
	trace_as_host_packet(skb, scratch);
	return nodeport_from_backend(skb, scratch, mode);
}

// Decapsulates a validated reply, and passes it to the kernel at its VXLAN device. The outer
// packet thereby skips routing and netfilter. Returns TC_ACT_UNSPEC if the packet is unchanged.
__noinline int decapsulate_for_kernel(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	__u32 over_ipv6, *ifindex;
	struct ethhdr *eth;

	// A redirect clears the priority, which shows that a packet was decrypted. On older kernels it
	// also checks the MTU.
	if (!has_5_13 || !scratch || skb->priority || !is_tcp_or_udp(&scratch->pkt))
		return TC_ACT_UNSPEC;
	over_ipv6 = scratch->pkt.is_ipv6;
	ifindex = bpf_map_lookup_elem(&overlays, &over_ipv6);
	if (!ifindex || !decapsulate_reply(skb, scratch))
		return TC_ACT_UNSPEC;
	eth = (void *)(long)skb->data;
	if ((void *)(eth + 1) > (void *)(long)skb->data_end)
		return TC_ACT_SHOT;
	copy_mac(eth->h_dest,
		 over_ipv6 ? scratch->tunnel.network.vtep_mac6 : scratch->tunnel.network.vtep_mac);
	trace_set_accountable(true);
	count_outcome(OUTCOME_PASSED);
	return bpf_redirect(*ifindex, BPF_F_INGRESS);
}

// Forwards an external client's packet to a Service backend, if the fast path does its NAT.
static __always_inline int nat_from_external(struct __sk_buff *skb, enum fast_path_mode mode)
{
	bool offloads = mode != MODE_OFF && offloads_external_nat();
	struct scratch *scratch = get_scratch();
	int ret = TC_ACT_UNSPEC;

	allow_fragments_from_node(skb);
	if (!scratch || (!has_nodeport && !offloads))
		return TC_ACT_UNSPEC;
	if (!parse_plain_packet(skb))
		return has_nodeport ? nodeport_handle_exception(skb, false) : TC_ACT_UNSPEC;
	if (offloads && may_have_nat(scratch))
		ret = nat_forward(skb, UNDERLAY_INTERFACE, mode);
	if (has_nodeport && ret == TC_ACT_UNSPEC)
		ret = nodeport_from_client(skb, scratch, mode);
	if (ret == TC_ACT_REDIRECT)
		trace_report(HANDLER_FAST_PATH);
	return ret;
}

// Steers an underlay packet that the fast path did not forward. Returns a tc action.
__noinline int tc_steer_from_underlay(struct __sk_buff *skb)
{
	struct packet_view view = skb_view(skb, skb->ifindex);
	const struct device_entry *dev = bpf_map_lookup_elem(&devices, &view.ifindex);
	const struct scratch *scratch;
	enum verdict verdict;

	if (!dev)
		return TC_ACT_UNSPEC;
	verdict = steer_from_underlay(&view, dev, upcall_via_veth);
	scratch = get_scratch();
	if (verdict == VERDICT_PASS && scratch && scratch->flow.is_fragmented_udp)
		is_on_detour(true);
	if (needs_trace(verdict))
		trace_load_skb(skb, TRACE_UNDERLAY);
	trace_report_verdict(verdict);
	return to_tc_action(verdict);
}

// An additional result of `handle_udp`: the packet is unchanged, and has yet to be steered.
#define NOT_FORWARDED (-12)

// Forwards a UDP packet from the underlay on the fast path, if it is VXLAN.
static __always_inline int handle_udp(struct __sk_buff *skb, enum fast_path_mode mode)
{
	__u32 ifindex = skb->ifindex;
	int ret = TC_ACT_UNSPEC;
	struct packet_view view;

	pull_headers(skb, tunnel_headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	view = skb_view(skb, ifindex);
	if (view.data + ETH_HLEN > view.end)
		return TC_ACT_UNSPEC;
	accept_reinjected(skb);
	trace_begin_skb(skb, TRACE_UNDERLAY);
	if ((mode == MODE_STANDALONE ||
	     (mode == MODE_MANAGED && !flow_pending_on_upcall(skb, ifindex))) &&
	    is_for_this_host(skb, view.data))
		ret = fast_path_from_underlay(skb, mode);
	finish_leases();
	if (has_nodeport && ret == NODEPORT_REPLY)
		return forward_nodeport_reply(skb, mode);
	if (ret == KERNEL_REPLY) {
		ret = may_tunnel_for_kernel() ? decapsulate_for_kernel(skb) : TC_ACT_UNSPEC;
		if (ret != TC_ACT_UNSPEC) {
			trace_report(HANDLER_KERNEL);
			return ret;
		}
	}
	if (ret == OFFLOADED_REPLY)
		return forward_nat_reply(skb, mode);
	if (ret != TC_ACT_UNSPEC) {
		trace_report(HANDLER_FAST_PATH);
		return ret == VIA_VXLAN_DEVICE ? TC_ACT_UNSPEC : ret;
	}
	return NOT_FORWARDED;
}

// Forwards a packet from the underlay on the fast path, or steers it.
static __always_inline int handle_underlay(struct __sk_buff *skb, enum fast_path_mode mode)
{
	__u32 ifindex = skb->ifindex;
	int ret;

	// A VLAN on this interface is another network, and is left to the kernel.
	if (!pop_priority_tags(skb))
		return TC_ACT_UNSPEC;
	if (native_routing) {
		ret = native_from_underlay(skb, mode);
		if (ret != TC_ACT_UNSPEC)
			return ret;
	}
	ret = may_be_vxlan(skb) ? handle_udp(skb, mode) : NOT_FORWARDED;
	if (ret != NOT_FORWARDED)
		return ret;
	ret = is_tracked() ? TC_ACT_UNSPEC : nat_from_external(skb, mode);
	if (ret != TC_ACT_UNSPEC)
		return ret;
	if (may_be_vxlan(skb))
		return tc_steer_from_underlay(skb);
	// Anything but UDP is host traffic or comes from an external client, and needs no steering.
	return bpf_map_lookup_elem(&devices, &ifindex) ? to_tc_action(pass()) : TC_ACT_UNSPEC;
}

// Ingress of the underlay interface.
SEC("classifier")
int viaduct_tc_underlay(struct __sk_buff *skb)
{
	int ret = TC_ACT_UNSPEC;

	begin_packet();
	// That setting is on wherever egress IPs are.
	if (locks_all_pods)
		ret = from_gateway_tunnel(skb);
	return ret == TC_ACT_UNSPEC ? handle_underlay(skb, current_mode()) : ret;
}

#endif
