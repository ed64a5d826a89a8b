// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The XDP programs. They send the packets of known flows to the workers' AF_XDP sockets
// (xdp_known_flows.h). In AF_XDP mode, they pass all other packets to the tc programs.
//
// On an interface without those, they apply the steering filter (steering.h) themselves. On such an
// underlay, XDP also decapsulates fast-path packets. It passes them through GRO to a tc program,
// which delivers them.
#include <linux/pkt_cls.h>

#include "../forward/decap.h"
#include "../monitor/flows.h"
#include "../forward/standalone.h"
#include "../workers/steering.h"
#include "../workers/upcall.h"
#include "xdp_checksum.h"
#include "xdp_known_flows.h"

// Makes the AF_XDP socket of the packet's queue the target of XDP_REDIRECT. Returns false if no
// worker can take the packet.
static __always_inline bool select_xsk(struct xdp_md *ctx, const struct device_entry *dev)
{
	__u32 queue = ctx->rx_queue_index;

	// If the slot has no socket, as after a crash, the helper returns the action in its flags.
	return queue < dev->queues && worker_is_alive(queue_owner(dev, queue)) &&
	       bpf_redirect_map(&xsks, dev->xsk_base + queue, XDP_PASS) == XDP_REDIRECT;
}

static __always_inline enum verdict redirected(void)
{
	count_outcome(OUTCOME_REDIRECTED);
	return VERDICT_UPCALL;
}

// Keeps the reads out of the steering filter's stack frame.
__noinline int is_gso(struct xdp_md *ctx, __u32 is_generic_xdp)
{
	return is_generic_xdp && xdp_is_gso(ctx);
}

// The `upcall_fn` of the XDP programs.
static __always_inline enum verdict upcall_via_xsk(const struct packet_view *view,
						   const struct device_entry *dev)
{
	if (is_gso(view->ctx, dev->generic_xdp) || !select_xsk(view->ctx, dev))
		return VERDICT_PASS;
	return redirected();
}

static __always_inline int to_xdp_action(enum verdict verdict)
{
	if (verdict == VERDICT_UPCALL)
		return XDP_REDIRECT;
	return verdict == VERDICT_DROP ? XDP_DROP : XDP_PASS;
}

static __always_inline struct packet_view xdp_view(struct xdp_md *ctx)
{
	return (struct packet_view){
		.ctx = ctx,
		.data = (void *)(long)ctx->data,
		.end = (void *)(long)ctx->data_end,
		.ifindex = ctx->ingress_ifindex,
	};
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

// Reports the packet with its verdict, and returns the XDP action.
static __always_inline int xdp_finish(struct xdp_md *ctx, enum trace_point point,
				      enum verdict verdict)
{
	if (needs_trace(verdict))
		trace_load_xdp(ctx, point);
	trace_report_verdict(verdict);
	return to_xdp_action(verdict);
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
		count_outcome(OUTCOME_PORT_GONE);
		return false;
	}
	if (!reserve_slots(veth, worker, beat->upcall_round, dev->port_id,
			   slots_for(len + sizeof(struct admission_header)))) {
		counter_add(dev->port_id, COUNTER_UPCALL_FULL, 1, len);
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

	if (dev->queues > 1 && dev->generic_xdp && dev->has_fast_path)
		worker = worker_of_flow(ctx->ingress_ifindex);
	if (!scratch || (worker == owner ? !select_xsk(ctx, dev) : !lookup_upcall(worker)))
		return XDP_PASS;
	scratch->xsk.stage = dev->has_fast_path * (STAGE_ON_WORKER + worker);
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
	if (worker != owner && !select_upcall_veth(ctx, worker))
		return XDP_DROP;
	if (admission != ADMIT_PLAIN && !push_admission_header(ctx, admission))
		return to_xdp_action(drop(OUTCOME_MALFORMED));
	return admission == ADMIT_REINJECT ? XDP_REDIRECT : to_xdp_action(redirected());
}

// The last time that a flow bucket had a packet redirected to a socket on the underlay's queues.
struct xsk_redirect {
	__u32 round; // the worker's `underlay_round`
	__u32 time_us; // CLOCK_MONOTONIC, modulo 2^32; 0 means never
};

DEFINE_ARRAY(handed, FLOW_BUCKETS, struct xsk_redirect);

// A redirected packet becomes visible to the worker when the driver's NAPI poll ends, which takes
// less than this.
#define XSK_FLUSH_DELAY_US 200

static __always_inline __u32 now_us(void)
{
	return bpf_ktime_get_ns() / 1000;
}

static __always_inline const struct worker_heartbeat *
lookup_queue_heartbeat(struct xdp_md *ctx, const struct device_entry *dev)
{
	return lookup_heartbeat(queue_owner(dev, ctx->rx_queue_index));
}

// Like `flow_pending_on_upcall`, for the workers' sockets on the underlay's queues.
static __always_inline bool flow_pending_on_xsk(struct xdp_md *ctx, const struct device_entry *dev,
						__u32 bucket)
{
	const struct fast_path_generation *gen = current_generation();
	const struct worker_heartbeat *beat;
	struct xsk_redirect *last;

	// The comparison is signed, because the coarse clock may be behind `changed_ns`.
	if (!gen || (__s64)(packet_time_ns() - gen->changed_ns) > ORDERING_WINDOW_NS)
		return false;
	last = bpf_map_lookup_elem(&handed, &bucket);
	beat = lookup_queue_heartbeat(ctx, dev);
	return last && beat && last->time_us &&
	       (beat->underlay_round - last->round < 2 ||
		now_us() - last->time_us < XSK_FLUSH_DELAY_US);
}

static __always_inline void record_xsk_redirect(struct xdp_md *ctx, const struct device_entry *dev,
						__u32 bucket)
{
	struct xsk_redirect *last = bpf_map_lookup_elem(&handed, &bucket);
	const struct worker_heartbeat *beat = lookup_queue_heartbeat(ctx, dev);

	if (last && beat) {
		last->round = beat->underlay_round;
		last->time_us = now_us() | 1;
	}
}

// Removes the outer headers, and tags the packet for the tc program. Returns false if the packet is
// unchanged.
static __always_inline bool xdp_decapsulate(struct xdp_md *ctx, const struct decap_info *decap,
					    const struct packet_info *pkt)
{
	struct xdp_decap_tag tag = {
		.dest_prefix = XDP_DECAP_DEST_PREFIX,
		.source_mac = XDP_DECAP_SOURCE_MAC,
	};
	const struct port *port = decap->dst.port;
	struct ethhdr *eth;
	void *end;

	// Verifying an outer UDP checksum is left to the workers.
	if (decap->outer.has_udp_csum || !port || !port->forward_to ||
	    pkt->length > port->mtu || !checksum_is_sound(ctx, decap->outer_len + ETH_HLEN) ||
	    bpf_xdp_adjust_head(ctx, decap->outer_len))
		return false;
	eth = (void *)(long)ctx->data;
	end = (void *)(long)ctx->data_end;
	// This check is only for the verifier: the header has already been parsed.
	if (!ip_header_in_bounds(eth + 1, end))
		return true;
	__builtin_memcpy(tag.ifindex, &port->ifindex, sizeof(tag.ifindex));
	__builtin_memcpy(eth, &tag, sizeof(tag));
	eth->h_proto = ethertype_of(pkt);
	set_ecn(pkt, eth + 1, decap->ecn);
	decrement_ttl(pkt, eth + 1);
	return true;
}

// Decapsulates a packet from the underlay on the fast path, or steers it.
static __always_inline int xdp_handle_underlay(struct xdp_md *ctx, const struct packet_view *view,
					       const struct device_entry *dev)
{
	struct scratch *scratch = get_scratch();
	struct packet_view reloaded;
	struct decap_info decap = {};
	enum verdict verdict;

	if (!scratch)
		return XDP_PASS;
	if (!is_for_other_host(view->data, dev) &&
	    parse_tunnel_packet(view->data, view->end, xdp_frame_len(ctx), 0, &decap, scratch) &&
	    !flow_pending_on_xsk(ctx, dev, flow_hash(&scratch->pkt) % FLOW_BUCKETS) &&
	    xdp_decapsulate(ctx, &decap, &scratch->pkt)) {
		trace_report(HANDLER_FAST_PATH);
		return XDP_PASS;
	}
	reloaded = xdp_view(ctx);
	verdict = steer_from_underlay(&reloaded, dev, upcall_via_xsk);
	if (verdict == VERDICT_UPCALL)
		record_xsk_redirect(ctx, dev, flow_hash(&scratch->pkt) % FLOW_BUCKETS);
	return xdp_finish(ctx, TRACE_UNDERLAY, verdict);
}

// Handles the other packets on an underlay without the tc programs. Inlined, its stack frame would
// add to those of `admit_packet`, and exceed the limit of Linux 6.1.
__noinline int xdp_steer_from_underlay(struct xdp_md *ctx)
{
	struct packet_view view = xdp_view(ctx);
	struct device_entry *dev = bpf_map_lookup_elem(&devices, &view.ifindex);
	enum fast_path_mode mode;

	// This check is only for the verifier: the caller has made it.
	if (view.data + ETH_HLEN > view.end)
		return XDP_PASS;
	mode = dev && dev->xdp_decap ? current_mode() : MODE_OFF;
	// Without the agent, the tc program forwards, using the kernel's neighbours and devices.
	if (mode == MODE_STANDALONE)
		return XDP_PASS;
	trace_begin_xdp(ctx, TRACE_UNDERLAY);
	if (mode == MODE_MANAGED)
		return xdp_handle_underlay(ctx, &view, dev);
	return xdp_finish(ctx, TRACE_UNDERLAY, steer_from_underlay(&view, dev, upcall_via_xsk));
}

// Runs on the underlay interface.
SEC("xdp.frags")
int viaduct_underlay(struct xdp_md *ctx)
{
	struct packet_view view = xdp_view(ctx);
	struct device_entry *dev = bpf_map_lookup_elem(&devices, &view.ifindex);
	int action = XDP_PASS;

	if (view.data + ETH_HLEN > view.end)
		return to_xdp_action(pass());
	// The tc program trusts the tag, so only this program may write it.
	if (has_xdp_decap_tag(view.data))
		return to_xdp_action(drop(OUTCOME_SPOOFED));
	// A VLAN on this interface is another network.
	if (dev && has_offloaded_vlan_tag(ctx, dev))
		return to_xdp_action(pass());
	if (dev && accept_reinjected(view.data, dev))
		return XDP_PASS;
	begin_packet();
	if (dev && !dev->xdp_decap && !is_for_other_host(view.data, dev) && load_from_underlay(ctx))
		action = redirect_known_flow(ctx, dev, TRACE_UNDERLAY);
	if (action != XDP_PASS || (dev && dev->has_fast_path))
		return action;
	return xdp_steer_from_underlay(ctx);
}

// Runs on a pod's host-side veth.
SEC("xdp.frags")
int viaduct_pod(struct xdp_md *ctx)
{
	struct packet_view view = xdp_view(ctx);
	struct device_entry *dev = bpf_map_lookup_elem(&devices, &view.ifindex);
	int action = XDP_PASS;
	bool is_tagged;

	if (!dev)
		return to_xdp_action(pass());
	if (view.data + ETH_HLEN <= view.end && accept_reinjected(view.data, dev))
		return XDP_PASS;
	begin_packet();
	is_tagged = has_offloaded_vlan_tag(ctx, dev);
	if (!is_tagged && load_from_pod(ctx, dev->port_id))
		action = redirect_known_flow(ctx, dev, TRACE_FROM_POD);
	if (action != XDP_PASS || dev->has_fast_path)
		return action;
	trace_begin_xdp(ctx, TRACE_FROM_POD);
	if (is_tagged)
		return xdp_finish(ctx, TRACE_FROM_POD, drop(OUTCOME_VLAN_TAGGED));
	return xdp_finish(ctx, TRACE_FROM_POD, steer_from_pod(&view, dev, upcall_via_xsk));
}

// Runs on the worker's end of an upcall veth. Redirects every packet to the worker's socket, or
// drops it if there is no socket.
SEC("xdp.frags")
int viaduct_trunk(struct xdp_md *ctx)
{
	__u32 ifindex = ctx->ingress_ifindex;
	__u32 *slot = bpf_map_lookup_elem(&upcall_slots, &ifindex);

	return slot ? bpf_redirect_map(&xsks, *slot, XDP_DROP) : XDP_DROP;
}
