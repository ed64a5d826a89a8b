// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// What is settled: the forwarding table's entries as hooks read them, one map for each kind. The
// control side writes them; `router/src/bpf/fast_path/keys.rs` has the same types.
#ifndef VIADUCT_SETTLED_H
#define VIADUCT_SETTLED_H

#include "policy.h"

// Without it, hooks carry nothing and give everything to the workers.
volatile const __u32 settled = 1;

// As fib/src/ids.rs has them.
#define MAX_NETWORKS 1024
// The first one that is configured, which the kernel carries, too.
#define DEFAULT_NETWORK 0
#define MAX_PORTS 4096
#define MAX_NEXT_HOPS 65536

// A pod's port. The underlay's is 0, and has neither network nor MACs.
struct port {
	__u32 ifindex;
	__u32 vni;
	__u16 network;
	__u16 mtu; // the longest IP packet
	__u8 mac[6]; // the pod's
	__u8 gateway_mac[6]; // the host end's; of the underlay, its own
	__u8 from; // 1: what it sends may be carried here
	__u8 to;   // 1: what it gets, too
	__u8 by_veth; // 1: frames go over its veth, whose other end has XDP of the pod's own
	__u8 policed; // 1: a network policy is about it: hooks carry what is permitted (policy.h), and the kernel the rest
};

struct network {
	__u16 id;
	__be16 udp_port;
	__u8 vtep_mac[6];  // over IPv4
	__u8 vtep_mac6[6]; // over IPv6
};

struct place {
	__u32 network;
	struct address address;
};

struct next_hop {
	struct address vtep;
	__u32 ways; // 0: it is not resolved
	__u32 present; // 0: there is no such next hop
};

struct slot {
	__u32 next_hop;
	__u32 number;
};

// Packets and bytes of IP that a port's hook has carried.
struct traffic {
	__u64 packets;
	__u64 bytes;
};

#define MAP(name, kind, most, key_type, value_type) \
	struct { \
		__uint(type, kind); \
		__uint(map_flags, BPF_F_NO_PREALLOC); \
		__uint(max_entries, most); \
		__type(key, key_type); \
		__type(value, value_type); \
	} name SEC(".maps")

MAP(links, BPF_MAP_TYPE_HASH, MAX_PORTS, __u32, __u32);
MAP(vnis, BPF_MAP_TYPE_HASH, MAX_NETWORKS, __u32, struct network);
MAP(locals, BPF_MAP_TYPE_HASH, 65536, struct place, __u32);
// By whole prefix: a look-up for each length that is in use, of which clusters have one or two.
MAP(remotes, BPF_MAP_TYPE_HASH, 1048576, struct prefix, __u32);
// Beyond the first of a next hop.
MAP(ways, BPF_MAP_TYPE_HASH, 131072, struct slot, struct way);

#define CELLS(name, kind, most, value_type) \
	struct { \
		__uint(type, kind); \
		__uint(max_entries, most); \
		__type(key, __u32); \
		__type(value, value_type); \
	} name SEC(".maps")

// Lengths of prefixes that hooks look for. What is behind a shorter one is a worker's.
#define LENGTHS 16

// One that remote prefixes have, of network and address together.
struct length {
	__u64 bits; // 0: there is none, nor behind it
	__u64 mask[2]; // of the address, network order
};

// The longest first.
struct lengths {
	struct length all[LENGTHS];
};

// Of IPv4 (0) and of IPv6 (1).
CELLS(lengths_in_use, BPF_MAP_TYPE_ARRAY, 2, struct lengths);

// By number; all zero where there is none.
CELLS(ports, BPF_MAP_TYPE_ARRAY, MAX_PORTS, struct port);
CELLS(next_hops, BPF_MAP_TYPE_ARRAY, MAX_NEXT_HOPS, struct next_hop);
// The first way of each next hop: nearly all have no other.
CELLS(first_ways, BPF_MAP_TYPE_ARRAY, MAX_NEXT_HOPS, struct way);

// Where an address is.
enum whereabouts {
	NOWHERE,
	HERE,  // with a pod of this node: its port
	THERE, // behind another node: its next hop
};

struct where {
	__u32 kind;
	__u32 id;
	__u32 in_cluster; // as a destination; the kernel's otherwise
};

// What a processor has found of an address of late; of no use once any entry has changed.
struct known {
	__u64 generation;
	__u32 network;
	struct where where;
	struct address address;
};

#define KNOWN_BITS 11
#define KNOWN (1 << KNOWN_BITS)

// All entries together, as they are since their last change.
struct generation {
	__u64 number;
	__u64 since; // CLOCK_MONOTONIC in nanoseconds
};

CELLS(known, BPF_MAP_TYPE_PERCPU_ARRAY, KNOWN, struct known);
CELLS(generation, BPF_MAP_TYPE_ARRAY, 1, struct generation);

static __always_inline const struct generation *current_generation(void)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(&generation, &zero);
}

// Some entries for each port, by what has become of its packets.
enum fate {
	RECEIVED, // they came from the port
	SENT,     // they went to it
	REFUSED,  // they came from the port, and found no place on a trunk
	LEFT,     // they came by the kernel's VXLAN device, and are the kernel's; of port 0 alone
	FATES
};

CELLS(carried, BPF_MAP_TYPE_PERCPU_ARRAY, FATES * MAX_PORTS, struct traffic);

static __always_inline void add(__u32 port, enum fate fate, __u32 packets, __u32 bytes)
{
	__u32 key = FATES * port + fate;
	struct traffic *traffic = bpf_map_lookup_elem(&carried, &key);

	if (traffic) {
		traffic->packets += packets;
		traffic->bytes += bytes;
	}
}

static __always_inline void count(__u32 port, enum fate fate, const struct inner *in)
{
	add(port, fate, in->packets, in->bytes);
}

// A port with its number.
struct numbered {
	__u32 id;
	struct port *port;
};

static __always_inline struct numbered port_of(__u32 id)
{
	struct numbered found = { .id = id, .port = bpf_map_lookup_elem(&ports, &id) };

	return found;
}

static __always_inline struct numbered port_of_link(__u32 ifindex)
{
	__u32 *id = bpf_map_lookup_elem(&links, &ifindex);
	struct numbered none = {};

	return id ? port_of(*id) : none;
}

// Whether an address is the cluster's and not this host's: the rest is the kernel's.
static __always_inline bool in_cluster(__u32 vni, const struct address *to)
{
	struct prefix prefix = { .length = 32 + 128 };
	__be32 number = bpf_htonl(vni);
	__u32 *action;

	__builtin_memcpy(prefix.network, &number, 4);
	__builtin_memcpy(prefix.address, to, 16);
	action = bpf_map_lookup_elem(&cluster, &prefix);
	return action && *action;
}

// The next hop of the longest prefix that has the address.
static __always_inline __u32 *remote_of(__u32 network, const struct address *address)
{
	__u32 v6 = !is_mapped(address);
	const struct lengths *lengths = bpf_map_lookup_elem(&lengths_in_use, &v6);
	__be32 number = bpf_htonl(network);
	struct prefix prefix;
	__u64 words[2];
	__u32 *id;

	if (!lengths)
		return 0;
	__builtin_memcpy(prefix.network, &number, 4);
	for (int i = 0; i < LENGTHS; i++) {
		const struct length *length = &lengths->all[i];

		if (!length->bits)
			return 0;
		__builtin_memcpy(words, address, 16);
		words[0] &= length->mask[0];
		words[1] &= length->mask[1];
		prefix.length = length->bits;
		__builtin_memcpy(prefix.address, words, 16);
		id = bpf_map_lookup_elem(&remotes, &prefix);
		if (id)
			return id;
	}
	return 0;
}

// Finds out where the address of this cell of `known` is.
// A function of its own: the verifier looks at it once, and not wherever it is called.
__noinline int look_up(__u32 slot, __u32 vni)
{
	struct known *it = bpf_map_lookup_elem(&known, &slot);
	struct where where = {};
	struct place place;
	__u32 *id;

	if (!it)
		return 0;
	place.network = it->network;
	place.address = it->address;
	id = bpf_map_lookup_elem(&locals, &place);
	if (id) {
		where.kind = HERE;
		where.id = *id;
	} else {
		id = remote_of(place.network, &place.address);
		if (id) {
			where.kind = THERE;
			where.id = *id;
			where.in_cluster = in_cluster(vni, &place.address);
		}
	}
	it->where = where;
	return 0;
}

// Where an address of a network is, from what is known if possible. The generation is read before the
// entries are: what changes meanwhile makes the answer void.
static __always_inline struct where where_is(__u32 network, __u32 vni, const struct address *address)
{
	const struct generation *at = current_generation();
	__u64 words[2], now;
	struct known *it;
	__u32 slot;

	__builtin_memcpy(words, address, 16);
	// Only the highest bits of a product depend on all of it: an address ends in the highest byte.
	slot = ((words[0] ^ network) * MULTIPLIER ^ words[1]) * MULTIPLIER >> (64 - KNOWN_BITS);
	it = bpf_map_lookup_elem(&known, &slot);
	if (!at || !it)
		return (struct where){};
	now = *(volatile __u64 *)&at->number;
	if (it->generation != now || it->network != network ||
	    !same_address(it->address.bytes, address->bytes)) {
		// It is nobody's until all of it is true.
		*(volatile __u64 *)&it->generation = 0;
		it->network = network;
		it->address = *address;
		look_up(slot, vni);
		it->generation = now;
	}
	return it->where;
}

// One of the ways to a next hop, chosen by the flow (fib::slot).
static __always_inline struct way *way_of(const struct next_hop *hop, __u32 id, __u32 hash)
{
	struct slot slot = { .next_hop = id, .number = (__u64)hop->ways * hash >> 32 };

	if (!hop->ways)
		return 0;
	return slot.number ? bpf_map_lookup_elem(&ways, &slot) : bpf_map_lookup_elem(&first_ways, &id);
}

#endif
