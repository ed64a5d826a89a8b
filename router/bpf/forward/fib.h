// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The fast path's copy of the FIB: interfaces, networks, local pods, remote prefixes and next hops,
// with a per-CPU cache of route lookups. The agent writes these maps, and
// router/src/bpf/fast_path/keys.rs mirrors their types.
#ifndef VIADUCT_FIB_H
#define VIADUCT_FIB_H

#include "encap.h"
#include "../base/hash.h"
#include "../base/maps.h"
#include "../workers/steering.h"

// Set by the loader: 0 turns the fast path off, so that the workers forward its packets.
volatile const __u32 has_fast_path = 1;
// Set by the loader: 1 turns native routing on (native.h).
volatile const __u32 native_routing = 0;

// Must match router/fib/src/ids.rs.
#define MAX_NEXT_HOPS 65536

// The ID of the first configured network, which has a kernel fallback.
#define DEFAULT_NETWORK 0
// The ID of the underlay interface.
#define UNDERLAY_INTERFACE 0

// A pod interface, or the underlay interface. The underlay has no network and no pod MAC.
struct pod_interface {
	__u32 ifindex;
	__u32 vni;
	__u16 network;
	__u16 mtu;
	__u8 mac[6]; // the pod's MAC
	__u8 gateway_mac[6]; // the MAC of the veth's host end, or of the underlay interface
	__u8 forward_from; // 1: the fast path may forward packets from this interface
	__u8 forward_to; // 1: the fast path may forward packets to this interface
	__u8 by_veth; // 1: the pod runs its own XDP program, so frames must cross the veth pair
	__u8 policy_enforced; // 1: a network policy selects the pod (policy.h)
	__u8 uses_workers; // 1: XDP sends the interface's leased flows to the workers (lease.h)
	__u8 has_memif; // 1: the flows to the pod are leased, also at tc
	__u16 has_ingress_limit; // 1: frames must pass the qdisc of the veth's host end (bandwidth.h)
};

struct local_address_key {
	__u32 network;
	struct ip_addr address;
};

// The tunnel to one other node in one network.
struct next_hop {
	struct ip_addr vtep;
	__u32 path_count; // the number of ECMP paths, or 0 if the next hop is unresolved
	__u32 present; // 0: this array entry is unused
};

struct ecmp_path_key {
	__u32 next_hop;
	__u32 index;
};

// The number of distinct prefix lengths that a route lookup tries. If more are in use, the workers
// handle the shortest prefixes.
#define MAX_PREFIX_LENGTHS 16

struct prefix_length_entry {
	__u64 bits; // as in `struct prefix_key`; 0 ends the list
	__u64 mask[2]; // the address mask, in network byte order
};

// The prefix lengths in `remotes` for one address family, longest first.
struct prefix_lengths {
	struct prefix_length_entry entries[MAX_PREFIX_LENGTHS];
};

// Maps an ifindex to an interface ID.
DEFINE_MAP_NO_PREALLOC(links, BPF_MAP_TYPE_HASH, MAX_INTERFACES, __u32, __u32);
// Maps a local pod's address to its interface ID.
DEFINE_MAP_NO_PREALLOC(locals, BPF_MAP_TYPE_HASH, 65536, struct local_address_key, __u32);
// Maps a remote prefix, per network ID, to a next hop ID. A longest-prefix match takes one lookup
// per prefix length in use, and clusters use one or two.
DEFINE_MAP_NO_PREALLOC(remotes, BPF_MAP_TYPE_HASH, 1048576, struct prefix_key, __u32);
// Index 0 is for IPv4, and 1 for IPv6.
DEFINE_ARRAY(lengths_in_use, 2, struct prefix_lengths);

// Indexed by ID. Unused entries are all zero.
DEFINE_ARRAY(pod_interfaces, MAX_INTERFACES, struct pod_interface);
DEFINE_ARRAY(next_hops, MAX_NEXT_HOPS, struct next_hop);
// The first path of each next hop. Few next hops have more than one.
DEFINE_ARRAY(first_paths, MAX_NEXT_HOPS, struct tunnel_path);
// The remaining ECMP paths.
DEFINE_MAP_NO_PREALLOC(ecmp_paths, BPF_MAP_TYPE_HASH, 131072, struct ecmp_path_key,
	   struct tunnel_path);

enum route_type {
	ROUTE_NONE,
	ROUTE_LOCAL, // a pod on this node; `id` is its interface ID
	ROUTE_REMOTE, // a prefix of another node; `id` is the next hop ID
};

#define FOR_WORKERS 1
#define FOR_KERNEL 2

struct route {
	__u32 type;
	__u32 id;
	// With ROUTE_REMOTE, 0 means that packets to this address go to the kernel. With ROUTE_NONE,
	// an address in the cluster's prefixes has FOR_WORKERS or FOR_KERNEL.
	__u32 in_cluster;
};

// A cached route lookup. Any change to the FIB invalidates it.
struct route_cache_entry {
	__u64 generation;
	__u32 network;
	struct route route;
	struct ip_addr address;
};

#define ROUTE_CACHE_BITS 11
#define ROUTE_CACHE_SIZE (1 << ROUTE_CACHE_BITS)

// The version of these maps. It changes whenever an entry does.
struct fast_path_generation {
	__u64 number;
	__u64 changed_ns; // CLOCK_MONOTONIC
};

// A per-CPU array holds a pointer per value, and few large values keep those in one cache line.
#define ROUTE_CHUNK_SIZE 512

struct route_cache_chunk {
	struct route_cache_entry entries[ROUTE_CHUNK_SIZE];
};

DEFINE_PERCPU_ARRAY(route_cache, ROUTE_CACHE_SIZE / ROUTE_CHUNK_SIZE, struct route_cache_chunk);
DEFINE_ARRAY(generation, 1, struct fast_path_generation);

static __always_inline struct route_cache_entry *lookup_route_slot(__u32 slot)
{
	__u32 index = slot / ROUTE_CHUNK_SIZE;
	struct route_cache_chunk *chunk = bpf_map_lookup_elem(&route_cache, &index);

	if (!chunk)
		return 0;
	// Keeps the compiler from computing the address before the check.
	barrier_var(chunk);
	return &chunk->entries[slot % ROUTE_CHUNK_SIZE];
}

static __always_inline const struct fast_path_generation *current_generation(void)
{
	return lookup_first(&generation);
}

// An entry of `pod_interfaces` with its ID. `entry` is NULL if the lookup failed.
struct interface_ref {
	__u32 id;
	struct pod_interface *entry;
};

static __always_inline struct interface_ref lookup_interface(__u32 id)
{
	struct interface_ref ref = { .id = id, .entry = bpf_map_lookup_elem(&pod_interfaces, &id) };

	return ref;
}

static __always_inline struct interface_ref lookup_interface_by_ifindex(__u32 ifindex)
{
	__u32 *id = bpf_map_lookup_elem(&links, &ifindex);
	struct interface_ref none = {};

	return id ? lookup_interface(*id) : none;
}

// Returns the entry of the ingress interface. A per-CPU cache of interface IDs avoids the hash
// lookup.
static __always_inline struct interface_ref lookup_ingress_interface(struct scratch *scratch, __u32 ifindex)
{
	__u16 *hint = &scratch->interface_ids[ifindex % INTERFACE_ID_HINTS];
	struct interface_ref ref = lookup_interface(*hint);

	if (ref.id == UNDERLAY_INTERFACE || !ref.entry || ref.entry->ifindex != ifindex) {
		ref = lookup_interface_by_ifindex(ifindex);
		*hint = ref.id;
	}
	return ref;
}

// Returns an address's entry in `cluster`, or NULL if it is outside the cluster's prefixes.
static __always_inline const __u32 *lookup_cluster(__u32 vni, const struct ip_addr *addr)
{
	struct prefix_key key = { .bits = 32 + 128 };
	__be32 vni_be = bpf_htonl(vni);

	__builtin_memcpy(key.network, &vni_be, 4);
	key.address = *addr;
	return bpf_map_lookup_elem(&cluster, &key);
}

// Returns the next hop ID of the longest matching remote prefix, or NULL.
static __always_inline __u32 *lookup_remote(__u32 network, const struct ip_addr *addr)
{
	__u32 is_ipv6 = !is_v4mapped(addr);
	const struct prefix_lengths *lengths = bpf_map_lookup_elem(&lengths_in_use, &is_ipv6);
	__be32 network_be = bpf_htonl(network);
	struct prefix_key key;
	__u64 words[2];
	__u32 *id;

	if (!lengths)
		return 0;
	__builtin_memcpy(key.network, &network_be, 4);
	for (int i = 0; i < MAX_PREFIX_LENGTHS; i++) {
		const struct prefix_length_entry *length = &lengths->entries[i];

		if (!length->bits)
			return 0;
		__builtin_memcpy(words, addr, 16);
		words[0] &= length->mask[0];
		words[1] &= length->mask[1];
		key.bits = length->bits;
		__builtin_memcpy(&key.address, words, 16);
		id = bpf_map_lookup_elem(&remotes, &key);
		if (id)
			return id;
	}
	return 0;
}

// Looks up the address in one slot of the route cache, and stores the route there.
__noinline int fill_route_cache(__u32 slot, __u32 vni)
{
	struct route_cache_entry *entry = lookup_route_slot(slot);
	struct route route = {};
	struct local_address_key key;
	const __u32 *to_worker;
	__u32 *id;

	if (!entry)
		return 0;
	key.network = entry->network;
	key.address = entry->address;
	id = bpf_map_lookup_elem(&locals, &key);
	if (id) {
		route.type = ROUTE_LOCAL;
		route.id = *id;
	} else {
		id = lookup_remote(key.network, &key.address);
		to_worker = lookup_cluster(vni, &key.address);
		if (id) {
			route.type = ROUTE_REMOTE;
			route.id = *id;
		}
		if (to_worker)
			route.in_cluster = *to_worker ? FOR_WORKERS : id ? 0 : FOR_KERNEL;
	}
	entry->route = route;
	return 0;
}

// Returns the route to an address, from the cache if possible. The generation is read before the
// maps, so a concurrent change invalidates the cached result.
static __always_inline struct route lookup_route(__u32 network, __u32 vni,
						 const struct ip_addr *addr)
{
	const struct fast_path_generation *gen = current_generation();
	__u64 words[2], current;
	struct route_cache_entry *entry;
	__u32 slot;

	__builtin_memcpy(words, addr, 16);
	// Use the product's high bits. Only they depend on the top byte of a word, which holds the
	// last byte of the address.
	slot = ((words[0] ^ network) * HASH_MULTIPLIER ^ words[1]) * HASH_MULTIPLIER >>
	       (64 - ROUTE_CACHE_BITS);
	entry = lookup_route_slot(slot);
	if (!gen || !entry)
		return (struct route){};
	current = *(volatile __u64 *)&gen->number;
	if (entry->generation != current || entry->network != network ||
	    !addr_equal(&entry->address, addr)) {
		// The entry stays invalid until it is complete.
		*(volatile __u64 *)&entry->generation = 0;
		entry->network = network;
		entry->address = *addr;
		fill_route_cache(slot, vni);
		entry->generation = current;
	}
	return entry->route;
}

// Selects one of a next hop's ECMP paths by flow hash, like `select_path` in
// router/fib/src/entry.rs. Returns NULL if the next hop is unresolved.
static __always_inline struct tunnel_path *select_path(const struct next_hop *hop, __u32 hop_id,
						       __u32 hash)
{
	struct ecmp_path_key key = {
		.next_hop = hop_id,
		.index = (__u64)hop->path_count * hash >> 32,
	};

	if (!hop->path_count)
		return 0;
	return key.index ? bpf_map_lookup_elem(&ecmp_paths, &key) :
			   bpf_map_lookup_elem(&first_paths, &hop_id);
}

#endif
