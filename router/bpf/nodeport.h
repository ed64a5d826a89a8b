// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Opens external clients' TCP connections to Service backends on other nodes, with DNAT and SNAT
// but without netfilter (`kubernetes.fast_node_ports`).
//
// The agent compiles the map of backends and the nftables rules from one model, and both pick a
// backend by the same hash of the SYN's sequence number. The SYN then gets a source port from a
// range that the kernel's SNAT leaves free, and a connection entry. It goes to the kernel instead
// if its backend is not in the map, or if the table or its client's quota is full.
//
// The entry is the only record of its connection, so the table is pinned and evicts nothing. A
// connection that closes within a second never reaches conntrack. The agent hands every other one
// over (daemon/src/services/node_ports.rs). Until then the kernel would mistake the connection's
// packets for another one's, so those that the fast path cannot forward are dropped. That makes the
// hand-over urgent, and TCP retransmits them.
//
// The table holds 4,096 connections, and 1,024 per client.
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

// The next three constants must match router/src/bpf/nodeport.rs.
#define MAX_NODEPORT_CONNS 4096
#define PORT_HOLD_BITS 18
#define USAGE_BITS 8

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

// The two directions run on different CPUs, so no flags share a byte.
struct nodeport_conn {
	struct flow_tuple nat_tuple; // from this node to the backend
	__u64 opened_ns;
	__u32 first_ack; // the sequence number after the backend's SYN
	__u32 fin_ack[2]; // the sequence number after each end's FIN
	__u8 fin[2]; // each end's `enum fin_state`
	__u8 answered; // the backend has sent a SYN
	__u8 established; // the client has acknowledged it
	__u8 reset; // the last packet was a plausible RST
	__u8 urgent; // a packet needs the kernel
	__u8 backend_closed_first; // so the backend will be in TIME_WAIT
	__u8 zero;
	__u32 backend_ack; // the backend's last acknowledgement number
};

// Keyed by the tuple of the client's packets.
DEFINE_MAP_NO_PREALLOC(nodeport_conns, BPF_MAP_TYPE_HASH, MAX_NODEPORT_CONNS, struct flow_tuple,
		       struct nodeport_conn);
// Maps the tuple of the backend's packets to the key of `nodeport_conns`.
DEFINE_MAP_NO_PREALLOC(nodeport_replies, BPF_MAP_TYPE_HASH, MAX_NODEPORT_CONNS, struct flow_tuple,
		       struct flow_tuple);

// A source port that has no entry but is still in use, by conntrack or by a backend in TIME_WAIT.
// Ports of different backends can share a cell, which only makes both unavailable.
struct port_hold {
	__u32 until_seconds; // CLOCK_MONOTONIC
	__u32 owner; // the hash of a client tuple that may reuse the port, or 0
};

DEFINE_ARRAY(nodeport_holds, 1 << PORT_HOLD_BITS, struct port_hold);

// The number of connections per client, by hash. The agent recounts them in each sweep.
struct client_usage {
	__s32 conns[1 << USAGE_BITS];
};

DEFINE_ARRAY(nodeport_usage, 1, struct client_usage);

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

// Returns the counter for the source of a client's tuple.
static __always_inline __s32 *lookup_usage(const struct flow_tuple *tuple)
{
	__u64 hash = (tuple->saddr[0] ^ swap_halves(tuple->saddr[1])) * HASH_MULTIPLIER;
	__u32 zero = 0;
	struct client_usage *usage = bpf_map_lookup_elem(&nodeport_usage, &zero);

	return usage ? &usage->conns[hash >> (64 - USAGE_BITS)] : 0;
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

// Copies the sequence numbers of `scratch->pkt`, a TCP segment after an Ethernet header. Returns
// false if it is anything else.
static __always_inline bool load_tcp_numbers(struct __sk_buff *skb, struct scratch *scratch)
{
	const struct packet_info *pkt = &scratch->pkt;
	const struct tcphdr *tcp = (void *)(long)skb->data + ETH_HLEN +
				   (pkt->is_ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr));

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
	struct flow_tuple *reply = &scratch->reply_tuple, *backend = &scratch->nat_tuple;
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
	__u32 zero = 0, start, owner;
	__u64 now = coarse_now_ns(), *lease = bpf_map_lookup_elem(&nodeport_lease, &zero);
	struct scratch *scratch = get_scratch();
	__s32 *usage;

	if (!scratch || !lease || now >= *lease)
		return false;
	usage = lookup_usage(&scratch->tuple);
	if (!usage || *usage >= MAX_CONNS_PER_CLIENT || !select_backend(skb, scratch))
		return false;
	// A client that reuses its own port tries the same source ports again.
	start = hash_pair(&scratch->tuple) / 2 + scratch->tuple.ports[0];
	owner = hold_owner(&scratch->tuple);
	for (int i = 0; i < PORT_ATTEMPTS; i++) {
		scratch->nat_tuple.ports[0] =
			first_snat_port + (start + i * PORT_STRIDE) % snat_port_count;
		reverse_tuple(&scratch->reply_tuple, &scratch->nat_tuple);
		if (!is_available(lookup_port_hold(&scratch->nat_tuple), owner, now / NS_PER_SECOND) ||
		    bpf_map_update_elem(&nodeport_replies, &scratch->reply_tuple, &scratch->tuple,
					BPF_NOEXIST))
			continue;
		struct nodeport_conn conn = { .nat_tuple = scratch->nat_tuple, .opened_ns = now };

		if (!bpf_map_update_elem(&nodeport_conns, &scratch->tuple, &conn, BPF_NOEXIST)) {
			__sync_fetch_and_add(usage, 1);
			return true;
		}
		bpf_map_delete_elem(&nodeport_replies, &scratch->reply_tuple);
		return false;
	}
	return false;
}

// Deletes the connection whose key is `scratch->tuple`.
__noinline int nodeport_close(void)
{
	struct scratch *scratch = get_scratch();
	__u32 owner, now = coarse_now_ns() / NS_PER_SECOND;
	struct nodeport_conn *conn;
	struct port_hold *hold;
	__s32 *usage;

	conn = scratch ? bpf_map_lookup_elem(&nodeport_conns, &scratch->tuple) : 0;
	if (!conn)
		return 0;
	// The backend would reject another client's sequence numbers and timestamps.
	hold = conn->backend_closed_first ? lookup_port_hold(&conn->nat_tuple) : 0;
	owner = hold_owner(&scratch->tuple);
	if (is_available(hold, owner, now))
		*hold = (struct port_hold){ now + TIME_WAIT_SECONDS, owner };
	reverse_tuple(&scratch->reply_tuple, &conn->nat_tuple);
	bpf_map_delete_elem(&nodeport_conns, &scratch->tuple);
	bpf_map_delete_elem(&nodeport_replies, &scratch->reply_tuple);
	usage = lookup_usage(&scratch->tuple);
	if (usage)
		__sync_fetch_and_add(usage, -1);
	return 0;
}

// Records the teardown flags of a segment from `sender`. Returns true once both FINs are
// acknowledged, so that nothing remains to be retransmitted.
static __always_inline bool track_teardown(struct nodeport_conn *conn, const struct scratch *scratch,
					   const int sender)
{
	__u8 flags = scratch->pkt.tcp_flags;

	if (sender == BACKEND && (flags & TCP_ACK))
		conn->backend_ack = scratch->tcp.ack;
	// Anyone can spoof a client, and the backend ignores an RST outside its window (RFC 9293).
	conn->reset = (flags & TCP_RST) &&
		      (sender == BACKEND || scratch->tcp.seq - conn->backend_ack < MAX_RST_DISTANCE);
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
	struct nodeport_conn *conn;

	if (!scratch || !load_tcp_numbers(skb, scratch))
		return NODEPORT_NO_MATCH;
	conn = bpf_map_lookup_elem(&nodeport_conns, build_tuple(scratch, false));
	if (!conn)
		return (scratch->pkt.tcp_flags & (TCP_SYN | TCP_ACK | TCP_FIN | TCP_RST)) == TCP_SYN ?
			       NODEPORT_NEW :
			       NODEPORT_NO_MATCH;
	if (!conn->established && (scratch->pkt.tcp_flags & TCP_ACK)) {
		// A retransmitted or spoofed SYN can have the tuple of a connection in the kernel.
		// That connection's packets acknowledge other numbers, and stay with the kernel.
		if (!conn->answered || scratch->tcp.ack - conn->first_ack >= MAX_FIRST_ACK)
			return NODEPORT_NO_MATCH;
		conn->established = true;
	}
	scratch->nat_tuple = conn->nat_tuple;
	return track_teardown(conn, scratch, CLIENT) ? NODEPORT_LAST : NODEPORT_MATCH;
}

// Like `nodeport_match_request`, for a backend's packet. Leaves the connection's key in
// `scratch->tuple`.
__noinline int nodeport_match_reply(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	const struct flow_tuple *key;
	struct nodeport_conn *conn;

	if (!scratch || !load_tcp_numbers(skb, scratch))
		return NODEPORT_NO_MATCH;
	key = bpf_map_lookup_elem(&nodeport_replies, build_tuple(scratch, false));
	if (!key)
		return NODEPORT_NO_MATCH;
	scratch->tuple = *key;
	conn = bpf_map_lookup_elem(&nodeport_conns, &scratch->tuple);
	if (!conn)
		return NODEPORT_NO_MATCH;
	reverse_tuple(&scratch->nat_tuple, &scratch->tuple);
	if ((scratch->pkt.tcp_flags & TCP_SYN) &&
	    !(conn->answered && conn->first_ack == scratch->tcp.seq + 1)) {
		conn->first_ack = scratch->tcp.seq + 1;
		conn->fin[CLIENT] = conn->fin[BACKEND] = FIN_NONE;
		conn->established = false;
		conn->answered = true;
	}
	return track_teardown(conn, scratch, BACKEND) ? NODEPORT_LAST : NODEPORT_MATCH;
}

// Drops a packet of the connection `key`, if there is one, and asks for its hand-over.
static __always_inline int drop_until_handover(const struct flow_tuple *key)
{
	struct nodeport_conn *conn = key ? bpf_map_lookup_elem(&nodeport_conns, key) : 0;

	if (!conn)
		return TC_ACT_UNSPEC;
	conn->urgent = true;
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

	if (!scratch || !parse_flow_or_quoted(skb, &scratch->pkt, &is_quoted) ||
	    scratch->pkt.protocol != IPPROTO_TCP)
		return TC_ACT_UNSPEC;
	tuple = is_quoted ? build_tuple(scratch, true) : build_tuple(scratch, false);
	return drop_until_handover(from_backend ? bpf_map_lookup_elem(&nodeport_replies, tuple) :
						  tuple);
}

// Finds the next hop for `scratch->nat_tuple`. Returns its ID, or -1.
__noinline int nodeport_route(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	__u32 *hop_id;

	if (!scratch)
		return -1;
	scratch->wire_len = measure_segments(&scratch->pkt, skb->gso_size);
	hop_id = lookup_remote(DEFAULT_NETWORK, (void *)scratch->nat_tuple.daddr);
	return hop_id ? *hop_id : -1;
}

// Forwards `scratch->pkt`, an external client's packet. Returns TC_ACT_UNSPEC if it belongs to no
// connection here, and opens none.
static __always_inline int nodeport_from_client(struct __sk_buff *skb, enum fast_path_mode mode)
{
	int match = nodeport_match_request(skb), hop_id, ret = TC_ACT_UNSPEC;

	if (match == NODEPORT_NO_MATCH ||
	    (match == NODEPORT_NEW && (mode != MODE_MANAGED || !nodeport_open(skb))))
		return TC_ACT_UNSPEC;
	hop_id = nodeport_route(skb);
	if (hop_id >= 0 && mode != MODE_OFF)
		ret = nat_to_node(skb, UNDERLAY_PORT, hop_id, mode);
	if (ret == TC_ACT_UNSPEC && match != NODEPORT_NEW)
		return nodeport_handle_exception(skb, false);
	if (ret == TC_ACT_UNSPEC || match == NODEPORT_LAST)
		nodeport_close();
	return ret;
}

// Restores `scratch->tuple` to the reply's own tuple, and measures the reply.
__noinline int nodeport_prepare_reply(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();

	if (!scratch)
		return 0;
	build_tuple(scratch, false);
	scratch->wire_len = measure_segments(&scratch->pkt, skb->gso_size);
	return 0;
}

// Forwards `scratch->pkt`, a decapsulated packet for this node. Returns TC_ACT_UNSPEC if it belongs
// to no connection here.
static __always_inline int nodeport_from_backend(struct __sk_buff *skb, enum fast_path_mode mode)
{
	struct port *underlay = lookup_port(UNDERLAY_PORT).port;
	int match = nodeport_match_reply(skb), ret = TC_ACT_UNSPEC;

	if (match == NODEPORT_NO_MATCH)
		return TC_ACT_UNSPEC;
	if (match == NODEPORT_LAST)
		nodeport_close();
	skb->mark = 0;
	nodeport_prepare_reply(skb);
	if (underlay && mode != MODE_OFF)
		ret = nat_to_external(skb, UNDERLAY_PORT, underlay->ifindex);
	if (ret == TC_ACT_UNSPEC) {
		nodeport_handle_exception(skb, true);
		return TC_ACT_SHOT;
	}
	trace_report(HANDLER_FAST_PATH);
	return ret;
}

// Returns whether `scratch->pkt` is a backend's reply on a connection here.
__noinline int nodeport_has_reply(void)
{
	struct scratch *scratch = get_scratch();

	return scratch && bpf_map_lookup_elem(&nodeport_replies, build_tuple(scratch, false));
}

#endif
