// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Drops the packets that would evade required encryption. Only a tc program encrypts
// (encryption.bpf.c), so pod traffic must reach one of its interfaces, and must be DNATed by then.
//
// This is a netfilter program at POSTROUTING, before SNAT. It sees the result of every route and
// `ip rule`, on every interface, and `nft flush ruleset` does not remove it.
//
// A packet for a Service is encrypted after its DNAT. So that a missing DNAT rule leaks no
// plaintext, Viaduct drops packets that would leave for a known ClusterIP. It also drops pods'
// packets for a Service's port on a load-balancer IP or an external IP, except with
// `ipMode: Proxy`.
#include <linux/in6.h>
#include <linux/netfilter.h>

#include "encryption_maps.h"

#define LOOPBACK_IFINDEX 1
// The state of an unconnected UDP socket. A socket in this state is always a full `struct sock`.
#define TCP_CLOSE 7

// The kernel's types, reduced to the fields in use. libbpf relocates those.
#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct sock_common {
	__u16 skc_num;
	volatile unsigned char skc_state;
};

struct sock {
	struct sock_common __sk_common;
	__u16 sk_protocol;
};

struct net_device {
	int ifindex;
};

struct sk_buff {
	__u32 priority;
};

struct nf_hook_state {
	__u8 pf;
	struct net_device *out;
	struct sock *sk; // NULL for a forwarded packet
};

struct bpf_nf_ctx {
	const struct nf_hook_state *state;
	void *skb; // with its type, clang 14 would describe the kfunc below in a way that libbpf rejects
};
#pragma clang attribute pop

extern int bpf_dynptr_from_skb(struct __sk_buff *skb, __u64 flags, struct bpf_dynptr *ptr) __ksym;

// Reads the addresses, the protocol and the destination port. The protocol stays 0 if the port is
// behind an extension header or in another fragment. Returns false if there is no IP header.
static __always_inline bool parse(const struct bpf_nf_ctx *ctx, struct ip_addr *saddr,
				  struct l4_addr *to)
{
	struct bpf_dynptr packet;
	__u32 offset;
	__u8 protocol;

	if (bpf_dynptr_from_skb(ctx->skb, 0, &packet))
		return false;
	if (ctx->state->pf == NFPROTO_IPV4) {
		struct iphdr ip;

		if (bpf_dynptr_read(&ip, sizeof(ip), &packet, 0, 0))
			return false;
		set_v4mapped(saddr, ip.saddr);
		set_v4mapped(&to->address, ip.daddr);
		protocol = ip.frag_off & bpf_htons(IP_OFFSET) ? 0 : ip.protocol;
		offset = ip.ihl * 4;
	} else {
		struct ipv6hdr ip;

		if (bpf_dynptr_read(&ip, sizeof(ip), &packet, 0, 0))
			return false;
		__builtin_memcpy(saddr, &ip.saddr, 16);
		__builtin_memcpy(&to->address, &ip.daddr, 16);
		protocol = ip.nexthdr;
		offset = sizeof(ip);
	}
	if (protocol == IPPROTO_ICMP || protocol == IPPROTO_ICMPV6 ||
	    ((protocol == IPPROTO_TCP || protocol == IPPROTO_UDP || protocol == IPPROTO_SCTP) &&
	     !bpf_dynptr_read(&to->port, sizeof(to->port), &packet, offset + 2, 0)))
		to->protocol = protocol;
	return true;
}

static __always_inline bool is_vxlan_socket(const struct sock *sk)
{
	return sk && sk->__sk_common.skc_state == TCP_CLOSE && sk->sk_protocol == IPPROTO_UDP &&
	       is_vxlan_port(sk->__sk_common.skc_num);
}

static __always_inline bool is_host_request(const struct bpf_nf_ctx *ctx)
{
	return ctx->state->sk && ((const struct sk_buff *)ctx->skb)->priority != HOST_REPLY_PRIORITY;
}

static __always_inline bool evades_encryption(const struct bpf_nf_ctx *ctx)
{
	struct destination_key key = { .bits = 8 * sizeof(key.to) };
	const struct underlay *own = get_underlay();
	__u32 out = ctx->state->out->ifindex;
	const __u32 *destination;
	struct ip_addr saddr;
	bool from_pod;

	if (out == LOOPBACK_IFINDEX)
		return false;
	if (!own || !parse(ctx, &saddr, &key.to))
		return true;
	// Unlike IPv4, IPv6 follows a route through any interface, although the VXLAN device is bound
	// to the underlay. A route may also add headers that hide VXLAN from the tc program.
	if (is_vxlan_socket(ctx->state->sk))
		return out != own->ifindex || key.to.protocol != IPPROTO_UDP ||
		       !is_vxlan_port(bpf_ntohs(key.to.port));
	destination = bpf_map_lookup_elem(&destinations, &key);
	if (destination && *destination == DESTINATION_CLUSTER_IP)
		return true;
	if (bpf_map_lookup_elem(&vxlan_devices, &out))
		return false;
	if (out != own->ifindex && pod_owner(&key.to.address) == OWNER_PEER)
		return true;
	if (!destination || *destination == DESTINATION_THIS_NODE)
		return false;
	from_pod = pod_owner(&saddr) != OWNER_NONE;
	// The host may depend on a load balancer to reach the API server, before it has DNAT rules.
	if (*destination == DESTINATION_FRONTEND || *destination == DESTINATION_FRONTEND_IP)
		return from_pod && (*destination == DESTINATION_FRONTEND || !key.to.protocol);
	if (out == own->ifindex || bpf_map_lookup_elem(&other_nics, &out))
		return false;
	if (from_pod && (*destination == DESTINATION_VTEP || !key.to.protocol))
		return true;
	return (from_pod || is_own_address(&saddr) || is_host_request(ctx)) &&
	       is_node_frontend(&key.to);
}

SEC("netfilter")
int viaduct_confine(struct bpf_nf_ctx *ctx)
{
	if (!evades_encryption(ctx))
		return NF_ACCEPT;
	count(DROPPED_PLAINTEXT, 1);
	return NF_DROP;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
