// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The tc program on the ingress of the kernel's VXLAN device.
#ifndef VIADUCT_TC_OVERLAY_H
#define VIADUCT_TC_OVERLAY_H

#include "flows.h"
#include "marks.h"
#include "nat_offload.h"
#include "nodeport.h"
#include "tc_pod.h"

// Applies reverse NAT to a decapsulated reply and forwards it, or else leaves it to the kernel.
// `to_pod` is true if the client is a local pod, and false if it is external.
static __always_inline int forward_nat_reply(struct __sk_buff *skb, const struct packet_info *pkt,
					     bool to_pod)
{
	struct scratch *scratch = nat_offload_active() || to_pod ? get_scratch() : 0;
	int ret;

	if (!scratch)
		return TC_ACT_UNSPEC;
	scratch->pkt = *pkt;
	ret = nat_forward(skb, UNDERLAY_PORT, current_mode());
	if (ret != TC_ACT_UNSPEC) {
		trace_report(HANDLER_FAST_PATH);
	} else if (to_pod) {
		mark_nat_reply(skb);
	} else {
		// No other program counts this packet.
		trace_as_host_packet(skb, scratch);
		trace_report(HANDLER_KERNEL);
	}
	return ret;
}

// Forwards a packet that the underlay program has validated and the VXLAN device has decapsulated.
static __always_inline int fast_path_from_vxlan_device(struct __sk_buff *skb)
{
	struct local_address_key key = { .network = DEFAULT_NETWORK };
	void *data, *end;
	struct packet_info pkt = {};
	struct port_ref dst;
	struct ethhdr *eth;
	bool is_nat_reply;
	__u32 *dst_id;

	if (skb->mark != validated_mark) {
		if (skb->mark == known_sender_mark)
			skb->mark = 0;
		mark_nat_reply(skb);
		return TC_ACT_UNSPEC;
	}
	skb->mark = 0;
	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	data = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	eth = data;
	if ((void *)(eth + 1) > end || !parse_packet(eth, end, &pkt) || pkt.ttl <= 1)
		return TC_ACT_UNSPEC;
	is_nat_reply = needs_reverse_nat(&pkt, false);
	key.address = pkt.daddr;
	dst_id = is_nat_reply ? 0 : bpf_map_lookup_elem(&locals, &key);
	if (!dst_id)
		return forward_nat_reply(skb, &pkt, is_nat_reply);
	dst = lookup_port(*dst_id);
	if (!can_deliver(skb, dst.port, measure_wire_len(skb, eth + 1, end, &pkt), current_mode()))
		return TC_ACT_UNSPEC;
	return deliver(skb, &pkt, UNDERLAY_PORT, &dst);
}

// Forwards a backend's reply on a connection of nodeport.h. The sender has been validated, by the
// underlay program or by nftables.
static __always_inline int nodeport_from_vxlan_device(struct __sk_buff *skb)
{
	if (!parse_plain_packet(skb))
		return nodeport_handle_exception(skb, true);
	return nodeport_from_backend(skb, current_mode());
}

// Ingress of the kernel's VXLAN device.
SEC("classifier")
int viaduct_tc_overlay(struct __sk_buff *skb)
{
	int ret;

	if (skb->priority == UNEVALUATED_PRIORITY)
		return to_tc_action(drop(OUTCOME_TUNNEL_FROM_POD));
	ret = has_nodeport ? nodeport_from_vxlan_device(skb) : TC_ACT_UNSPEC;
	if (ret == TC_ACT_UNSPEC)
		ret = fast_path_from_vxlan_device(skb);
	if (ret != TC_ACT_UNSPEC)
		return ret;
	counter_add(UNDERLAY_PORT, COUNTER_VXLAN_PASSED, skb->gso_segs ? skb->gso_segs : 1,
		    skb->len - ETH_HLEN);
	policy_handle_icmp_error(skb);
	return TC_ACT_UNSPEC;
}

#endif
