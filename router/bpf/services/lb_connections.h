// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Counts the TCP connections from this node to each backend, for socket load balancing.
//
// A sockops program sees every state change, so a connection counts from its first SYN until it
// closes, whichever side closes it and however. The socket's own storage names the backend, so each
// connection is subtracted exactly once. UDP is not counted.
#ifndef VIADUCT_LB_CONNECTIONS_H
#define VIADUCT_LB_CONNECTIONS_H

#include "../base/maps.h"
#include "../base/packet.h"

#define MAX_COUNTED_BACKENDS 262144

// Set by the loader: 1 counts connections, and prefers backends that have fewer.
volatile const __u32 balances_by_load = 0;

// The loader pins either both of these maps or neither.

// The number of connections per backend. The agent removes former backends whose count is 0.
DEFINE_MAP_NO_PREALLOC(connections, BPF_MAP_TYPE_HASH, MAX_COUNTED_BACKENDS, struct l4_addr, __u32);

// The backend against which a socket's connection is counted.
struct {
	__uint(type, BPF_MAP_TYPE_SK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, struct l4_addr);
} counted SEC(".maps");

static __always_inline __u32 connection_count(const struct l4_addr *backend)
{
	__u32 *count = bpf_map_lookup_elem(&connections, backend);

	return count ? *(volatile __u32 *)count : 0;
}

// If the map is full, connections to a new backend are not counted.
static __always_inline void count_connection(struct bpf_sock_ops *ctx, struct bpf_sock *sk,
					     const struct l4_addr *backend)
{
	__u32 zero = 0, *count = bpf_map_lookup_elem(&connections, backend);

	if (!count) {
		bpf_map_update_elem(&connections, backend, &zero, BPF_NOEXIST);
		count = bpf_map_lookup_elem(&connections, backend);
	}
	// Keep the callback flags that other sockops programs have set.
	if (!count ||
	    bpf_sock_ops_cb_flags_set(ctx, ctx->bpf_sock_ops_cb_flags | BPF_SOCK_OPS_STATE_CB_FLAG))
		return;
	if (bpf_sk_storage_get(&counted, sk, (void *)backend, BPF_SK_STORAGE_GET_F_CREATE))
		__sync_fetch_and_add(count, 1);
}

static __always_inline void uncount_connection(struct bpf_sock *sk)
{
	struct l4_addr *backend = bpf_sk_storage_get(&counted, sk, 0, 0);
	__u32 *count = backend ? bpf_map_lookup_elem(&connections, backend) : 0;

	if (count)
		__sync_fetch_and_add(count, -1);
	if (backend)
		bpf_sk_storage_delete(&counted, sk);
}

#endif
