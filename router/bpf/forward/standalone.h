// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Forwarding without the agent. The fast path keeps its entries, but nothing updates them when the
// kernel's neighbours, routes or devices change. The programs therefore query the kernel directly.
//
// Linux before 5.13 cannot check devices, so packets for local pods then go to the kernel. A change
// of a route's MTU is visible only with `mtu lock`.
#ifndef VIADUCT_STANDALONE_H
#define VIADUCT_STANDALONE_H

#include "fib.h"
#include "../workers/heartbeat.h"
#include "../base/scratch.h"
#include "../workers/upcall.h"

enum fast_path_mode {
	MODE_OFF,
	MODE_MANAGED, // the agent keeps the prebuilt headers up to date
	MODE_STANDALONE, // the agent has exited or hangs, so the kernel resolves neighbours
};

// When failing closed, this also checks worker 0's socket, to detect the agent's exit immediately.
static __always_inline enum fast_path_mode current_mode(void)
{
	if (!has_fast_path)
		return MODE_OFF;
	if (!fail_closed)
		return worker_is_alive(0) ? MODE_MANAGED : MODE_STANDALONE;
	return lookup_upcall(0) ? MODE_MANAGED : MODE_OFF;
}

// Returns whether an interface still exists, since a redirect to a deleted one loses the packet.
// Kernels before 5.13 cannot be queried, so the result is false and the kernel forwards the packet.
static __always_inline bool interface_exists(struct __sk_buff *skb, __u32 ifindex)
{
	__u32 mtu = 0;

	return has_5_13 && bpf_check_mtu(skb, ifindex, &mtu, 0, 0) >= 0;
}

// Prepares a kernel route lookup for an IP packet of `length` bytes that arrives on the skb's
// interface. The caller adds the addresses.
static __always_inline struct bpf_fib_lookup *init_fib_params(struct __sk_buff *skb, __u8 protocol,
							      __u32 length)
{
	struct scratch *scratch = get_scratch();

	if (!scratch)
		return 0;
	__builtin_memset(&scratch->fib_params, 0, sizeof(scratch->fib_params));
	scratch->fib_params.l4_protocol = protocol;
	scratch->fib_params.ifindex = skb->ifindex;
	scratch->fib_params.tot_len = length;
	return &scratch->fib_params;
}

static __always_inline long kernel_fib_lookup(struct __sk_buff *skb, struct bpf_fib_lookup *params)
{
	long ret = bpf_fib_lookup(skb, params, sizeof(*params), FIB_LOOKUP_SKIP_NEIGH);

	// Kernels before 6.3 may reject the flag. Without it, the neighbour must be resolved too.
	return ret < 0 ? bpf_fib_lookup(skb, params, sizeof(*params), 0) : ret;
}

// Returns whether the kernel routes an outer IP packet of `length` bytes to the path's VTEP through
// the underlay interface. If not, the packet is left to the kernel's VXLAN device.
//
// The kernel refuses the lookup if forwarding is disabled on the ingress interface. That counts as
// success, because the kernel fallback would not forward the packet either.
static __always_inline bool kernel_routes_to_vtep(struct __sk_buff *skb,
						  const struct tunnel_path *path,
						  __u32 underlay_ifindex, __u32 length)
{
	struct bpf_fib_lookup *params = init_fib_params(skb, IPPROTO_UDP, length);
	const void *ip = path->header + ETH_HLEN;
	long ret;

	if (!params)
		return false;
	if (path->header_len == ENCAP_LEN_V4) {
		const struct iphdr *ip4 = ip;
		params->family = AF_INET;
		params->ipv4_src = ip4->saddr;
		params->ipv4_dst = ip4->daddr;
	} else {
		const struct ipv6hdr *ip6 = ip;
		params->family = AF_INET6;
		__builtin_memcpy(params->ipv6_src, &ip6->saddr, 16);
		__builtin_memcpy(params->ipv6_dst, &ip6->daddr, 16);
	}
	ret = kernel_fib_lookup(skb, params);
	return ret == BPF_FIB_LKUP_RET_FWD_DISABLED ||
	       (ret == BPF_FIB_LKUP_RET_SUCCESS && params->ifindex == underlay_ifindex);
}

#endif
