// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Native routing: the fast path sends the default network's packets unencapsulated to on-link
// nodes. This header has the leases and the probes, and tc_native.h has the receive path.
//
// The agent sends each such node a probe per second and address family, with pod-range addresses
// (router/src/bpf/native/). The probe holds a deadline. The node's tc program reflects it if it
// would accept a pod's packet with the same addresses. The reflected deadline becomes the lease.
// Packets are sent natively only under a lease, so a path that is not probed falls back to VXLAN.
//
// NATed packets, packets that miss the fast path, and those with a nonzero DSCP (unless
// `dscp = "copy"`) always use VXLAN. A flow can be reordered once when it changes path.
#ifndef VIADUCT_NATIVE_H
#define VIADUCT_NATIVE_H

#include "encap.h"
#include "fib.h"
#include "standalone.h"

// The UDP ports of a probe. Its response has them swapped, so the checksum stays valid. These
// constants must match router/src/bpf/native/probe.rs.
#define PROBE_SOURCE_PORT 61000
#define PROBE_DEST_PORT 9
// A pod cannot spoof a probe, because forwarding decrements the TTL (RFC 5082).
#define PROBE_TTL 255
// A response with a later deadline is ignored.
#define MAX_LEASE_NS 10000000000ULL

struct native_config {
	__u32 vni; // of the default network
	__be16 udp_port;
	// 1: this node takes part in probing. Index 0 is for IPv4 VTEPs, and 1 for IPv6.
	__u8 probing[2];
};

DEFINE_ARRAY(native_config, 1, struct native_config);

// The on-link nodes, indexed by next hop ID. An entry holds the headers that the node would put on
// a VXLAN packet to this node, and is all zero if unused. The loader sets the capacity.
DEFINE_ARRAY(native_peers, MAX_NEXT_HOPS, struct tunnel_path);

// The end of each lease, in CLOCK_MONOTONIC nanoseconds. The loader sets the capacity.
DEFINE_ARRAY(native_leases, 2 * MAX_NEXT_HOPS, __u64);

static __always_inline const struct native_config *get_native_config(void)
{
	return lookup_first(&native_config);
}

static __always_inline __u64 *lookup_lease(__u32 hop_id, bool is_ipv6)
{
	__u32 key = 2 * hop_id + is_ipv6;

	return bpf_map_lookup_elem(&native_leases, &key);
}

// Returns whether a pod's packet may be sent to a next hop unencapsulated.
static __always_inline bool may_send_native(const struct packet_info *pkt, const struct pod_interface *src,
					    __u32 hop_id, enum fast_path_mode mode)
{
	__u64 *deadline;

	if (!native_routing || mode != MODE_MANAGED || src->network != DEFAULT_NETWORK)
		return false;
	deadline = lookup_lease(hop_id, pkt->is_ipv6);
	return deadline && coarse_now_ns() < *(volatile __u64 *)deadline;
}

static __always_inline bool is_probe(const struct packet_info *pkt)
{
	return pkt->ttl == PROBE_TTL && pkt->protocol == IPPROTO_UDP &&
	       ((pkt->ports[0] == PROBE_SOURCE_PORT && pkt->ports[1] == PROBE_DEST_PORT) ||
		(pkt->ports[0] == PROBE_DEST_PORT && pkt->ports[1] == PROBE_SOURCE_PORT));
}

// Swaps two adjacent fields. `len` must be a constant of at most 16.
static __always_inline void swap_fields(void *first, __u32 len)
{
	__u8 saved[16];

	__builtin_memcpy(saved, first, len);
	__builtin_memcpy(first, first + len, len);
	__builtin_memcpy(first + len, saved, len);
}

// Reflects a probe, or renews a lease from a response. The caller has validated the sender.
// `ip_hlen` must be a constant. Returns a tc action.
static __always_inline int consume_probe(struct __sk_buff *skb, __u32 ip_hlen, __u32 hop_id,
					 bool is_probing)
{
	const bool is_ipv6 = ip_hlen == sizeof(struct ipv6hdr);
	const __u32 addr_len = is_ipv6 ? 16 : 4;
	void *data = (void *)(long)skb->data;
	struct udphdr *udp = data + ETH_HLEN + ip_hlen;
	__u64 deadline, *lease;

	if ((void *)(udp + 1) + sizeof(deadline) > (void *)(long)skb->data_end)
		return TC_ACT_SHOT;
	if (udp->dest == bpf_htons(PROBE_DEST_PORT)) {
		if (!is_probing)
			return TC_ACT_SHOT;
		swap_fields(data, ETH_ALEN);
		swap_fields((void *)udp - 2 * addr_len, addr_len);
		swap_fields(udp, sizeof(udp->source));
		return bpf_redirect(skb->ifindex, 0);
	}
	// An agent that is stopping revokes the lease with an unsolicited deadline of 0.
	__builtin_memcpy(&deadline, udp + 1, sizeof(deadline));
	lease = lookup_lease(hop_id, is_ipv6);
	if (lease && (is_probing || !deadline) && deadline < coarse_now_ns() + MAX_LEASE_NS)
		*lease = deadline;
	return TC_ACT_SHOT;
}

// Handles a probe or its response from the node `hop_id`. Returns a tc action.
__noinline int handle_probe(struct __sk_buff *skb, __u32 hop_id, __u32 mode)
{
	const struct tunnel_path *peer = bpf_map_lookup_elem(&native_peers, &hop_id);
	const struct native_config *config = get_native_config();
	bool is_probing;

	if (!peer || !config)
		return TC_ACT_SHOT;
	// The next agent may run without native routing, so no lease is granted in its absence.
	is_probing = mode == MODE_MANAGED &&
		     (peer->header_len == ENCAP_LEN_V4 ? config->probing[0] : config->probing[1]);
	if (skb->protocol == bpf_htons(ETH_P_IP))
		return consume_probe(skb, sizeof(struct iphdr), hop_id, is_probing);
	return consume_probe(skb, sizeof(struct ipv6hdr), hop_id, is_probing);
}

#endif
