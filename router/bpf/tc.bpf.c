// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Hooks in tc. The first tier: what is settled is checked, rewritten and sent on where it arrives. It
// drops nothing but what it has begun to rewrite and cannot end. Everything else is handed over
// untouched, and the rules of the pinholes say to whom: to a worker by the trunk, or to the kernel.
//
// The large steps are global functions, which the verifier checks once. Inlined, they are checked for
// each state of their caller: Linux 7.3 then needs twelve seconds for these programs.
#include "redirect.h"
#include "flows.h"
#include "interlock.h"
#include "nat_offload.h"
#include "decap.h"
#include "steering.h"
#include "fib.h"
#include "upcall.h"

// For how long a packet may be on its way through the kernel's VXLAN device: queues of one softirq.
#define ON_THE_WAY_NS 4000000

// When a merged packet of a flow came last.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, FLOWS_APART);
	__type(key, __u32);
	__type(value, __u64);
} merged_at SEC(".maps");

// A packet that the kernel's VXLAN device takes apart, and the hook there delivers.
#define BY_OVERLAY (-2)
// The same, but that hook translates it first, and counts it for its flow.
#define TRANSLATED_BY_OVERLAY (-3)
// The mark of such a packet (fib/src/ids.rs), which our firewall rules know, too.
volatile const __u32 checked_mark;
// The mark of one for this node itself, whose sender was checked: likewise.
volatile const __u32 known_mark;
// The marks of what the kernel has translated on its way to a backend, of answers to that, and of what may be one.
volatile const __u32 translated_mark;
volatile const __u32 answer_mark;
volatile const __u32 maybe_mark;
// Of kernel 6.4 (include/uapi/linux/bpf.h); headers of user space may be older.
#define DECAP_L3_IPV4 (1ULL << 7)
#define DECAP_L3_IPV6 (1ULL << 8)

static __always_inline int in_tc(enum verdict verdict)
{
	if (verdict == GIVEN)
		return TC_ACT_REDIRECT;
	return verdict == DROP ? TC_ACT_SHOT : HAND_OVER;
}

static __always_inline struct view view_of_skb(struct __sk_buff *skb, __u32 ifindex)
{
	return (struct view){
		.ctx = skb,
		.data = (void *)(long)skb->data,
		.end = (void *)(long)skb->data_end,
		.ifindex = ifindex,
	};
}

// Carries what is the kernel's otherwise, if that has to be translated and hooks may.
static __always_inline int carry_for_kernel(struct __sk_buff *skb, const struct inner *in,
					    const struct numbered *from, enum carrying how)
{
	struct desk *desk;

	if (!hooks_translate() || !is_free(from->port))
		return HAND_OVER;
	desk = own_desk();
	if (!desk)
		return HAND_OVER;
	desk->in = *in;
	return carry_translated(skb, from->id, how);
}

// Carries what a pod has sent, if that is settled.
static __always_inline int carry_from_pod(struct __sk_buff *skb, __u32 ifindex, enum carrying how)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct numbered from = port_of_link(ifindex), to;
	struct ethhdr *eth = data;
	struct where owner, goal;
	struct inner in = {};
	bool kernels;
	__u32 wire;

	// A tag beside the packet is lost by a redirect, or lands on the outer frame.
	if (!from.port || !from.port->from || skb->vlan_present || (void *)(eth + 1) > end)
		return HAND_OVER;
	if (!same_mac(eth->h_source, from.port->mac) ||
	    !same_mac(eth->h_dest, from.port->gateway_mac) || !read_inner(eth, end, &in) ||
	    skb->len != sizeof(*eth) + in.length || in.hops <= 1)
		return HAND_OVER;
	owner = where_is(from.port->network, from.port->vni, &in.source);
	if (owner.kind != HERE || owner.id != from.id)
		return HAND_OVER;
	if (from.port->policed && !is_permitted(&in, (void *)(eth + 1) + in.header, end))
		return HAND_OVER;
	kernels = from.port->network == DEFAULT_NETWORK && is_kernels(&in, true);
	wire = on_the_wire(skb, eth + 1, end, &in);
	know(&in, ifindex, 0);
	goal = where_is(from.port->network, from.port->vni, &in.destination);
	if (goal.kind == THERE && goal.in_cluster)
		return to_node(skb, &in, &from, goal.id, wire, how);
	if (goal.kind == NOWHERE || kernels)
		return carry_for_kernel(skb, &in, &from, how);
	to = port_of(goal.id);
	if (goal.kind != HERE || !takes(skb, to.port, wire, how))
		return HAND_OVER;
	if (to.port->policed && !from.port->policed &&
	    !is_permitted(&in, (void *)(eth + 1) + in.header, end))
		return HAND_OVER;
	return deliver(skb, &in, from.id, &to);
}

// Takes a priority tag off that is beside the packet: it names no VLAN (VID 0). False: the packet is
// in a VLAN.
static __always_inline bool untag(struct __sk_buff *skb)
{
#pragma unroll
	for (int i = 0; i < MAX_TAGS && skb->vlan_present; i++) {
		if ((skb->vlan_tci & VLAN_ID) || bpf_skb_vlan_pop(skb))
			return false;
	}
	return !skb->vlan_present;
}

// The same for a tunnel packet with its outer headers.
static __always_inline __u32 headers_of_tunnel(const void *data, const void *end)
{
	const struct ethhdr *eth = data;

	if ((const void *)(eth + 1) > end)
		return HEADERS;
	if (eth->h_proto == bpf_htons(ETH_P_IP))
		return HEADER_V4 - ETH_HLEN + headers_of(data + HEADER_V4 - ETH_HLEN, end);
	return HEADER_V6 - ETH_HLEN + headers_of(data + HEADER_V6 - ETH_HLEN, end);
}

// Says whose a pod's packet is that hooks do not carry.
__noinline int hand_over(struct __sk_buff *skb, __u32 ifindex)
{
	struct device *dev = bpf_map_lookup_elem(&devices, &ifindex);
	enum verdict verdict;
	struct view packet;

	if (!dev)
		return PASS;
	if (!untag(skb))
		return drop(VLAN_TAGGED);
	pull(skb, HEADERS);
	packet = view_of_skb(skb, ifindex);
	verdict = from_pod(&packet, dev, to_trunk);
	if (verdict == ANSWERS || verdict == MAY_ANSWER)
		skb->mark = verdict == ANSWERS ? answer_mark : maybe_mark;
	if (dev->policed)
		require_judgement(skb);
	return verdict;
}

// Host end of a pod's veth.
SEC("classifier")
int viaduct_tc_pod(struct __sk_buff *skb)
{
	__u32 ifindex = skb->ifindex;
	enum carrying how = carrying();
	int carried = HAND_OVER;
	enum verdict verdict;

	begin_skb(skb, AT_POD);
	if (how == ALONE || (how == LED && !is_at_worker(skb, ifindex)))
		carried = carry_from_pod(skb, ifindex, how);
	if (carried != HAND_OVER) {
		tell_carried(skb);
		return carried;
	}
	see(skb, AT_POD);
	verdict = hand_over(skb, ifindex);
	tell_verdict(verdict);
	return in_tc(verdict);
}

// Marks an answer that the kernel has to translate back: others between pods it does not track.
static __always_inline void mark_answer(struct __sk_buff *skb)
{
	enum translation found;
	struct ethhdr *eth;

	if (!present_walk())
		return;
	pull(skb, headers_of((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	if ((void *)(eth + 1) > (void *)(long)skb->data_end)
		return;
	found = translation_of(eth + 1, (void *)(long)skb->data_end, eth->h_proto, false);
	if (found)
		skb->mark = found == ANSWER ? answer_mark : maybe_mark;
}

// Host end of a pod's veth behind XDP, which cannot mark what it passes.
SEC("classifier")
int viaduct_tc_passed(struct __sk_buff *skb)
{
	mark_answer(skb);
	return HAND_OVER;
}

// Host end of the veth of an isolated pod that the kernel alone carries: what the pod sends.
SEC("classifier")
int viaduct_tc_from_isolated(struct __sk_buff *skb)
{
	require_judgement(skb);
	return HAND_OVER;
}

// The same for what the kernel sends to that pod.
SEC("classifier")
int viaduct_tc_to_isolated(struct __sk_buff *skb)
{
	return is_unjudged(skb) ? in_tc(drop(UNJUDGED)) : HAND_OVER;
}

// Counts what the host itself sends, or somebody outside the cluster: no other hook sees it.
static __always_inline void see_hosts(struct __sk_buff *skb)
{
	__u32 underlay = 0;
	const struct port *port;

	if (!counts_flows)
		return;
	begin(BY_HOST);
	see_skb(skb, BY_HOST);
	port = bpf_map_lookup_elem(&ports, &underlay);
	// What comes from another node's own address without a tunnel, to a port of this host, was not seen there.
	if (!port || !port->ifindex || skb->ingress_ifindex != port->ifindex)
		leave_seen(DEFAULT_NETWORK);
	tell_tier(KERNEL);
}

// Where the kernel sends to a pod, or into its VXLAN device: notes the flows that it has translated, and those that network
// policies permit.
SEC("classifier")
int viaduct_tc_sent(struct __sk_buff *skb)
{
	struct desk *desk = own_desk();
	__u32 marked = skb->mark;
	bool permits = (marked & ~POLICIES) == permitted_mark;
	struct ethhdr *eth;
	void *end;

	if (is_unjudged(skb))
		return in_tc(drop(UNJUDGED));
	see_hosts(skb);
	if (marked != translated_mark && marked != served_mark && marked != returned_mark && !permits)
		return HAND_OVER;
	skb->mark = 0;
	pull(skb, headers_of((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if (!desk || (void *)(eth + 1) > end)
		return HAND_OVER;
	__builtin_memset(&desk->in, 0, sizeof(desk->in));
	if (permits) {
		note_permitted(eth, end, desk, marked & POLICIES);
	} else if (read_flow(eth + 1, end, eth->h_proto, &desk->in) && !desk->in.later) {
		if (marked == translated_mark)
			note_translated(desk);
		follow_translated(skb, marked != returned_mark);
	}
	return HAND_OVER;
}

// Where the kernel sends to the underlay: an answer to a client outside shows that it still translates there.
SEC("classifier")
int viaduct_tc_left(struct __sk_buff *skb)
{
	struct desk *desk;
	struct ethhdr *eth;

	if (skb->mark != returned_mark)
		return HAND_OVER;
	skb->mark = 0;
	desk = own_desk();
	pull(skb, headers_of((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	if (!desk || (void *)(eth + 1) > (void *)(long)skb->data_end)
		return HAND_OVER;
	__builtin_memset(&desk->in, 0, sizeof(desk->in));
	if (read_flow(eth + 1, (void *)(long)skb->data_end, eth->h_proto, &desk->in) && !desk->in.later)
		follow_translated(skb, false);
	return HAND_OVER;
}

// Whether the kernel's VXLAN device has to take this packet apart: it is merged, and on kernels before
// DECAP_L4_UDP a hook cannot clear what the tunnel has left in it; or one of its flow was a moment
// ago, and may still be on the way there.
static __always_inline bool needs_overlay(struct __sk_buff *skb, const struct inner *in)
{
	__u32 flow = flow_hash(in) % FLOWS_APART;
	__u64 now = tick_ns();
	__u64 *last = bpf_map_lookup_elem(&merged_at, &flow);

	if (!last)
		return true;
	if (skb->gso_size) {
		*last = now;
		return true;
	}
	return now - *last < ON_THE_WAY_NS;
}

// Whether the kernel's VXLAN device for such packets has a hook.
static __always_inline bool has_overlay(const struct outer *outer, __u32 network)
{
	__u32 family = outer->v6;

	return network == DEFAULT_NETWORK && bpf_map_lookup_elem(&overlays, &family);
}

// Leaves a packet that may be delivered to the kernel's VXLAN device, if there is one with a hook.
static __always_inline int by_overlay(struct __sk_buff *skb, const struct outer *outer, __u32 network)
{
	if (!has_overlay(outer, network))
		return HAND_OVER;
	skb->mark = checked_mark;
	return BY_OVERLAY;
}

// Takes the outer headers off and delivers.
static __always_inline int decapsulate(struct __sk_buff *skb, struct arrived *it)
{
	__u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO;
	struct inner *in = &it->in;
	void *data, *end;

	// Before Linux 6.4 a hook cannot say that the packet's family changes.
	if (in->v6 != it->outer.v6)
		flags |= in->v6 ? DECAP_L3_IPV6 : DECAP_L3_IPV4;
	if (bpf_skb_adjust_room(skb, -(__s32)it->front, BPF_ADJ_ROOM_MAC, flags))
		return by_overlay(skb, &it->outer, it->to.port->network);
	data = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if (!has_header(data + sizeof(struct ethhdr), end))
		return TC_ACT_SHOT;
	((struct ethhdr *)data)->h_proto = kind_of(in);
	sum_follows(skb, mark(in, data + sizeof(struct ethhdr), it->ecn));
	return deliver(skb, in, 0, &it->to);
}

// Leaves an answer to the hook at the kernel's VXLAN device, if hooks may translate it: to a pod, or to a client outside. Others are the
// kernel's, whose firewall rules need not look again for who has sent them.
static __always_inline int leave_answer(struct __sk_buff *skb, const struct arrived *it)
{
	struct desk *desk;

	if (!it->kernels || !has_overlay(&it->outer, DEFAULT_NETWORK))
		return HAND_OVER;
	skb->mark = known_mark;
	desk = hooks_translate() ? own_desk() : 0;
	if (!desk)
		return HAND_OVER;
	desk->in = it->in;
	if (!is_translated(skb))
		return HAND_OVER;
	skb->mark = checked_mark;
	return TRANSLATED_BY_OVERLAY;
}

// Carries what another node has sent, if that is settled.
__noinline int carry_from_underlay(struct __sk_buff *skb, enum carrying how)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct arrived it = {};
	__u32 wire;

	if (!read_arrived(data, end, skb->len, &it))
		return leave_answer(skb, &it);
	wire = on_the_wire(skb, it.frame + 1, end, &it.in);
	if (!takes(skb, it.to.port, wire, how))
		return HAND_OVER;
	know_arrived(&it);
	// Whether a checksum is right is for the kernel to see.
	if (it.outer.summed || needs_overlay(skb, &it.in))
		return by_overlay(skb, &it.outer, it.to.port->network);
	return decapsulate(skb, &it);
}

// Whether a packet may be one of a tunnel, as far as can be seen without moving its bytes.
static __always_inline bool may_be_tunnel(const struct __sk_buff *skb)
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

// Carries what a client outside the cluster has sent to a service, if hooks may translate it.
static __always_inline int carry_to_service(struct __sk_buff *skb, enum carrying how)
{
	int carried;

	if (how == NOT || !hooks_translate() || !read_client(skb))
		return HAND_OVER;
	carried = carry_translated(skb, 0, how);
	if (carried != HAND_OVER)
		tell(HOOKS);
	return carried;
}

// Says whose a packet from the underlay is that hooks do not carry.
__noinline int hand_over_from_underlay(struct __sk_buff *skb)
{
	enum verdict verdict;
	struct view packet;

	see(skb, OUTSIDE);
	packet = view_of_skb(skb, skb->ifindex);
	verdict = from_underlay(&packet, to_trunk);
	tell_verdict(verdict);
	return in_tc(verdict);
}

// Carries what has come from the underlay, or says whose it is.
static __always_inline int from_outside(struct __sk_buff *skb, enum carrying how)
{
	__u32 ifindex = skb->ifindex;
	struct device *dev = bpf_map_lookup_elem(&devices, &ifindex);
	int carried = HAND_OVER;
	struct view packet;

	// A VLAN of this interface is another network, which the kernel has a device for, or nobody.
	if (!untag(skb))
		return HAND_OVER;
	// The host's own, or a client's, which need not be looked at closer.
	if (!may_be_tunnel(skb)) {
		carried = carry_to_service(skb, how);
		if (carried != HAND_OVER)
			return carried;
		return dev ? in_tc(pass()) : HAND_OVER;
	}
	pull(skb, headers_of_tunnel((void *)(long)skb->data, (void *)(long)skb->data_end));
	packet = view_of_skb(skb, ifindex);
	if (packet.data + ETH_HLEN > packet.end)
		return HAND_OVER;
	begin_skb(skb, OUTSIDE);
	if ((how == ALONE || (how == LED && !is_at_worker(skb, ifindex))) &&
	    !(dev && for_another_mac(packet.data, dev)))
		carried = carry_from_underlay(skb, how);
	if (carried == TRANSLATED_BY_OVERLAY)
		return HAND_OVER;
	if (carried != HAND_OVER) {
		tell(HOOKS);
		return carried == BY_OVERLAY ? HAND_OVER : carried;
	}
	carried = carry_to_service(skb, how);
	if (carried != HAND_OVER)
		return carried;
	return dev ? hand_over_from_underlay(skb) : HAND_OVER;
}

// The underlay.
SEC("classifier")
int viaduct_tc_underlay(struct __sk_buff *skb)
{
	return from_outside(skb, carrying());
}

// Delivers what XDP has checked and pulled, and has written the interface into.
static __always_inline int deliver_pulled(struct __sk_buff *skb)
{
	struct inner in = {};
	struct numbered to;
	struct ethhdr *eth;
	__u32 ifindex;
	void *end;

	if (!untag(skb))
		return in_tc(drop(VLAN_TAGGED));
	pull(skb, headers_of((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if ((void *)(eth + 1) > end || !read_inner(eth, end, &in))
		return in_tc(drop(MALFORMED));
	__builtin_memcpy(&ifindex, ((struct pulled *)eth)->ifindex, sizeof(ifindex));
	to = port_of_link(ifindex);
	// It has gone in the meantime.
	if (!to.port || !to.port->ifindex)
		return in_tc(drop(PORT_GONE));
	__builtin_memcpy(eth->h_dest, to.port->mac, ETH_ALEN);
	__builtin_memcpy(eth->h_source, to.port->gateway_mac, ETH_ALEN);
	on_the_wire(skb, eth + 1, end, &in);
	count(0, RECEIVED, &in);
	count(to.id, SENT, &in);
	// What a NIC has found right is the outer packet's sum, for all that is known.
	bpf_csum_level(skb, BPF_CSUM_LEVEL_RESET);
	bpf_skb_change_type(skb, PACKET_HOST);
	return to_pod(skb, to.port);
}

// The underlay behind XDP, which passes all when the daemon is gone.
SEC("classifier")
int viaduct_tc_behind(struct __sk_buff *skb)
{
	struct ethhdr *eth = (void *)(long)skb->data;
	enum carrying how;

	if ((void *)(eth + 1) <= (void *)(long)skb->data_end && is_pulled(eth))
		return deliver_pulled(skb);
	how = carrying();
	return how == ALONE ? from_outside(skb, how) : carry_to_service(skb, how);
}

// Carries an answer that has to be translated back. `to_pod`: to one of this node, and not to a client outside.
static __always_inline int carry_answer(struct __sk_buff *skb, const struct inner *in, bool to_pod)
{
	struct desk *desk = hooks_translate() || to_pod ? own_desk() : 0;
	int carried;

	if (!desk)
		return HAND_OVER;
	desk->in = *in;
	carried = carry_translated(skb, 0, carrying());
	if (carried != HAND_OVER) {
		tell(HOOKS);
	} else if (to_pod) {
		mark_answer(skb);
	} else {
		// No other hook counts it.
		know_translated(skb, desk);
		tell(KERNEL);
	}
	return carried;
}

// Delivers what the underlay's hook has checked and left to the kernel's VXLAN device.
static __always_inline int carry_from_overlay(struct __sk_buff *skb)
{
	struct place place = { .network = DEFAULT_NETWORK };
	void *data, *end;
	struct inner in = {};
	struct numbered to;
	struct ethhdr *eth;
	bool answers;
	__u32 *id;

	if (skb->mark != checked_mark) {
		if (skb->mark == known_mark)
			skb->mark = 0;
		mark_answer(skb);
		return HAND_OVER;
	}
	skb->mark = 0;
	pull(skb, headers_of((void *)(long)skb->data, (void *)(long)skb->data_end));
	data = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	eth = data;
	if ((void *)(eth + 1) > end || !read_inner(eth, end, &in) || in.hops <= 1)
		return HAND_OVER;
	answers = is_kernels(&in, false);
	place.address = in.destination;
	id = answers ? 0 : bpf_map_lookup_elem(&locals, &place);
	if (!id)
		return carry_answer(skb, &in, answers);
	to = port_of(*id);
	if (!takes(skb, to.port, on_the_wire(skb, eth + 1, end, &in), carrying()))
		return HAND_OVER;
	return deliver(skb, &in, 0, &to);
}

// The kernel's VXLAN device.
SEC("classifier")
int viaduct_tc_overlay(struct __sk_buff *skb)
{
	int carried;

	if (skb->priority == UNSEEN_PRIORITY)
		return in_tc(drop(TUNNEL_FROM_POD));
	carried = carry_from_overlay(skb);
	if (carried == HAND_OVER)
		add(0, LEFT, skb->gso_segs ? skb->gso_segs : 1, skb->len - ETH_HLEN);
	return carried;
}

// The hooks' end of a trunk: what a worker sends.
SEC("classifier")
int viaduct_tc_trunk(struct __sk_buff *skb)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct ethhdr *eth = data;
	struct trunk_mac to;
	struct port *port;
	__u32 id;

	if ((void *)(eth + 1) > end)
		return TC_ACT_SHOT;
	__builtin_memcpy(&to, eth->h_source, sizeof(to));
	// The kernel greets its neighbours when the worker's end comes up.
	if (!is_of_worker(&to))
		return TC_ACT_SHOT;
	id = bpf_ntohs(to.port);
	port = bpf_map_lookup_elem(&ports, &id);
	// It has gone in the meantime.
	if (!port || !port->ifindex)
		return in_tc(drop(PORT_GONE));
	__builtin_memcpy(eth->h_source, port->gateway_mac, ETH_ALEN);
	if (!id) {
		if (shows_sent()) {
			begin(OUTSIDE);
			see_skb(skb, OUTSIDE);
			claim(true);
			tell_tier(SENT_BY_WORKER);
		}
		return bpf_redirect(port->ifindex, 0);
	}
	// A frame for another station, as far as the trunk could see.
	bpf_skb_change_type(skb, PACKET_HOST);
	return to_pod(skb, port);
}
