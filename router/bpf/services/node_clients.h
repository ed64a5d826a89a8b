// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Keeps another node's connections to NodePorts and hostPorts from lowering the tunnel's MTU.
//
// A host sends larger packets than a pod can receive. After reverse NAT, the ICMP error about such
// a packet names this node's VTEP address, and the client's kernel applies that MTU to its tunnel
// too. Without DF, the packet is fragmented instead. DF means nothing to a local socket.
//
// IPv6 has no DF, so there such a packet lowers the path MTU, but never the pod MTU below 1,280.
#ifndef VIADUCT_NODE_CLIENTS_H
#define VIADUCT_NODE_CLIENTS_H

#include "../forward/fib.h"
#include "../workers/steering.h"

// No smaller packet exceeds the MTU of a pod or of a tunnel in practice.
#define MIN_OVERSIZED_LEN 1000

// Clears DF in a large TCP or UDP packet from another node, unless the packet is VXLAN.
__noinline int allow_fragments_from_node(struct __sk_buff *skb)
{
	struct iphdr *ip = (void *)(long)skb->data + ETH_HLEN;
	struct udphdr *udp = (void *)(ip + 1);
	struct vtep_key vtep = {};
	struct ip_addr saddr;

	if (skb->len < MIN_OVERSIZED_LEN || skb->protocol != bpf_htons(ETH_P_IP) ||
	    (void *)(udp + 1) > (void *)(long)skb->data_end || *(__u8 *)ip != IPV4_NO_OPTIONS ||
	    ip->frag_off != bpf_htons(IP_DF) ||
	    (ip->protocol != IPPROTO_TCP && ip->protocol != IPPROTO_UDP))
		return 0;
	set_v4mapped(&saddr, ip->saddr);
	set_v4mapped(&vtep.address, ip->daddr);
	vtep.port = udp->dest;
	if (bpf_map_lookup_elem(&vteps, &vtep) || !lookup_remote(DEFAULT_NETWORK, &saddr))
		return 0;
	ip->frag_off = 0;
	ipv4_csum_replace(ip, bpf_htons(IP_DF), 0);
	// With DF, a sender may give all packets the ID 0 (RFC 6864).
	if (!ip->id) {
		ip->id = bpf_get_prandom_u32();
		ipv4_csum_replace(ip, 0, ip->id);
	}
	return 0;
}

#endif
