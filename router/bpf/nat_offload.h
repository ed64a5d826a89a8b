// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Connections to services that last. The kernel translates them, and decides on them; hooks repeat what it does with their packets.
//
// Firewall rules mark what has been translated where it leaves the kernel (control/agent/src/fallback/ruleset). A hook there counts
// the packets of each flow to a backend, and tells the control side of one that lasts. That asks the kernel's connection
// tracking what becomes of its packets (nat_offload.rs), and writes it here, for each direction. Hooks where packets arrive
// translate them then, and send them on.
//
// Now and then it is the kernel's turn, as with network policies (policy.h). Hooks go on if the packet has left the kernel as they
// would have sent it. So whatever keeps the kernel from doing that counts for hooks as well, three seconds later at most: a firewall
// rule about the connection, another backend, another route, a connection that it has forgotten. How connections begin and end, the kernel follows.
#ifndef VIADUCT_NAT_H
#define VIADUCT_NAT_H

#include "redirect.h"
#include "flows.h"

#define MAX_TRANSLATIONS 65536
// So many packets in so much time make a flow one that lasts.
#define LASTING_PACKETS 30
#define LASTING_NS 3000000000ULL
// Flows that are counted at a time: a power of two.
#define CANDIDATES 16384

// Marks of what the kernel has translated on its way to a backend, beside `translated_mark`, and of answers to that (fib/src/ids.rs).
volatile const __u32 served_mark;
volatile const __u32 returned_mark;

// What becomes of packets that arrive with the ends of the key. In both, the client is who sends, and the backend who receives.
struct nat {
	struct flow to;
	__u64 since; // when one left the kernel so; 0: none has yet
	__u64 turn; // when one was left to the kernel because that was due
	__u32 by; // the interface where they arrive
	__u32 out; // the one where the kernel sends them
	__u32 answers; // 1: of a backend
	__u32 zero;
};

// Both directions of a connection, or neither.
MAP(translations, BPF_MAP_TYPE_HASH, MAX_TRANSLATIONS, struct flow, struct nat);
// 0: there are none.
CELLS(translates, BPF_MAP_TYPE_ARRAY, 1, __u32);

// A flow that may last. Of several with the same cell the one that sends most wins (Boyer and Moore's majority vote), so that
// many short ones do not hide it.
struct candidate {
	__u32 flow; // its hash
	__u32 packets;
	__u64 since;
};

CELLS(candidates, BPF_MAP_TYPE_ARRAY, CANDIDATES, struct candidate);

// What the control side is told: a flow as it leaves the kernel for its backend.
struct lasting {
	struct flow flow;
	__u32 by; // the interface where it arrives
	__u32 out; // and where it leaves
};

// What finds no room is told again later.
struct {
	__uint(type, BPF_MAP_TYPE_RINGBUF);
	__uint(max_entries, 1 << 16);
} lasting_flows SEC(".maps");

static __always_inline bool hooks_translate(void)
{
	__u32 zero = 0, *any = bpf_map_lookup_elem(&translates, &zero);

	return any && *(volatile __u32 *)any;
}

// The ends of packets in the other direction.
static __always_inline void turn_round(struct flow *to, const struct flow *from)
{
	to->client[0] = from->backend[0];
	to->client[1] = from->backend[1];
	to->backend[0] = from->client[0];
	to->backend[1] = from->client[1];
	to->ports[0] = from->ports[1];
	to->ports[1] = from->ports[0];
	to->protocol = from->protocol;
}

static __always_inline bool same_flow(const struct flow *a, const struct flow *b)
{
	return a->client[0] == b->client[0] && a->client[1] == b->client[1] &&
	       a->backend[0] == b->backend[0] && a->backend[1] == b->backend[1] &&
	       a->ports[0] == b->ports[0] && a->ports[1] == b->ports[1] && a->protocol == b->protocol;
}

// Whether hooks may translate the packet on the desk.
__noinline int is_translated(struct __sk_buff *skb)
{
	struct desk *desk = own_desk();

	// Of a function that does not use what it is given, the verifier says that it has no such argument.
	return skb && desk && has_ports(&desk->in) &&
	       bpf_map_lookup_elem(&translations, flow_of(desk, false));
}

// What hooks may make of the packet on the desk: then `to` has its new ends. 0: it is the kernel's.
static __always_inline struct nat *translation_now(struct desk *desk, __u32 ifindex, bool empty)
{
	struct nat *it = bpf_map_lookup_elem(&translations, flow_of(desk, false));

	if (!it || it->by != ifindex)
		return 0;
	if (desk->in.flags & (TCP_SYN | TCP_FIN | TCP_RST)) {
		// The rest of the connection is the kernel's, or it is another one.
		turn_round(&desk->to, &it->to);
		bpf_map_delete_elem(&translations, &desk->to);
		bpf_map_delete_elem(&translations, &desk->flow);
		return 0;
	}
	if (!goes_on(it->since, &it->turn, empty))
		return 0;
	desk->to = it->to;
	return it;
}

static __always_inline void write_v4(struct iphdr *ip, const struct flow *to)
{
	ip->saddr = ((const __be32 *)to->client)[3];
	ip->daddr = ((const __be32 *)to->backend)[3];
	ip->check = 0;
	ip->check = ~fold(sum_v4(ip));
}

static __always_inline void write_v6(struct ipv6hdr *ip, const struct flow *to)
{
	__builtin_memcpy(&ip->saddr, to->client, 16);
	__builtin_memcpy(&ip->daddr, to->backend, 16);
}

// Gives the packet on the desk its new ends. Pointers into it are void afterwards.
static __always_inline int translate(struct __sk_buff *skb, struct desk *desk)
{
	__u32 udp = desk->in.protocol == IPPROTO_UDP, v6 = desk->in.v6, changed;
	__u32 l4 = ETH_HLEN + (v6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr));
	__u32 before = bpf_htons(desk->flow.ports[0]) | (__u32)bpf_htons(desk->flow.ports[1]) << 16;
	__u32 after = bpf_htons(desk->to.ports[0]) | (__u32)bpf_htons(desk->to.ports[1]) << 16;
	// A datagram without a checksum stays one.
	__u64 flags = udp ? BPF_F_MARK_MANGLED_0 : 0;
	__u32 sum = l4 + (udp ? 6 : 16);
	void *ip, *end;

	// Addresses stand side by side in a flow.
	changed = bpf_csum_diff((void *)desk->flow.client, 32, (void *)desk->to.client, 32, 0);
	if (bpf_l4_csum_replace(skb, sum, 0, changed, BPF_F_PSEUDO_HDR | flags))
		return HAND_OVER;
	if (bpf_l4_csum_replace(skb, sum, before, after, sizeof(after) | flags))
		return TC_ACT_SHOT;
	// A sum over the whole packet has changed by now as if a checksum of the IP header made up for addresses.
	if (v6)
		sum_follows(skb, changed);
	ip = (void *)(long)skb->data + ETH_HLEN;
	end = (void *)(long)skb->data_end;
	if (v6) {
		if (ip + sizeof(struct ipv6hdr) + sizeof(after) > end)
			return TC_ACT_SHOT;
		write_v6(ip, &desk->to);
		*(__u32 *)(ip + sizeof(struct ipv6hdr)) = after;
	} else {
		if (ip + sizeof(struct iphdr) + sizeof(after) > end)
			return TC_ACT_SHOT;
		write_v4(ip, &desk->to);
		*(__u32 *)(ip + sizeof(struct iphdr)) = after;
	}
	return TC_ACT_OK;
}

// Has what is known of the packet on the desk be true of it once it is translated.
static __always_inline void take_ends(struct desk *desk)
{
	__builtin_memcpy(&desk->in.source, desk->to.client, 16);
	__builtin_memcpy(&desk->in.destination, desk->to.backend, 16);
	desk->in.ports[0] = desk->to.ports[0];
	desk->in.ports[1] = desk->to.ports[1];
}

// Whether the kernel sends the packet on the desk to the outside by the underlay; then the desk has its next hop. It chooses the way once it
// has translated the destination, and translates the source after that.
static __always_inline bool leads_outside(struct __sk_buff *skb, struct desk *desk, __u32 underlay, __u32 wire)
{
	struct bpf_fib_lookup *to = begin_route(skb, desk->in.protocol, wire);
	const struct inner *in = &desk->in;

	if (!to)
		return false;
	to->sport = bpf_htons(in->ports[0]);
	to->dport = bpf_htons(desk->to.ports[1]);
	to->tos = in->tos & ~ECN;
	if (in->v6) {
		to->family = 10; // AF_INET6
		to->flowinfo = 0;
		__builtin_memcpy(to->ipv6_src, &in->source, 16);
		__builtin_memcpy(to->ipv6_dst, desk->to.backend, 16);
	} else {
		to->family = 2; // AF_INET
		to->ipv4_src = ((const __be32 *)&in->source)[3];
		to->ipv4_dst = ((const __be32 *)desk->to.backend)[3];
	}
	return find_route(skb, to) == BPF_FIB_LKUP_RET_SUCCESS && to->ifindex == underlay;
}

// Has the packet on the desk be known as the backend's side sees it: nobody has counted it for its flow before.
static __always_inline void know_translated(struct __sk_buff *skb, const struct desk *desk)
{
	if (!counts_flows)
		return;
	begin(BY_HOST);
	if (is_watched())
		see_skb(skb, BY_HOST);
	know(&desk->in, 0, 0);
}

// Translates the packet on the desk, and sends it to a client outside. `from`: the port of the pod that answers; 0: another node's pod does.
__noinline int translate_to_outside(struct __sk_buff *skb, __u32 from, __u32 underlay)
{
	struct desk *desk = own_desk();
	struct bpf_redir_neigh next;
	void *ip;
	int done;

	if (!desk || !leads_outside(skb, desk, underlay, desk->wire))
		return HAND_OVER;
	if (!from)
		know_translated(skb, desk);
	done = translate(skb, desk);
	if (done != TC_ACT_OK)
		return done;
	ip = (void *)(long)skb->data + ETH_HLEN;
	if (!has_header(ip, (void *)(long)skb->data_end))
		return TC_ACT_SHOT;
	sum_follows(skb, take_hop(&desk->in, ip));
	count(from, RECEIVED, &desk->in);
	count(0, SENT, &desk->in);
	next.nh_family = desk->route.family;
	__builtin_memcpy(next.ipv6_nh, desk->route.ipv6_dst, 16);
	return bpf_redirect_neigh(underlay, &next, sizeof(next), 0);
}

// Translates the packet on the desk, and sends it by this next hop to another node. `from`: the port of the pod that has sent it; 0: a client
// outside has.
__noinline int translate_to_node(struct __sk_buff *skb, __u32 from, __u32 hop, __u32 how)
{
	struct desk *desk = own_desk();
	struct departure by;
	__u32 length;
	int done;

	if (!desk)
		return HAND_OVER;
	take_ends(desk);
	if (!departs(&desk->in, hop, desk->wire, &by) || by.way->summed ||
	    !is_open(skb, &by, desk->wire, how))
		return HAND_OVER;
	// Short frames have something behind the packet, which has no place in a tunnel.
	length = ETH_HLEN + desk->in.length;
	if (skb->len > length && bpf_skb_change_tail(skb, length, 0))
		return HAND_OVER;
	done = translate(skb, desk);
	if (done != TC_ACT_OK)
		return done;
	if (!from)
		know_translated(skb, desk);
	done = depart(skb, &desk->in, from, &by, how);
	// For the kernel it would be another connection's by now.
	return done == HAND_OVER ? TC_ACT_SHOT : done;
}

// Translates the packet on the desk, and sends it to a pod of this node. `anew`: it is to be known by its new ends.
__noinline int translate_to_pod(struct __sk_buff *skb, __u32 from, __u32 id, __u32 anew)
{
	struct numbered to = port_of(id);
	struct desk *desk = own_desk();
	int done;

	if (!desk || !to.port)
		return HAND_OVER;
	done = translate(skb, desk);
	if (done != TC_ACT_OK)
		return done;
	take_ends(desk);
	if (anew)
		know_translated(skb, desk);
	return deliver(skb, &desk->in, from, &to);
}

// Whether hooks may translate what a port gets. With XDP of its own the pod's packets pass by its hooks once more.
static __always_inline bool is_free(const struct port *port)
{
	return port && !port->policed && !port->by_veth && port->network == DEFAULT_NETWORK;
}

// Who is to translate the packet on the desk, and to send it on.
enum translator {
	KERNEL_ITSELF,
	TO_POD,
	TO_POD_ANEW, // it is to be known by its new ends
	TO_OUTSIDE,
	TO_NODE,
};

// Finds that out, and where it goes: `next` of the desk is a port, an interface, or a next hop. `from`: the port where it comes from.
__noinline int find_translator(struct __sk_buff *skb, __u32 from, __u32 how)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct desk *desk = own_desk();
	__u32 underlay = 0, *id;
	struct where goal;
	struct port *to;
	struct nat *it;
	void *l4;
	bool empty = false;

	if (!desk || how == NOT || !has_ports(&desk->in))
		return KERNEL_ITSELF;
	l4 = data + ETH_HLEN + (desk->in.v6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr));
	// One branch checks and reads, so the verifier need not relate two tests of the protocol.
	if (desk->in.protocol == IPPROTO_TCP) {
		if (l4 + TCP_LEN > end)
			return KERNEL_ITSELF;
		empty = is_empty(&desk->in, l4);
	} else if (l4 + UDP_LEN > end) {
		return KERNEL_ITSELF;
	}
	it = translation_now(desk, skb->ifindex, empty);
	if (!it)
		return KERNEL_ITSELF;
	desk->wire = on_the_wire(skb, data + ETH_HLEN, end, &desk->in);
	desk->next = it->out;
	id = bpf_map_lookup_elem(&links, &desk->next);
	if (id) {
		desk->next = *id;
		to = bpf_map_lookup_elem(&ports, id);
		if (!is_free(to) || !takes(skb, to, desk->wire, how))
			return KERNEL_ITSELF;
		return !from || it->answers ? TO_POD_ANEW : TO_POD;
	}
	to = bpf_map_lookup_elem(&ports, &underlay);
	if (!to)
		return KERNEL_ITSELF;
	if (to->ifindex == desk->next)
		return TO_OUTSIDE;
	if (!from) {
		// A client outside asks, and the kernel has sent that into its VXLAN device.
		id = remote_of(DEFAULT_NETWORK, (void *)desk->to.backend);
		if (!id)
			return KERNEL_ITSELF;
		desk->next = *id;
		return TO_NODE;
	}
	to = bpf_map_lookup_elem(&ports, &from);
	if (!to)
		return KERNEL_ITSELF;
	goal = where_is(DEFAULT_NETWORK, to->vni, (void *)desk->to.backend);
	desk->next = goal.id;
	return goal.kind == THERE && goal.in_cluster ? TO_NODE : KERNEL_ITSELF;
}

// Carries the packet on the desk as the kernel would translate it, if that is known. Its parts are called one after the other, and not
// by each other: together they would need more stack than there is.
static __always_inline int carry_translated(struct __sk_buff *skb, __u32 from, enum carrying how)
{
	int by = find_translator(skb, from, how);
	struct desk *desk = own_desk();

	if (!desk)
		return HAND_OVER;
	switch (by) {
	case TO_POD:
	case TO_POD_ANEW:
		return translate_to_pod(skb, from, desk->next, by == TO_POD_ANEW);
	case TO_OUTSIDE:
		return translate_to_outside(skb, from, desk->next);
	case TO_NODE:
		return translate_to_node(skb, from, desk->next, how);
	default:
		return HAND_OVER;
	}
}

// Puts a packet on the desk that comes from no pod, if hooks may translate such a one.
__noinline int read_client(struct __sk_buff *skb)
{
	struct desk *desk = own_desk();
	struct ethhdr *eth;
	void *end;

	if (!desk || skb->pkt_type != PACKET_HOST || skb->vlan_present)
		return false;
	pull(skb, headers_of((void *)(long)skb->data, (void *)(long)skb->data_end));
	eth = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	__builtin_memset(&desk->in, 0, sizeof(desk->in));
	// Short frames have something behind the packet.
	return (void *)(eth + 1) <= end && read_inner(eth, end, &desk->in) &&
	       skb->len >= sizeof(*eth) + desk->in.length && desk->in.hops > 1;
}

// Notes that the kernel has sent the packet on the desk as hooks would.
static __always_inline void confirm(struct desk *desk, __u32 out)
{
	struct nat *back = bpf_map_lookup_elem(&translations, flow_of(desk, true)), *it;

	if (!back)
		return;
	// What answers it gets these ends, turned round: so it came.
	turn_round(&desk->to, &back->to);
	it = bpf_map_lookup_elem(&translations, &desk->to);
	if (it && it->out == out && same_flow(&it->to, flow_of(desk, false)))
		it->since = tick_ns();
}

// Whether a flow has had enough packets of late to last. True once, and then for a while no more.
static __always_inline bool lasts(const struct inner *in, __u32 packets, struct candidate **of)
{
	__u32 flow = flow_hash(in), slot = flow % CANDIDATES, before;
	struct candidate *it = bpf_map_lookup_elem(&candidates, &slot);
	__u64 now = tick_ns();

	if (!it)
		return false;
	*of = it;
	if (now - it->since > LASTING_NS || !it->packets) {
		it->flow = flow;
		it->packets = 0;
		it->since = now;
	}
	before = it->packets;
	if (it->flow != flow) {
		it->packets = before > packets ? before - packets : 0;
		return false;
	}
	// More would keep others from their turn.
	if (before < LASTING_PACKETS)
		it->packets = before + packets;
	return before < LASTING_PACKETS && before + packets >= LASTING_PACKETS;
}

// Whether the kernel's VXLAN devices have this one among them.
static __always_inline bool is_overlay(__u32 ifindex)
{
	__u32 v4 = 0, v6 = 1, *one = bpf_map_lookup_elem(&overlays, &v4), *other = bpf_map_lookup_elem(&overlays, &v6);

	return (one && *one == ifindex) || (other && *other == ifindex);
}

// Whether hooks could carry a flow that comes by one interface and leaves by another: from a pod of this node, or from the underlay to
// such a pod or to another node's.
static __always_inline bool is_ours(__u32 by, __u32 out)
{
	struct numbered from = port_of_link(by), to = port_of_link(out);
	__u32 underlay = 0;
	struct port *outside = bpf_map_lookup_elem(&ports, &underlay);

	if (to.port && !is_free(to.port))
		return false;
	if (from.port)
		return is_free(from.port);
	return outside && outside->ifindex == by && (to.port || is_overlay(out));
}

// Follows a packet that leaves the kernel translated. `asks`: it is on its way to a backend.
__noinline int follow_translated(struct __sk_buff *skb, __u32 asks)
{
	struct desk *desk = own_desk();
	struct candidate *candidate = 0;
	struct lasting lasting = {};

	if (!settled || !desk || desk->in.fragment || !has_ports(&desk->in))
		return 0;
	if (hooks_translate())
		confirm(desk, skb->ifindex);
	if (!asks || (desk->in.flags & (TCP_SYN | TCP_FIN | TCP_RST)) ||
	    !lasts(&desk->in, segments(skb), &candidate) ||
	    !is_ours(skb->ingress_ifindex, skb->ifindex))
		return 0;
	lasting.flow = *flow_of(desk, false);
	lasting.by = skb->ingress_ifindex;
	lasting.out = skb->ifindex;
	if (bpf_ringbuf_output(&lasting_flows, &lasting, sizeof(lasting), 0) && candidate)
		candidate->packets = 0;
	return 0;
}

#endif
