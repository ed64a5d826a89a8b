// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Bandwidth limits in a network without a kernel fallback, where the workers forward a limited
// direction. router/src/bpf/bandwidth.rs mirrors these types.
//
// The workers' packets to the pod pass the qdisc of its veth. All packets from the pod first pass
// the qdisc of its *shaper*, a veth pair that returns them to this interface's ingress. Unlike with
// an IFB device, the tc programs then run again. The shaper's MAC, as the source, tells the second
// pass from the first. The pod never sees that MAC, and a mark would not survive before Linux 5.14.
//
// If a pod's qdiscs cannot be added, policers drop the excess instead.
#ifndef VIADUCT_BANDWIDTH_H
#define VIADUCT_BANDWIDTH_H

#include "../flow/flow_table.h"
#include "../forward/redirect.h"

// Set by the loader: 1 if a network has no kernel fallback.
volatile const __u32 enforces_limits;

struct shaper {
	__u32 ifindex;
	__u8 mac[ETH_ALEN];
	__u8 zero[2];
};

// Keyed by the ifindex of the pod's interface.
DEFINE_MAP_NO_PREALLOC(shapers, BPF_MAP_TYPE_HASH, 4096, __u32, struct shaper);

struct policer_key {
	__u32 ifindex;
	__u32 is_from_pod;
};

struct policer {
	__u64 bytes_per_second, burst_bytes;
};

struct policer_state {
	__u64 drained_ns; // when the packets so far would have left at the rate
	__u64 drops;
};

DEFINE_MAP_NO_PREALLOC(policers, BPF_MAP_TYPE_HASH, 8192, struct policer_key, struct policer);
// The agent adds an entry for each policer.
DEFINE_MAP_NO_PREALLOC(policer_states, BPF_MAP_TYPE_HASH, 8192, struct policer_key,
		       struct policer_state);

enum policing { NO_POLICER, CONFORMS, EXCEEDS };

// Charges a packet to its policer. One packet may overdraw the burst, so that GSO packets pass.
static __always_inline enum policing police(__u32 ifindex, bool is_from_pod, __u32 len)
{
	struct policer_key key = { .ifindex = ifindex, .is_from_pod = is_from_pod };
	const struct policer *limit;
	struct policer_state *state;
	__u64 now;

	if (!enforces_limits)
		return NO_POLICER;
	limit = bpf_map_lookup_elem(&policers, &key);
	state = limit ? bpf_map_lookup_elem(&policer_states, &key) : 0;
	if (!state)
		return NO_POLICER;
	now = bpf_ktime_get_ns();
	if (state->drained_ns > now + limit->burst_bytes * NS_PER_SECOND / limit->bytes_per_second) {
		__sync_fetch_and_add(&state->drops, 1);
		return EXCEEDS;
	}
	if (state->drained_ns < now)
		state->drained_ns = now;
	__sync_fetch_and_add(&state->drained_ns, len * NS_PER_SECOND / limit->bytes_per_second);
	return CONFORMS;
}

// Applies a pod's egress limit. Returns TC_ACT_UNSPEC if the packet may continue.
__noinline int limit_from_pod(struct __sk_buff *skb)
{
	struct ethhdr *eth = (void *)(long)skb->data;
	__u32 ifindex = skb->ifindex;
	const struct shaper *shaper = bpf_map_lookup_elem(&shapers, &ifindex);
	const struct pod_interface *interface;

	if (!shaper)
		return police(ifindex, true, skb->len) == EXCEEDS ? TC_ACT_SHOT : TC_ACT_UNSPEC;
	interface = lookup_interface_by_ifindex(ifindex).entry;
	if (!interface || (void *)(eth + 1) > (void *)(long)skb->data_end)
		return TC_ACT_SHOT;
	if (mac_equal(eth->h_source, interface->mac)) {
		copy_mac(eth->h_source, shaper->mac);
		return bpf_redirect(shaper->ifindex, 0);
	}
	// Anti-spoofing drops the IP packets that have any other source MAC.
	if (!mac_equal(eth->h_source, shaper->mac))
		return TC_ACT_UNSPEC;
	copy_mac(eth->h_source, interface->mac);
	// The shaper has classified the frame as PACKET_OTHERHOST.
	if (mac_equal(eth->h_dest, interface->gateway_mac))
		bpf_skb_change_type(skb, PACKET_HOST);
	return TC_ACT_UNSPEC;
}

// Delivers a worker's frame to a pod that has an ingress limit. Returns a tc action.
static __always_inline int limit_to_pod(struct __sk_buff *skb, const struct pod_interface *interface)
{
	enum policing policing = police(interface->ifindex, false, skb->len);

	if (policing == CONFORMS)
		return redirect_to_pod(skb, interface);
	// The original is charged to the worker's socket. In the qdisc, it would use up the send
	// buffer that all pods share.
	if (policing == NO_POLICER)
		bpf_clone_redirect(skb, interface->ifindex, 0);
	return TC_ACT_SHOT;
}

#endif
