// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The tc program on the ingress of the kernel's VXLAN device.
#ifndef VIADUCT_TC_OVERLAY_H
#define VIADUCT_TC_OVERLAY_H

#include "../monitor/flows.h"
#include "../base/marks.h"
#include "../services/nat_offload.h"
#include "../services/nodeport.h"
#include "tc_pod.h"

// Forwards a packet that the underlay program has validated and the VXLAN device has decapsulated.
static __always_inline int fast_path_from_vxlan_device(struct __sk_buff *skb)
{
	struct local_address_key key = { .network = DEFAULT_NETWORK };
	struct scratch *scratch = get_scratch();
	const struct flow_entry *entry;
	struct interface_ref dst;
	struct ethhdr *eth;
	__u32 *dst_id;
	void *end;

	if (!scratch || skb->mark != validated_mark)
		return TC_ACT_UNSPEC;
	skb->mark = 0;
	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	scratch->pkt = (struct packet_info){ .length = big_tcp_len(skb->len) };
	if ((void *)(eth + 1) > end || !parse_packet(eth, end, &scratch->pkt) || scratch->pkt.ttl <= 1)
		return TC_ACT_UNSPEC;
	scratch->wire_len = measure_segments(&scratch->pkt, skb->gso_size);
	key.address = scratch->pkt.daddr;
	dst_id = bpf_map_lookup_elem(&locals, &key);
	entry = dst_id ? lookup_packet_flow(scratch, &scratch->ref) : 0;
	if (!dst_id || (entry && entry->owner >= OWNER_CONNTRACK)) {
		int ret = nat_forward(skb, UNDERLAY_INTERFACE, current_mode());

		if (ret != TC_ACT_UNSPEC)
			trace_report(HANDLER_FAST_PATH);
		return ret;
	}
	dst = lookup_interface(*dst_id);
	if (!can_deliver(skb, dst.entry, scratch->wire_len, current_mode()) ||
	    (dst.entry->policy_enforced && (!entry || entry->owner != OWNER_FLOW_TABLE)))
		return TC_ACT_UNSPEC;
	return deliver(skb, &scratch->pkt, UNDERLAY_INTERFACE, &dst);
}

// Forwards a backend's reply on a connection of nodeport.h. The sender has been validated, by the
// underlay program or by nftables.
static __always_inline int nodeport_from_vxlan_device(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();

	if (!scratch || !parse_plain_packet(skb))
		return nodeport_handle_exception(skb, true);
	return nodeport_match_reply(skb, 0) ? nodeport_from_backend(skb, scratch, current_mode()) :
					      TC_ACT_UNSPEC;
}

// Ingress of the kernel's VXLAN device.
SEC("classifier")
int viaduct_tc_overlay(struct __sk_buff *skb)
{
	int ret;

	if (skb->priority == UNEVALUATED_PRIORITY)
		return to_tc_action(drop(OUTCOME_TUNNEL_FROM_POD));
	begin_packet();
	// The underlay program has reported the packet.
	trace_reset(TRACE_FROM_HOST);
	ret = has_nodeport ? nodeport_from_vxlan_device(skb) : TC_ACT_UNSPEC;
	if (ret == TC_ACT_UNSPEC)
		ret = fast_path_from_vxlan_device(skb);
	if (ret != TC_ACT_UNSPEC)
		return ret;
	counter_add(UNDERLAY_INTERFACE, COUNTER_PASSED, segment_count(skb), skb->len - ETH_HLEN);
	mark_for_kernel(skb);
	return TC_ACT_UNSPEC;
}

#endif
