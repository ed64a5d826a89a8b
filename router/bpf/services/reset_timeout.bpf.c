// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Corrects the timeout of a conntrack entry after an RST that has not closed its connection.
//
// With `nf_conntrack_tcp_be_liberal`, conntrack accepts an RST at any sequence number, but only the
// exact one closes the connection. After any other, older kernels expire the entry in 10 seconds,
// which breaks an idle connection. Newer ones (Linux commit bf80e6802273) use the timeout for
// unacknowledged data. The agent raises that to days, so reset connections would fill the table.
//
// tc_egress.h calls this program after NAT. It needs Linux 6.6 and BTF, but no running agent.
#include <linux/pkt_cls.h>

#include "conntrack_kfuncs.h"
#include "../base/parse.h"
#include "../flow/flow_table.h"
#include "reset_timeout.h"

// The constants of net/netfilter/nf_conntrack_proto_tcp.c and its headers.
#define TCP_CONNTRACK_ESTABLISHED 3
#define TCP_RST_SET 4
#define IP_CT_TCP_FLAG_BE_LIBERAL 0x08
#define IP_CT_TCP_FLAG_MAXACK_SET 0x20

// The seconds after an RST that may be genuine. This is the newer kernels' default.
#define UNCERTAIN_TIMEOUT 300
// The longest timeout that the kfunc takes, in seconds.
#define MAX_TIMEOUT (0x7fffffff / 1000)

// Returns whether conntrack would ignore the RST if it were strict. The window is unknown once a
// connection has been offloaded or picked up, which sets its own liberal flag.
static __always_inline bool is_stray(const struct ip_ct_tcp_state *sender,
				     const struct ip_ct_tcp_state *receiver, __u32 sequence)
{
	if ((receiver->flags & (IP_CT_TCP_FLAG_BE_LIBERAL | IP_CT_TCP_FLAG_MAXACK_SET)) !=
	    IP_CT_TCP_FLAG_MAXACK_SET)
		return false;
	return (__s32)(sequence - receiver->td_maxack) < 0 || (__s32)(sequence - sender->td_maxend) > 0;
}

static __always_inline void correct_timeout(struct nf_conn *entry, bool is_reply, __u32 sequence,
					    __u32 established)
{
	const struct ip_ct_tcp *tcp = &entry->proto.tcp;
	// CO-RE relocates only literal indexes.
	const struct ip_ct_tcp_state *client = &tcp->seen[0], *server = &tcp->seen[1];
	__u32 limit = UNCERTAIN_TIMEOUT;

	if (tcp->state != TCP_CONNTRACK_ESTABLISHED || tcp->last_index != TCP_RST_SET)
		return;
	// Without NAT, conntrack may have missed any number of packets.
	if ((entry->status & IPS_NAT_MASK) &&
	    is_stray(is_reply ? server : client, is_reply ? client : server, sequence))
		limit = MAX_TIMEOUT;
	bpf_ct_change_timeout(entry, (established < limit ? established : limit) * 1000);
}

SEC("tc")
int viaduct_tc_reset(struct __sk_buff *skb)
{
	struct bpf_ct_opts opts = { .netns_id = BPF_F_CURRENT_NETNS, .l4proto = IPPROTO_TCP };
	const struct flow_config *config = lookup_first(&flow_config);
	struct ethhdr *eth = (void *)(long)skb->data;
	void *end = (void *)(long)skb->data_end;
	struct packet_info pkt = { .length = skb->len };
	struct bpf_sock_tuple key = {};
	struct flow_tuple inverse = {};
	struct nf_conn *entry;
	__be32 sequence;
	__u32 size;

	if (!config || !config->tcp_timeout || (void *)(eth + 1) > end ||
	    !parse_flow(eth + 1, end, eth->h_proto, &pkt) || !(pkt.tcp_flags & TCP_RST) ||
	    bpf_skb_load_bytes(skb, ETH_HLEN + pkt.ip_hlen + 4, &sequence, sizeof(sequence)))
		return TC_ACT_UNSPEC;
	// After NAT, a packet has the inverse of the other direction's tuple.
	__builtin_memcpy(inverse.saddr, &pkt.daddr, 16);
	__builtin_memcpy(inverse.daddr, &pkt.saddr, 16);
	inverse.ports[0] = pkt.ports[1];
	inverse.ports[1] = pkt.ports[0];
	size = to_sock_tuple(&key, &inverse);
	entry = bpf_skb_ct_lookup(skb, &key, size, &opts, sizeof(opts));
	if (!entry)
		return TC_ACT_UNSPEC;
	// The verifier needs constant offsets into the entry.
	if (opts.dir)
		correct_timeout(entry, false, bpf_ntohl(sequence), config->tcp_timeout);
	else
		correct_timeout(entry, true, bpf_ntohl(sequence), config->tcp_timeout);
	bpf_ct_release(entry);
	return TC_ACT_UNSPEC;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
