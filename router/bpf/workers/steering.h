// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The steering filter of the tc programs. It decides whether a packet that the fast path did not
// forward goes to a worker, goes to the kernel or is dropped.
// docs/internals/datapath.md lists the counters under "Packet handling", and router/src/bpf/keys.rs
// mirrors the map keys.
#ifndef VIADUCT_STEERING_H
#define VIADUCT_STEERING_H

#include "../forward/antispoof.h"
#include "../forward/device.h"
#include "../flow/flow_track.h"
#include "../base/maps.h"
#include "../monitor/trace.h"
#include "../base/verdict.h"

struct pod_key {
	__u32 vni;
	struct ip_addr address;
};

// The set of this node's VTEPs.
DEFINE_MAP(vteps, BPF_MAP_TYPE_HASH, 1024, struct vtep_key, __u32);

// The set of local pod addresses whose packets from the underlay are steered to the workers.
DEFINE_MAP(pods, BPF_MAP_TYPE_HASH, 65536, struct pod_key, __u32);

// The cluster's prefixes, per VNI. The value is 1 to steer to the workers, or 0 for an address
// that the kernel serves: the host's own, or that of a pod that bypasses the workers.
DEFINE_MAP_NO_PREALLOC(cluster, BPF_MAP_TYPE_LPM_TRIE, 65536, struct prefix_key, __u32);

// Viaduct's networks, keyed by VNI. The value is 1 if the network has a kernel fallback.
DEFINE_MAP(networks, BPF_MAP_TYPE_HASH, 4096, __u32, __u32);

// The networks of the fast path's FIB (fib.h), keyed by VNI.
#define MAX_NETWORKS 1024
DEFINE_MAP_NO_PREALLOC(vnis, BPF_MAP_TYPE_HASH, MAX_NETWORKS, __u32, struct network_entry);

// Maps an inner source prefix, per VNI, to the underlay address of the node that owns it.
DEFINE_MAP_NO_PREALLOC(origins, BPF_MAP_TYPE_LPM_TRIE, 1048576, struct prefix_key, struct ip_addr);

// The fields of an skb that steering reads.
struct packet_view {
	struct __sk_buff *ctx;
	void *data, *end;
	__u32 ifindex;
	__u32 gso_size, len;
};

// Redirects a packet to a worker. Returns VERDICT_UPCALL, VERDICT_DROP if the queue has no room, or
// VERDICT_PASS if no worker can take the packet.
typedef enum verdict (*upcall_fn)(const struct packet_view *view, const struct device_entry *dev);

static __always_inline bool is_vlan_ethertype(__be16 ethertype)
{
	return ethertype == bpf_htons(ETH_P_8021Q) || ethertype == bpf_htons(ETH_P_8021AD);
}

// Returns the outer UDP header, and stores the outer addresses in `vtep` and `saddr`. Returns NULL
// for other protocols, IPv4 options, IPv6 extension headers and fragments.
static __always_inline struct udphdr *find_outer_udp(struct ethhdr *eth, void *end,
						     struct vtep_key *vtep, struct ip_addr *saddr)
{
	if (eth->h_proto == bpf_htons(ETH_P_IP)) {
		struct iphdr *ip = (void *)(eth + 1);
		if ((void *)(ip + 1) > end || ip->ihl != 5 || ip->version != 4 ||
		    ip->protocol != IPPROTO_UDP || (ip->frag_off & bpf_htons(IP_MF_OR_OFFSET)))
			return 0;
		set_v4mapped(&vtep->address, ip->daddr);
		set_v4mapped(saddr, ip->saddr);
		return (void *)(ip + 1);
	}
	if (eth->h_proto == bpf_htons(ETH_P_IPV6)) {
		struct ipv6hdr *ip = (void *)(eth + 1);
		if ((void *)(ip + 1) > end || ip->version != 6 || ip->nexthdr != IPPROTO_UDP)
			return 0;
		__builtin_memcpy(&vtep->address, &ip->daddr, 16);
		__builtin_memcpy(saddr, &ip->saddr, 16);
		return (void *)(ip + 1);
	}
	return 0;
}

// Returns the network header and stores its EtherType. Skips priority tags (VID 0), which the
// kernel strips. Returns NULL if the frame is in a VLAN, or has truncated or too many tags.
static __always_inline void *find_network_header(struct ethhdr *eth, void *end, __be16 *ethertype)
{
	__be16 *tag = (void *)(eth + 1);

	*ethertype = eth->h_proto;
#pragma unroll
	for (int i = 0; i < MAX_VLAN_TAGS; i++) {
		if (!is_vlan_ethertype(*ethertype))
			return tag;
		if ((void *)(tag + 2) > end || (tag[0] & bpf_htons(VLAN_VID_MASK)))
			return 0;
		*ethertype = tag[1];
		tag += 2;
	}
	return is_vlan_ethertype(*ethertype) ? 0 : tag;
}

// Returns whether the sender of `scratch->pkt` owns its source address.
__noinline int source_is_valid(void)
{
	struct scratch *scratch = get_scratch();
	struct prefix_key *prefix;
	struct ip_addr *owner;

	if (!scratch)
		return false;
	if (!scratch->flow.vni) {
		struct source_key source = { scratch->flow.sender, scratch->pkt.saddr };

		return !!bpf_map_lookup_elem(&sources, &source);
	}
	prefix = &scratch->origin.prefix;
	prefix->bits = 32 + 128;
	*(__be32 *)prefix->network = bpf_htonl(scratch->flow.vni);
	prefix->address = scratch->pkt.saddr;
	owner = bpf_map_lookup_elem(&origins, prefix);
	return owner && addr_equal(owner, &scratch->origin.vtep);
}

// Selects the zone of a packet in a network without a kernel fallback. Returns whether to track it,
// which lets a flow's next packets follow its fragments to the worker.
__noinline int select_zone(__u32 vni)
{
	const struct network_entry *network = bpf_map_lookup_elem(&vnis, &vni);
	struct scratch *scratch = get_scratch();

	if (!network || !scratch || !scratch->flow.is_fragmented_udp)
		return false;
	scratch->flow.ref.key.zone = network->id;
	if (network->id)
		scratch->flow.to_cluster = 0;
	return true;
}

// Returns whether the packet goes to the worker `scratch->flow.leader`, even under a policy.
static __always_inline bool has_leader(const struct scratch *scratch)
{
	return scratch->flow.action >= FLOW_FOLLOWS;
}

// Tracks a packet, unless the fast path has done so. Returns whether the packet has to go to the
// kernel.
static __always_inline bool track_steered(const struct packet_view *view, struct scratch *scratch,
					  void *ip, __be16 ethertype, __u32 sender, __u32 vni,
					  __u32 network_vni, bool has_kernel_fallback, bool to_worker)
{
	struct packet_info *pkt = &scratch->pkt;

	if (scratch->flow.action == FLOW_UNTRACKED) {
		set_flow_origin(scratch, 0, sender, vni, to_worker ? HANDLER_WORKERS : HANDLER_KERNEL);
		*pkt = (struct packet_info){};
		if (view->len > 0xffff)
			pkt->length = view->len - (ip - view->data);
		if (!parse_flow(ip, view->end, ethertype, pkt))
			return false;
		discount_damaged_rst(ip, view->end, pkt);
		measure_segments(pkt, view->gso_size);
		scratch->flow.is_fragmented_udp |= pkt->is_fragment && pkt->protocol == IPPROTO_UDP;
		if (!has_kernel_fallback && !select_zone(network_vni))
			return false;
		if (pkt->l4_hlen && !flow_track(scratch->flow.to_cluster | TRACK_UNVERIFIED) &&
		    source_is_valid())
			flow_track(scratch->flow.to_cluster);
		if (has_kernel_fallback && may_need_conntrack(pkt))
			return true;
	}
	if (!has_kernel_fallback)
		return false;
	if (scratch->flow.action == FLOW_NAT_REPLY)
		return true;
	// A worker would get a BIG TCP packet in segments. Neither case may open a node that fails closed.
	return (scratch->flow.action == FLOW_NEEDS_CONNTRACK || pkt->length > 0xffff) &&
	       (!fail_closed || worker_is_alive(0));
}

// Steers a packet from the underlay. VXLAN to a local VTEP, for a local pod, goes to a worker.
static __always_inline enum verdict steer_from_underlay(const struct packet_view *view,
							const struct device_entry *dev,
							upcall_fn upcall)
{
	struct prefix_key inner_src = { .bits = 32 + 128 };
	struct ethhdr *eth = view->data, *inner;
	void *end = view->end;
	__u32 vni, *has_kernel_fallback;
	struct vtep_key vtep = {};
	struct pod_key pod = {};
	struct scratch *scratch = get_scratch();
	struct ip_addr *owner;
	enum verdict verdict;
	struct udphdr *udp;
	bool is_local, is_tcp;
	__u8 *vxlan;

	if (!scratch || (void *)(eth + 1) > end)
		return pass();
	udp = find_outer_udp(eth, end, &vtep, &scratch->origin.vtep);
	if (!udp)
		return pass();
	vxlan = (void *)(udp + 1);
	inner = (void *)(vxlan + VXLAN_HLEN);
	if ((void *)(inner + 1) > end)
		return pass();
	vtep.port = udp->dest;
	if (!bpf_map_lookup_elem(&vteps, &vtep))
		return pass();
	pod.vni = vxlan_vni((void *)vxlan);
	has_kernel_fallback = bpf_map_lookup_elem(&networks, &pod.vni);
	// An unknown VNI may belong to other software that uses the same UDP port.
	if (!has_kernel_fallback)
		return pass();
	if (is_for_other_host(eth, dev)) {
		count_outcome(OUTCOME_FOREIGN_MAC);
		return VERDICT_PASS;
	}
	trace_set_accountable(true);

	if (inner->h_proto == bpf_htons(ETH_P_IP)) {
		struct iphdr *ip4 = (void *)(inner + 1);
		if ((void *)(ip4 + 1) > end)
			return drop(OUTCOME_MALFORMED);
		set_v4mapped(&pod.address, ip4->daddr);
		set_v4mapped(&inner_src.address, ip4->saddr);
		is_tcp = ip4->protocol == IPPROTO_TCP;
	} else if (inner->h_proto == bpf_htons(ETH_P_IPV6)) {
		struct ipv6hdr *ip6 = (void *)(inner + 1);
		if ((void *)(ip6 + 1) > end)
			return drop(OUTCOME_MALFORMED);
		__builtin_memcpy(&pod.address, &ip6->daddr, 16);
		__builtin_memcpy(&inner_src.address, &ip6->saddr, 16);
		is_tcp = ip6->nexthdr == IPPROTO_TCP;
	} else {
		// The overlay forwards only IP.
		return drop(is_vlan_ethertype(inner->h_proto) ? OUTCOME_VLAN_TAGGED :
								OUTCOME_MALFORMED);
	}
	vni = bpf_htonl(pod.vni);
	__builtin_memcpy(inner_src.network, &vni, 4);
	// Without masquerading, a node's replies to a pod use the tunnel. The requests go through the
	// kernel, whose conntrack would take a TCP connection without replies for invalid.
	is_local = (bpf_map_lookup_elem(&pods, &pod) || has_leader(scratch)) &&
		   !(is_tcp && *has_kernel_fallback && !bpf_map_lookup_elem(&cluster, &inner_src));
	scratch->flow.to_cluster = TRACK_BETWEEN_PODS;
	if (track_steered(view, scratch, inner + 1, inner->h_proto, node_number(&scratch->origin.vtep),
			  pod.vni, pod.vni, *has_kernel_fallback, is_local))
		is_local = false;
	is_local |= is_steered(scratch);
	verdict = is_local ? upcall(view, dev) : VERDICT_PASS;
	if (verdict != VERDICT_PASS)
		return verdict;
	if (!*has_kernel_fallback)
		return drop(OUTCOME_NO_KERNEL_FALLBACK);
	owner = bpf_map_lookup_elem(&origins, &inner_src);
	if (!owner || !addr_equal(owner, &scratch->origin.vtep))
		return drop(OUTCOME_UNKNOWN_VTEP);
	return is_local ? no_worker_verdict() : pass();
}

// Steers a packet from a pod. A packet to one of the cluster's prefixes goes to a worker, which
// does its own anti-spoofing. Only packets for the kernel are parsed further and checked here.
static __always_inline enum verdict steer_from_pod(const struct packet_view *view,
						   const struct device_entry *dev, upcall_fn upcall)
{
	struct prefix_key dst = { .bits = 32 + 128 };
	struct ethhdr *eth = view->data;
	__u32 *in_cluster, vni;
	bool to_worker = false;
	void *end = view->end;
	struct antispoof_info info = {};
	enum verdict verdict;
	struct ipv6hdr *ip6;
	struct iphdr *ip4;
	struct scratch *scratch = get_scratch();
	__u8 ndisc_type = 0;
	__be16 ethertype;

	if (!scratch || (void *)(eth + 1) > end)
		return pass();
	scratch->flow.to_cluster = TRACK_BETWEEN_PODS;
	ip4 = find_network_header(eth, end, &ethertype);
	ip6 = (void *)ip4;
	if (!ip4)
		return drop(OUTCOME_VLAN_TAGGED);
	if (ethertype == bpf_htons(ETH_P_IP)) {
		if ((void *)(ip4 + 1) > end)
			return drop(OUTCOME_MALFORMED);
		set_v4mapped(&dst.address, ip4->daddr);
	} else if (ethertype == bpf_htons(ETH_P_IPV6)) {
		if ((void *)(ip6 + 1) > end)
			return drop(OUTCOME_MALFORMED);
		__builtin_memcpy(&dst.address, &ip6->daddr, 16);
		ndisc_type = parse_ndisc_type(ip6, end, !dev->no_kernel_fallback);
	} else if (dev->no_kernel_fallback && ethertype != bpf_htons(ETH_P_ARP)) {
		return drop(OUTCOME_NO_KERNEL_FALLBACK);
	} else {
		return pass();
	}
	// Neighbour discovery is between the pod and the kernel.
	if (!ndisc_type) {
		vni = bpf_htonl(dev->vni);
		__builtin_memcpy(dst.network, &vni, 4);
		in_cluster = bpf_map_lookup_elem(&cluster, &dst);
		to_worker = (in_cluster && *in_cluster && !dev->bypasses_workers) ||
			    has_leader(scratch);
		if (!in_cluster)
			scratch->flow.to_cluster = 0;
		if (track_steered(view, scratch, ip4, ethertype, view->ifindex, 0, dev->vni,
				  !dev->no_kernel_fallback, to_worker))
			to_worker = false;
		to_worker |= is_steered(scratch);
		verdict = to_worker ? upcall(view, dev) : VERDICT_PASS;
		if (verdict != VERDICT_PASS)
			return verdict;
	}
	info.source_bits = 32 + 128;
	info.source.ifindex = view->ifindex;
	info.ndisc_type = ndisc_type;
	if (ethertype == bpf_htons(ETH_P_IP)) {
		if ((void *)(ip4 + 1) > end)
			return drop(OUTCOME_MALFORMED);
		antispoof_parse_ipv4(ip4, end, &info);
	} else {
		if ((void *)(ip6 + 1) > end)
			return drop(OUTCOME_MALFORMED);
		antispoof_parse_ipv6(ip6, end, &info);
	}
	if (!antispoof_allows(&info, dev, eth))
		return VERDICT_DROP;
	return to_worker ? no_worker_verdict() : pass();
}

#endif
