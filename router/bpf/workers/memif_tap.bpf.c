// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Steers between a pod's interface and the TAP device of its memif endpoint
// (router/src/memif/ordinary_path.rs). It runs at the ingress of both, inside the pod, and so
// enforces nothing.
#include <linux/errno.h>
#include <linux/pkt_cls.h>

#include "../base/maps.h"
#include "../base/parse.h"

// Must match router/src/memif/endpoint.rs.
enum table { TCP_PORTS, UDP_PORTS, SCTP_PORTS, PROTOCOLS, TABLES };

// Must match router/src/bpf/memif.rs.
struct memif_config {
	__u32 tap, interface;
	__u32 redirect_flags;
	__u8 port_bits[TABLES * 8192];
};

DEFINE_ARRAY(memif_config, 1, struct memif_config);

struct granted_key {
	__u32 bits;
	struct ip_addr address;
};

// The pod's granted prefixes, if the client receives their packets.
DEFINE_MAP_NO_PREALLOC(memif_prefixes, BPF_MAP_TYPE_LPM_TRIE, 65536, struct granted_key, __u8);

struct datagram_id {
	struct ip_addr source;
	__u32 number;
};

// Whether each recent first fragment was for the client.
DEFINE_MAP(memif_fragments, BPF_MAP_TYPE_LRU_HASH, 4096, struct datagram_id, bool);

static __always_inline bool has_bit(const struct memif_config *config, enum table table,
				    __u16 number)
{
	__u64 bit = table << 16 | number;

	barrier_var(bit);
	return config->port_bits[bit / 8 % sizeof(config->port_bits)] >> bit % 8 & 1;
}

// An ICMP error goes to the sender of the packet that it quotes.
static __always_inline bool is_for_client(struct __sk_buff *skb, const struct memif_config *config)
{
	bool is_quoted = false, is_parsed, is_listed, *was_listed;
	struct granted_key granted = { .bits = 128 };
	struct datagram_id id = {};
	struct packet_info pkt;
	enum table table;
	__u8 protocol;

	pull_headers(skb, MAX_HEADERS_LEN);
	// This fails for neighbour discovery. For a protocol that it does not know, such as ESP, it
	// fails after it has read the IP header.
	is_parsed = parse_flow_or_quoted(skb, &pkt, &is_quoted);
	protocol = pkt.protocol == IPPROTO_ICMPV6 ? IPPROTO_ICMP : pkt.protocol;
	if (!is_parsed && (!protocol || protocol == IPPROTO_ICMP || protocol_has_ports(&pkt)))
		return false;
	granted.address = pkt.daddr;
	if (is_quoted)
		granted.address = pkt.saddr;
	if (has_bit(config, PROTOCOLS, protocol) || bpf_map_lookup_elem(&memif_prefixes, &granted))
		return true;
	if (!protocol_has_ports(&pkt))
		return false;
	table = protocol == IPPROTO_TCP ? TCP_PORTS : protocol == IPPROTO_UDP ? UDP_PORTS : SCTP_PORTS;
	is_listed = has_bit(config, table, (pkt.ports[0] << 16 | pkt.ports[1]) >> 16 * is_quoted);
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
