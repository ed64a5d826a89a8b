// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Flows of this node's pods that the kernel translates: to a service by kube-proxy's rules, for one. A
// backend sees the pod itself and answers it. Only the kernel knows that the pod asked another
// address, so these answers are the kernel's, though hooks and workers would know their way.
//
// Firewall rules mark what has been translated, where it leaves the kernel for a backend (mod.rs of
// control/agent/src/fallback/ruleset), and a hook there notes the flow here. Hooks where answers arrive look for it.
// They have to look for each packet to a pod, so most find out from one cell of an array that it is no
// such answer. The control side walks through the flows once a minute, and forgets those that have
// ended (router/src/bpf/kernel_nat.rs). All of this outlives it: the maps are pinned.
#ifndef VIADUCT_TRANSLATED_H
#define VIADUCT_TRANSLATED_H

#include "packet.h"
#include "trace.h"

#define MAX_TRANSLATED 65536
// Sets of flows, of which each has a cell: a power of two.
#define CELL_BITS 18
// Walks for which a cell counts that nothing has renewed: a walk renews those of living flows.
#define WALKS_KEPT 2

// By what its answers have.
struct flow {
	__u64 client[2], backend[2]; // as addresses have them
	__u16 ports[2]; // the client's, and the backend's
	__u8 protocol;
	__u8 zero[3];
};

// What has been seen of a TCP connection.
#define ANSWERED 1 // the client has gone on after its first packet
#define CLIENT_ENDS 2
#define BACKEND_ENDS 4
#define RESET 8

struct translated {
	__u32 walk; // in which it was used last
	__u32 seen;
	__u32 cells[2]; // its own, and the client's
};

#define TRANSLATED(name) \
	struct { \
		__uint(type, BPF_MAP_TYPE_LRU_HASH); \
		__uint(max_entries, MAX_TRANSLATED); \
		__type(key, struct flow); \
		__type(value, struct translated); \
	} name SEC(".maps")

// Apart, so that many short questions leave connections their room. The second has those over SCTP, too.
TRANSLATED(translated_tcp);
TRANSLATED(translated_udp);

// The walk in which a flow of this cell was used last; 0: never.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1 << CELL_BITS);
	__type(key, __u32);
	__type(value, __u32);
} translated_cells SEC(".maps");

// The number of the control side's present walk; 0: nothing has been translated yet.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} translated_walk SEC(".maps");

static __always_inline __u32 present_walk(void)
{
	__u32 zero = 0, *walk = bpf_map_lookup_elem(&translated_walk, &zero);

	return walk ? *(volatile __u32 *)walk : 0;
}

// The same where a flow is noted, which may be the first.
static __always_inline __u32 begun_walk(void)
{
	__u32 zero = 0, *walk = bpf_map_lookup_elem(&translated_walk, &zero);

	if (!walk)
		return 0;
	if (!*walk)
		*walk = 1;
	return *walk;
}

// What of a fragmented IPv6 packet stands in front of the rest (RFC 8200, section 4.5).
struct fragment {
	__u8 next;
	__u8 reserved;
	__be16 offset; // the lowest three bits are others
	__be32 id;
};

// Reads what tells of which flow a packet is that hooks do not carry themselves: it may be a fragment.
// False: it is of none that is looked for here.
static __always_inline bool read_flow(void *ip, void *end, __be16 kind, struct inner *in)
{
	struct ipv6hdr *ip6 = ip;
	struct iphdr *ip4 = ip;
	struct fragment *part;
	void *l4;

	if (kind == bpf_htons(ETH_P_IP)) {
		if ((void *)(ip4 + 1) > end)
			return false;
		map_v4(in->source.bytes, &ip4->saddr);
		map_v4(in->destination.bytes, &ip4->daddr);
		in->protocol = ip4->protocol;
		in->fragment = ip4->frag_off & bpf_htons(MORE_OR_OFFSET);
		in->later = ip4->frag_off & bpf_htons(IP_OFFSET);
		// Behind options there are other ports than these: it is of no flow that is known.
		l4 = ip4 + 1;
	} else {
		if (kind != bpf_htons(ETH_P_IPV6) || (void *)(ip6 + 1) > end)
			return false;
		in->v6 = true;
		__builtin_memcpy(&in->source, &ip6->saddr, 16);
		__builtin_memcpy(&in->destination, &ip6->daddr, 16);
		in->protocol = ip6->nexthdr;
		l4 = ip6 + 1;
		if (ip6->nexthdr == IPPROTO_FRAGMENT) {
			part = l4;
			if ((void *)(part + 1) > end)
				return false;
			in->fragment = true;
			in->later = part->offset & bpf_htons(0xfff8);
			in->protocol = part->next;
			l4 = part + 1;
		}
	}
	if (in->later)
		return true;
	return read_transport(l4, end, in) || in->fragment;
}

// What there is no room for on the stack.
struct desk {
	struct inner in;
	struct flow flow;
	struct flow to; // the packet's ends once it is translated (nat_offload.h)
	__u32 wire; // bytes that it has on the wire, or its longest segment
	__u32 next; // where it goes then
	struct bpf_fib_lookup route; // what the kernel is asked of its way
	struct translated new;
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct desk);
} desk SEC(".maps");

static __always_inline struct desk *own_desk(void)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(&desk, &zero);
}

// The flow of the packet on the desk, which its client has sent, or got as an answer.
static __always_inline struct flow *flow_of(struct desk *desk, bool answer)
{
	struct flow *flow = &desk->flow;
	struct inner *in = &desk->in;
	const __u64 *source = (void *)&in->source, *destination = (void *)&in->destination;

	flow->client[0] = answer ? destination[0] : source[0];
	flow->client[1] = answer ? destination[1] : source[1];
	flow->backend[0] = answer ? source[0] : destination[0];
	flow->backend[1] = answer ? source[1] : destination[1];
	flow->ports[0] = in->ports[answer];
	flow->ports[1] = in->ports[!answer];
	flow->protocol = in->protocol;
	return flow;
}

// Only the highest bits of a product depend on all of it.
static __always_inline __u64 hash_of_end(const struct address *address, __u16 port)
{
	__u64 words[2];

	__builtin_memcpy(words, address, 16);
	return (words[0] ^ rotated(words[1]) ^ (__u64)port << 32) * MULTIPLIER;
}

// The cell of a flow, in either direction.
static __always_inline __u32 cell_of(const struct inner *in)
{
	return (hash_of_end(&in->source, in->ports[0]) ^
		hash_of_end(&in->destination, in->ports[1])) >>
	       (64 - CELL_BITS);
}

// The cell of all flows of a pod.
static __always_inline __u32 cell_of_client(const struct address *client)
{
	return hash_of_end(client, 0) >> (64 - CELL_BITS);
}

static __always_inline bool is_in_use(__u32 cell, __u32 walk)
{
	__u32 *last = bpf_map_lookup_elem(&translated_cells, &cell);

	return last && *last && walk - *last <= WALKS_KEPT;
}

static __always_inline void use(__u32 cell, __u32 walk)
{
	__u32 *last = bpf_map_lookup_elem(&translated_cells, &cell);

	if (last && *last != walk)
		*last = walk;
}

// What a client's packet tells of its connection.
static __always_inline __u32 seen_in(const struct inner *in, __u32 before)
{
	if (in->protocol != IPPROTO_TCP)
		return 0;
	if (in->flags & TCP_SYN)
		return 0;
	if (in->flags & TCP_RST)
		return before | RESET;
	return before | ANSWERED | (in->flags & TCP_FIN ? CLIENT_ENDS : 0);
}

// Notes the flow of a packet that a client has sent and the kernel has translated.
static __always_inline void note_translated(struct desk *desk)
{
	struct translated *known, *new = &desk->new;
	struct flow *flow = flow_of(desk, false);
	const struct inner *in = &desk->in;
	bool tcp = in->protocol == IPPROTO_TCP;

	new->walk = begun_walk();
	new->cells[0] = cell_of(in);
	new->cells[1] = cell_of_client(&in->source);
	use(new->cells[0], new->walk);
	use(new->cells[1], new->walk);
	known = tcp ? bpf_map_lookup_elem(&translated_tcp, flow) :
		      bpf_map_lookup_elem(&translated_udp, flow);
	if (!known) {
		new->seen = seen_in(in, 0);
		if (tcp)
			bpf_map_update_elem(&translated_tcp, flow, new, BPF_ANY);
		else
			bpf_map_update_elem(&translated_udp, flow, new, BPF_ANY);
	} else {
		known->walk = new->walk;
		known->seen = seen_in(in, known->seen);
	}
}

// Whether it has no ports of its own: a fragment, or an ICMP error (RFC 792; RFC 4443, section 2.1).
static __always_inline bool is_partial(const struct inner *in)
{
	if (in->fragment || is_of_ports(in))
		return in->fragment;
	return in->v6 ? in->type < 128 : in->type == 3 || in->type == 11 || in->type == 12;
}

static __always_inline bool opens(const struct inner *in)
{
	return (in->flags & (TCP_SYN | TCP_ACK)) == TCP_SYN;
}

// Whose a packet to a pod of this node is.
enum translation {
	NONE,       // the pod's, as it is
	ANSWER,     // the kernel's, which has to translate it back
	MAY_BE_ONE, // the kernel's, which may have to: a fragment or an ICMP error to a pod with such flows
};

static __always_inline enum translation answered(struct translated *known, __u8 flags, __u32 walk)
{
	if (!known)
		return NONE;
	// It is counted where the kernel gives it to the client, as what the client has asked answers.
	claim(false);
	known->walk = walk;
	if (flags & (TCP_FIN | TCP_RST))
		known->seen |= flags & TCP_RST ? RESET : BACKEND_ENDS;
	return ANSWER;
}

// Whose the packet on the desk is. `sent`: a pod of this node has sent it. If that asks a backend itself,
// by a port from which it has asked a service before, then the answers are its own from now on.
// A function of its own: the verifier looks at it once, and not wherever it is called.
__noinline int translation_on_desk(__u32 walk, __u32 sent)
{
	struct desk *desk = own_desk();
	struct inner *in;

	if (!desk)
		return NONE;
	in = &desk->in;
	if (is_partial(in))
		return is_in_use(cell_of_client(&in->destination), walk) ? MAY_BE_ONE : NONE;
	if (in->protocol != IPPROTO_TCP) {
		if (sent)
			bpf_map_delete_elem(&translated_udp, flow_of(desk, false));
		return answered(bpf_map_lookup_elem(&translated_udp, flow_of(desk, true)), 0, walk);
	}
	if (sent && opens(in))
		bpf_map_delete_elem(&translated_tcp, flow_of(desk, false));
	return answered(bpf_map_lookup_elem(&translated_tcp, flow_of(desk, true)), in->flags, walk);
}

// Whether a packet can be of a translated flow, as far as can be said at first sight.
static __always_inline bool may_be_translated(const struct inner *in, __u32 walk)
{
	if (in->fragment || !is_of_ports(in))
		return true;
	return is_in_use(cell_of(in), walk);
}

// Whether a packet that hooks could carry is the kernel's instead. `sent`: a pod of this node has sent it.
static __always_inline bool is_kernels(const struct inner *in, bool sent)
{
	__u32 walk = present_walk();
	struct desk *desk;

	if (!walk || !may_be_translated(in, walk))
		return false;
	desk = own_desk();
	if (!desk)
		return false;
	desk->in = *in;
	return translation_on_desk(walk, sent) != NONE;
}

// The same for a packet that hooks do not carry themselves.
static __always_inline enum translation translation_of(void *ip, void *end, __be16 kind, bool sent)
{
	__u32 walk = present_walk();
	struct desk *desk;

	if (!walk)
		return NONE;
	desk = own_desk();
	if (!desk)
		return NONE;
	__builtin_memset(&desk->in, 0, sizeof(desk->in));
	if (!read_flow(ip, end, kind, &desk->in) || !may_be_translated(&desk->in, walk))
		return NONE;
	return translation_on_desk(walk, sent);
}

#endif
