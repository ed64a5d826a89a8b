// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Socket load balancing: connect() on a TCP socket gets a backend's address instead of the
// Service's, so its packets need no NAT. getpeername() returns the Service's address. Needs
// Linux 5.8. router/src/bpf/socket_lb.rs mirrors the map types.
//
// UDP is left to NAT on packets, because a connected socket cannot be moved to another backend. So
// is session affinity, because some sockets need DNAT, and a client must have one backend for all.
#include "lb_connections.h"
#include "../base/maps.h"
#include "../base/packet.h"

#define MAX_SERVICES 65536
#define MAX_BACKENDS 262144
#define MAX_NAMESPACES 16384

#define SOL_SOCKET 1
#define SO_REUSEADDR 2
#define SO_REUSEPORT 15

#define ALLOW 1
// The number of attempts to read a Service entry that keeps changing.
#define MAX_READ_ATTEMPTS 4

// Set by the loader: 1 if the kernel has bpf_skc_to_mptcp_sock(), which needs Linux 5.19 and BTF.
volatile const __u32 has_mptcp = 0;

struct sock_common {
	volatile unsigned char skc_state;
} __attribute__((preserve_access_index));

// The backends of a Service address. A group is immutable: other backends make a new group.
struct service_map_entry {
	__u32 group;
	__u32 backend_count; // 0: the Service is left to NAT on packets
};

struct group_index_key {
	__u32 group;
	__u32 index;
};

struct socket_translation {
	struct l4_addr service;
	struct l4_addr backend;
};

// Keyed by Service address.
DEFINE_MAP_NO_PREALLOC(frontends, BPF_MAP_TYPE_HASH, MAX_SERVICES, struct l4_addr,
		       struct service_map_entry);

DEFINE_MAP_NO_PREALLOC(backends, BPF_MAP_TYPE_HASH, MAX_BACKENDS, struct group_index_key,
		       struct l4_addr);

// The set of network namespaces whose sockets are load-balanced, keyed by cookie.
DEFINE_MAP_NO_PREALLOC(namespaces, BPF_MAP_TYPE_HASH, MAX_NAMESPACES, __u64, __u32);

// The Service and the backend of a connected socket. It is pinned, so it survives agent restarts.
struct {
	__uint(type, BPF_MAP_TYPE_SK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, struct socket_translation);
} peers SEC(".maps");

static __always_inline bool l4_addr_equal(const struct l4_addr *a, const struct l4_addr *b)
{
	return addr_equal(&a->address, &b->address) && a->port == b->port &&
	       a->protocol == b->protocol;
}

// Returns the address that the system call takes or returns. The low byte of IPPROTO_MPTCP is
// IPPROTO_TCP.
static __always_inline struct l4_addr get_user_addr(struct bpf_sock_addr *ctx, bool is_ipv6)
{
	struct l4_addr addr = { .port = ctx->user_port, .protocol = ctx->protocol };

	if (is_ipv6) {
		__u32 words[4] = { ctx->user_ip6[0], ctx->user_ip6[1], ctx->user_ip6[2],
				   ctx->user_ip6[3] };

		__builtin_memcpy(&addr.address, words, 16);
	} else {
		set_v4mapped(&addr.address, ctx->user_ip4);
	}
	return addr;
}

// Replaces the system call's address with another one of the same family.
static __always_inline void set_user_addr(struct bpf_sock_addr *ctx, bool is_ipv6,
					  const struct l4_addr *addr)
{
	__u32 words[4];

	__builtin_memcpy(words, &addr->address, 16);
	if (is_ipv6) {
		ctx->user_ip6[0] = words[0];
		ctx->user_ip6[1] = words[1];
		ctx->user_ip6[2] = words[2];
		ctx->user_ip6[3] = words[3];
	} else {
		ctx->user_ip4 = words[3];
	}
	ctx->user_port = addr->port;
}

// Copies a Service's entry. The kernel may reuse an entry's memory during the copy, so this repeats
// the lookup until two reads agree.
static __always_inline bool lookup_service(const struct l4_addr *service,
					   struct service_map_entry *copy)
{
	struct service_map_entry *entry = bpf_map_lookup_elem(&frontends, service);

	for (int i = 0; entry && i < MAX_READ_ATTEMPTS; i++) {
		*copy = *entry;
		entry = bpf_map_lookup_elem(&frontends, service);
		if (entry && entry->group == copy->group && entry->backend_count == copy->backend_count)
			return true;
	}
	return false;
}

static __always_inline bool netns_is_balanced(struct bpf_sock_addr *ctx)
{
	__u64 cookie = bpf_get_netns_cookie(ctx);

	return bpf_map_lookup_elem(&namespaces, &cookie);
}

// Picks a random backend. With `balances_by_load`, picks two and takes the one with fewer
// connections from this node. Two choices are enough to keep the load about even (Mitzenmacher,
// "The Power of Two Choices in Randomized Load Balancing", IEEE TPDS 12, 2001).
static __always_inline bool select_backend(const struct service_map_entry *entry,
					   struct l4_addr *backend)
{
	struct group_index_key key = {
		.group = entry->group,
		.index = bpf_get_prandom_u32() % entry->backend_count,
	};
	struct l4_addr *best = bpf_map_lookup_elem(&backends, &key), *other = 0;

	if (!best)
		return false;
	if (balances_by_load && entry->backend_count > 1) {
		key.index += 1 + bpf_get_prandom_u32() % (entry->backend_count - 1);
		key.index %= entry->backend_count;
		other = bpf_map_lookup_elem(&backends, &key);
	}
	if (other && connection_count(other) < connection_count(best))
		best = other;
	*backend = *best;
	return true;
}

// Returns whether another socket can be bound to this one's port. If both got the same backend,
// the second connect() would fail, whereas DNAT changes a source port. Before Linux 6.1 the options
// cannot be read, so any bound port counts.
static __always_inline bool may_share_port(struct bpf_sock_addr *ctx)
{
	int reuses_address = 0, reuses_port = 0;

	if (!ctx->sk->src_port)
		return false;
	if (bpf_getsockopt(ctx, SOL_SOCKET, SO_REUSEADDR, &reuses_address, sizeof(int)))
		return true;
	bpf_getsockopt(ctx, SOL_SOCKET, SO_REUSEPORT, &reuses_port, sizeof(int));
	return reuses_address || reuses_port;
}

static __always_inline bool connect_to_service(struct bpf_sock_addr *ctx, bool is_ipv6,
					       const struct l4_addr *service,
					       const struct service_map_entry *entry)
{
	struct socket_translation translation = { .service = *service };

	if (may_share_port(ctx) || !select_backend(entry, &translation.backend))
		return false;
	// The socket may still have an entry from an earlier connect().
	bpf_sk_storage_delete(&peers, ctx->sk);
	bpf_sk_storage_get(&peers, ctx->sk, &translation, BPF_SK_STORAGE_GET_F_CREATE);
	set_user_addr(ctx, is_ipv6, &translation.backend);
	return true;
}

static __always_inline void redirect_connect(struct bpf_sock_addr *ctx, bool is_ipv6)
{
	struct l4_addr service = get_user_addr(ctx, is_ipv6);
	struct service_map_entry entry;

	if (lookup_service(&service, &entry) && entry.backend_count && netns_is_balanced(ctx) &&
	    connect_to_service(ctx, is_ipv6, &service, &entry))
		return;
	bpf_sk_storage_delete(&peers, ctx->sk);
}

// With MPTCP, this hook gets each subflow's socket, but getpeername() gets the application's.
static __always_inline int on_connect(struct bpf_sock_addr *ctx, bool is_ipv6)
{
	struct socket_translation *translation;
	struct sock_common *mptcp;

	if (ctx->protocol == IPPROTO_UDP)
		return ALLOW;
	mptcp = has_mptcp ? (void *)bpf_skc_to_mptcp_sock(ctx->sk) : 0;
	// A further subflow joins the backend of the first one.
	if (mptcp && mptcp->skc_state != BPF_TCP_CLOSE && mptcp->skc_state != BPF_TCP_SYN_SENT)
		return ALLOW;
	redirect_connect(ctx, is_ipv6);
	if (!mptcp)
		return ALLOW;
	bpf_sk_storage_delete(&peers, mptcp);
	translation = bpf_sk_storage_get(&peers, ctx->sk, 0, 0);
	if (translation)
		bpf_sk_storage_get(&peers, mptcp, translation, BPF_SK_STORAGE_GET_F_CREATE);
	return ALLOW;
}

static __always_inline int on_getpeername(struct bpf_sock_addr *ctx, bool is_ipv6)
{
	struct socket_translation *translation = bpf_sk_storage_get(&peers, ctx->sk, 0, 0);
	struct l4_addr peer = get_user_addr(ctx, is_ipv6);

	if (translation && l4_addr_equal(&translation->backend, &peer))
		set_user_addr(ctx, is_ipv6, &translation->service);
	return ALLOW;
}

// Counts a connection from its SYN until it closes. `on_connect` has already selected the backend.
SEC("sockops")
int viaduct_sockops(struct bpf_sock_ops *ctx)
{
	struct bpf_sock *sk = ctx->sk;
	struct socket_translation *translation;

	if (!sk)
		return ALLOW;
	if (ctx->op == BPF_SOCK_OPS_TCP_CONNECT_CB) {
		translation = bpf_sk_storage_get(&peers, sk, 0, 0);
		if (translation)
			count_connection(ctx, sk, &translation->backend);
	} else if (ctx->op == BPF_SOCK_OPS_STATE_CB && ctx->args[1] == BPF_TCP_CLOSE) {
		uncount_connection(sk);
	}
	return ALLOW;
}

#define SOCK_ADDR_PROGRAM(name, handler, is_ipv6) \
	SEC("cgroup/" #name) \
	int viaduct_##name(struct bpf_sock_addr *ctx) \
	{ \
		return handler(ctx, is_ipv6); \
	}

SOCK_ADDR_PROGRAM(connect4, on_connect, false)
SOCK_ADDR_PROGRAM(connect6, on_connect, true)
SOCK_ADDR_PROGRAM(getpeername4, on_getpeername, false)
SOCK_ADDR_PROGRAM(getpeername6, on_getpeername, true)

char LICENSE[] SEC("license") = "Dual MIT/GPL";
