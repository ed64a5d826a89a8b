// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The XDP programs. They send the packets of known flows to the workers' AF_XDP sockets
// (xdp_known_flows.h), and pass all other packets to the tc programs.
#include <linux/pkt_cls.h>

#include "../monitor/flows.h"
#include "../workers/backpressure.h"
#include "../workers/upcall.h"
#include "xdp_known_flows.h"

// The most bytes in front of the IP packet: VXLAN over IPv6, and the admission header.
#define MAX_XSK_OVERHEAD (2 * ETH_HLEN + 40 + 8 + 8 + sizeof(struct admission_header))

// Makes the AF_XDP socket of the packet's queue the target of XDP_REDIRECT. Returns false if no
// worker can take the packet.
static __always_inline bool select_xsk(struct xdp_md *ctx, const struct device_entry *dev)
{
	__u32 queue = ctx->rx_queue_index;

	// If the slot has no socket, as after a crash, the helper returns the action in its flags.
	return queue < dev->queues && queue_is_open(queue_owner(dev, queue), dev->xsk_base + queue) &&
	       bpf_redirect_map(&xsks, dev->xsk_base + queue, XDP_PASS) == XDP_REDIRECT;
}

// Like `select_xsk`, for a worker that has no socket on the packet's queue.
__noinline int upcall_veth_is_open(__u32 worker)
{
	const struct upcall_entry *veth = bpf_map_lookup_elem(&upcall_veths, &worker);

	return veth && queue_is_open(worker, veth->xsk_slot) &&
	       bpf_map_lookup_elem(&xsks, &veth->xsk_slot);
}

static __always_inline int redirected(void)
{
	count_outcome(OUTCOME_REDIRECTED);
	return XDP_REDIRECT;
}

// Copies the start of the frame to the trace record. Returns false if that fails.
static __always_inline bool copy_sample(struct xdp_md *ctx, struct trace_record *trace, __u32 length)
{
	__u64 last = (__u64)length - 1;

	// Shows the verifier that the length is not zero.
	barrier_var(last);
	return last < MAX_SAMPLE_LEN && xdp_copy(ctx, 0, trace->frame, last + 1);
}

// The XDP version of `trace_load_skb`. Without `reads_kernel` it cannot copy packets, so none are
// captured, and only those that flow_track.h sees are counted.
__noinline int trace_load_xdp(struct xdp_md *ctx, __u32 point)
{
	__u32 linear = (long)ctx->data_end - (long)ctx->data;
	__u32 copied = linear < MAX_HEADERS_LEN ? linear : MAX_HEADERS_LEN;
	struct trace_record *trace = get_trace();

	if (!trace)
		return 0;
	trace->done = true;
	// Hides the bound from the compiler, which would remove the check that the verifier needs.
	asm volatile("" : "+r"(copied));
	if (!reads_kernel || copied < ETH_HLEN || copied > MAX_HEADERS_LEN ||
	    !copy_sample(ctx, trace, copied))
		return 0;
	trace_init_frame(trace, xdp_frame_len(ctx), copied);
	if (!trace_parse_frame(trace, point, 0))
		return 0;
	if (point == TRACE_FROM_POD)
		trace->flow.sender = ctx->ingress_ifindex;
	copied = apply_capture_filter(trace);
	if (copied > linear)
		copied = linear;
	if (copy_sample(ctx, trace, copied))
		trace->copied_len = copied;
	return 0;
}

// The XDP version of `trace_begin_skb`.
static __always_inline void trace_begin_xdp(struct xdp_md *ctx, enum trace_point point)
{
	if (!counts_flows)
		return;
	trace_reset(point);
	if (capture_enabled())
		trace_load_xdp(ctx, point);
}

// Picks a worker by the packet's flow. A veth gives generic XDP all packets on its first queue.
__noinline int worker_of_flow(__u32 ifindex)
{
	const struct device_entry *dev = bpf_map_lookup_elem(&devices, &ifindex);
	const struct scratch *scratch = get_scratch();

	return dev && scratch ? queue_owner(dev, flow_hash(&scratch->pkt) % dev->queues) : 0;
}

// Makes a worker's upcall veth the target of XDP_REDIRECT. Returns false after counting a drop.
__noinline int select_upcall_veth(struct xdp_md *ctx, __u32 worker)
{
	__u32 ifindex = ctx->ingress_ifindex, len = xdp_frame_len(ctx);
	const struct device_entry *dev = bpf_map_lookup_elem(&devices, &ifindex);
	const struct upcall_entry *veth = bpf_map_lookup_elem(&upcall_veths, &worker);
	const struct worker_heartbeat *beat = lookup_heartbeat(worker);
	struct ethhdr *eth = (void *)(long)ctx->data;

	if (!dev || !veth || !beat || (void *)(eth + 1) > (void *)(long)ctx->data_end) {
		count_outcome(OUTCOME_INTERFACE_GONE);
		return false;
	}
	if (!reserve_slots(veth, worker, beat->upcall_round, dev->interface_id,
			   slots_for(len + sizeof(struct admission_header)))) {
		counter_add(dev->interface_id, COUNTER_UPCALL_FULL, 1, len);
		return false;
	}
	set_upcall_mac(eth, dev, 0);
	return bpf_redirect(veth->ifindex, 0) == XDP_REDIRECT;
}

// Sends a loaded packet to a worker, if its flow is known. Otherwise returns XDP_PASS.
static __always_inline int redirect_known_flow(struct xdp_md *ctx, const struct device_entry *dev,
					       enum trace_point point)
{
	__u32 owner = queue_owner(dev, ctx->rx_queue_index), worker = owner;
	struct scratch *scratch = get_scratch();
	enum admission admission;

	if (dev->queues > 1 && dev->generic_xdp)
		worker = worker_of_flow(ctx->ingress_ifindex);
	if (!scratch || (worker == owner ? !select_xsk(ctx, dev) : !upcall_veth_is_open(worker)))
		return XDP_PASS;
	scratch->xsk.stage = STAGE_ON_WORKER + worker;
	scratch->xsk.may_be_gso = dev->generic_xdp;
	admission = admit_packet(ctx, false);
	if (admission == ADMIT_NEEDS_RULES) {
		evaluate_both_ends();
		admission = admit_packet(ctx, true);
	}
	if (admission < ADMIT_PLAIN)
		return XDP_PASS;
	if (admission != ADMIT_REINJECT && capture_enabled()) {
		trace_begin_xdp(ctx, point);
		trace_set_accountable(true);
		trace_finish(HANDLER_WORKERS);
	}
	if (worker != owner && !select_upcall_veth(ctx, worker)) {
		charge_queue(worker, 0);
		return XDP_DROP;
	}
	if (admission != ADMIT_PLAIN && !push_admission_header(ctx, admission)) {
		count_outcome(OUTCOME_MALFORMED);
		return XDP_DROP;
	}
	charge_queue(worker, slots_for(scratch->pkt.length + MAX_XSK_OVERHEAD));
	return admission == ADMIT_REINJECT ? XDP_REDIRECT : redirected();
}

// Runs on the underlay interface.
SEC("xdp.frags")
int viaduct_underlay(struct xdp_md *ctx)
{
	struct ethhdr *eth = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	__u32 ifindex = ctx->ingress_ifindex;
	struct device_entry *dev = bpf_map_lookup_elem(&devices, &ifindex);

	if (!dev || (void *)(eth + 1) > end)
		return XDP_PASS;
	// A VLAN on this interface is another network.
	if (has_offloaded_vlan_tag(ctx, dev)) {
		count_outcome(OUTCOME_PASSED);
		return XDP_PASS;
	}
	if (accept_reinjected(eth, dev))
		return XDP_PASS;
	begin_packet();
	if (is_for_other_host(eth, dev) || !load_from_underlay(ctx))
		return XDP_PASS;
	return redirect_known_flow(ctx, dev, TRACE_UNDERLAY);
}

// Runs on a pod's host-side veth.
SEC("xdp.frags")
int viaduct_pod(struct xdp_md *ctx)
{
	struct ethhdr *eth = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	__u32 ifindex = ctx->ingress_ifindex;
	struct device_entry *dev = bpf_map_lookup_elem(&devices, &ifindex);

	if (!dev || (void *)(eth + 1) > end || accept_reinjected(eth, dev))
		return XDP_PASS;
	begin_packet();
	if (has_offloaded_vlan_tag(ctx, dev) || !load_from_pod(ctx, dev->interface_id))
		return XDP_PASS;
	return redirect_known_flow(ctx, dev, TRACE_FROM_POD);
}

// Runs on the worker's end of an upcall veth. Redirects every packet to the worker's socket, or
// drops it if there is no socket.
SEC("xdp.frags")
int viaduct_upcall(struct xdp_md *ctx)
{
	__u32 ifindex = ctx->ingress_ifindex;
	__u32 *slot = bpf_map_lookup_elem(&upcall_slots, &ifindex);

	return slot ? bpf_redirect_map(&xsks, *slot, XDP_DROP) : XDP_DROP;
}
