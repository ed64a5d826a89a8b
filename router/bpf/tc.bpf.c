// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The tc programs. The fast path validates, rewrites and redirects a packet on the interface where
// it arrives. It drops only packets that it has started to rewrite and cannot finish. Any other
// packet goes unmodified to the steering filter (steering.h), and from there to a worker or the
// kernel.
//
// TC_ACT_UNSPEC, which equals TCX_NEXT, passes a packet to the next program or to the stack. The
// fast-path functions return it for a packet that they did not forward.
#include "decap.h"
#include "flows.h"
#include "interlock.h"
#include "marks.h"
#include "nat_offload.h"
#include "redirect.h"
#include "steering.h"
#include "upcall.h"

// The longest time that a packet takes through the kernel's VXLAN device. It waits only in the
// queues of one softirq.
#define VXLAN_DEVICE_TRANSIT_NS 4000000

// The arrival time of each flow bucket's last GRO packet.
DEFINE_ARRAY(merged_at, FLOW_BUCKETS, __u64);

// Additional results of `fast_path_from_underlay`. In both cases, the kernel's VXLAN device
// decapsulates the packet.
//
// The program on that device delivers the packet.
#define VIA_VXLAN_DEVICE (-2)
// The program on that device also applies NAT, and counts the packet for its flow.
#define NAT_VIA_VXLAN_DEVICE (-3)

static __always_inline int to_tc_action(enum verdict verdict)
{
	if (verdict == VERDICT_UPCALL)
		return TC_ACT_REDIRECT;
	return verdict == VERDICT_DROP ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}

static __always_inline struct packet_view skb_view(struct __sk_buff *skb, __u32 ifindex)
{
	return (struct packet_view){
		.ctx = skb,
		.data = (void *)(long)skb->data,
		.end = (void *)(long)skb->data_end,
		.ifindex = ifindex,
	};
}

// Forwards a pod's packet that would otherwise go to the kernel, if its NAT is offloaded.
static __always_inline int nat_from_pod(struct __sk_buff *skb, const struct packet_info *pkt,
					const struct port_ref *src, enum fast_path_mode mode)
{
	struct scratch *scratch;

	if (!nat_offload_active() || !port_allows_nat_offload(src->port))
		return TC_ACT_UNSPEC;
	scratch = get_scratch();
	if (!scratch)
		return TC_ACT_UNSPEC;
	scratch->pkt = *pkt;
	return nat_forward(skb, src->id, mode);
}

// Validates a pod's packet, and forwards it if the fast path has a route for it.
static __always_inline int fast_path_from_pod(struct __sk_buff *skb, __u32 ifindex,
					      enum fast_path_mode mode)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct port_ref src = lookup_port_by_ifindex(ifindex), dst;
	struct ethhdr *eth = data;
	struct route src_route, dst_route;
	struct packet_info pkt = {};
	bool is_nat_reply;
	__u32 wire_len;

	// A redirect would lose an offloaded VLAN tag, or apply it to the outer frame.
	if (!src.port || !src.port->forward_from || skb->vlan_present || (void *)(eth + 1) > end)
		return TC_ACT_UNSPEC;
	if (!mac_equal(eth->h_source, src.port->mac) ||
	    !mac_equal(eth->h_dest, src.port->gateway_mac) || !parse_packet(eth, end, &pkt) ||
	    skb->len != sizeof(*eth) + pkt.length || pkt.ttl <= 1)
		return TC_ACT_UNSPEC;
	src_route = lookup_route(src.port->network, src.port->vni, &pkt.saddr);
	if (src_route.type != ROUTE_LOCAL || src_route.id != src.id)
		return TC_ACT_UNSPEC;
	if (src.port->policy_enforced &&
	    !policy_allows_fast_path(&pkt, (void *)(eth + 1) + pkt.ip_hlen, end))
		return TC_ACT_UNSPEC;
	is_nat_reply = src.port->network == DEFAULT_NETWORK && needs_reverse_nat(&pkt, true);
	wire_len = measure_wire_len(skb, eth + 1, end, &pkt);
	trace_set_flow(&pkt, ifindex, 0);
	dst_route = lookup_route(src.port->network, src.port->vni, &pkt.daddr);
	if (dst_route.type == ROUTE_REMOTE && dst_route.in_cluster)
		return forward_to_node(skb, &pkt, &src, dst_route.id, wire_len, mode);
	if (dst_route.type == ROUTE_NONE || is_nat_reply)
		return nat_from_pod(skb, &pkt, &src, mode);
	dst = lookup_port(dst_route.id);
	if (dst_route.type != ROUTE_LOCAL || !can_deliver(skb, dst.port, wire_len, mode))
		return TC_ACT_UNSPEC;
	if (dst.port->policy_enforced && !src.port->policy_enforced &&
	    !policy_allows_fast_path(&pkt, (void *)(eth + 1) + pkt.ip_hlen, end))
		return TC_ACT_UNSPEC;
	return deliver(skb, &pkt, src.id, &dst);
}

// Removes offloaded priority tags (VID 0). Returns false if the packet is in a VLAN.
static __always_inline bool pop_priority_tags(struct __sk_buff *skb)
{
#pragma unroll
	for (int i = 0; i < MAX_VLAN_TAGS && skb->vlan_present; i++) {
		if ((skb->vlan_tci & VLAN_VID_MASK) || bpf_skb_vlan_pop(skb))
			return false;
	}
	return !skb->vlan_present;
}

// Like `headers_len`, for a VXLAN packet including its outer headers.
static __always_inline __u32 tunnel_headers_len(const void *data, const void *end)
{
	const struct ethhdr *eth = data;

	if ((const void *)(eth + 1) > end)
		return MAX_HEADERS_LEN;
	if (eth->h_proto == bpf_htons(ETH_P_IP))
		return ENCAP_LEN_V4 - ETH_HLEN + headers_len(data + ENCAP_LEN_V4 - ETH_HLEN, end);
	return ENCAP_LEN_V6 - ETH_HLEN + headers_len(data + ENCAP_LEN_V6 - ETH_HLEN, end);
}

// Steers a pod's packet that the fast path did not forward. Returns an `enum verdict`.
__noinline int tc_steer_from_pod(struct __sk_buff *skb, __u32 ifindex)
{
	struct device_entry *dev = bpf_map_lookup_elem(&devices, &ifindex);
	enum verdict verdict;
	struct packet_view view;

	if (!dev)
		return VERDICT_PASS;
	if (!pop_priority_tags(skb))
		return drop(OUTCOME_VLAN_TAGGED);
	pull_headers(skb, MAX_HEADERS_LEN);
	view = skb_view(skb, ifindex);
	verdict = steer_from_pod(&view, dev, upcall_via_veth);
	if (verdict == VERDICT_NAT_REPLY || verdict == VERDICT_MAYBE_NAT_REPLY)
		skb->mark = verdict == VERDICT_NAT_REPLY ? answer_mark : maybe_mark;
	if (dev->policy_enforced)
		require_policy_evaluation(skb);
	return verdict;
}

// Ingress of a pod's host-side veth.
SEC("classifier")
int viaduct_tc_pod(struct __sk_buff *skb)
{
	__u32 ifindex = skb->ifindex;
	enum fast_path_mode mode = current_mode();
	int ret = TC_ACT_UNSPEC;
	enum verdict verdict;

	trace_begin_skb(skb, TRACE_FROM_POD);
	if (mode == MODE_STANDALONE ||
	    (mode == MODE_MANAGED && !flow_pending_on_upcall(skb, ifindex)))
		ret = fast_path_from_pod(skb, ifindex, mode);
	if (ret != TC_ACT_UNSPEC) {
		trace_report_forwarded(skb);
		return ret;
	}
	trace_before_steering(skb, TRACE_FROM_POD);
	verdict = tc_steer_from_pod(skb, ifindex);
	trace_report_verdict(verdict);
	return to_tc_action(verdict);
}

// Marks a reply that needs reverse NAT. Conntrack skips pod-to-pod packets without such a mark.
static __always_inline void mark_nat_reply(struct __sk_buff *skb)
{
	enum reply_match reply;
	struct ethhdr *eth;

	if (!current_walk())
		return;
	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	if ((void *)(eth + 1) > (void *)(long)skb->data_end)
		return;
	reply = match_nat_reply(eth + 1, (void *)(long)skb->data_end, eth->h_proto, false);
	if (reply)
		skb->mark = reply == REPLY_YES ? answer_mark : maybe_mark;
}

// Ingress of a pod's host-side veth, behind the XDP program. XDP cannot mark the packets it passes.
SEC("classifier")
int viaduct_tc_passed(struct __sk_buff *skb)
{
	mark_nat_reply(skb);
	return TC_ACT_UNSPEC;
}

// Ingress of the host-side veth of an isolated pod that uses only the kernel fallback.
SEC("classifier")
int viaduct_tc_from_isolated(struct __sk_buff *skb)
{
	require_policy_evaluation(skb);
	return TC_ACT_UNSPEC;
}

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
	if (mark != translated_mark && mark != served_mark && mark != returned_mark &&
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
		if (mark == translated_mark)
			kernel_nat_record(scratch);
		nat_observe_egress(skb, mark != returned_mark);
	}
	return TC_ACT_UNSPEC;
}

// Egress of the underlay interface. A reply to an external client revalidates its NAT entry.
SEC("classifier")
int viaduct_tc_left(struct __sk_buff *skb)
{
	struct scratch *scratch;
	struct ethhdr *eth;

	if (skb->mark != returned_mark)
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

// Returns whether the kernel's VXLAN device has to decapsulate this packet. That applies to a GRO
// packet, because without DECAP_L4_UDP a program cannot clear the tunnel GSO type. It also applies
// to the flow's next packets, which could otherwise overtake the GRO packet.
static __always_inline bool needs_vxlan_device(struct __sk_buff *skb, const struct packet_info *pkt)
{
	__u64 now, *last_gro_ns;
	__u32 bucket;

	if (has_7_3)
		return false;
	bucket = flow_hash(pkt) % FLOW_BUCKETS;
	now = coarse_now_ns();
	last_gro_ns = bpf_map_lookup_elem(&merged_at, &bucket);
	if (!last_gro_ns)
		return true;
	if (skb->gso_size) {
		*last_gro_ns = now;
		return true;
	}
	return now - *last_gro_ns < VXLAN_DEVICE_TRANSIT_NS;
}

// Returns whether the kernel has a VXLAN device for this packet, with a program attached.
static __always_inline bool has_vxlan_device(const struct outer_info *outer, __u32 network)
{
	__u32 over_ipv6 = outer->is_ipv6;

	return network == DEFAULT_NETWORK && bpf_map_lookup_elem(&overlays, &over_ipv6);
}

// Marks a validated packet for delivery by the program on the VXLAN device, if there is one.
static __always_inline int defer_to_vxlan_device(struct __sk_buff *skb,
						 const struct outer_info *outer, __u32 network)
{
	if (!has_vxlan_device(outer, network))
		return TC_ACT_UNSPEC;
	skb->mark = checked_mark;
	return VIA_VXLAN_DEVICE;
}

// Removes the outer headers, and delivers the packet.
static __always_inline int decapsulate(struct __sk_buff *skb, struct decap_info *decap)
{
	__u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | (has_7_3 ? DECAP_L4_UDP : 0);
	struct packet_info *pkt = &decap->pkt;
	void *data, *end;

	// Kernels before 6.4 reject these flags, so the VXLAN device handles a change of family.
	if (pkt->is_ipv6 != decap->outer.is_ipv6)
		flags |= pkt->is_ipv6 ? DECAP_L3_IPV6 : DECAP_L3_IPV4;
	if (bpf_skb_adjust_room(skb, -(__s32)decap->outer_len, BPF_ADJ_ROOM_MAC, flags))
		return defer_to_vxlan_device(skb, &decap->outer, decap->dst.port->network);
	data = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if (!ip_header_in_bounds(data + sizeof(struct ethhdr), end))
		return TC_ACT_SHOT;
	((struct ethhdr *)data)->h_proto = ethertype_of(pkt);
	update_skb_csum(skb, set_ecn(pkt, data + sizeof(struct ethhdr), decap->ecn));
	return deliver(skb, pkt, UNDERLAY_PORT, &decap->dst);
}

// Handles a VXLAN packet that may be a reply to a local pod or to an external client. If its NAT is
// offloaded, the program on the VXLAN device forwards it. Otherwise it goes to the kernel, with a
// mark that saves nftables from validating the sender again.
static __always_inline int defer_nat_reply(struct __sk_buff *skb, const struct decap_info *decap)
{
	struct scratch *scratch;

	if (!decap->maybe_nat_reply || !has_vxlan_device(&decap->outer, DEFAULT_NETWORK))
		return TC_ACT_UNSPEC;
	skb->mark = known_mark;
	scratch = nat_offload_active() ? get_scratch() : 0;
	if (!scratch)
		return TC_ACT_UNSPEC;
	scratch->pkt = decap->pkt;
	if (!has_nat_entry(skb))
		return TC_ACT_UNSPEC;
	skb->mark = checked_mark;
	return NAT_VIA_VXLAN_DEVICE;
}

// Validates a VXLAN packet from another node, and delivers it if the fast path has a route for it.
__noinline int fast_path_from_underlay(struct __sk_buff *skb, enum fast_path_mode mode)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct decap_info decap = {};
	__u32 wire_len;

	if (!parse_tunnel_packet(data, end, skb->len, &decap))
		return defer_nat_reply(skb, &decap);
	wire_len = measure_wire_len(skb, decap.inner_eth + 1, end, &decap.pkt);
	if (!can_deliver(skb, decap.dst.port, wire_len, mode))
		return TC_ACT_UNSPEC;
	trace_set_tunnel_flow(&decap);
	// Verifying an outer UDP checksum is left to the kernel.
	if (decap.outer.has_udp_csum || needs_vxlan_device(skb, &decap.pkt))
		return defer_to_vxlan_device(skb, &decap.outer, decap.dst.port->network);
	return decapsulate(skb, &decap);
}

// Returns false if the linear data shows that a packet is not UDP. Does not pull any data.
static __always_inline bool may_be_vxlan(const struct __sk_buff *skb)
{
	const struct ethhdr *eth = (void *)(long)skb->data;
	const struct ipv6hdr *ip6 = (void *)(eth + 1);
	const struct iphdr *ip4 = (void *)(eth + 1);
	const void *end = (void *)(long)skb->data_end;

	if ((void *)(eth + 1) > end)
		return true;
	if (eth->h_proto == bpf_htons(ETH_P_IP))
		return (void *)(ip4 + 1) > end || ip4->protocol == IPPROTO_UDP;
	if (eth->h_proto == bpf_htons(ETH_P_IPV6))
		return (void *)(ip6 + 1) > end || ip6->nexthdr == IPPROTO_UDP;
	return false;
}

// Forwards an external client's packet to a Service backend, if its NAT is offloaded.
static __always_inline int nat_from_external(struct __sk_buff *skb, enum fast_path_mode mode)
{
	int ret;

	if (mode == MODE_OFF || !nat_offload_active() || !parse_external_packet(skb))
		return TC_ACT_UNSPEC;
	ret = nat_forward(skb, UNDERLAY_PORT, mode);
	if (ret != TC_ACT_UNSPEC)
		trace_report(HANDLER_FAST_PATH);
	return ret;
}

// Steers an underlay packet that the fast path did not forward. Returns a tc action.
__noinline int tc_steer_from_underlay(struct __sk_buff *skb)
{
	enum verdict verdict;
	struct packet_view view;

	trace_before_steering(skb, TRACE_UNDERLAY);
	view = skb_view(skb, skb->ifindex);
	verdict = steer_from_underlay(&view, upcall_via_veth);
	trace_report_verdict(verdict);
	return to_tc_action(verdict);
}

// Forwards a packet from the underlay on the fast path, or steers it.
static __always_inline int handle_underlay(struct __sk_buff *skb, enum fast_path_mode mode)
{
	__u32 ifindex = skb->ifindex;
	struct device_entry *dev = bpf_map_lookup_elem(&devices, &ifindex);
	int ret = TC_ACT_UNSPEC;
	struct packet_view view;

	// A VLAN on this interface is another network, and is left to the kernel.
	if (!pop_priority_tags(skb))
		return TC_ACT_UNSPEC;
	// Anything but UDP is host traffic or comes from an external client, and needs no steering.
	if (!may_be_vxlan(skb)) {
		ret = nat_from_external(skb, mode);
		if (ret != TC_ACT_UNSPEC)
			return ret;
		return dev ? to_tc_action(pass()) : TC_ACT_UNSPEC;
	}
	pull_headers(skb, tunnel_headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	view = skb_view(skb, ifindex);
	if (view.data + ETH_HLEN > view.end)
		return TC_ACT_UNSPEC;
	trace_begin_skb(skb, TRACE_UNDERLAY);
	if ((mode == MODE_STANDALONE ||
	     (mode == MODE_MANAGED && !flow_pending_on_upcall(skb, ifindex))) &&
	    !(dev && is_for_other_host(view.data, dev)))
		ret = fast_path_from_underlay(skb, mode);
	if (ret == NAT_VIA_VXLAN_DEVICE)
		return TC_ACT_UNSPEC;
	if (ret != TC_ACT_UNSPEC) {
		trace_report(HANDLER_FAST_PATH);
		return ret == VIA_VXLAN_DEVICE ? TC_ACT_UNSPEC : ret;
	}
	ret = nat_from_external(skb, mode);
	if (ret != TC_ACT_UNSPEC)
		return ret;
	return dev ? tc_steer_from_underlay(skb) : TC_ACT_UNSPEC;
}

// Ingress of the underlay interface.
SEC("classifier")
int viaduct_tc_underlay(struct __sk_buff *skb)
{
	return handle_underlay(skb, current_mode());
}

// Delivers a packet that XDP has validated, decapsulated and tagged with its target interface.
static __always_inline int deliver_from_xdp(struct __sk_buff *skb)
{
	struct packet_info pkt = {};
	struct port_ref dst;
	struct ethhdr *eth;
	__u32 ifindex;
	void *end;

	if (!pop_priority_tags(skb))
		return to_tc_action(drop(OUTCOME_VLAN_TAGGED));
	pull_headers(skb, headers_len((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if ((void *)(eth + 1) > end || !parse_packet(eth, end, &pkt))
		return to_tc_action(drop(OUTCOME_MALFORMED));
	__builtin_memcpy(&ifindex, ((struct xdp_decap_tag *)eth)->ifindex, sizeof(ifindex));
	dst = lookup_port_by_ifindex(ifindex);
	if (!dst.port || !dst.port->ifindex)
		return to_tc_action(drop(OUTCOME_PORT_GONE));
	__builtin_memcpy(eth->h_dest, dst.port->mac, ETH_ALEN);
	__builtin_memcpy(eth->h_source, dst.port->gateway_mac, ETH_ALEN);
	measure_wire_len(skb, eth + 1, end, &pkt);
	count_packet(UNDERLAY_PORT, COUNTER_RX, &pkt);
	count_packet(dst.id, COUNTER_TX, &pkt);
	// If the NIC has verified a checksum, it may have been only the outer one.
	bpf_csum_level(skb, BPF_CSUM_LEVEL_RESET);
	bpf_skb_change_type(skb, PACKET_HOST);
	return redirect_to_pod(skb, dst.port);
}

// Ingress of the underlay interface, behind the XDP program. Without the agent, XDP passes every
// packet and this program does all the work.
SEC("classifier")
int viaduct_tc_behind(struct __sk_buff *skb)
{
	struct ethhdr *eth = (void *)(long)skb->data;
	enum fast_path_mode mode;

	if ((void *)(eth + 1) <= (void *)(long)skb->data_end && has_xdp_decap_tag(eth))
		return deliver_from_xdp(skb);
	mode = current_mode();
	return mode == MODE_STANDALONE ? handle_underlay(skb, mode) : nat_from_external(skb, mode);
}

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

	if (skb->mark != checked_mark) {
		if (skb->mark == known_mark)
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

// Ingress of the kernel's VXLAN device.
SEC("classifier")
int viaduct_tc_overlay(struct __sk_buff *skb)
{
	int ret;

	if (skb->priority == UNEVALUATED_PRIORITY)
		return to_tc_action(drop(OUTCOME_TUNNEL_FROM_POD));
	ret = fast_path_from_vxlan_device(skb);
	if (ret != TC_ACT_UNSPEC)
		return ret;
	counter_add(UNDERLAY_PORT, COUNTER_VXLAN_PASSED, skb->gso_segs ? skb->gso_segs : 1,
		    skb->len - ETH_HLEN);
	policy_handle_icmp_error(skb);
	return TC_ACT_UNSPEC;
}

// Ingress of an upcall veth's host end. Redirects a worker's output to its egress interface.
SEC("classifier")
int viaduct_tc_trunk(struct __sk_buff *skb)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;
	struct upcall_mac mac;
	struct port *port;
	__u32 port_id;

	if ((void *)(eth + 1) > end)
		return TC_ACT_SHOT;
	__builtin_memcpy(&mac, eth->h_source, sizeof(mac));
	// The kernel sends its own neighbour discovery when the worker's end comes up.
	if (!is_upcall_mac(&mac))
		return TC_ACT_SHOT;
	port_id = bpf_ntohs(mac.port_id);
	port = bpf_map_lookup_elem(&ports, &port_id);
	if (!port || !port->ifindex)
		return to_tc_action(drop(OUTCOME_PORT_GONE));
	__builtin_memcpy(eth->h_source, port->gateway_mac, ETH_ALEN);
	if (port_id == UNDERLAY_PORT) {
		if (capture_tx_enabled()) {
			trace_reset(TRACE_UNDERLAY);
			trace_load_skb(skb, TRACE_UNDERLAY);
			trace_set_accountable(true);
			trace_finish(HANDLER_WORKER_TX);
		}
		return bpf_redirect(port->ifindex, 0);
	}
	// The frame has the pod's MAC, so the upcall veth classified it as PACKET_OTHERHOST.
	bpf_skb_change_type(skb, PACKET_HOST);
	return redirect_to_pod(skb, port);
}
