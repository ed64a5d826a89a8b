// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Admits the packets of known flows to the workers. XDP runs on the sender's or the NIC's CPU, so
// its time limits the packet rate. Other packets go to the tc programs.
#ifndef VIADUCT_XDP_KNOWN_FLOWS_H
#define VIADUCT_XDP_KNOWN_FLOWS_H

#include "../workers/admission.h"
#include "../forward/decap.h"
#include "../forward/redirect.h"
#include "xdp_buff.h"

// The IP length of the pings of `viaduct doctor` (control/daemon/src/doctor/datapaths.rs). It
// captures the replies with a packet socket, which does not see the packets that XDP redirects.
#define DOCTOR_PROBE_LEN 93

// Parses the frame at `offset` into `scratch->pkt`. Returns whether it is a first UDP fragment.
__noinline int parse_first_fragment(struct xdp_md *ctx, __u32 offset)
{
	struct ethhdr *eth = (void *)(long)ctx->data + (offset & 0xff);
	void *end = (void *)(long)ctx->data_end;
	struct scratch *scratch = get_scratch();

	if (!scratch || (void *)(eth + 1) > end)
		return false;
	scratch->pkt = (struct packet_info){};
	return parse_flow(eth + 1, end, eth->h_proto, &scratch->pkt) && scratch->pkt.is_fragment &&
	       scratch->pkt.l4_hlen && scratch->pkt.protocol == IPPROTO_UDP;
}

static __always_inline bool parse_for_worker(struct xdp_md *ctx, struct ethhdr *eth, void *end,
					     struct packet_info *pkt)
{
	*pkt = (struct packet_info){};
	if ((void *)(eth + 1) > end ||
	    xdp_frame_len(ctx) + sizeof(struct admission_header) > upcall_max_frame_len)
		return false;
	if (!parse_packet(eth, end, pkt))
		return parse_first_fragment(ctx, (long)eth - (long)ctx->data);
	discount_damaged_rst(eth + 1, end, pkt);
	measure_segments(pkt, 0);
	return pkt->ttl > 1 && !(pkt->tcp_flags & TCP_SYN) && !is_fragment_or_icmp_error(pkt);
}

// Prepares `admit_packet` for a pod's frame. Returns false if it cannot be admitted.
static __always_inline bool load_from_pod(struct xdp_md *ctx, __u32 interface_id)
{
	const struct pod_interface *interface = lookup_interface(interface_id).entry;
	struct scratch *scratch = get_scratch();

	if (!scratch || !interface || !interface->uses_workers)
		return false;
	set_flow_origin(scratch, interface->network, ctx->ingress_ifindex, 0, HANDLER_NONE);
	scratch->flow.flags = interface->policy_enforced * TRACK_ENFORCED;
	scratch->xsk.src_id = interface_id;
	scratch->xsk.vni = interface->vni;
	return parse_for_worker(ctx, (void *)(long)ctx->data, (void *)(long)ctx->data_end,
				&scratch->pkt);
}

// Prepares `admit_packet` for a VXLAN packet. Returns false if it cannot be admitted.
__noinline int load_from_underlay(struct xdp_md *ctx)
{
	void *end = (void *)(long)ctx->data_end;
	struct ethhdr *eth = (void *)(long)ctx->data;
	struct scratch *scratch = get_scratch();
	const struct network_entry *network;
	struct outer_info outer = {};
	struct vxlanhdr *vxlan;
	struct udphdr *udp;
	struct route source;

	if (!scratch || (void *)(eth + 1) > end)
		return false;
	udp = find_outer_udp(eth, end, &outer.dst, &outer.saddr);
	if (!udp)
		return false;
	barrier_var(udp);
	vxlan = (void *)(udp + 1);
	if ((void *)(vxlan + 1) > end)
		return false;
	outer.dst.port = udp->dest;
	outer.vni = vxlan_vni(vxlan);
	network = lookup_network(scratch, &outer);
	if (!network || !parse_for_worker(ctx, (void *)(vxlan + 1), end, &scratch->pkt) ||
	    (scratch->pkt.length == DOCTOR_PROBE_LEN && !protocol_has_ports(&scratch->pkt)))
		return false;
	set_flow_origin(scratch, network->id, node_number(&outer.saddr), outer.vni, HANDLER_NONE);
	scratch->flow.flags = 0;
	scratch->xsk.src_id = UNDERLAY_INTERFACE;
	scratch->xsk.vni = outer.vni;
	source = lookup_route(network->id, outer.vni, &scratch->pkt.saddr);
	return source.type == ROUTE_REMOTE && source.in_cluster;
}

__noinline int admit_packet(struct xdp_md *ctx, __u32 is_evaluated)
{
	return admit(is_evaluated, ctx, xdp_is_gso);
}

// Returns false if the frame has no room for the header.
__noinline int push_admission_header(struct xdp_md *ctx, __u32 admission)
{
	const struct scratch *scratch = get_scratch();
	struct admission_header *header;

	if (!scratch || bpf_xdp_adjust_head(ctx, -(int)sizeof(*header)))
		return false;
	header = (void *)(long)ctx->data;
	if ((void *)(header + 1) > (void *)(long)ctx->data_end)
		return false;
	write_admission_header(header, scratch, admission);
	return true;
}

#endif
