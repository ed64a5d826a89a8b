// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Socket load balancing: connect() on a TCP socket gets a backend's address instead of the Service's, so its packets
// need no NAT. getpeername() returns the Service's address. Needs Linux 5.8.
//
// UDP is left to NAT on packets, because a connected socket cannot be moved to another backend. Only a UDP socket to which
// an older agent gave a backend, in the pinned maps, keeps it for as long as that backend serves.
#include "lb_connections.h"

#define MAX_SERVICES 65536
#define MAX_BACKENDS 262144
#define MAX_NAMESPACES 16384
// What is remembered of clients and of datagrams; the oldest makes room.
#define MAX_REMEMBERED 32768

#define ALLOW 1
#define SECOND 1000000000ULL
// How often an entry that changes meanwhile is read.
#define TRIES 4

// Who answers at a service's address. A group never changes: other backends are another group.
struct front {
	__u32 group;
	__u32 backends; // how many; none: the Service is left to NAT
	__u32 affinity; // seconds for which a client stays with its backend; 0: it does not
};

struct place {
	__u32 group;
	__u32 number; // from 0
};

struct member {
	__u32 group;
	struct endpoint backend;
};

// A socket, or a network namespace, and whom it asked.
struct asked {
	__u64 by; // its cookie
	struct endpoint whom;
	__u32 zero;
};

struct stay {
	__u64 since; // CLOCK_MONOTONIC in nanoseconds
	struct endpoint backend;
	__u32 zero;
};

struct peer {
	struct endpoint service;
	struct endpoint backend;
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_SERVICES);
	__type(key, struct endpoint);
	__type(value, struct front);
} fronts SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_BACKENDS);
	__type(key, struct place);
	__type(value, struct endpoint);
} backends SEC(".maps");

// The backends of sticky groups by address, including those that only drain.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_BACKENDS);
	__type(key, struct member);
	__type(value, __u32);
} members SEC(".maps");

// Network namespaces whose sockets are ours to translate, by their cookies.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_NAMESPACES);
	__type(key, __u64);
	__type(value, __u32);
} namespaces SEC(".maps");

// The maps below are the programs' own. They are pinned, and a successor goes on with them.

// The backend that each namespace had last, by service.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_REMEMBERED);
	__type(key, struct asked);
	__type(value, struct stay);
} clients SEC(".maps");

// The backend that a socket sends datagrams to, by service.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_REMEMBERED);
	__type(key, struct asked);
	__type(value, struct endpoint);
} chosen SEC(".maps");

// The service that a socket has asked, by the backend whose datagrams answer.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_REMEMBERED);
	__type(key, struct asked);
	__type(value, struct endpoint);
} answers SEC(".maps");

// Whom a socket is connected to. This goes with the socket.
struct {
	__uint(type, BPF_MAP_TYPE_SK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, struct peer);
} peers SEC(".maps");

static __always_inline bool same_endpoint(const struct endpoint *a, const struct endpoint *b)
{
	return same_address(a->address, b->address) && a->port == b->port && a->protocol == b->protocol;
}

// The address that a call is about.
static __always_inline struct endpoint endpoint_of(struct bpf_sock_addr *call, bool v6)
{
	struct endpoint at = {.port = call->user_port, .protocol = call->protocol};

	if (v6) {
		__u32 words[4] = {call->user_ip6[0], call->user_ip6[1], call->user_ip6[2], call->user_ip6[3]};

		__builtin_memcpy(at.address, words, 16);
	} else {
		__u32 address = call->user_ip4;

		map_v4(at.address, &address);
	}
	return at;
}

// Makes it about another address of the same family.
static __always_inline void redirect(struct bpf_sock_addr *call, bool v6, const struct endpoint *to)
{
	__u32 words[4];

	__builtin_memcpy(words, to->address, 16);
	if (v6) {
		call->user_ip6[0] = words[0];
		call->user_ip6[1] = words[1];
		call->user_ip6[2] = words[2];
		call->user_ip6[3] = words[3];
	} else {
		call->user_ip4 = words[3];
	}
	call->user_port = to->port;
}

// Finds out who answers at an address. The kernel may give an entry's memory to another while this reads it, so it is read
// until it is twice the same.
static __always_inline bool find_front(const struct endpoint *service, struct front *found)
{
	struct front *front = bpf_map_lookup_elem(&fronts, service);

	for (int i = 0; front && i < TRIES; i++) {
		*found = *front;
		front = bpf_map_lookup_elem(&fronts, service);
		if (front && front->group == found->group && front->backends == found->backends &&
		    front->affinity == found->affinity)
			return true;
	}
	return false;
}

static __always_inline bool is_served(struct bpf_sock_addr *call)
{
	__u64 namespace = bpf_get_netns_cookie(call);

	return bpf_map_lookup_elem(&namespaces, &namespace);
}

static __always_inline bool is_member(__u32 group, const struct endpoint *backend)
{
	struct member member = {.group = group, .backend = *backend};

	return bpf_map_lookup_elem(&members, &member);
}

// Any backend. A connection goes to the one of two that has fewer from this node: two are enough to keep all of them about
// equally busy (Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing", IEEE TPDS 12, 2001).
static __always_inline bool any_backend(const struct front *front, struct endpoint *backend)
{
	struct place place = {.group = front->group, .number = bpf_get_prandom_u32() % front->backends};
	struct endpoint *found = bpf_map_lookup_elem(&backends, &place), *other = 0;

	if (!found)
		return false;
	if (balances && front->backends > 1) {
		place.number += 1 + bpf_get_prandom_u32() % (front->backends - 1);
		place.number %= front->backends;
		other = bpf_map_lookup_elem(&backends, &place);
	}
	if (other && connections_of(other) < connections_of(found))
		found = other;
	*backend = *found;
	return true;
}

// The backend that this client had last, if it is to stay there; any other otherwise.
static __always_inline bool lasting_backend(struct bpf_sock_addr *call, const struct endpoint *service,
					    const struct front *front, struct endpoint *backend)
{
	struct asked client = {.by = bpf_get_netns_cookie(call), .whom = *service};
	struct stay *last = bpf_map_lookup_elem(&clients, &client);
	struct stay stay = {.since = bpf_ktime_get_ns()};

	if (last && stay.since - last->since < front->affinity * SECOND)
		stay.backend = last->backend;
	if (!is_member(front->group, &stay.backend) && !any_backend(front, &stay.backend))
		return false;
	bpf_map_update_elem(&clients, &client, &stay, BPF_ANY);
	*backend = stay.backend;
	return true;
}

static __always_inline bool choose(struct bpf_sock_addr *call, const struct endpoint *service,
				   const struct front *front, struct endpoint *backend)
{
	if (front->affinity)
		return lasting_backend(call, service, front, backend);
	return any_backend(front, backend);
}

static __always_inline bool connect_to_service(struct bpf_sock_addr *call, bool v6, const struct endpoint *service,
					       const struct front *front)
{
	struct peer peer = {.service = *service};

	if (!choose(call, service, front, &peer.backend))
		return false;
	// It may have been connected to another before.
	bpf_sk_storage_delete(&peers, call->sk);
	bpf_sk_storage_get(&peers, call->sk, &peer, BPF_SK_STORAGE_GET_F_CREATE);
	redirect(call, v6, &peer.backend);
	return true;
}

static __always_inline int on_connect(struct bpf_sock_addr *call, bool v6)
{
	struct endpoint service = endpoint_of(call, v6);
	struct front front;

	if (find_front(&service, &front)) {
		if (service.protocol == IPPROTO_UDP) {
			// From here on the socket accepts only replies from the Service's address.
			struct asked asked = {.by = bpf_get_socket_cookie(call), .whom = service};

			bpf_map_delete_elem(&chosen, &asked);
		} else if (front.backends && is_served(call) && connect_to_service(call, v6, &service, &front)) {
			return ALLOW;
		}
	}
	bpf_sk_storage_delete(&peers, call->sk);
	return ALLOW;
}

// Makes a socket's datagrams from this backend appear to come from this Service. Two Services can share a backend.
static __always_inline void expect_replies(__u64 socket, const struct endpoint *backend, const struct endpoint *service)
{
	struct asked asked = {.by = socket, .whom = *backend};
	struct endpoint *known = bpf_map_lookup_elem(&answers, &asked);

	if (!known || !same_endpoint(known, service))
		bpf_map_update_elem(&answers, &asked, service, BPF_ANY);
}

// Sends a datagram to the backend that its socket already has, if that backend still serves.
static __always_inline int on_send(struct bpf_sock_addr *call, bool v6)
{
	struct asked asked = {.whom = endpoint_of(call, v6)};
	struct endpoint *before, backend;
	struct front front;

	if (!find_front(&asked.whom, &front))
		return ALLOW;
	asked.by = bpf_get_socket_cookie(call);
	before = bpf_map_lookup_elem(&chosen, &asked);
	if (!before)
		return ALLOW;
	backend = *before;
	if (is_member(front.group, &backend)) {
		expect_replies(asked.by, &backend, &asked.whom);
		redirect(call, v6, &backend);
	} else {
		// The flow must not jump back if the backend returns.
		bpf_map_delete_elem(&chosen, &asked);
	}
	return ALLOW;
}

static __always_inline int on_receive(struct bpf_sock_addr *call, bool v6)
{
	struct asked asked = {.by = bpf_get_socket_cookie(call), .whom = endpoint_of(call, v6)};
	struct endpoint *service = bpf_map_lookup_elem(&answers, &asked);

	if (service)
		redirect(call, v6, service);
	return ALLOW;
}

static __always_inline int on_peer_name(struct bpf_sock_addr *call, bool v6)
{
	struct peer *peer = bpf_sk_storage_get(&peers, call->sk, 0, 0);
	struct endpoint connected = endpoint_of(call, v6);

	if (peer && same_endpoint(&peer->backend, &connected))
		redirect(call, v6, &peer->service);
	return ALLOW;
}

// What becomes of a connection that a socket has begun. The socket was told its backend just before.
SEC("sockops")
int viaduct_sockops(struct bpf_sock_ops *call)
{
	struct bpf_sock *socket = call->sk;
	struct peer *peer;

	if (!socket)
		return ALLOW;
	if (call->op == BPF_SOCK_OPS_TCP_CONNECT_CB) {
		peer = bpf_sk_storage_get(&peers, socket, 0, 0);
		if (peer)
			count_connection(call, socket, &peer->backend);
	} else if (call->op == BPF_SOCK_OPS_STATE_CB && call->args[1] == BPF_TCP_CLOSE) {
		discount_connection(socket);
	}
	return ALLOW;
}

#define HOOK(name, does, v6)                            \
	SEC("cgroup/" #name)                            \
	int viaduct_##name(struct bpf_sock_addr *call)  \
	{                                               \
		return does(call, v6);                  \
	}

HOOK(connect4, on_connect, false)
HOOK(connect6, on_connect, true)
HOOK(sendmsg4, on_send, false)
HOOK(sendmsg6, on_send, true)
HOOK(recvmsg4, on_receive, false)
HOOK(recvmsg6, on_receive, true)
HOOK(getpeername4, on_peer_name, false)
HOOK(getpeername6, on_peer_name, true)

char LICENSE[] SEC("license") = "Dual MIT/GPL";
