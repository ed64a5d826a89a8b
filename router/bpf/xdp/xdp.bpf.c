// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The XDP programs. They send the packets of leased flows to the workers' AF_XDP sockets (lease.h),
// and pass all other packets to the tc programs. They run on the sender's or the NIC's CPU, so their
// time limits the packet rate.
#include <linux/pkt_cls.h>

#include "../forward/decap.h"
#include "../workers/upcall.h"
#include "xdp_buff.h"

// The IP length of the pings of `viaduct doctor` (control/daemon/src/doctor/datapaths.rs). It
// captures the replies with a packet socket, which does not see the packets that XDP redirects.
#define DOCTOR_PROBE_LEN 93

// Makes the AF_XDP socket of the packet's queue the target of XDP_REDIRECT. Returns false if no
// worker can take the packet.
static __always_inline bool select_xsk(struct xdp_md *ctx, const struct device_entry *dev,
				       struct scratch *scratch)
{
	__u32 queue = ctx->rx_queue_index;

	// If the slot has no socket, as after a crash, the helper returns the action in its flags.
	return queue < dev->queues &&
	       queue_is_open(scratch, queue_owner(dev, queue), dev->xsk_base + queue) &&
	       bpf_redirect_map(&xsks, dev->xsk_base + queue, XDP_PASS) == XDP_REDIRECT;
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
	if (!reserve_slots(veth, worker, beat->upcall_round, dev->interface_id, slots_for(len))) {
		counter_add(dev->interface_id, COUNTER_UPCALL_FULL, 1, len);
		return false;
	}
	set_upcall_mac(eth, dev, UPCALL_LEASED);
	return bpf_redirect(veth->ifindex, 0) == XDP_REDIRECT;
}

// Parses a pod's frame, or the inner frame of a VXLAN packet, into `scratch->pkt`.
static __always_inline bool load_frame(struct ethhdr *eth, void *end, struct scratch *scratch)
{
	scratch->now_ns = coarse_now_ns();
	scratch->pkt = (struct packet_info){};
	return (void *)(eth + 1) <= end && parse_flow(eth + 1, end, eth->h_proto, &scratch->pkt);
}

// Sends a loaded packet to a worker, if its flow is leased. Otherwise returns XDP_PASS.
static __always_inline int redirect_leased(struct xdp_md *ctx, const struct device_entry *dev,
					   struct scratch *scratch)
{
	__u32 owner = queue_owner(dev, ctx->rx_queue_index), worker = owner;
	struct flow_entry *entry;

	// A veth gives generic XDP all packets on its first queue.
	if (dev->queues > 1 && dev->generic_xdp)
		worker = queue_owner(dev, flow_hash(&scratch->pkt) % dev->queues);
	if (worker == owner ? !select_xsk(ctx, dev, scratch) : !open_upcall_veth(scratch, worker))
		return XDP_PASS;
	entry = lookup_packet_flow(scratch, &scratch->flow.ref);
	if (!entry || !is_leased(entry, scratch) || has_lapsed(entry, scratch) ||
	    (dev->generic_xdp && xdp_is_gso(ctx)))
		return XDP_PASS;
	if (worker != owner && !select_upcall_veth(ctx, worker)) {
		charge_queue(scratch, worker, 0);
		return XDP_DROP;
	}
	note_steered(entry, scratch, worker);
	count_outcome(OUTCOME_REDIRECTED);
	return XDP_REDIRECT;
}

// Loads the inner packet of a VXLAN packet. Returns false if it cannot have a lease.
__noinline int load_from_underlay(struct xdp_md *ctx)
{
	void *end = (void *)(long)ctx->data_end;
	struct ethhdr *eth = (void *)(long)ctx->data;
	struct scratch *scratch = get_scratch();
	const struct network_entry *network;
	struct outer_info outer = {};
	struct vxlanhdr *vxlan;
	struct udphdr *udp;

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
	if (!load_frame((void *)(vxlan + 1), end, scratch))
		return false;
	network = lookup_network(scratch, &outer);
	if (!network)
		return false;
	set_flow_origin(scratch, network->id, node_number(&outer.saddr), outer.vni, HANDLER_NONE);
	return scratch->pkt.length != DOCTOR_PROBE_LEN || protocol_has_ports(&scratch->pkt);
}

__noinline int load_from_pod(struct xdp_md *ctx, __u32 interface_id)
{
	const struct pod_interface *interface = lookup_interface(interface_id).entry;
	struct scratch *scratch = get_scratch();

	if (!scratch || !interface || !interface->uses_workers)
		return false;
	set_flow_origin(scratch, interface->network, ctx->ingress_ifindex, 0, HANDLER_NONE);
	return load_frame((void *)(long)ctx->data, (void *)(long)ctx->data_end, scratch);
}

// Runs on the underlay interface.
SEC("xdp.frags")
int viaduct_underlay(struct xdp_md *ctx)
{
	struct ethhdr *eth = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	__u32 ifindex = ctx->ingress_ifindex;
	struct device_entry *dev = bpf_map_lookup_elem(&devices, &ifindex);
	struct scratch *scratch = get_scratch();

	if (!dev || !scratch || (void *)(eth + 1) > end)
		return XDP_PASS;
	// A VLAN on this interface is another network.
	if (has_offloaded_vlan_tag(ctx, dev)) {
		count_outcome(OUTCOME_PASSED);
		return XDP_PASS;
	}
	if (is_reinjected(eth) || is_for_other_host(eth, dev) || !load_from_underlay(ctx))
		return XDP_PASS;
	return redirect_leased(ctx, dev, scratch);
}

// Runs on a pod's host-side veth.
SEC("xdp.frags")
int viaduct_pod(struct xdp_md *ctx)
{
	struct ethhdr *eth = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	__u32 ifindex = ctx->ingress_ifindex;
	struct device_entry *dev = bpf_map_lookup_elem(&devices, &ifindex);
	struct scratch *scratch = get_scratch();

	if (!dev || !scratch || (void *)(eth + 1) > end || is_reinjected(eth) ||
	    has_offloaded_vlan_tag(ctx, dev) || !load_from_pod(ctx, dev->interface_id))
		return XDP_PASS;
	return redirect_leased(ctx, dev, scratch);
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
