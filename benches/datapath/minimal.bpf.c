// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The least that a tc datapath can do: it redirects frames between one pod and the underlay, with
// no routing and no checks. With TRACK_MAP or TRACK_KFUNCS it also tracks IPv4 connections, in a
// BPF hash map or in the kernel's conntrack table. minimal.py defines the macros.
#include <stdbool.h>
#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#if defined(TRACK_MAP)

struct connection_key {
	__u64 low_end, high_end;
};

// The time of each connection's last packet.
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 65536);
	__type(key, struct connection_key);
	__type(value, __u64);
} connections SEC(".maps");

static __always_inline bool track(struct __sk_buff *skb, struct bpf_sock_tuple *tuple,
				  __u64 protocol, bool opens, bool closes)
{
	__u64 src = protocol << 48 | (__u64)tuple->ipv4.sport << 32 | tuple->ipv4.saddr;
	__u64 dst = protocol << 48 | (__u64)tuple->ipv4.dport << 32 | tuple->ipv4.daddr;
	struct connection_key key = { src < dst ? src : dst, src < dst ? dst : src };
	__u64 now = bpf_jiffies64(), *last = bpf_map_lookup_elem(&connections, &key);

	if (!last)
		return !opens || !bpf_map_update_elem(&connections, &key, &now, BPF_ANY);
	*last = now;
	if (closes)
		bpf_map_delete_elem(&connections, &key);
	return true;
}

#elif defined(TRACK_KFUNCS)

#define TIMEOUT_MS 30000

struct nf_conn {};
struct nf_conn___init {};
struct bpf_ct_opts {
	__s32 netns_id, error;
	__u8 l4proto, dir, reserved[2];
};

struct nf_conn *bpf_skb_ct_lookup(struct __sk_buff *, struct bpf_sock_tuple *, __u32,
				  struct bpf_ct_opts *, __u32) __ksym;
struct nf_conn___init *bpf_skb_ct_alloc(struct __sk_buff *, struct bpf_sock_tuple *, __u32,
					struct bpf_ct_opts *, __u32) __ksym;
struct nf_conn *bpf_ct_insert_entry(struct nf_conn___init *) __ksym;
void bpf_ct_set_timeout(struct nf_conn___init *, __u32) __ksym;
int bpf_ct_change_timeout(struct nf_conn *, __u32) __ksym;
void bpf_ct_release(struct nf_conn *) __ksym;

static __always_inline bool track(struct __sk_buff *skb, struct bpf_sock_tuple *tuple,
				  __u64 protocol, bool opens, bool closes)
{
	struct bpf_ct_opts opts = { .netns_id = BPF_F_CURRENT_NETNS, .l4proto = protocol };
	struct nf_conn___init *new;
	struct nf_conn *entry;

	entry = bpf_skb_ct_lookup(skb, tuple, sizeof(tuple->ipv4), &opts, sizeof(opts));
	if (entry) {
		// No kfunc deletes an entry, so a closed connection's entry expires instead.
		bpf_ct_change_timeout(entry, closes ? 0 : TIMEOUT_MS);
		bpf_ct_release(entry);
		return true;
	}
	if (!opens)
		return true;
	new = bpf_skb_ct_alloc(skb, tuple, sizeof(tuple->ipv4), &opts, sizeof(opts));
	if (!new)
		return false;
	bpf_ct_set_timeout(new, TIMEOUT_MS);
	entry = bpf_ct_insert_entry(new);
	if (!entry)
		return false;
	bpf_ct_release(entry);
	return true;
}

#endif

// Returns false if a new connection could not get an entry. The drop then fails the benchmark.
static __always_inline bool admit(struct __sk_buff *skb)
{
#ifdef TRACK_NOTHING
	return true;
#else
	struct ethhdr *eth = (void *)(long)skb->data;
	struct iphdr *ip = (void *)(eth + 1);
	// UDP has its ports at the same offsets, and the benchmark's datagrams are long enough.
	struct tcphdr *tcp = (void *)(ip + 1);
	struct bpf_sock_tuple tuple = {};

	if ((void *)(tcp + 1) > (void *)(long)skb->data_end || eth->h_proto != bpf_htons(ETH_P_IP))
		return true;
	tuple.ipv4.saddr = ip->saddr;
	tuple.ipv4.daddr = ip->daddr;
	tuple.ipv4.sport = tcp->source;
	tuple.ipv4.dport = tcp->dest;
	if (ip->protocol == IPPROTO_UDP)
		return track(skb, &tuple, IPPROTO_UDP, true, false);
	return ip->protocol != IPPROTO_TCP ||
	       track(skb, &tuple, IPPROTO_TCP, tcp->syn && !tcp->ack, tcp->fin || tcp->rst);
#endif
}

SEC("tc")
int minimal(struct __sk_buff *skb)
{
	if (!admit(skb))
		return TC_ACT_SHOT;
	return skb->ifindex == POD_IFINDEX ? bpf_redirect(UNDERLAY_IFINDEX, 0) :
					     bpf_redirect_peer(POD_IFINDEX, 0);
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
