// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The tc programs. The fast path validates, rewrites and redirects a packet on the interface where
// it arrives. It drops only packets that it has started to rewrite and cannot finish. Any other
// packet goes unmodified to the steering filter (steering.h), and from there to a worker or the
// kernel.
//
// TC_ACT_UNSPEC, which equals TCX_NEXT, passes a packet to the next program or to the stack. The
// fast-path functions return it for a packet that they did not forward.
#include "../flow/flow_control.h"
#include "tc_egress.h"
#include "tc_overlay.h"
#include "tc_pod.h"
#include "tc_underlay.h"

// Ingress of an upcall veth's host end. Redirects a worker's output to its egress interface.
SEC("classifier")
int viaduct_tc_upcall(struct __sk_buff *skb)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;
	struct upcall_mac mac;
	struct pod_interface *interface;
	__u32 interface_id;

	if ((void *)(eth + 1) > end)
		return TC_ACT_SHOT;
	__builtin_memcpy(&mac, eth->h_source, sizeof(mac));
	// The kernel sends its own neighbour discovery when the worker's end comes up.
	if (!is_upcall_mac(&mac))
		return TC_ACT_SHOT;
	interface_id = bpf_ntohs(mac.interface_id);
	interface = bpf_map_lookup_elem(&pod_interfaces, &interface_id);
	if (!interface || !interface->ifindex)
		return to_tc_action(drop(OUTCOME_INTERFACE_GONE));
	if (mac.flags == UPCALL_REINJECTED)
		return bpf_redirect(interface->ifindex, BPF_F_INGRESS);
	copy_mac(eth->h_source, interface->gateway_mac);
	if (interface_id == UNDERLAY_INTERFACE) {
		if (capture_tx_enabled()) {
			begin_packet();
			trace_reset(TRACE_UNDERLAY);
			trace_load_skb(skb, TRACE_UNDERLAY);
			trace_set_accountable(true);
			trace_finish(HANDLER_WORKER_TX);
		}
		return bpf_redirect(interface->ifindex, 0);
	}
	// The frame has the pod's MAC, so the upcall veth classified it as PACKET_OTHERHOST.
	bpf_skb_change_type(skb, PACKET_HOST);
	return interface->has_ingress_limit ? limit_to_pod(skb, interface) : redirect_to_pod(skb, interface);
}
