// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The tc programs that see packets leave the kernel: to a pod, to the VXLAN device or to the
// underlay.
#ifndef VIADUCT_TC_EGRESS_H
#define VIADUCT_TC_EGRESS_H

#include "../flow/flow_marks.h"
#include "../monitor/flows.h"
#include "../policy/interlock.h"
#include "../base/marks.h"
#include "../services/nat_offload.h"
#include "../services/reset_timeout.h"
#include "bandwidth.h"
#include "tc_tunnel.h"

// Counts packets from the host itself and from external clients, which no other program counts.
static __always_inline void count_host_packet(struct __sk_buff *skb, struct scratch *scratch,
					      bool has_ports)
{
	__u32 underlay_id = UNDERLAY_INTERFACE;
	const struct pod_interface *underlay;

	trace_reset(TRACE_FROM_HOST);
	if (has_ports && !capture_enabled())
		trace_set_flow(&scratch->pkt, 0, 0);
	else
		trace_load_skb(skb, TRACE_FROM_HOST);
	underlay = bpf_map_lookup_elem(&pod_interfaces, &underlay_id);
	// A packet that arrived unencapsulated, as for a NodePort, has not been counted. That holds
	// even if its source is another node's address.
	if (!underlay || !underlay->ifindex || skb->ingress_ifindex != underlay->ifindex)
		trace_skip_if_counted(DEFAULT_NETWORK);
	trace_report(HANDLER_KERNEL);
}

// Records the flow of `scratch->pkt` by its mark. Returns false if the packet must be dropped.
static __always_inline bool record_marked_flow(struct __sk_buff *skb, __u32 mark)
{
	if (mark == pod_dnat_mark && !record_kernel_flow(skb, OWNER_DNAT))
		return false;
	if (mark == pod_dnat_mark || mark == dnat_mark || mark == reverse_nat_mark)
		nat_observe_egress(skb, mark != reverse_nat_mark);
	else if (mark == conntrack_mark || (mark != NO_FLOW_MARK && !confirm_flow(mark)))
		return record_kernel_flow(skb, OWNER_CONNTRACK);
	return true;
}

// Records the connections that the kernel has NATed, and those that network policy allows.
static __always_inline int handle_egress(struct __sk_buff *skb, bool counts_packets)
{
	struct scratch *scratch = get_scratch();
	__u32 mark = skb->mark;
	bool has_ports;

	if (bypassed_policy(skb))
		return to_tc_action(drop(OUTCOME_NO_POLICY_RULES));
	begin_packet();
	has_ports = load_flow(skb);
	if (mark == pod_dnat_mark || mark == dnat_mark || mark == reverse_nat_mark ||
	    mark == conntrack_mark || (mark & FLOW_MARK_MASK) == flow_mark) {
		skb->mark = 0;
		if (has_ports && !record_marked_flow(skb, mark))
			return to_tc_action(drop(OUTCOME_AWAITS_CONNTRACK));
	}
	if (counts_packets && scratch)
		count_host_packet(skb, scratch, has_ports);
	return TC_ACT_UNSPEC;
}

// Encapsulates a DNATed packet in place of the kernel's VXLAN device, so that the outer packet
// skips routing and netfilter. Returns TC_ACT_UNSPEC if the packet is unchanged.
__noinline int encapsulate_for_kernel(struct __sk_buff *skb, __u32 is_from_pod)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct packet_info pkt = { .length = big_tcp_len(skb->len) };
	struct tunnel_egress egress;
	struct ethhdr macs __attribute__((aligned(2)));
	__u32 *hop_id;
	int ret;

	if (!may_tunnel_for_kernel() || data + ETH_HLEN > end || !parse_packet(data, end, &pkt) ||
	    !(is_from_pod ? is_tcp_or_udp(&pkt) : pkt.protocol == IPPROTO_TCP) ||
	    skb->len != ETH_HLEN + pkt.length)
		return TC_ACT_UNSPEC;
	hop_id = lookup_remote(DEFAULT_NETWORK, &pkt.daddr);
	if (!hop_id || !lookup_egress(&pkt, *hop_id, measure_segments(&pkt, skb->gso_size), &egress))
		return TC_ACT_UNSPEC;
	copy_inner_macs(&macs, egress.path);
	// The destination MAC shows that the kernel has routed the packet to that node.
	if (!mac_equal(data, macs.h_dest))
		return TC_ACT_UNSPEC;
	ret = push_for_kernel(skb, &pkt, &egress);
	return ret == TC_ACT_OK ? bpf_redirect(egress.underlay->ifindex, 0) : ret;
}

// Returns whether the kernel has taken a packet for a pod from its own host or from the underlay.
__noinline int enters_by_kernel(struct __sk_buff *skb)
{
	const struct pod_interface *interface = lookup_interface(UNDERLAY_INTERFACE).entry;

	if (!skb->ingress_ifindex)
		return true;
	if (!interface || interface->ifindex != skb->ingress_ifindex)
		return false;
	if (skb->priority != allowed_priority)
		return true;
	// The fast path's packets for a pod with its own XDP program pass here too.
	interface = lookup_interface_by_ifindex(skb->ifindex).entry;
	return !interface || !interface->by_veth;
}

// Egress of a pod's host-side veth, and of the kernel's VXLAN device.
SEC("classifier")
int viaduct_tc_sent(struct __sk_buff *skb)
{
	bool is_from_pod = skb->mark == pod_dnat_mark;
	bool is_request = (is_from_pod || skb->mark == dnat_mark) && skb->ingress_ifindex;
	int ret = handle_egress(skb, counts_flows);

	if (ret != TC_ACT_UNSPEC)
		return ret;
	if (police(skb->ifindex, false, skb->len) == EXCEEDS)
		return TC_ACT_SHOT;
	if (enters_by_kernel(skb))
		count_passed(skb);
	correct_reset_timeout(skb);
	return is_request ? encapsulate_for_kernel(skb, is_from_pod) : TC_ACT_UNSPEC;
}

// Egress of the host-side veth of an isolated or audited pod that uses only the kernel fallback.
SEC("classifier")
int viaduct_tc_to_isolated(struct __sk_buff *skb)
{
	int ret;

	// An audited pod has no ingress program that could reverse a port alias.
	if (!is_interlocked(skb->ifindex) && !bypassed_policy(skb))
		return TC_ACT_UNSPEC;
	ret = handle_egress(skb, false);
	if (ret == TC_ACT_UNSPEC)
		correct_reset_timeout(skb);
	return ret;
}

// Egress of the underlay interface. It is part of the interlock, and a reply to an external client
// revalidates its NAT entry here.
SEC("classifier")
int viaduct_tc_left(struct __sk_buff *skb)
{
	if (skb->priority == UNEVALUATED_PRIORITY && is_interlocked(skb->ingress_ifindex))
		return to_tc_action(drop(OUTCOME_NO_POLICY_RULES));
	if ((skb->mark & EGRESS_MARK_MASK) == egress_mark)
		return to_tc_action(drop(OUTCOME_NO_POLICY_RULES));
	if (skb->mark != reverse_nat_mark)
		return TC_ACT_UNSPEC;
	skb->mark = 0;
	begin_packet();
	if (load_flow(skb))
		nat_observe_egress(skb, false);
	correct_reset_timeout(skb);
	return TC_ACT_UNSPEC;
}

#endif
