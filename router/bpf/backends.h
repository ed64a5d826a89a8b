// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The Service backends that the tc programs pick from.
#ifndef VIADUCT_BACKENDS_H
#define VIADUCT_BACKENDS_H

#include "maps.h"
#include "packet.h"

// These limits and types must match router/src/bpf/udp_services.rs.
#define MAX_UDP_FRONTENDS 4096
#define MAX_UDP_BACKENDS 64

struct backend_list {
	__u32 count;
	struct l4_addr backends[MAX_UDP_BACKENDS];
};

// Keyed by a ClusterIP and port.
DEFINE_MAP_NO_PREALLOC(udp_services, BPF_MAP_TYPE_HASH, MAX_UDP_FRONTENDS, struct l4_addr,
		       struct backend_list);

static __always_inline const struct backend_list *lookup_udp_service(const struct packet_info *pkt)
{
	struct l4_addr frontend = { pkt->daddr, bpf_htons(pkt->ports[1]), IPPROTO_UDP };

	return bpf_map_lookup_elem(&udp_services, &frontend);
}

// Picks a backend for the destination of `pkt` at random. Returns false if it is no frontend.
static __always_inline bool pick_backend(const struct packet_info *pkt, struct l4_addr *backend)
{
	const struct backend_list *list = lookup_udp_service(pkt);
	__u64 slot;

	if (!list)
		return false;
	slot = (__u64)bpf_get_prandom_u32() * list->count >> 32;
	*backend = list->backends[slot % MAX_UDP_BACKENDS];
	return true;
}

#endif
