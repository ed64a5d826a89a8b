// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The tc programs that see packets leave the kernel: to a pod, to the VXLAN device or to the
// underlay.
#ifndef VIADUCT_TC_EGRESS_H
#define VIADUCT_TC_EGRESS_H

#include "flows.h"
#include "interlock.h"
#include "marks.h"
#include "nat_offload.h"
#include "tc_skb.h"

// Egress of the host-side veth of an isolated pod that uses only the kernel fallback.
SEC("classifier")
int viaduct_tc_to_isolated(struct __sk_buff *skb)
{
	return bypassed_policy(skb) ? to_tc_action(drop(OUTCOME_NO_POLICY_RULES)) : TC_ACT_UNSPEC;
}

// Counts packets from the host itself and from external clients, which no other program counts.
static __always_inline void count_host_packet(struct __sk_buff *skb)
{
	__u32 underlay_id = UNDERLAY_PORT;
	const struct port *underlay;

	if (!counts_flows)
		return;
	trace_reset(TRACE_FROM_HOST);
	trace_load_skb(skb, TRACE_FROM_HOST);
	underlay = bpf_map_lookup_elem(&ports, &underlay_id);
	// A packet that arrived unencapsulated, as for a NodePort, has not been counted. That holds
	// even if its source is another node's address.
	if (!underlay || !underlay->ifindex || skb->ingress_ifindex != underlay->ifindex)
		trace_skip_if_counted(DEFAULT_NETWORK);
	trace_finish(HANDLER_KERNEL);
}

// Egress of a pod's host-side veth, and of the kernel's VXLAN device. Records the connections that
// the kernel has NATed, and those that network policy allows.
SEC("classifier")
int viaduct_tc_sent(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	__u32 mark = skb->mark;
	bool policy_allowed = (mark & ~(POLICY_GENERATION_MASK | cacheable_bit)) == permitted_mark;
	struct ethhdr *eth;
	void *end;

	if (bypassed_policy(skb))
		return to_tc_action(drop(OUTCOME_NO_POLICY_RULES));
	count_host_packet(skb);
	if (mark != pod_dnat_mark && mark != dnat_mark && mark != reverse_nat_mark &&
	    !policy_allowed)
		return TC_ACT_UNSPEC;
	skb->mark = 0;
	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if (!scratch || (void *)(eth + 1) > end)
		return TC_ACT_UNSPEC;
	__builtin_memset(&scratch->pkt, 0, sizeof(scratch->pkt));
	if (policy_allowed) {
		policy_record(eth, end, scratch, mark);
	} else if (parse_flow(eth + 1, end, eth->h_proto, &scratch->pkt) &&
		   !scratch->pkt.is_later_fragment) {
		if (mark == pod_dnat_mark)
			kernel_nat_record(scratch);
		nat_observe_egress(skb, mark != reverse_nat_mark);
	}
	return TC_ACT_UNSPEC;
}

// Egress of the underlay interface. A reply to an external client revalidates its NAT entry.
SEC("classifier")
int viaduct_tc_left(struct __sk_buff *skb)
{
	struct scratch *scratch;
	struct ethhdr *eth;

	if (skb->mark != reverse_nat_mark)
		return TC_ACT_UNSPEC;
	skb->mark = 0;
	scratch = get_scratch();
	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	if (!scratch || (void *)(eth + 1) > (void *)(long)skb->data_end)
		return TC_ACT_UNSPEC;
	__builtin_memset(&scratch->pkt, 0, sizeof(scratch->pkt));
	if (parse_flow(eth + 1, (void *)(long)skb->data_end, eth->h_proto, &scratch->pkt) &&
	    !scratch->pkt.is_later_fragment)
		nat_observe_egress(skb, false);
	return TC_ACT_UNSPEC;
}

#endif
