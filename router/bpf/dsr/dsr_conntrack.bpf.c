// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The DSR program for a kernel with conntrack's kfuncs. It shares all maps with dsr.bpf.c.
#include "../services/conntrack_lookup.h"
#include "../base/packet.h"

#define CT_DIR_REPLY 1

// Returns whether a packet is a reply in a connection that the host or a masqueraded pod has opened.
// The source port of such a connection can equal a NodePort.
static __always_inline bool is_conntrack_reply(struct __sk_buff *skb, const struct packet_info *pkt)
{
	struct bpf_ct_opts opts = { .netns_id = BPF_F_CURRENT_NETNS, .l4proto = pkt->protocol };
	struct bpf_sock_tuple key = {};
	struct nf_conn *entry;

	if (pkt->is_ipv6) {
		__builtin_memcpy(key.ipv6.saddr, &pkt->saddr, 16);
		__builtin_memcpy(key.ipv6.daddr, &pkt->daddr, 16);
		key.ipv6.sport = bpf_htons(pkt->ports[0]);
		key.ipv6.dport = bpf_htons(pkt->ports[1]);
		entry = bpf_skb_ct_lookup(skb, &key, sizeof(key.ipv6), &opts, sizeof(opts));
	} else {
		__builtin_memcpy(&key.ipv4.saddr, pkt->saddr.bytes + 12, 4);
		__builtin_memcpy(&key.ipv4.daddr, pkt->daddr.bytes + 12, 4);
		key.ipv4.sport = bpf_htons(pkt->ports[0]);
		key.ipv4.dport = bpf_htons(pkt->ports[1]);
		entry = bpf_skb_ct_lookup(skb, &key, sizeof(key.ipv4), &opts, sizeof(opts));
	}
	if (!entry)
		return false;
	bpf_ct_release(entry);
	return opts.dir == CT_DIR_REPLY;
}

#define HAS_CONNTRACK_KFUNCS
#include "dsr.bpf.c"
