// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Direct server return (DSR). A packet from outside for a service goes on, as it is, through a tunnel to a node that has a
// backend. That node translates it, and answers the client itself. This program is at the underlay, in tc.
//
// All nodes choose the same node for a flow, by a Maglev table. So a connection goes on when the service's address moves to
// another node. While a table changes, known TCP connections stay with their node (docs/services.md).
#include <linux/if_packet.h>

#include "encap.h"

#define MAX_SERVICES 65536
#define MAX_GROUPS_PARTS 1048576
#define MAX_MEMBERS 262144
#define MAX_NODES 65536
// What is remembered of connections, 56 bytes each; the oldest makes room.
#define MAX_FLOWS 262144
// Slots of a Maglev table in one entry.
#define PART 64
// As many bytes as are looked at: an ICMP error, and the headers of the packet that it is about.
#define HEADERS 110

// Set by the loader: the mark of a packet for a backend of this node (fib/src/ids.rs), and the UDP port of tunnels.
volatile const __u32 dsr_mark;
volatile const __u32 tunnel_port;

// Which table a service has, and of how many slots.
struct front {
	__u32 group;
	__u32 slots;
};

struct place {
	__u32 group;
	__u32 number; // from 0
};

// Members of a group, by slot.
struct part {
	__u16 members[PART];
};

// A flow as its client begins it.
struct flow {
	struct endpoint service;
	struct address client;
	__u16 port; // the client's
	__u16 zero;
};

struct source {
	__u32 bits;
	struct address address;
};

#define MAP(name, kind, flags, most, key_type, value_type) \
	struct { \
		__uint(type, kind); \
		__uint(map_flags, flags); \
		__uint(max_entries, most); \
		__type(key, key_type); \
		__type(value, value_type); \
	} name SEC(".maps")

MAP(fronts, BPF_MAP_TYPE_HASH, BPF_F_NO_PREALLOC, MAX_SERVICES, struct endpoint, struct front);
MAP(parts, BPF_MAP_TYPE_HASH, BPF_F_NO_PREALLOC, MAX_GROUPS_PARTS, struct place, struct part);
// The underlay address of each member's node; all zero: this one.
MAP(members, BPF_MAP_TYPE_HASH, BPF_F_NO_PREALLOC, MAX_MEMBERS, struct place, struct address);
// The ways to other nodes, by their underlay addresses.
MAP(ways, BPF_MAP_TYPE_HASH, BPF_F_NO_PREALLOC, MAX_NODES, struct address, struct way);
// Addresses of other nodes and of their pods. The kernel translates what these ask here: a node would not take a packet from
// itself that comes from outside.
MAP(inside, BPF_MAP_TYPE_LPM_TRIE, BPF_F_NO_PREALLOC, MAX_MEMBERS, struct source, __u32);
// The node that each TCP connection goes to. Only the program writes here. It is pinned, and a successor goes on with it.
MAP(flows, BPF_MAP_TYPE_LRU_HASH, 0, MAX_FLOWS, struct flow, struct address);

static __always_inline bool is_here(const struct address *node)
{
	const __u8 here[16] = {};

	return same_address(node->bytes, here);
}

// The node that the table has for a flow.
static __always_inline bool choose(const struct flow *flow, __u32 hash, struct address *node)
{
	struct front *front = bpf_map_lookup_elem(&fronts, &flow->service);
	struct source source = { .bits = 128, .address = flow->client };
	struct address *member;
	struct place place;
	struct part *part;
	__u32 slot;

	if (!front || !front->slots || bpf_map_lookup_elem(&inside, &source))
		return false;
	slot = hash % front->slots;
	place.group = front->group;
	place.number = slot / PART;
	part = bpf_map_lookup_elem(&parts, &place);
	if (!part)
		return false;
	place.number = part->members[slot % PART];
	member = bpf_map_lookup_elem(&members, &place);
	if (!member)
		return false;
	*node = *member;
	return true;
}

// The node that a packet goes to. A node that has left the cluster has no connections any more.
static __always_inline bool find_node(const struct inner *in, bool begins, struct address *node)
{
	struct flow flow = {
		.service = {
			.port = bpf_htons(in->ports[1]),
			.protocol = in->protocol,
		},
		.client = in->source,
		.port = bpf_htons(in->ports[0]),
	};
	struct address *known;

	__builtin_memcpy(flow.service.address, &in->destination, 16);
	if (in->protocol == IPPROTO_TCP && !begins) {
		known = bpf_map_lookup_elem(&flows, &flow);
		if (known && (is_here(known) || bpf_map_lookup_elem(&ways, known))) {
			*node = *known;
			return true;
		}
	}
	if (!choose(&flow, flow_hash(in), node)) {
		// It may have been another connection's.
		if (begins)
			bpf_map_delete_elem(&flows, &flow);
		return false;
	}
	if (in->protocol == IPPROTO_TCP)
		bpf_map_update_elem(&flows, &flow, node, BPF_ANY);
	return true;
}

// Whether this is an ICMP error, about a packet that a service has sent (RFC 792; RFC 4443, section 2.1).
static __always_inline bool is_error(const struct inner *in)
{
	if (in->v6)
		return in->protocol == ICMPV6 && in->type >= 1 && in->type <= 4;
	return in->protocol == IPPROTO_ICMP && (in->type == 3 || in->type == 11 || in->type == 12);
}

// The flow that an ICMP error is about, as its client sends it.
static __always_inline bool read_error(void *ip, void *end, const struct inner *in, struct inner *about)
{
	struct iphdr *ip4 = ip + in->header + 8;
	struct ipv6hdr *ip6 = (void *)ip4;
	__be16 *ports;

	about->v6 = in->v6;
	if (in->v6) {
		ports = (void *)(ip6 + 1);
		if ((void *)(ports + 2) > end)
			return false;
		about->protocol = ip6->nexthdr;
		__builtin_memcpy(&about->source, &ip6->daddr, 16);
		__builtin_memcpy(&about->destination, &ip6->saddr, 16);
	} else {
		ports = (void *)(ip4 + 1);
		if ((void *)(ports + 2) > end || *(__u8 *)ip4 != PLAIN_V4)
			return false;
		about->protocol = ip4->protocol;
		map_v4(about->source.bytes, &ip4->daddr);
		map_v4(about->destination.bytes, &ip4->saddr);
	}
	about->ports[0] = bpf_ntohs(ports[1]);
	about->ports[1] = bpf_ntohs(ports[0]);
	return about->protocol == IPPROTO_TCP || about->protocol == IPPROTO_UDP;
}

// Sends a packet to another node. One that the tunnel has no room for is the kernel's, which says so to its sender. Merged ones
// that are too long are sent again, and merged otherwise then.
static __always_inline int send_on(struct __sk_buff *skb, struct inner *in, const struct address *node)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	const struct way *way = bpf_map_lookup_elem(&ways, node);
	__u16 port = source_port(flow_hash(in));
	__u32 wire;
	__u8 tos;
	int done;

	if (!way || in->hops <= 1)
		return HAND_OVER;
	if (in->length > LONGEST_INNER)
		return skb->gso_size ? TC_ACT_SHOT : HAND_OVER;
	tos = way->copies_dscp ? in->tos : way->tos | (in->tos & ECN);
	wire = on_the_wire(skb, data + ETH_HLEN, end, in);
	if (wire > way->room)
		return HAND_OVER;
	if (way->length == HEADER_V4)
		done = encapsulate(skb, in, way, tos, port, false);
	else
		done = encapsulate(skb, in, way, tos, port, true);
	return done == TC_ACT_OK ? bpf_redirect_neigh(skb->ifindex, 0, 0, 0) : done;
}

// The underlay.
SEC("classifier")
int viaduct_dsr(struct __sk_buff *skb)
{
	struct inner in = {}, about = {};
	struct address node = {};
	struct ethhdr *eth;
	bool begins = false;
	__u32 there;
	void *end;
	__u8 *flags;

	if (skb->pkt_type != PACKET_HOST || skb->vlan_present)
		return HAND_OVER;
	there = (long)skb->data_end - (long)skb->data;
	if (there < HEADERS && there < skb->len)
		bpf_skb_pull_data(skb, skb->len < HEADERS ? skb->len : HEADERS);
	eth = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if ((void *)(eth + 1) > end || !read_inner(eth, end, &in) ||
	    (in.protocol == IPPROTO_UDP && in.ports[1] == tunnel_port))
		return HAND_OVER;
	if (is_error(&in)) {
		if (!read_error(eth + 1, end, &in, &about) || !find_node(&about, false, &node))
			return HAND_OVER;
	} else {
		if (in.protocol == IPPROTO_TCP) {
			flags = (void *)(eth + 1) + in.header + 13;
			if ((void *)(flags + 1) > end)
				return HAND_OVER;
			begins = (*flags & (TCP_SYN | TCP_ACK)) == TCP_SYN;
		} else if (in.protocol != IPPROTO_UDP) {
			return HAND_OVER;
		}
		if (!find_node(&in, begins, &node))
			return HAND_OVER;
	}
	if (!is_here(&node))
		return send_on(skb, &in, &node);
	skb->mark = dsr_mark;
	return HAND_OVER;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
