// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Offloads the NAT of busy Service connections. The fast path repeats the rewrite in the kernel's
// conntrack entry. It also forwards the flows that udp_flows.bpf.c has opened.
//
// nftables marks NATed packets (control/reconciler/src/ruleset/nat_tracking.rs). An egress
// program counts each flow's packets to its backend, and reports busy flows to the agent. The agent
// reads the NAT from conntrack (control/daemon/src/services/nat_offload.rs), and adds it to the
// flow's two entries. The ingress programs then rewrite and forward the connection's packets.
//
// A packet periodically goes through the kernel (revalidation.h). The entry stays valid only if
// that packet leaves the kernel as the fast path would have sent it. So a new firewall rule,
// another backend, another route or a lost conntrack entry takes effect within three seconds. If a
// policy selects a local end of the connection, each change of Viaduct's rules forces such a check
// at once. SYN, FIN and RST packets always go through the kernel.
//
// A connection is busy after 30 packets within 3 seconds, and an answered UDP flow must then last
// 2 more. A connection stays in the kernel if a pod has a bandwidth limit, if it enters on another
// NIC than the underlay, if it has a conntrack helper, a SYN proxy, an alias port or a foreign
// mark, or if its client is external and the node has IPsec policies. With XDP on the underlay, so
// do the replies from remote pods.
//
// While the kernel NATs a pod's flow or an external client's TCP connection, the programs still add
// and remove its VXLAN headers. Each packet passes netfilter once, and not again as a tunnel packet.
// The VXLAN device does that work on a host with IPsec policies, and for decrypted replies.
#ifndef VIADUCT_NAT_OFFLOAD_H
#define VIADUCT_NAT_OFFLOAD_H

#include "../flow/revalidation.h"
#include "nat.h"
#include "udp_flows.h"

// A flow is busy once it has sent this many packets within this time.
#define BUSY_FLOW_PACKETS 30
#define BUSY_FLOW_WINDOW_NS 3000000000ULL
// The number of flows that are counted at a time. A power of two.
#define CANDIDATE_BUCKETS 16384

// Index 0 holds when a NAT was last set or revalidated, or 0 until an external client has one.
// Index 1 holds 1 if the host has no IPsec policies, which such a client's packets would bypass.
DEFINE_ARRAY(external_nat, 2, __u64);

// Counts the packets of a possibly busy flow. Among the flows that share a bucket, the busiest one
// wins (Boyer-Moore majority vote), so that many short flows cannot hide it.
struct candidate_bucket {
	__u32 flow_hash;
	__u32 packets;
	__u64 window_start_ns;
};

DEFINE_ARRAY(candidates, CANDIDATE_BUCKETS, struct candidate_bucket);

// The report of a busy flow to the agent.
struct nat_candidate {
	struct flow_tuple tuple; // from the client to the backend, after NAT
	__u32 in_ifindex;
	__u32 out_ifindex;
};

EXPORT_STRUCT(nat_candidate);

// Holds `struct nat_candidate` records. If it is full, the flow is reported again later.
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 1 << 16);
} offload_events SEC(".maps");

static __always_inline bool lacks_ipsec(void)
{
	__u32 index = 1;
	volatile __u64 *lacks = bpf_map_lookup_elem(&external_nat, &index);

	return lacks && *lacks;
}

// Returns whether the programs may stand in for the VXLAN device while the kernel does the NAT.
static __always_inline bool may_tunnel_for_kernel(void)
{
	return current_mode() == MODE_MANAGED && lacks_ipsec();
}

// Returns whether external clients' packets are worth a lookup.
static __always_inline bool offloads_external_nat(void)
{
	volatile __u64 *used_ns = lookup_first(&external_nat);

	return used_ns && *used_ns && !is_older(*used_ns, packet_time_ns(), NAT_TIMEOUT) &&
	       lacks_ipsec();
}

// Loads the NAT for `scratch->pkt`. Returns false if the packet has to go through the kernel.
static __always_inline bool find_nat(struct scratch *scratch, __u32 ifindex)
{
	struct flow_entry *entry;

	build_tuple(scratch, false);
	// A tunnelled packet's entry names the VXLAN device, which the packet has not reached.
	if (scratch->flow.has_nat == NAT_LOADED)
		return scratch->nat.in_ifindex == ifindex || scratch->flow.vni;
	entry = lookup_nat(scratch, &scratch->tuple);
	if (!entry || entry->in_ifindex != ifindex)
		return false;
	own_end(entry, &scratch->ref)->last_ns = scratch->now_ns;
	if (opens_or_closes(&scratch->pkt)) {
		// The connection is closing, or a new one reuses its tuple.
		entry->has_nat = 0;
		reverse_tuple(&scratch->nat_tuple, &entry->nat_tuple);
		entry = lookup_nat(scratch, &scratch->nat_tuple);
		if (entry)
			entry->has_nat = 0;
		return false;
	}
	if (!may_skip_kernel(entry, scratch))
		return false;
	load_nat(entry, scratch);
	if (entry->counts_nat)
		count_nat(entry, &scratch->ref.key, scratch);
	return true;
}

// Returns whether the fast path may NAT a pod's packets. A pod with its own XDP program is
// excluded, because packets to it would pass through the programs on its veth once more.
static __always_inline bool interface_allows_nat_offload(const struct pod_interface *interface)
{
	return interface && !interface->by_veth && interface->network == DEFAULT_NETWORK;
}

// Returns whether the NAT may be used for a packet from or to `port`. A policy's verdict lapses
// when the ruleset changes, until the kernel has forwarded another packet.
static __always_inline bool verdict_holds(struct scratch *scratch, const struct pod_interface *interface)
{
	struct flow_entry *entry;
	__u32 epoch;

	if (!interface || !interface->policy_enforced)
		return true;
	epoch = current_ruleset_epoch();
	if (scratch->nat.generation == epoch)
		return true;
	entry = lookup_nat(scratch, &scratch->tuple);
	if (entry) {
		entry->validated_ns = 0;
		entry->generation = epoch;
	}
	return false;
}

// The destination of a NATed packet, which determines the meaning of `scratch->target`.
enum nat_action {
	NAT_PASS, // the kernel handles the packet
	NAT_TO_POD, // the target is a port ID
	NAT_TO_EXTERNAL, // the target is the underlay's ifindex
	NAT_TO_NODE, // the target is a next hop ID
};

// Returns the `enum nat_action` for `scratch->pkt`, and sets the NAT fields of `scratch`. `src_id`
// is the port ID of the ingress interface.
__noinline int select_nat_action(struct __sk_buff *skb, __u32 src_id, __u32 mode)
{
	struct scratch *scratch = get_scratch();
	__u32 underlay_id = UNDERLAY_INTERFACE, *id;
	struct route route;
	struct pod_interface *interface;

	if (!scratch || mode == MODE_OFF || !is_tcp_or_udp(&scratch->pkt))
		return NAT_PASS;
	// The flags of a truncated TCP header are unknown.
	if (scratch->pkt.protocol == IPPROTO_TCP && scratch->pkt.l4_hlen < TCP_HLEN)
		return NAT_PASS;
	if (!find_nat(scratch, skb->ifindex) || !verdict_holds(scratch, lookup_interface(src_id).entry))
		return NAT_PASS;
	scratch->target = scratch->nat.out_ifindex;
	id = bpf_map_lookup_elem(&links, &scratch->target);
	if (id) {
		scratch->target = *id;
		interface = bpf_map_lookup_elem(&pod_interfaces, id);
		if (!interface_allows_nat_offload(interface) || !verdict_holds(scratch, interface) ||
		    !can_deliver(skb, interface, scratch->wire_len, mode))
			return NAT_PASS;
		return NAT_TO_POD;
	}
	interface = bpf_map_lookup_elem(&pod_interfaces, &underlay_id);
	if (!interface)
		return NAT_PASS;
	if (interface->ifindex == scratch->target)
		return offloads_external_nat() ? NAT_TO_EXTERNAL : NAT_PASS;
	if (src_id == UNDERLAY_INTERFACE) {
		// This is an external client's packet, which the kernel sends to its VXLAN device.
		id = lookup_remote(DEFAULT_NETWORK, (void *)scratch->nat_tuple.daddr);
		if (!id)
			return NAT_PASS;
		scratch->target = *id;
		return NAT_TO_NODE;
	}
	interface = bpf_map_lookup_elem(&pod_interfaces, &src_id);
	if (!interface)
		return NAT_PASS;
	route = lookup_route(DEFAULT_NETWORK, interface->vni, (void *)scratch->nat_tuple.daddr);
	scratch->target = route.id;
	return route.type == ROUTE_REMOTE && route.in_cluster ? NAT_TO_NODE : NAT_PASS;
}

// Applies NAT to `scratch->pkt` and forwards it, if its connection is offloaded. The steps are
// called in sequence, because nested calls would exceed the stack limit.
static __always_inline int nat_forward(struct __sk_buff *skb, __u32 src_id,
				       enum fast_path_mode mode)
{
	int action = select_nat_action(skb, src_id, mode);
	struct scratch *scratch = get_scratch();
	int ret = TC_ACT_UNSPEC;

	if (!scratch)
		return TC_ACT_UNSPEC;
	if (action == NAT_TO_POD)
		ret = nat_to_pod(skb, src_id, scratch->target);
	else if (action == NAT_TO_NODE)
		ret = nat_to_node(skb, src_id, scratch->target, mode);
	else if (action == NAT_TO_EXTERNAL && route_to_external(skb, scratch->target))
		ret = nat_to_external(skb, src_id);
	if (ret == TC_ACT_UNSPEC)
		uncount_nat(scratch);
	return ret;
}

// Returns whether the entry `request` may belong to an earlier connection than a packet that matches
// it after NAT. Such a packet does not show its frontend or, if it is a reply, its backend.
static __always_inline bool may_be_stale(const struct flow_entry *request, bool is_reply)
{
	// The kernel has not sent the last request to this backend.
	if (is_reply && request->probed_ns > request->validated_ns)
		return true;
	return request->is_unmanaged &&
	       is_older(request->validated_ns, packet_time_ns(), OFFLOAD_EXPIRY);
}

// Revalidates a NAT entry if the kernel is sending `scratch->pkt` as that entry specifies.
static __always_inline void nat_revalidate(struct scratch *scratch, __u32 out_ifindex)
{
	struct flow_entry *opposite = lookup_nat(scratch, build_tuple(scratch, true));
	struct flow_entry *entry;
	const struct pod_interface *underlay = lookup_interface(UNDERLAY_INTERFACE).entry;
	__u64 *used_ns;

	if (!opposite || !underlay)
		return;
	// The packet's tuple before NAT is the reverse of the opposite direction's tuple after NAT.
	reverse_tuple(&scratch->nat_tuple, &opposite->nat_tuple);
	entry = lookup_nat(scratch, &scratch->nat_tuple);
	if (!entry || entry->out_ifindex != out_ifindex ||
	    !tuple_equal(&entry->nat_tuple, build_tuple(scratch, false)) ||
	    may_be_stale(entry->is_reply ? opposite : entry, entry->is_reply))
		return;
	entry->counts_nat = out_ifindex != underlay->ifindex &&
			    (entry->is_reply || entry->in_ifindex == underlay->ifindex);
	entry->validated_ns = scratch->now_ns;
	note_nat_ports(&scratch->nat_tuple);
	// Both entries of a one-way flow must stay.
	opposite->ends[opposite->has_nat & 1].last_ns = scratch->now_ns;
	used_ns = lookup_first(&external_nat);
	if (used_ns && *used_ns)
		*used_ns = scratch->now_ns;
}

// Counts a flow's packets, and stores its bucket in `bucket_out`. Returns true only when the count
// crosses the threshold, so a busy flow is normally reported once per window.
static __always_inline bool flow_became_busy(const struct packet_info *pkt, __u32 packets,
					     struct candidate_bucket **bucket_out)
{
	__u32 hash = flow_hash(pkt), index = hash % CANDIDATE_BUCKETS, before;
	struct candidate_bucket *bucket = bpf_map_lookup_elem(&candidates, &index);
	__u64 now = packet_time_ns();

	if (!bucket)
		return false;
	*bucket_out = bucket;
	if (now - bucket->window_start_ns > BUSY_FLOW_WINDOW_NS || !bucket->packets) {
		bucket->flow_hash = hash;
		bucket->packets = 0;
		bucket->window_start_ns = now;
	}
	before = bucket->packets;
	if (bucket->flow_hash != hash) {
		bucket->packets = before > packets ? before - packets : 0;
		return false;
	}
	// Stop counting at the threshold, so that other flows can still win the bucket.
	if (before < BUSY_FLOW_PACKETS)
		bucket->packets = before + packets;
	return before < BUSY_FLOW_PACKETS && before + packets >= BUSY_FLOW_PACKETS;
}

static __always_inline bool is_vxlan_device(__u32 ifindex)
{
	__u32 key_v4 = 0, key_v6 = 1;
	__u32 *dev_v4 = bpf_map_lookup_elem(&overlays, &key_v4);
	__u32 *dev_v6 = bpf_map_lookup_elem(&overlays, &key_v6);

	return (dev_v4 && *dev_v4 == ifindex) || (dev_v6 && *dev_v6 == ifindex);
}

// Returns whether a flow between two interfaces can be offloaded. It must come from a local pod, or
// come from the underlay and go to a local or remote pod.
static __always_inline bool can_offload(__u32 in_ifindex, __u32 out_ifindex)
{
	struct interface_ref src = lookup_interface_by_ifindex(in_ifindex);
	struct interface_ref dst = lookup_interface_by_ifindex(out_ifindex);
	__u32 underlay_id = UNDERLAY_INTERFACE;
	struct pod_interface *underlay = bpf_map_lookup_elem(&pod_interfaces, &underlay_id);

	if (dst.entry && !interface_allows_nat_offload(dst.entry))
		return false;
	if (src.entry)
		return interface_allows_nat_offload(src.entry);
	return underlay && underlay->ifindex == in_ifindex &&
	       (dst.entry || is_vxlan_device(out_ifindex));
}

// Handles `scratch->pkt` as it leaves the kernel after NAT. Revalidates the packet's entry, and
// reports its flow to the agent if the packet goes to a backend and the flow has become busy.
__noinline int nat_observe_egress(struct __sk_buff *skb, __u32 to_backend)
{
	struct scratch *scratch = get_scratch();
	struct candidate_bucket *bucket = 0;
	struct nat_candidate candidate = {};

	if (!has_fast_path || !scratch || scratch->pkt.is_fragment || !is_tcp_or_udp(&scratch->pkt) ||
	    opens_or_closes(&scratch->pkt))
		return 0;
	nat_revalidate(scratch, skb->ifindex);
	if (!to_backend || !flow_became_busy(&scratch->pkt, segment_count(skb), &bucket) ||
	    !can_offload(skb->ingress_ifindex, skb->ifindex))
		return 0;
	candidate.tuple = *build_tuple(scratch, false);
	candidate.in_ifindex = skb->ingress_ifindex;
	candidate.out_ifindex = skb->ifindex;
	if (bpf_ringbuf_output(&offload_events, &candidate, sizeof(candidate), 0) && bucket)
		bucket->packets = 0;
	return 0;
}

#endif
