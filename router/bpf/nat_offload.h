// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Offloads the NAT of busy Service connections. The kernel makes every decision about a connection,
// and the fast path repeats the kernel's rewrite.
//
// nftables marks NATed packets (control/agent/src/fallback/ruleset/nat_tracking.rs). An egress
// program counts each flow's packets to its backend, and reports busy flows to the agent. The agent
// reads the NAT from conntrack (daemon/src/services/nat_offload.rs), and installs an entry for each
// direction. The ingress programs then rewrite and forward the connection's packets.
//
// As in policy.h, a packet periodically goes through the kernel. The entry stays valid only if that
// packet leaves the kernel as the fast path would have sent it. So a new firewall rule, another
// backend, another route or a lost conntrack entry takes effect within three seconds. SYN, FIN and
// RST packets always go through the kernel.
#ifndef VIADUCT_NAT_OFFLOAD_H
#define VIADUCT_NAT_OFFLOAD_H

#include "flows.h"
#include "policy.h"
#include "redirect.h"
#include "scratch.h"

#define MAX_NAT_ENTRIES 65536
// A flow is busy once it has sent this many packets within this time.
#define BUSY_FLOW_PACKETS 30
#define BUSY_FLOW_WINDOW_NS 3000000000ULL
// The number of flows that are counted at a time. A power of two.
#define CANDIDATE_BUCKETS 16384

// The rewrite for one direction of a connection.
struct nat_entry {
	struct flow_tuple nat_tuple; // the tuple after NAT
	__u64 validated_ns; // when the kernel last sent a packet with this rewrite; 0 if never
	__u64 probed_ns; // when a packet was last sent to the kernel for revalidation
	__u32 in_ifindex;
	__u32 out_ifindex; // the interface to which the kernel forwards the packets
	__u32 is_reply; // 1: from the backend to the client
	__u32 zero;
};

// Keyed by the tuple before NAT. A connection has entries for both directions or for neither.
DEFINE_MAP_NO_PREALLOC(translations, BPF_MAP_TYPE_HASH, MAX_NAT_ENTRIES, struct flow_tuple,
		       struct nat_entry);
// 0 while `translations` is empty.
DEFINE_ARRAY(translates, 1, __u32);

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

// Holds `struct nat_candidate` records. If it is full, the flow is reported again later.
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 1 << 16);
} lasting_flows SEC(".maps");

static __always_inline bool nat_offload_active(void)
{
	__u32 zero = 0, *active = bpf_map_lookup_elem(&translates, &zero);

	return active && *(volatile __u32 *)active;
}

// Returns whether `scratch->pkt` has a NAT entry.
__noinline int has_nat_entry(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();

	// `skb` must be used. Otherwise the verifier reports that there is no such argument.
	return skb && scratch && is_tcp_or_udp(&scratch->pkt) &&
	       bpf_map_lookup_elem(&translations, build_tuple(scratch, false));
}

// Returns the NAT entry for `scratch->pkt`, and sets `scratch->nat_tuple`. Returns NULL if the
// packet has to go through the kernel.
static __always_inline struct nat_entry *lookup_nat_entry(struct scratch *scratch, __u32 ifindex,
							  bool is_pure_ack)
{
	struct nat_entry *entry = bpf_map_lookup_elem(&translations, build_tuple(scratch, false));

	if (!entry || entry->in_ifindex != ifindex)
		return 0;
	if (scratch->pkt.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST)) {
		// The connection is closing, or a new one reuses its tuple.
		reverse_tuple(&scratch->nat_tuple, &entry->nat_tuple);
		bpf_map_delete_elem(&translations, &scratch->nat_tuple);
		bpf_map_delete_elem(&translations, &scratch->tuple);
		return 0;
	}
	if (!may_skip_kernel(entry->validated_ns, &entry->probed_ns, is_pure_ack))
		return 0;
	scratch->nat_tuple = entry->nat_tuple;
	return entry;
}

static __always_inline void set_ipv4_addresses(struct iphdr *ip, const struct flow_tuple *tuple)
{
	ip->saddr = ((const __be32 *)tuple->saddr)[3];
	ip->daddr = ((const __be32 *)tuple->daddr)[3];
	ip->check = 0;
	ip->check = ~csum_fold16(ipv4_header_sum(ip));
}

static __always_inline void set_ipv6_addresses(struct ipv6hdr *ip, const struct flow_tuple *tuple)
{
	__builtin_memcpy(&ip->saddr, tuple->saddr, 16);
	__builtin_memcpy(&ip->daddr, tuple->daddr, 16);
}

// Rewrites the packet from `scratch->tuple` to `scratch->nat_tuple`, which invalidates packet
// pointers. Returns TC_ACT_OK, TC_ACT_UNSPEC if the packet is unchanged, or TC_ACT_SHOT.
static __always_inline int nat_rewrite(struct __sk_buff *skb, struct scratch *scratch)
{
	__u32 is_udp = scratch->pkt.protocol == IPPROTO_UDP, is_ipv6 = scratch->pkt.is_ipv6, delta;
	__u32 l4_offset = ETH_HLEN + (is_ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr));
	__u32 old_ports = bpf_htons(scratch->tuple.ports[0]) |
			  (__u32)bpf_htons(scratch->tuple.ports[1]) << 16;
	__u32 new_ports = bpf_htons(scratch->nat_tuple.ports[0]) |
			  (__u32)bpf_htons(scratch->nat_tuple.ports[1]) << 16;
	// A zero UDP checksum means that there is none, and must stay zero.
	__u64 flags = is_udp ? BPF_F_MARK_MANGLED_0 : 0;
	__u32 csum_offset = l4_offset + (is_udp ? 6 : 16);
	void *ip, *end;

	// `saddr` and `daddr` are adjacent, so one call covers both.
	delta = bpf_csum_diff((void *)scratch->tuple.saddr, 32, (void *)scratch->nat_tuple.saddr,
			      32, 0);
	if (bpf_l4_csum_replace(skb, csum_offset, 0, delta, BPF_F_PSEUDO_HDR | flags))
		return TC_ACT_UNSPEC;
	if (bpf_l4_csum_replace(skb, csum_offset, old_ports, new_ports, sizeof(new_ports) | flags))
		return TC_ACT_SHOT;
	// The helper updates skb->csum as if an IP header checksum cancelled out the new addresses.
	// IPv6 has no such checksum.
	if (is_ipv6)
		update_skb_csum(skb, delta);
	ip = (void *)(long)skb->data + ETH_HLEN;
	end = (void *)(long)skb->data_end;
	if (is_ipv6) {
		if (ip + sizeof(struct ipv6hdr) + sizeof(new_ports) > end)
			return TC_ACT_SHOT;
		set_ipv6_addresses(ip, &scratch->nat_tuple);
		*(__u32 *)(ip + sizeof(struct ipv6hdr)) = new_ports;
	} else {
		if (ip + sizeof(struct iphdr) + sizeof(new_ports) > end)
			return TC_ACT_SHOT;
		set_ipv4_addresses(ip, &scratch->nat_tuple);
		*(__u32 *)(ip + sizeof(struct iphdr)) = new_ports;
	}
	return TC_ACT_OK;
}

// Updates `scratch->pkt` to the addresses and ports after NAT.
static __always_inline void nat_update_info(struct scratch *scratch)
{
	__builtin_memcpy(&scratch->pkt.saddr, scratch->nat_tuple.saddr, 16);
	__builtin_memcpy(&scratch->pkt.daddr, scratch->nat_tuple.daddr, 16);
	scratch->pkt.ports[0] = scratch->nat_tuple.ports[0];
	scratch->pkt.ports[1] = scratch->nat_tuple.ports[1];
}

// Returns whether the kernel routes `scratch->pkt` through the underlay interface. If so,
// `scratch->fib_params` holds the next hop. The kernel routes after DNAT and before SNAT, so the
// lookup uses the new destination and the old source.
static __always_inline bool kernel_routes_to_external(struct __sk_buff *skb,
						      struct scratch *scratch,
						      __u32 underlay_ifindex, __u32 wire_len)
{
	struct bpf_fib_lookup *params = init_fib_params(skb, scratch->pkt.protocol, wire_len);
	const struct packet_info *pkt = &scratch->pkt;

	if (!params)
		return false;
	params->sport = bpf_htons(pkt->ports[0]);
	params->dport = bpf_htons(scratch->nat_tuple.ports[1]);
	params->tos = pkt->tos & ~ECN_MASK;
	if (pkt->is_ipv6) {
		params->family = AF_INET6;
		params->flowinfo = 0;
		__builtin_memcpy(params->ipv6_src, &pkt->saddr, 16);
		__builtin_memcpy(params->ipv6_dst, scratch->nat_tuple.daddr, 16);
	} else {
		params->family = AF_INET;
		params->ipv4_src = ((const __be32 *)&pkt->saddr)[3];
		params->ipv4_dst = ((const __be32 *)scratch->nat_tuple.daddr)[3];
	}
	return kernel_fib_lookup(skb, params) == BPF_FIB_LKUP_RET_SUCCESS &&
	       params->ifindex == underlay_ifindex;
}

// Traces `scratch->pkt` as a packet from the host. This is for packets that bypass the egress
// program that would count them, and have not been counted yet.
static __always_inline void trace_as_host_packet(struct __sk_buff *skb,
						 const struct scratch *scratch)
{
	if (!counts_flows)
		return;
	trace_reset(TRACE_FROM_HOST);
	if (capture_enabled())
		trace_load_skb(skb, TRACE_FROM_HOST);
	trace_set_flow(&scratch->pkt, 0, 0);
}

// Applies NAT, and sends the packet unencapsulated through the underlay, as for an external client.
// `src_id` is the sending pod's port ID, or UNDERLAY_PORT if that pod is on another node.
__noinline int nat_to_external(struct __sk_buff *skb, __u32 src_id, __u32 underlay_ifindex)
{
	struct scratch *scratch = get_scratch();
	struct bpf_redir_neigh neigh;
	void *ip;
	int ret;

	if (!scratch ||
	    !kernel_routes_to_external(skb, scratch, underlay_ifindex, scratch->wire_len))
		return TC_ACT_UNSPEC;
	if (src_id == UNDERLAY_PORT)
		trace_as_host_packet(skb, scratch);
	ret = nat_rewrite(skb, scratch);
	if (ret != TC_ACT_OK)
		return ret;
	ip = (void *)(long)skb->data + ETH_HLEN;
	if (!ip_header_in_bounds(ip, (void *)(long)skb->data_end))
		return TC_ACT_SHOT;
	update_skb_csum(skb, decrement_ttl(&scratch->pkt, ip));
	count_packet(src_id, COUNTER_RX, &scratch->pkt);
	count_packet(UNDERLAY_PORT, COUNTER_TX, &scratch->pkt);
	neigh.nh_family = scratch->fib_params.family;
	__builtin_memcpy(neigh.ipv6_nh, scratch->fib_params.ipv6_dst, 16);
	return bpf_redirect_neigh(underlay_ifindex, &neigh, sizeof(neigh), 0);
}

// Applies NAT, and tunnels the packet to another node. `src_id` is the sending pod's port ID, or
// UNDERLAY_PORT for an external client.
__noinline int nat_to_node(struct __sk_buff *skb, __u32 src_id, __u32 hop_id, __u32 mode)
{
	struct scratch *scratch = get_scratch();
	struct tunnel_egress egress;
	__u32 length;
	int ret;

	if (!scratch)
		return TC_ACT_UNSPEC;
	nat_update_info(scratch);
	if (!lookup_egress(&scratch->pkt, hop_id, scratch->wire_len, &egress) ||
	    egress.path->needs_udp_csum || !egress_is_valid(skb, &egress, scratch->wire_len, mode))
		return TC_ACT_UNSPEC;
	// Trim the Ethernet padding of a small frame, which must not enter the tunnel.
	length = ETH_HLEN + scratch->pkt.length;
	if (skb->len > length && bpf_skb_change_tail(skb, length, 0))
		return TC_ACT_UNSPEC;
	ret = nat_rewrite(skb, scratch);
	if (ret != TC_ACT_OK)
		return ret;
	if (src_id == UNDERLAY_PORT)
		trace_as_host_packet(skb, scratch);
	ret = encap_and_redirect(skb, &scratch->pkt, src_id, &egress, mode);
	// The packet is already rewritten, so the kernel would take it for another connection.
	return ret == TC_ACT_UNSPEC ? TC_ACT_SHOT : ret;
}

// Applies NAT, and delivers the packet to a local pod. If `retrace` is nonzero, the packet is
// counted under its tuple after NAT.
__noinline int nat_to_pod(struct __sk_buff *skb, __u32 src_id, __u32 dst_id, __u32 retrace)
{
	struct port_ref dst = lookup_port(dst_id);
	struct scratch *scratch = get_scratch();
	int ret;

	if (!scratch || !dst.port)
		return TC_ACT_UNSPEC;
	ret = nat_rewrite(skb, scratch);
	if (ret != TC_ACT_OK)
		return ret;
	nat_update_info(scratch);
	if (retrace)
		trace_as_host_packet(skb, scratch);
	return deliver(skb, &scratch->pkt, src_id, &dst);
}

// Returns whether the fast path may NAT a pod's packets. A pod with its own XDP program is
// excluded, because packets to it would pass through the programs on its veth once more.
static __always_inline bool port_allows_nat_offload(const struct port *port)
{
	return port && !port->policy_enforced && !port->by_veth && port->network == DEFAULT_NETWORK;
}

// The destination of a NATed packet, which determines the meaning of `scratch->target`.
enum nat_action {
	NAT_PASS, // the kernel handles the packet
	NAT_TO_POD, // the target is a port ID
	NAT_TO_POD_RETRACE, // likewise, and the packet is counted under its tuple after NAT
	NAT_TO_EXTERNAL, // the target is the underlay's ifindex
	NAT_TO_NODE, // the target is a next hop ID
};

// Returns the `enum nat_action` for `scratch->pkt`, and sets the NAT fields of `scratch`. `src_id`
// is the port ID of the ingress interface.
__noinline int select_nat_action(struct __sk_buff *skb, __u32 src_id, __u32 mode)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct scratch *scratch = get_scratch();
	__u32 underlay_id = UNDERLAY_PORT, *id;
	struct route route;
	struct port *port;
	struct nat_entry *entry;
	void *l4;
	bool is_pure_ack = false;

	if (!scratch || mode == MODE_OFF || !is_tcp_or_udp(&scratch->pkt))
		return NAT_PASS;
	l4 = data + ETH_HLEN +
	     (scratch->pkt.is_ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr));
	// The bounds check and the read share one branch, so the verifier need not relate two tests
	// of the protocol.
	if (scratch->pkt.protocol == IPPROTO_TCP) {
		if (l4 + TCP_HLEN > end)
			return NAT_PASS;
		is_pure_ack = tcp_payload_is_empty(&scratch->pkt, l4);
	} else if (l4 + UDP_HLEN > end) {
		return NAT_PASS;
	}
	entry = lookup_nat_entry(scratch, skb->ifindex, is_pure_ack);
	if (!entry)
		return NAT_PASS;
	scratch->wire_len = measure_wire_len(skb, data + ETH_HLEN, end, &scratch->pkt);
	scratch->target = entry->out_ifindex;
	id = bpf_map_lookup_elem(&links, &scratch->target);
	if (id) {
		scratch->target = *id;
		port = bpf_map_lookup_elem(&ports, id);
		if (!port_allows_nat_offload(port) ||
		    !can_deliver(skb, port, scratch->wire_len, mode))
			return NAT_PASS;
		return src_id == UNDERLAY_PORT || entry->is_reply ? NAT_TO_POD_RETRACE : NAT_TO_POD;
	}
	port = bpf_map_lookup_elem(&ports, &underlay_id);
	if (!port)
		return NAT_PASS;
	if (port->ifindex == scratch->target)
		return NAT_TO_EXTERNAL;
	if (src_id == UNDERLAY_PORT) {
		// This is an external client's packet, which the kernel sends to its VXLAN device.
		id = lookup_remote(DEFAULT_NETWORK, (void *)scratch->nat_tuple.daddr);
		if (!id)
			return NAT_PASS;
		scratch->target = *id;
		return NAT_TO_NODE;
	}
	port = bpf_map_lookup_elem(&ports, &src_id);
	if (!port)
		return NAT_PASS;
	route = lookup_route(DEFAULT_NETWORK, port->vni, (void *)scratch->nat_tuple.daddr);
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

	if (!scratch)
		return TC_ACT_UNSPEC;
	switch (action) {
	case NAT_TO_POD:
	case NAT_TO_POD_RETRACE:
		return nat_to_pod(skb, src_id, scratch->target, action == NAT_TO_POD_RETRACE);
	case NAT_TO_EXTERNAL:
		return nat_to_external(skb, src_id, scratch->target);
	case NAT_TO_NODE:
		return nat_to_node(skb, src_id, scratch->target, mode);
	default:
		return TC_ACT_UNSPEC;
	}
}

// Parses an unencapsulated packet from the underlay into `scratch->pkt`. Returns false if the fast
// path cannot forward it.
__noinline int parse_external_packet(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	struct ethhdr *eth;
	void *end;

	if (!scratch || skb->pkt_type != PACKET_HOST || skb->vlan_present)
		return false;
	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	__builtin_memset(&scratch->pkt, 0, sizeof(scratch->pkt));
	// Ethernet padding can make the frame longer than the packet.
	return (void *)(eth + 1) <= end && parse_packet(eth, end, &scratch->pkt) &&
	       skb->len >= sizeof(*eth) + scratch->pkt.length && scratch->pkt.ttl > 1;
}

// Revalidates a NAT entry if the kernel is sending `scratch->pkt` as that entry specifies.
static __always_inline void nat_revalidate(struct scratch *scratch, __u32 out_ifindex)
{
	struct nat_entry *opposite = bpf_map_lookup_elem(&translations, build_tuple(scratch, true));
	struct nat_entry *entry;

	if (!opposite)
		return;
	// The packet's tuple before NAT is the reverse of the opposite direction's tuple after NAT.
	reverse_tuple(&scratch->nat_tuple, &opposite->nat_tuple);
	entry = bpf_map_lookup_elem(&translations, &scratch->nat_tuple);
	if (entry && entry->out_ifindex == out_ifindex &&
	    tuple_equal(&entry->nat_tuple, build_tuple(scratch, false)))
		entry->validated_ns = coarse_now_ns();
}

// Counts a flow's packets, and stores its bucket in `bucket_out`. Returns true only when the count
// crosses the threshold, so a busy flow is normally reported once per window.
static __always_inline bool flow_became_busy(const struct packet_info *pkt, __u32 packets,
					     struct candidate_bucket **bucket_out)
{
	__u32 hash = flow_hash(pkt), index = hash % CANDIDATE_BUCKETS, before;
	struct candidate_bucket *bucket = bpf_map_lookup_elem(&candidates, &index);
	__u64 now = coarse_now_ns();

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
	struct port_ref src = lookup_port_by_ifindex(in_ifindex);
	struct port_ref dst = lookup_port_by_ifindex(out_ifindex);
	__u32 underlay_id = UNDERLAY_PORT;
	struct port *underlay = bpf_map_lookup_elem(&ports, &underlay_id);

	if (dst.port && !port_allows_nat_offload(dst.port))
		return false;
	if (src.port)
		return port_allows_nat_offload(src.port);
	return underlay && underlay->ifindex == in_ifindex &&
	       (dst.port || is_vxlan_device(out_ifindex));
}

// Handles `scratch->pkt` as it leaves the kernel after NAT. Revalidates the packet's entry, and
// reports its flow to the agent if the packet goes to a backend and the flow has become busy.
__noinline int nat_observe_egress(struct __sk_buff *skb, __u32 to_backend)
{
	struct scratch *scratch = get_scratch();
	struct candidate_bucket *bucket = 0;
	struct nat_candidate candidate = {};

	if (!settled || !scratch || scratch->pkt.is_fragment || !is_tcp_or_udp(&scratch->pkt))
		return 0;
	if (nat_offload_active())
		nat_revalidate(scratch, skb->ifindex);
	if (!to_backend || (scratch->pkt.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST)) ||
	    !flow_became_busy(&scratch->pkt, segment_count(skb), &bucket) ||
	    !can_offload(skb->ingress_ifindex, skb->ifindex))
		return 0;
	candidate.tuple = *build_tuple(scratch, false);
	candidate.in_ifindex = skb->ingress_ifindex;
	candidate.out_ifindex = skb->ifindex;
	if (bpf_ringbuf_output(&lasting_flows, &candidate, sizeof(candidate), 0) && bucket)
		bucket->packets = 0;
	return 0;
}

#endif
