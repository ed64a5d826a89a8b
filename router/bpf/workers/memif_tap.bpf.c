// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Steers between a pod's interface and the TAP device of its memif port
// (router/src/memif/ordinary_path.rs). It runs at the ingress of both, inside the pod, and so
// enforces nothing.
#include <linux/errno.h>
#include <linux/pkt_cls.h>

#include "../base/maps.h"
#include "../base/parse.h"

// Must match router/src/bpf/memif.rs.
struct memif_config {
	__u32 tap, interface;
	__u32 redirect_flags;
	__u8 port_bits[2 * 8192]; // for TCP, and then for UDP
};

DEFINE_ARRAY(memif_config, 1, struct memif_config);

struct datagram_id {
	struct ip_addr source;
	__u32 number;
};

// Whether each recent first fragment was for the client.
DEFINE_MAP(memif_fragments, BPF_MAP_TYPE_LRU_HASH, 4096, struct datagram_id, bool);

static __always_inline bool is_for_client(struct __sk_buff *skb, const struct memif_config *config)
{
	bool is_quoted, is_listed, *was_listed;
	struct datagram_id id = {};
	struct packet_info pkt;
	__u64 bit;

	pull_headers(skb, MAX_HEADERS_LEN);
	if (!parse_flow_or_quoted(skb, &pkt, &is_quoted) || !is_tcp_or_udp(&pkt))
		return false;
	bit = (__u16)((pkt.ports[0] << 16 | pkt.ports[1]) >> 16 * is_quoted);
	bit |= (pkt.protocol == IPPROTO_UDP) << 16;
	barrier_var(bit);
	is_listed = config->port_bits[bit / 8 % sizeof(config->port_bits)] >> bit % 8 & 1;
	if (is_quoted || !pkt.is_fragment)
		return is_listed;
	id.source = pkt.saddr;
	if (pkt.is_ipv6)
		bpf_skb_load_bytes(skb, ETH_HLEN + pkt.ip_hlen - 4, &id.number, 4);
	else
		bpf_skb_load_bytes(skb, ETH_HLEN + __builtin_offsetof(struct iphdr, id), &id.number, 2);
	if (!pkt.is_later_fragment) {
		bpf_map_update_elem(&memif_fragments, &id, &is_listed, BPF_ANY);
		return is_listed;
	}
	was_listed = bpf_map_lookup_elem(&memif_fragments, &id);
	// A fragment that has overtaken the first one goes to both.
	if (!was_listed)
		bpf_clone_redirect(skb, config->tap, 0);
	return was_listed && *was_listed;
}

SEC("tc")
int viaduct_memif(struct __sk_buff *skb)
{
	const struct memif_config *config = lookup_first(&memif_config);

	if (!config)
		return TC_ACT_UNSPEC;
	if (skb->ifindex == config->tap)
		return bpf_redirect(config->interface, config->redirect_flags);
	// The device vanishes with the agent. Unlike `bpf_redirect`, this helper reports that.
	if (!is_for_client(skb, config) || (int)bpf_clone_redirect(skb, config->tap, 0) == -EINVAL)
		return TC_ACT_UNSPEC;
	return TC_ACT_STOLEN;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
