// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The tc programs on the ingress of a pod's host-side veth.
#ifndef VIADUCT_TC_POD_H
#define VIADUCT_TC_POD_H

#include "flows.h"
#include "interlock.h"
#include "marks.h"
#include "nat_offload.h"
#include "tc_skb.h"
#include "upcall.h"

// Forwards a pod's packet that would otherwise go to the kernel, if its NAT is offloaded.
static __always_inline int nat_from_pod(struct __sk_buff *skb, const struct packet_info *pkt,
					const struct port_ref *src, enum fast_path_mode mode)
{
	struct scratch *scratch;
	int ret;

	if (!pod_nat_active() || !port_allows_nat_offload(src->port))
		return TC_ACT_UNSPEC;
	scratch = get_scratch();
	if (!scratch)
		return TC_ACT_UNSPEC;
	scratch->pkt = *pkt;
	ret = nat_forward(skb, src->id, mode);
	if (ret == TC_ACT_UNSPEC)
		request_udp_flow(src->id);
	return ret;
}

// Validates a pod's packet, and forwards it if the fast path has a route for it.
static __always_inline int fast_path_from_pod(struct __sk_buff *skb, __u32 ifindex,
					      enum fast_path_mode mode)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct port_ref src = lookup_port_by_ifindex(ifindex), dst;
	struct ethhdr *eth = data;
	struct route src_route, dst_route;
	struct packet_info pkt = {};
	bool is_nat_reply, to_node;
	__u32 wire_len;

	// A redirect would lose an offloaded VLAN tag, or apply it to the outer frame.
	if (!src.port || !src.port->forward_from || skb->vlan_present || (void *)(eth + 1) > end)
		return TC_ACT_UNSPEC;
	if (!mac_equal(eth->h_source, src.port->mac) ||
	    !mac_equal(eth->h_dest, src.port->gateway_mac) || !parse_packet(eth, end, &pkt) ||
	    skb->len != sizeof(*eth) + pkt.length || pkt.ttl <= 1)
		return TC_ACT_UNSPEC;
	src_route = lookup_route(src.port->network, src.port->vni, &pkt.saddr);
	if (src_route.type != ROUTE_LOCAL || src_route.id != src.id)
		return TC_ACT_UNSPEC;
	is_nat_reply = src.port->network == DEFAULT_NETWORK && needs_reverse_nat(&pkt, true);
	wire_len = measure_wire_len(skb, eth + 1, end, &pkt);
	trace_set_flow(&pkt, ifindex, 0);
	dst_route = lookup_route(src.port->network, src.port->vni, &pkt.daddr);
	to_node = dst_route.type == ROUTE_REMOTE && dst_route.in_cluster;
	if (!to_node && (dst_route.type == ROUTE_NONE || is_nat_reply))
		return nat_from_pod(skb, &pkt, &src, mode);
	if (src.port->policy_enforced &&
	    !policy_allows_fast_path(&pkt, (void *)(eth + 1) + pkt.ip_hlen, end, true))
		return TC_ACT_UNSPEC;
	if (to_node)
		return forward_to_node(skb, &pkt, &src, dst_route.id, wire_len, mode);
	dst = lookup_port(dst_route.id);
	if (dst_route.type != ROUTE_LOCAL || !can_deliver(skb, dst.port, wire_len, mode))
		return TC_ACT_UNSPEC;
	if (dst.port->policy_enforced && !src.port->policy_enforced &&
	    !policy_allows_fast_path(&pkt, (void *)(eth + 1) + pkt.ip_hlen, end, true))
		return TC_ACT_UNSPEC;
	return deliver(skb, &pkt, src.id, &dst);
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
	if (verdict == VERDICT_NAT_REPLY || verdict == VERDICT_MAYBE_NAT_REPLY)
		skb->mark = verdict == VERDICT_NAT_REPLY ? nat_reply_mark : maybe_nat_reply_mark;
	if (dev->bypasses_workers ||
	    (locks_all_pods && !dev->no_kernel_fallback && verdict != VERDICT_UPCALL))
		lock_packet(skb);
	return verdict;
}

// Ingress of a pod's host-side veth.
SEC("classifier")
int viaduct_tc_pod(struct __sk_buff *skb)
{
	__u32 ifindex = skb->ifindex;
	enum fast_path_mode mode = current_mode();
	int ret = TC_ACT_UNSPEC;
	enum verdict verdict;

	trace_begin_skb(skb, TRACE_FROM_POD);
	if (mode == MODE_STANDALONE ||
	    (mode == MODE_MANAGED && !flow_pending_on_upcall(skb, ifindex)))
		ret = fast_path_from_pod(skb, ifindex, mode);
	if (ret != TC_ACT_UNSPEC) {
		trace_report_forwarded(skb);
		return ret;
	}
	open_requested_udp_flow(skb, PROGRAM_POD);
	trace_before_steering(skb, TRACE_FROM_POD);
	verdict = tc_steer_from_pod(skb, ifindex);
	trace_report_verdict(verdict);
	return to_tc_action(verdict);
}

// Marks a reply that needs reverse NAT. Conntrack skips pod-to-pod packets without such a mark.
__noinline int mark_nat_reply(struct __sk_buff *skb)
{
	enum reply_match reply;
	struct ethhdr *eth;

	if (!current_walk())
		return 0;
	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	if ((void *)(eth + 1) > (void *)(long)skb->data_end)
		return 0;
	reply = match_nat_reply(eth + 1, (void *)(long)skb->data_end, eth->h_proto, false);
	if (reply)
		skb->mark = reply == REPLY_YES ? nat_reply_mark : maybe_nat_reply_mark;
	return 0;
}

// Ingress of a pod's host-side veth, behind the XDP program. XDP cannot mark the packets it passes.
SEC("classifier")
int viaduct_tc_passed(struct __sk_buff *skb)
{
	mark_nat_reply(skb);
	if (locks_all_pods)
		lock_packet(skb);
	return TC_ACT_UNSPEC;
}

// Ingress of the host-side veth of an isolated pod that uses only the kernel fallback.
SEC("classifier")
int viaduct_tc_from_isolated(struct __sk_buff *skb)
{
	lock_packet(skb);
	return TC_ACT_UNSPEC;
}

#endif
