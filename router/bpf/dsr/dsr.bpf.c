// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Direct server return (DSR), a tc program on the underlay's ingress. It tunnels an external
// client's Service packet, without NAT, to a node that has a backend. That node applies the NAT,
// and replies directly to the client.
//
// Every node selects the same node for a flow, from a Maglev table. A connection therefore survives
// when the Service's address moves to another node. When a table changes, tracked flows keep their
// node (docs/services.md). router/src/bpf/dsr.rs mirrors the map types.
#define DSR_OBJECT // for marks.h

#include <linux/if_packet.h>

#include "dsr_fragments.h"
#include "../forward/encap.h"
#include "../base/hash.h"
#include "../base/maps.h"
#include "../base/marks.h"
#include "../base/parse.h"

#ifndef HAS_CONNTRACK_KFUNCS
#define is_conntrack_reply(skb, pkt) false
#endif

#define MAX_SERVICES 65536
#define MAX_MAGLEV_CHUNKS 1048576
#define MAX_MEMBERS 262144
#define MAX_NODES 65536
// The number of tracked connections, with 56 bytes of key and value each.
#define MAX_FLOWS 262144
#define MAX_UDP_FLOWS 65536
// The number of Maglev table slots in one map entry.
#define MAGLEV_CHUNK_SLOTS 64
// The most bytes that are parsed: an ICMP error, with the headers of the packet that it quotes.
#define DSR_HEADERS_LEN 110

// Set by the loader: the VXLAN UDP port, in host byte order.
volatile const __u32 tunnel_port;

// A Service's Maglev table: the ID of its backend group, and the table's size.
struct maglev_table_ref {
	__u32 group;
	__u32 slots;
};

struct group_index_key {
	__u32 group;
	__u32 index;
};

struct group_node_key {
	__u32 group;
	struct ip_addr node;
};

// A chunk of a Maglev table. Each slot holds the index of a group member.
struct maglev_chunk {
	__u16 members[MAGLEV_CHUNK_SLOTS];
};

struct dsr_flow_key {
	struct l4_addr service;
	struct ip_addr client;
	__u16 client_port; // network byte order
	__u16 zero;
};

struct source_prefix_key {
	__u32 bits;
	struct ip_addr address;
};

// Maps a Service address to its Maglev table.
DEFINE_MAP_NO_PREALLOC(frontends, BPF_MAP_TYPE_HASH, MAX_SERVICES, struct l4_addr,
		       struct maglev_table_ref);
// The Maglev tables, keyed by group and chunk index.
DEFINE_MAP_NO_PREALLOC(maglev_chunks, BPF_MAP_TYPE_HASH, MAX_MAGLEV_CHUNKS, struct group_index_key,
		       struct maglev_chunk);
// The underlay address of each group member's node. An all-zero address means this node.
DEFINE_MAP_NO_PREALLOC(members, BPF_MAP_TYPE_HASH, MAX_MEMBERS, struct group_index_key,
		       struct ip_addr);
// The set of the nodes in each group.
DEFINE_MAP_NO_PREALLOC(group_nodes, BPF_MAP_TYPE_HASH, MAX_MEMBERS, struct group_node_key, __u32);
// The paths to other nodes, keyed by underlay address.
DEFINE_MAP_NO_PREALLOC(node_paths, BPF_MAP_TYPE_HASH, MAX_NODES, struct ip_addr,
		       struct tunnel_path);
// The prefixes of other nodes and of their pods. Packets from these sources get ordinary NAT on
// this node, because a node would reject a tunnelled packet that has its own address as the source.
DEFINE_MAP_NO_PREALLOC(node_prefixes, BPF_MAP_TYPE_LPM_TRIE, MAX_MEMBERS, struct source_prefix_key,
		       __u32);
// The node of each TCP connection, and of each UDP flow. They are separate so that short UDP flows
// evict no idle connection. Only the program writes these maps. They are pinned, so they survive
// agent restarts.
DEFINE_MAP(flows, BPF_MAP_TYPE_LRU_HASH, MAX_FLOWS, struct dsr_flow_key, struct ip_addr);
DEFINE_MAP(udp_flows, BPF_MAP_TYPE_LRU_HASH, MAX_UDP_FLOWS, struct dsr_flow_key, struct ip_addr);

static __always_inline bool is_local_node(const struct ip_addr *node)
{
	const struct ip_addr zero = {};

	return addr_equal(node, &zero);
}

// Looks up a flow's node in its Service's Maglev table. Returns false if DSR does not apply.
static __always_inline bool maglev_lookup(const struct dsr_flow_key *flow, __u32 hash,
					  struct ip_addr *node)
{
	struct maglev_table_ref *table = bpf_map_lookup_elem(&frontends, &flow->service);
	struct source_prefix_key source = { .bits = 128, .address = flow->client };
	struct ip_addr *member;
	struct group_index_key key;
	struct maglev_chunk *chunk;
	__u32 slot;

	if (!table || !table->slots || bpf_map_lookup_elem(&node_prefixes, &source))
		return false;
	slot = hash % table->slots;
	key.group = table->group;
	key.index = slot / MAGLEV_CHUNK_SLOTS;
	chunk = bpf_map_lookup_elem(&maglev_chunks, &key);
	if (!chunk)
		return false;
	key.index = chunk->members[slot % MAGLEV_CHUNK_SLOTS];
	member = bpf_map_lookup_elem(&members, &key);
	if (!member)
		return false;
	*node = *member;
	return true;
}

// Returns whether a tracked flow keeps its node. A TCP connection does while the node is in the
// cluster, and a UDP flow while the node has a backend.
static __always_inline bool keeps_node(const struct dsr_flow_key *flow, const struct ip_addr *node)
{
	struct group_node_key key = { .node = *node };
	const struct maglev_table_ref *table;

	if (flow->service.protocol == IPPROTO_TCP)
		return is_local_node(node) || bpf_map_lookup_elem(&node_paths, node);
	table = bpf_map_lookup_elem(&frontends, &flow->service);
	if (!table)
		return false;
	key.group = table->group;
	return bpf_map_lookup_elem(&group_nodes, &key);
}

// Selects the node for a client's packet. Returns false if DSR does not apply.
static __always_inline bool select_node(struct __sk_buff *skb, const struct packet_info *pkt,
					bool is_syn, struct ip_addr *node)
{
	struct dsr_flow_key flow = {
		.service = {
			.port = bpf_htons(pkt->ports[1]),
			.protocol = pkt->protocol,
		},
		.client = pkt->saddr,
		.client_port = bpf_htons(pkt->ports[0]),
	};
	void *map = pkt->protocol == IPPROTO_TCP ? (void *)&flows : &udp_flows;
	struct ip_addr *tracked;
	bool is_kept;

	__builtin_memcpy(&flow.service.address, &pkt->daddr, 16);
	tracked = is_syn ? 0 : bpf_map_lookup_elem(map, &flow);
	is_kept = tracked && keeps_node(&flow, tracked);
	if (is_kept) {
		*node = *tracked;
		// Entries never expire, so an outgoing connection can reuse the tuple. In TCP, its first
		// reply is a SYN-ACK or an RST.
		if (pkt->protocol == IPPROTO_TCP && !(pkt->tcp_flags & (TCP_SYN | TCP_RST)))
			return true;
	} else if (!maglev_lookup(&flow, flow_hash(pkt), node)) {
		// An earlier connection may have left an entry for the same tuple.
		if (is_syn)
			bpf_map_delete_elem(&flows, &flow);
		return false;
	}
	if (!is_syn && is_conntrack_reply(skb, pkt)) {
		bpf_map_delete_elem(map, &flow);
		*node = (struct ip_addr){};
		return false;
	}
	if (!is_kept)
		bpf_map_update_elem(map, &flow, node, BPF_ANY);
	return true;
}

// Matches the ICMP error types of RFC 792 and RFC 4443, section 2.1.
static __always_inline bool is_icmp_error(const struct packet_info *pkt)
{
	if (pkt->is_ipv6)
		return pkt->protocol == IPPROTO_ICMPV6 && pkt->icmp_type >= 1 &&
		       pkt->icmp_type <= 4;
	return pkt->protocol == IPPROTO_ICMP &&
	       (pkt->icmp_type == 3 || pkt->icmp_type == 11 || pkt->icmp_type == 12);
}

// Parses the Service's reply that an ICMP error quotes. Stores it reversed in `flow`, so that
// `flow` describes the client's packets.
static __always_inline bool parse_icmp_error(void *ip, void *end, const struct packet_info *pkt,
					     struct packet_info *flow)
{
	struct iphdr *ip4 = ip + pkt->ip_hlen + 8;
	struct ipv6hdr *ip6 = (void *)ip4;
	__be16 *ports;

	flow->is_ipv6 = pkt->is_ipv6;
	if (pkt->is_ipv6) {
		ports = (void *)(ip6 + 1);
		if ((void *)(ports + 2) > end)
			return false;
		flow->protocol = ip6->nexthdr;
		__builtin_memcpy(&flow->saddr, &ip6->daddr, 16);
		__builtin_memcpy(&flow->daddr, &ip6->saddr, 16);
	} else {
		ports = (void *)(ip4 + 1);
		if ((void *)(ports + 2) > end || *(__u8 *)ip4 != IPV4_NO_OPTIONS)
			return false;
		flow->protocol = ip4->protocol;
		set_v4mapped(&flow->saddr, ip4->daddr);
		set_v4mapped(&flow->daddr, ip4->saddr);
	}
	flow->ports[0] = bpf_ntohs(ports[1]);
	flow->ports[1] = bpf_ntohs(ports[0]);
	return flow->protocol == IPPROTO_TCP || flow->protocol == IPPROTO_UDP;
}

// Tunnels a packet to another node. A GRO packet that is too long for the outer length field is
// dropped: the client retransmits its segments, and GRO then merges them differently.
static __always_inline int tunnel_to_node(struct __sk_buff *skb, struct packet_info *pkt,
					  const struct ip_addr *node)
{
	const struct tunnel_path *path = bpf_map_lookup_elem(&node_paths, node);
	__u16 sport = vxlan_source_port(flow_hash(pkt));
	__u32 wire_len;
	__u8 tos;
	int ret;

	if (!path || pkt->ttl <= 1)
		return TC_ACT_UNSPEC;
	if (pkt->length > MAX_INNER_LEN)
		return skb->gso_size ? dsr_drop(DSR_GRO_TOO_LONG) : TC_ACT_UNSPEC;
	tos = path->copies_dscp ? pkt->tos : path->tos | (pkt->tos & ECN_MASK);
	wire_len = measure_segments(pkt, skb->gso_size);
	if (wire_len > path->inner_mtu)
		return is_icmp_error(pkt) ? TC_ACT_UNSPEC :
					    fragment_or_reply(skb, pkt, path->inner_mtu);
	if (path->header_len == ENCAP_LEN_V4)
		ret = encapsulate(skb, pkt, path, tos, sport, false);
	else
		ret = encapsulate(skb, pkt, path, tos, sport, true);
	if (ret == TC_ACT_SHOT)
		return dsr_drop(DSR_REWRITE_FAILED);
	return ret == TC_ACT_OK ? bpf_redirect_neigh(skb->ifindex, 0, 0, 0) : ret;
}

// Ingress of the underlay interface.
SEC("classifier")
int viaduct_dsr(struct __sk_buff *skb)
{
	struct packet_info pkt = {}, quoted_flow = {};
	struct datagram_key datagram = {};
	struct ip_addr node = {};
	struct ethhdr *eth;
	bool is_dsr = false;
	__u32 linear, held;
	void *end;

	if (skb->pkt_type != PACKET_HOST || skb->vlan_present)
		return TC_ACT_UNSPEC;
	linear = (long)skb->data_end - (long)skb->data;
	if (linear < DSR_HEADERS_LEN && linear < skb->len)
		bpf_skb_pull_data(skb, skb->len < DSR_HEADERS_LEN ? skb->len : DSR_HEADERS_LEN);
	eth = (void *)(long)skb->data;
	end = (void *)(long)skb->data_end;
	if ((void *)(eth + 1) > end ||
	    !(parse_packet(eth, end, &pkt) || parse_fragment(eth, end, &pkt, &datagram)))
		return TC_ACT_UNSPEC;
	if (pkt.is_later_fragment)
		follow_first_fragment(skb, &datagram, &node);
	else if (is_icmp_error(&pkt))
		is_dsr = parse_icmp_error(eth + 1, end, &pkt, &quoted_flow) &&
			 select_node(skb, &quoted_flow, false, &node);
	else if (pkt.protocol == IPPROTO_TCP ||
		 (pkt.protocol == IPPROTO_UDP && pkt.ports[1] != tunnel_port))
		is_dsr = select_node(skb, &pkt, is_initial_syn(&pkt), &node);
	if (pkt.is_fragment && !pkt.is_later_fragment) {
		held = record_first_fragment(&datagram, &node);
		if (held && !is_local_node(&node))
			return replay_fragments(skb, &datagram, held);
		// All fragments get the same outer source port, and so the same path.
		pkt.ports[0] = pkt.ports[1] = 0;
	}
	if (!is_local_node(&node))
		return tunnel_to_node(skb, &pkt, &node);
	// A reassembled packet has the mark of its first fragment.
	if (is_dsr)
		skb->mark = dsr_mark;
	return TC_ACT_UNSPEC;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
