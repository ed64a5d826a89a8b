// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// How many TCP connections each backend has from this node. The kernel tells a program of all changes of a connection's state,
// so that one counts from its first SYN until it is closed, whoever closes it, and however. What is counted for a socket goes
// with the socket, and each is taken off once. UDP has no connections.
#pragma once
#include "packet.h"

#define MAX_BUSY 262144

// Set by the loader: whether connections are counted, and go where there are fewer.
volatile const __u32 balances = 0;

// The maps are pinned, both or none.

// Backends by their connections. The router removes those that are no backends any longer and have none.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__uint(max_entries, MAX_BUSY);
	__type(key, struct endpoint);
	__type(value, __u32);
} connections SEC(".maps");

// The backend that a socket's connection is counted for.
struct {
	__uint(type, BPF_MAP_TYPE_SK_STORAGE);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, int);
	__type(value, struct endpoint);
} counted SEC(".maps");

static __always_inline __u32 connections_of(const struct endpoint *backend)
{
	__u32 *count = bpf_map_lookup_elem(&connections, backend);

	return count ? *(volatile __u32 *)count : 0;
}

// Without room for another backend, its connections are not counted.
static __always_inline void count_connection(struct bpf_sock_ops *call, struct bpf_sock *socket,
					     const struct endpoint *backend)
{
	__u32 zero = 0, *count = bpf_map_lookup_elem(&connections, backend);

	if (!count) {
		bpf_map_update_elem(&connections, backend, &zero, BPF_NOEXIST);
		count = bpf_map_lookup_elem(&connections, backend);
	}
	// Others may want to be told of something, too.
	if (!count || bpf_sock_ops_cb_flags_set(call, call->bpf_sock_ops_cb_flags | BPF_SOCK_OPS_STATE_CB_FLAG))
		return;
	if (bpf_sk_storage_get(&counted, socket, (void *)backend, BPF_SK_STORAGE_GET_F_CREATE))
		__sync_fetch_and_add(count, 1);
}

static __always_inline void discount_connection(struct bpf_sock *socket)
{
	struct endpoint *backend = bpf_sk_storage_get(&counted, socket, 0, 0);
	__u32 *count = backend ? bpf_map_lookup_elem(&connections, backend) : 0;

	if (count)
		__sync_fetch_and_add(count, -1);
	if (backend)
		bpf_sk_storage_delete(&counted, socket);
}
