// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Opens external clients' TCP connections to Service backends on other nodes, with DNAT and SNAT
// but without netfilter (`kubernetes.fast_node_ports`).
//
// The agent compiles the map of backends and the nftables rules from one model, and both pick a
// backend by the same hash of the SYN's sequence number. The SYN then gets a source port from a
// range that the kernel's SNAT leaves free, and two entries in the flow table. The request's entry
// has the NAT and the state, and the reply's entry has the request's tuple. The SYN goes to the
// kernel instead if its backend is not in the map, or if a share is full. Between the handshake
// and the teardown, a packet needs only its own entry, which also counts it.
//
// These entries are the only record of their connection, so they have no timeout. A
// connection that closes within a second never reaches conntrack. The agent hands every other one
// over (control/daemon/src/services/node_ports.rs). Until then the kernel would mistake the
// connection's packets for another one's, so those that the fast path cannot forward are dropped.
// That makes the hand-over urgent, and TCP retransmits them.
//
// An urgent hand-over takes 100 ms, or up to 500 ms with a large flow table. Before it, a client's
// RST is accepted up to 4 MB beyond the backend's last ACK. After it, conntrack accepts any
// sequence number until it sees a packet from the backend.
#ifndef VIADUCT_NODEPORT_H
#define VIADUCT_NODEPORT_H

#include <linux/tcp.h>

#include "backends.h"
#include "nat.h"

// Set by the loader: 1 if the feature is on, or if a previous agent has left connections.
volatile const __u32 has_nodeport = 1;
// Set by the loader: the seed of nftables' hash, and the range of source ports.
volatile const __u32 backend_hash_seed;
volatile const __u32 first_snat_port = 1024, snat_port_count = 31744;

// The next two constants must match router/src/bpf/nodeport.rs.
#define MAX_NODEPORT_CONNS 4096
#define PORT_HOLD_BITS 18

#define MAX_CONNS_PER_CLIENT (MAX_NODEPORT_CONNS / 4)
#define PORT_ATTEMPTS 4
// The distance between attempts. It has no factor in common with the size of the range.
#define PORT_STRIDE 7919
// TCP_TIMEWAIT_LEN in include/net/tcp.h, rounded up.
#define TIME_WAIT_SECONDS 62
// With TCP Fast Open, the client's first ACK can cover data.
#define MAX_FIRST_ACK 65536
// How far a client's RST may be ahead of the backend's last ACK.
#define MAX_RST_DISTANCE (4 << 20)

// Indexes of the two ends of a connection.
#define CLIENT 0
#define BACKEND 1

enum fin_state {
	FIN_NONE,
	FIN_SENT,
	FIN_ACKED,
};

// A source port that has no entry but is still in use, by conntrack or by a backend in TIME_WAIT.
// Ports of different backends can share a cell, which only makes both unavailable.
struct port_hold {
	__u32 until_seconds; // CLOCK_MONOTONIC
	__u32 owner; // the hash of a client tuple that may reuse the port, or 0
};

DEFINE_ARRAY(nodeport_holds, 1 << PORT_HOLD_BITS, struct port_hold);

// The time until which connections may be opened. The agent renews it while it can hand them over.
DEFINE_ARRAY(nodeport_lease, 1, __u64);

static __always_inline __u32 rotate_left(__u32 word, __u32 bits)
{
	return word << bits | word >> (32 - bits);
}

// Returns nftables' `jhash` of a sequence number: Bob Jenkins' lookup3 (public domain) for 4 bytes.
static __always_inline __u32 hash_sequence_number(__u32 seq)
{
	const __u8 shifts[] = { 14, 11, 25, 16, 4, 14, 24 };
	__u32 initial = 0xdeadbeef + sizeof(seq) + backend_hash_seed;
	__u32 state[3] = { initial + __builtin_bswap32(seq), initial, initial };

#pragma unroll
	for (int i = 0; i < sizeof(shifts); i++) {
		__u32 previous = state[(i + 1) % 3];

		state[(i + 2) % 3] = (state[(i + 2) % 3] ^ previous) - rotate_left(previous, shifts[i]);
	}
	return state[2];
}

// Hashes a tuple without its source port.
static __always_inline __u32 hash_pair(const struct flow_tuple *tuple)
{
	__u64 hash = (tuple->saddr[0] ^ swap_halves(tuple->saddr[1])) * HASH_MULTIPLIER;

	hash = (hash ^ tuple->daddr[0] ^ swap_halves(tuple->daddr[1])) * HASH_MULTIPLIER;
	return (hash ^ tuple->ports[1]) * HASH_MULTIPLIER >> 32;
}

// Returns the key of `tuple` in one of the two zones. It is valid until the next call.
static __always_inline struct flow_tuple *nodeport_key(struct scratch *scratch,
						       const struct flow_tuple *tuple, __u16 zone)
{
	scratch->nodeport_key = *tuple;
	scratch->nodeport_key.zone = zone;
	return &scratch->nodeport_key;
}

static __always_inline struct flow_entry *lookup_nodeport(struct scratch *scratch,
							  const struct flow_tuple *tuple, __u16 zone)
{
	return lookup_entry(scratch, nodeport_key(scratch, tuple, zone));
}

// Returns the request's entry for the tuple of a reply, and leaves its tuple in `scratch->tuple`.
static __always_inline struct flow_entry *lookup_by_reply(struct scratch *scratch,
							  const struct flow_tuple *tuple)
{
	struct flow_entry *reply = lookup_nodeport(scratch, tuple, NODEPORT_REPLY_ZONE);

	if (!reply)
		return 0;
	scratch->tuple = reply->nat_tuple;
	return lookup_nodeport(scratch, &scratch->tuple, NODEPORT_REQUEST_ZONE);
}

// Returns the key of the replies to the packets with `nat_tuple`.
static __always_inline struct flow_tuple *reply_key(struct scratch *scratch,
						    const struct flow_tuple *nat_tuple)
{
	reverse_tuple(&scratch->nodeport_key, nat_tuple);
	scratch->nodeport_key.zone = NODEPORT_REPLY_ZONE;
	return &scratch->nodeport_key;
}

// Returns the cell for the source port of a tuple from this node to a backend.
static __always_inline struct port_hold *lookup_port_hold(const struct flow_tuple *nat_tuple)
{
	__u32 cell = (hash_pair(nat_tuple) + nat_tuple->ports[0]) % (1 << PORT_HOLD_BITS);

	return bpf_map_lookup_elem(&nodeport_holds, &cell);
}

static __always_inline __u32 hold_owner(const struct flow_tuple *client_tuple)
{
	return (hash_pair(client_tuple) + client_tuple->ports[0]) | 1U << 31;
}

static __always_inline bool is_available(const struct port_hold *hold, __u32 owner, __u32 now)
{
	return hold && (hold->until_seconds <= now || hold->owner == owner);
}

// Copies the sequence numbers of `scratch->pkt`, a TCP segment after `outer_len` bytes of tunnel
// headers. Returns false if it is anything else.
static __always_inline bool load_tcp_numbers(struct __sk_buff *skb, struct scratch *scratch,
					     __u8 outer_len)
{
	const struct packet_info *pkt = &scratch->pkt;
	const struct tcphdr *tcp = (void *)(long)skb->data + outer_len + ETH_HLEN + basic_ip_hlen(pkt);

	barrier_var(tcp);
	if (pkt->protocol != IPPROTO_TCP || (void *)(tcp + 1) > (void *)(long)skb->data_end)
		return false;
	scratch->tcp.seq = bpf_ntohl(tcp->seq);
	scratch->tcp.ack = bpf_ntohl(tcp->ack_seq);
	scratch->tcp.end_seq = scratch->tcp.seq + pkt->length - pkt->ip_hlen - tcp->doff * 4;
	return true;
}

// Returns false for the addresses that the kernel may refuse to forward (RFC 6890).
static __always_inline bool has_routable_addresses(const struct packet_info *pkt)
{
	__u8 first = pkt->saddr.bytes[pkt->is_ipv6 ? 0 : 12];

	if (pkt->is_ipv6)
		return first && first < 0xfe && !is_v4mapped(&pkt->daddr);
	return first && first != 127 && first < 224;
}

// Picks the backend for the SYN in `scratch->pkt`, and sets `scratch->nat_tuple` except for its
// source port. Returns false if the kernel has to handle the SYN.
static __always_inline bool select_backend(struct __sk_buff *skb, struct scratch *scratch)
{
	struct flow_tuple *reply = &scratch->nodeport_key, *backend = &scratch->nat_tuple;
	const struct backend_slot *slot =
		lookup_backend(&scratch->pkt, IPPROTO_TCP, hash_sequence_number(scratch->tcp.seq));

	if (!slot || !has_routable_addresses(&scratch->pkt))
		return false;
	*backend = (struct flow_tuple){ .protocol = IPPROTO_TCP };
	__builtin_memcpy(backend->saddr, &slot->snat_address, sizeof(backend->saddr));
	__builtin_memcpy(backend->daddr, &slot->backend.address, sizeof(backend->daddr));
	backend->ports[1] = bpf_ntohs(slot->backend.port);
	// The fast path can send replies only through the underlay. That also rules out pods as
	// clients, which the kernel does not SNAT.
	reverse_tuple(reply, &scratch->tuple);
	reply->saddr[0] = backend->daddr[0];
	reply->saddr[1] = backend->daddr[1];
	reply->ports[0] = backend->ports[1];
	return kernel_routes_to_external(skb, scratch, reply, reply, skb->ifindex, 0);
}

// Creates a connection for the SYN in `scratch->pkt`, whose tuple is in `scratch->tuple`. Sets
// `scratch->nat_tuple`. Returns false if the kernel has to handle the SYN.
__noinline int nodeport_open(struct __sk_buff *skb)
{
	__u64 now = coarse_now_ns(), *lease = lookup_first(&nodeport_lease);
	struct flow_usage *usage = lookup_first(&flow_usage);
	struct scratch *scratch = get_scratch();
	struct flow_entry *new;
	__u32 start, owner;

	if (!scratch || !usage || !lease || now >= *lease ||
	    usage->shares[NODEPORT_SHARE].entries >= MAX_NODEPORT_CONNS ||
	    get_share(usage, share_index(scratch->tuple.saddr, IPPROTO_TCP))->entries >=
		    MAX_CONNS_PER_CLIENT ||
	    !select_backend(skb, scratch))
		return false;
	new = &scratch->new_flow;
	new->owner = OWNER_NONE;
	new->opened_ns = now;
	new->share = NODEPORT_SHARE;
	new->nat_tuple = scratch->tuple;
	// A client that reuses its own port tries the same source ports again.
	start = hash_pair(&scratch->tuple) / 2 + scratch->tuple.ports[0];
	owner = hold_owner(&scratch->tuple);
	for (int i = 0; i < PORT_ATTEMPTS; i++) {
		scratch->nat_tuple.ports[0] =
			first_snat_port + (start + i * PORT_STRIDE) % snat_port_count;
		if (!is_available(lookup_port_hold(&scratch->nat_tuple), owner, now / NS_PER_SECOND) ||
		    !add_entry(reply_key(scratch, &scratch->nat_tuple), new))
			continue;
		new->share = share_index(scratch->tuple.saddr, IPPROTO_TCP);
		new->nat_tuple = scratch->nat_tuple;
		if (add_entry(nodeport_key(scratch, &scratch->tuple, NODEPORT_REQUEST_ZONE), new))
			return true;
		remove_entry(reply_key(scratch, &scratch->nat_tuple), NODEPORT_SHARE);
		return false;
	}
	return false;
}

// Deletes one of a connection's entries, and moves its counts to the flow between this node and the
// backend. `ref` is only working space. Returns false if there is no entry.
static __always_inline bool remove_nodeport_entry(const struct flow_tuple *key, struct flow_ref *ref)
{
	struct flow_entry *entry = bpf_map_lookup_elem(&flow_table, key), *flow;
	__u64 packets, bytes;
	__u8 tcp_flags;

	if (!entry)
		return false;
	if (key->zone == NODEPORT_REPLY_ZONE)
		init_flow_ref(ref, key);
	else
		init_flow_ref(ref, &entry->nat_tuple);
	ref->key.zone = DEFAULT_NETWORK;
	packets = entry->nat_packets;
	bytes = entry->nat_bytes;
	tcp_flags = entry->nat_tcp_flags;
	if (!remove_entry(key, entry->share))
		return false;
	flow = packets ? bpf_map_lookup_elem(&flow_table, &ref->key) : 0;
	if (flow)
		count_in_flow(own_end(flow, ref), tcp_flags, packets, bytes);
	return true;
}

// Deletes the connection whose key is `scratch->tuple`.
__noinline int nodeport_close(void)
{
	struct scratch *scratch = get_scratch();
	__u32 owner, now = coarse_now_ns() / NS_PER_SECOND;
	struct flow_tuple nat_tuple;
	struct flow_entry *conn;
	struct port_hold *hold;

	conn = scratch ? lookup_nodeport(scratch, &scratch->tuple, NODEPORT_REQUEST_ZONE) : 0;
	if (!conn)
		return 0;
	// The backend would reject another client's sequence numbers and timestamps.
	hold = conn->nodeport.backend_closed_first ? lookup_port_hold(&conn->nat_tuple) : 0;
	owner = hold_owner(&scratch->tuple);
	if (is_available(hold, owner, now))
		*hold = (struct port_hold){ now + TIME_WAIT_SECONDS, owner };
	nat_tuple = conn->nat_tuple;
	if (remove_nodeport_entry(&scratch->nodeport_key, &scratch->ref))
		remove_nodeport_entry(reply_key(scratch, &nat_tuple), &scratch->ref);
	return 0;
}

// Records the teardown flags of a segment from `sender`. Returns true once both FINs are
// acknowledged, so that nothing remains to be retransmitted.
static __always_inline bool track_teardown(struct nodeport_state *conn,
					   const struct scratch *scratch, const int sender)
{
	__u8 flags = scratch->pkt.tcp_flags;

	if ((flags & TCP_FIN) && conn->fin[sender] == FIN_NONE) {
		conn->fin_ack[sender] = scratch->tcp.end_seq + 1;
		conn->fin[sender] = FIN_SENT;
		if (sender == BACKEND)
			conn->backend_closed_first = conn->fin[CLIENT] == FIN_NONE ||
						     conn->fin_ack[CLIENT] != scratch->tcp.ack;
	}
	if ((flags & TCP_ACK) && conn->fin[!sender] == FIN_SENT &&
	    conn->fin_ack[!sender] == scratch->tcp.ack)
		conn->fin[!sender] = FIN_ACKED;
	return conn->fin[CLIENT] == FIN_ACKED && conn->fin[BACKEND] == FIN_ACKED;
}

enum nodeport_match {
	NODEPORT_NO_MATCH,
	NODEPORT_MATCH,
	NODEPORT_NEW, // a SYN without a connection
	NODEPORT_LAST, // the connection's last packet
};

// Looks up `scratch->pkt` as a client's packet. Sets the scratch fields that NAT needs, and returns
// an `enum nodeport_match`.
__noinline int nodeport_match_request(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	struct nodeport_state *conn;
	struct flow_entry *entry, *reply = 0;

	if (!scratch || !load_tcp_numbers(skb, scratch, 0))
		return NODEPORT_NO_MATCH;
	entry = lookup_nodeport(scratch, build_tuple(scratch, false), NODEPORT_REQUEST_ZONE);
	if (!entry)
		return (scratch->pkt.tcp_flags & (TCP_SYN | TCP_ACK | TCP_FIN | TCP_RST)) == TCP_SYN ?
			       NODEPORT_NEW :
			       NODEPORT_NO_MATCH;
	conn = &entry->nodeport;
	if (!conn->established && (scratch->pkt.tcp_flags & TCP_ACK)) {
		// A retransmitted or spoofed SYN can have the tuple of a connection in the kernel.
		// That connection's packets acknowledge other numbers, and stay with the kernel.
		if (!conn->answered || scratch->tcp.ack - conn->first_ack >= MAX_FIRST_ACK)
			return NODEPORT_NO_MATCH;
		conn->established = true;
	} else if (conn->established && !conn->fin[CLIENT] && !opens_or_closes(&scratch->pkt)) {
		count_nat(entry, &scratch->nodeport_key, scratch);
	}
	scratch->nat_tuple = entry->nat_tuple;
	if (scratch->pkt.tcp_flags & (TCP_FIN | TCP_RST))
		reply = lookup_entry(scratch, reply_key(scratch, &scratch->nat_tuple));
	if (reply)
		reply->nodeport.closing = true;
	// Anyone can spoof a client, and the backend ignores an RST outside its window (RFC 9293).
	conn->reset = reply && (scratch->pkt.tcp_flags & TCP_RST) &&
		      scratch->tcp.seq - reply->nodeport.backend_ack < MAX_RST_DISTANCE;
	return track_teardown(conn, scratch, CLIENT) ? NODEPORT_LAST : NODEPORT_MATCH;
}

// Returns whether `scratch->pkt` is a backend's packet, and leaves the connection's key in
// `scratch->tuple`. `outer_len` is 0 on the VXLAN device, where the packet is already counted.
__noinline int nodeport_match_reply(struct __sk_buff *skb, __u32 outer_len)
{
	struct scratch *scratch = get_scratch();
	struct nodeport_state *conn;
	struct flow_entry *entry;

	if (!scratch || !load_tcp_numbers(skb, scratch, outer_len))
		return false;
	entry = lookup_nodeport(scratch, build_tuple(scratch, false), NODEPORT_REPLY_ZONE);
	if (!entry)
		return false;
	scratch->tuple = entry->nat_tuple;
	scratch->tcp.is_last = false;
	if (scratch->pkt.tcp_flags & TCP_ACK)
		entry->nodeport.backend_ack = scratch->tcp.ack;
	if (scratch->pkt.tcp_flags & (TCP_FIN | TCP_RST))
		entry->nodeport.closing = true;
	if (!entry->nodeport.closing && !(scratch->pkt.tcp_flags & TCP_SYN)) {
		if (outer_len)
			count_nat(entry, &scratch->nodeport_key, scratch);
		return true;
	}
	entry = lookup_nodeport(scratch, &scratch->tuple, NODEPORT_REQUEST_ZONE);
	if (!entry)
		return false;
	conn = &entry->nodeport;
	conn->reset = !!(scratch->pkt.tcp_flags & TCP_RST);
	if ((scratch->pkt.tcp_flags & TCP_SYN) &&
	    !(conn->answered && conn->first_ack == scratch->tcp.seq + 1)) {
		conn->first_ack = scratch->tcp.seq + 1;
		conn->fin[CLIENT] = conn->fin[BACKEND] = FIN_NONE;
		conn->established = false;
		conn->answered = true;
	}
	scratch->tcp.is_last = track_teardown(conn, scratch, BACKEND);
	return true;
}

// Drops a packet of the connection `conn`, if there is one, and asks for its hand-over.
static __always_inline int drop_until_handover(struct flow_entry *conn)
{
	if (!conn)
		return TC_ACT_UNSPEC;
	conn->nodeport.urgent = true;
	drop(OUTCOME_AWAITS_CONNTRACK);
	return TC_ACT_SHOT;
}

// Handles a packet that the fast path cannot parse or forward, such as a first fragment, or an ICMP
// error that quotes a connection. Returns TC_ACT_UNSPEC if it belongs to no connection.
__noinline int nodeport_handle_exception(struct __sk_buff *skb, __u32 from_backend)
{
	struct scratch *scratch = get_scratch();
	struct flow_tuple *tuple;
	bool is_quoted;

	if (!scratch)
		return TC_ACT_UNSPEC;
	uncount_nat(scratch);
	if (!parse_flow_or_quoted(skb, &scratch->pkt, &is_quoted) ||
	    scratch->pkt.protocol != IPPROTO_TCP)
		return TC_ACT_UNSPEC;
	tuple = is_quoted ? build_tuple(scratch, true) : build_tuple(scratch, false);
	return drop_until_handover(from_backend ? lookup_by_reply(scratch, tuple) :
						  lookup_nodeport(scratch, tuple, NODEPORT_REQUEST_ZONE));
}

// Forwards `scratch->pkt`, an external client's packet. Returns TC_ACT_UNSPEC if it belongs to no
// connection here, and opens none.
static __always_inline int nodeport_from_client(struct __sk_buff *skb, struct scratch *scratch,
						enum fast_path_mode mode)
{
	int match = nodeport_match_request(skb), ret = TC_ACT_UNSPEC;
	const __u32 *hop_id;

	if (match == NODEPORT_NO_MATCH ||
	    (match == NODEPORT_NEW && (mode != MODE_MANAGED || !nodeport_open(skb))))
		return TC_ACT_UNSPEC;
	hop_id = lookup_remote(DEFAULT_NETWORK, (void *)scratch->nat_tuple.daddr);
	if (hop_id && mode != MODE_OFF)
		ret = nat_to_node(skb, UNDERLAY_INTERFACE, *hop_id, mode);
	if (ret == TC_ACT_UNSPEC && match != NODEPORT_NEW)
		return nodeport_handle_exception(skb, false);
	if (ret == TC_ACT_UNSPEC || match == NODEPORT_LAST)
		nodeport_close();
	return ret;
}

// Forwards `scratch->pkt`, a decapsulated packet that `nodeport_match_reply` has accepted.
static __always_inline int nodeport_from_backend(struct __sk_buff *skb, struct scratch *scratch,
						 enum fast_path_mode mode)
{
	struct pod_interface *underlay = lookup_interface(UNDERLAY_INTERFACE).entry;
	int ret = TC_ACT_UNSPEC;

	if (scratch->tcp.is_last)
		nodeport_close();
	skb->mark = 0;
	reverse_tuple(&scratch->nat_tuple, &scratch->tuple);
	build_tuple(scratch, false);
	if (underlay && mode != MODE_OFF && route_to_external(skb, underlay->ifindex))
		ret = nat_to_external(skb, UNDERLAY_INTERFACE);
	if (ret == TC_ACT_UNSPEC) {
		nodeport_handle_exception(skb, true);
		return TC_ACT_SHOT;
	}
	trace_report(HANDLER_FAST_PATH);
	return ret;
}

#endif
