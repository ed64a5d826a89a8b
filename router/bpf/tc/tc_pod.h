// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The tc programs on the ingress of a pod's host-side veth.
#ifndef VIADUCT_TC_POD_H
#define VIADUCT_TC_POD_H

#include "../flow/flow_marks.h"
#include "../monitor/flows.h"
#include "../policy/interlock.h"
#include "../base/marks.h"
#include "../services/nat_offload.h"
#include "bandwidth.h"
#include "tc_skb.h"
#include "../workers/admission.h"
#include "../workers/upcall.h"

// Forwards a pod's packet that would otherwise go to the kernel, if its NAT is offloaded.
static __always_inline int nat_from_pod(struct __sk_buff *skb, struct scratch *scratch,
					const struct interface_ref *src, enum fast_path_mode mode)
{
	int ret = TC_ACT_UNSPEC;

	if (!interface_allows_nat_offload(src->entry) || is_steered(scratch))
		return TC_ACT_UNSPEC;
	if (scratch->flow.has_nat)
		ret = nat_forward(skb, src->id, mode);
	if (ret == TC_ACT_UNSPEC)
		request_udp_flow(src->id);
	return ret;
}

// Notes a packet that is too big for its path. Even a follower then needs fragmentation or an ICMP
// error.
__noinline int check_path(struct __sk_buff *skb, __u32 hop_id)
{
	struct scratch *scratch = get_scratch();
	struct tunnel_egress egress = {};

	if (!scratch || lookup_egress(&scratch->pkt, hop_id, scratch->wire_len, &egress))
		return 0;
	scratch->flow.action = FLOW_FORWARD;
	if (egress.path)
		note_too_big(scratch, (void *)(long)skb->data, (void *)(long)skb->data_end);
	return 0;
}

// Validates a pod's packet, and forwards it if the fast path has a route for it.
static __always_inline int fast_path_from_pod(struct __sk_buff *skb, __u32 ifindex,
					      enum fast_path_mode mode)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct interface_ref src, dst;
	struct ethhdr *eth = data;
	struct route src_route, dst_route;
	struct scratch *scratch = get_scratch();
	struct packet_info *pkt;
	__u32 flags;
	int ret;

	if (!scratch)
		return TC_ACT_UNSPEC;
	src = lookup_ingress_interface(scratch, ifindex);
	// A redirect would lose an offloaded VLAN tag, or apply it to the outer frame.
	if (!src.entry || !src.entry->forward_from || skb->vlan_present || (void *)(eth + 1) > end)
		return TC_ACT_UNSPEC;
	begin_leases(scratch, &src, skb);
	pkt = &scratch->pkt;
	*pkt = (struct packet_info){ .length = big_tcp_len(skb->len) };
	if (!mac_equal(eth->h_source, src.entry->mac) ||
	    !mac_equal(eth->h_dest, src.entry->gateway_mac) || !parse_packet(eth, end, pkt) ||
	    skb->len != sizeof(*eth) + pkt->length || pkt->ttl <= 1)
		return TC_ACT_UNSPEC;
	discount_damaged_rst(eth + 1, end, pkt);
	src_route = lookup_route(src.entry->network, src.entry->vni, &pkt->saddr);
	if (src_route.type != ROUTE_LOCAL || src_route.id != src.id)
		return TC_ACT_UNSPEC;
	scratch->wire_len = measure_segments(pkt, skb->gso_size);
	dst_route = lookup_route(src.entry->network, src.entry->vni, &pkt->daddr);
	if (dst_route.type != ROUTE_LOCAL && !(dst_route.type == ROUTE_REMOTE && dst_route.in_cluster)) {
		// Steering tracks the packets to pods that have no route here.
		if (dst_route.type != ROUTE_NONE || !is_tcp_or_udp(pkt) ||
		    dst_route.in_cluster == FOR_WORKERS)
			return TC_ACT_UNSPEC;
		set_flow_origin(scratch, src.entry->network, ifindex, 0, HANDLER_KERNEL);
		flow_track(TRACK_FOR_NAT | (dst_route.in_cluster ? TRACK_BETWEEN_PODS : 0));
		return nat_from_pod(skb, scratch, &src, mode);
	}
	dst = lookup_interface(dst_route.type == ROUTE_LOCAL ? dst_route.id : UNDERLAY_INTERFACE);
	if (!dst.entry)
		return TC_ACT_UNSPEC;
	if (dst.id != UNDERLAY_INTERFACE && !can_deliver(skb, dst.entry, scratch->wire_len, mode)) {
		if (scratch->wire_len > dst.entry->mtu)
			note_too_big(scratch, eth, end);
		return TC_ACT_UNSPEC;
	}
	flags = (src.entry->policy_enforced | dst.entry->policy_enforced) * TRACK_ENFORCED;
	set_flow_origin(scratch, src.entry->network, ifindex, 0, HANDLER_FAST_PATH);
	if (track_on_fast_path(scratch, flags | TRACK_BETWEEN_PODS | TRACK_FOR_NAT) != FLOW_FORWARD) {
		if (scratch->flow.action == FLOW_FOLLOWS && dst.id == UNDERLAY_INTERFACE)
			check_path(skb, dst_route.id);
		return scratch->flow.action == FLOW_NAT_REPLY ? nat_from_pod(skb, scratch, &src, mode) :
								TC_ACT_UNSPEC;
	}
	if (dst.id != UNDERLAY_INTERFACE)
		return deliver(skb, pkt, src.id, &dst);
	ret = forward_to_node(skb, pkt, &src, dst_route.id, scratch->wire_len, mode);
	if (ret == TC_ACT_UNSPEC)
		check_path(skb, dst_route.id);
	return ret;
}

// Steers a pod's packet that the fast path did not forward. Returns an `enum verdict`.
__noinline int tc_steer_from_pod(struct __sk_buff *skb, __u32 ifindex)
{
	struct device_entry *dev = bpf_map_lookup_elem(&devices, &ifindex);
	enum verdict verdict;
	struct packet_view view;

	if (!dev)
		return VERDICT_PASS;
	if (!pop_priority_tags(skb))
		return drop(OUTCOME_VLAN_TAGGED);
	pull_headers(skb, MAX_HEADERS_LEN);
	view = skb_view(skb, ifindex);
	verdict = steer_from_pod(&view, dev, upcall_via_veth);
	if (verdict != VERDICT_UPCALL &&
	    (dev->bypasses_workers || (locks_all_pods && !dev->no_kernel_fallback)))
		lock_packet(skb);
	return verdict;
}

// Ingress of a pod's host-side veth.
SEC("classifier")
int viaduct_tc_pod(struct __sk_buff *skb)
{
	__u32 ifindex = skb->ifindex;
	const struct scratch *scratch;
	enum fast_path_mode mode;
	int ret = TC_ACT_UNSPEC;
	enum verdict verdict;

	begin_packet();
	accept_reinjected(skb);
	if (enforces_limits)
		ret = limit_from_pod(skb);
	if (ret != TC_ACT_UNSPEC)
		return ret;
	mode = current_mode();
	trace_begin_skb(skb, TRACE_FROM_POD);
	if (mode == MODE_STANDALONE ||
	    (mode == MODE_MANAGED && !flow_pending_on_upcall(skb, ifindex)))
		ret = fast_path_from_pod(skb, ifindex, mode);
	finish_leases();
	if (ret != TC_ACT_UNSPEC) {
		trace_report_forwarded(skb);
		return ret;
	}
	open_requested_udp_flow(skb);
	verdict = tc_steer_from_pod(skb, ifindex);
	if (needs_trace(verdict))
		trace_load_skb(skb, TRACE_FROM_POD);
	trace_report_verdict(verdict);
	scratch = get_scratch();
	if (verdict == VERDICT_PASS && scratch && scratch->flow.to_cluster)
		mark_for_kernel(skb);
	if (verdict == VERDICT_PASS)
		count_passed(skb);
	return to_tc_action(verdict);
}

// Ingress of the host-side veth of an isolated pod that uses only the kernel fallback.
SEC("classifier")
int viaduct_tc_from_isolated(struct __sk_buff *skb)
{
	begin_packet();
	mark_for_kernel(skb);
	lock_packet(skb);
	count_passed(skb);
	return TC_ACT_UNSPEC;
}

#endif
