// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The Service backends that the tc programs pick from, for pods' UDP flows and for fast NodePorts.
// The kernel serves the frontends that are not in the map.
#ifndef VIADUCT_BACKENDS_H
#define VIADUCT_BACKENDS_H

#include "../base/maps.h"
#include "../base/packet.h"

// This limit and these types must match router/src/bpf/backend_slots.rs.
#define MAX_BACKEND_SLOTS 65536

struct backend_slot_key {
	struct l4_addr frontend;
	__u32 slot; // the backend's index in the nftables map
};

struct backend_slot {
	struct ip_addr snat_address; // only for fast NodePorts
	struct l4_addr backend; // all zero if the backend needs the kernel
	__u32 count; // only in slot 0: the frontend's number of slots
};

DEFINE_MAP_NO_PREALLOC(backend_slots, BPF_MAP_TYPE_HASH, MAX_BACKEND_SLOTS, struct backend_slot_key,
		       struct backend_slot);

// Returns the slot that `hash` selects for the destination of `pkt`, or 0 if that needs the kernel.
static __always_inline const struct backend_slot *lookup_backend(const struct packet_info *pkt,
								 __u8 protocol, __u32 hash)
{
	struct backend_slot_key key = { { pkt->daddr, bpf_htons(pkt->ports[1]), protocol } };
	const struct backend_slot *slot = bpf_map_lookup_elem(&backend_slots, &key);

	if (!slot)
		return 0;
	key.slot = (__u64)hash * slot->count >> 32;
	if (key.slot)
		slot = bpf_map_lookup_elem(&backend_slots, &key);
	return slot && slot->backend.protocol ? slot : 0;
}

static __always_inline bool lookup_udp_service(const struct packet_info *pkt)
{
	return lookup_backend(pkt, IPPROTO_UDP, 0);
}

// Picks a backend for the destination of `pkt` at random. Returns false if it is no frontend.
static __always_inline bool pick_backend(const struct packet_info *pkt, struct l4_addr *backend)
{
	const struct backend_slot *slot = lookup_backend(pkt, IPPROTO_UDP, bpf_get_prandom_u32());

	if (!slot)
		return false;
	*backend = slot->backend;
	return true;
}

#endif
