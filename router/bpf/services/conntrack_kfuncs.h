// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Looks up and creates UDP entries in the kernel's conntrack table
// (net/netfilter/nf_conntrack_bpf.c).
#ifndef VIADUCT_CONNTRACK_KFUNCS_H
#define VIADUCT_CONNTRACK_KFUNCS_H

#include <linux/errno.h>
#include <linux/netfilter/nf_conntrack_common.h>

#include "conntrack_lookup.h"
#include "../base/scratch.h"

// The kernel's types.
struct nf_conn___init {};

enum nf_nat_manip_type { NF_NAT_MANIP_SRC, NF_NAT_MANIP_DST };

struct nf_conn___init *bpf_skb_ct_alloc(struct __sk_buff *skb, struct bpf_sock_tuple *tuple,
					__u32 size, struct bpf_ct_opts *opts, __u32 opts_size) __ksym;
int bpf_ct_set_nat_info(struct nf_conn___init *entry, union nf_inet_addr *address, int port,
			enum nf_nat_manip_type manip) __ksym;
int bpf_ct_set_status(const struct nf_conn___init *entry, __u32 status) __ksym;
void bpf_ct_set_timeout(struct nf_conn___init *entry, __u32 ms) __ksym;
struct nf_conn *bpf_ct_insert_entry(struct nf_conn___init *entry) __ksym;
int bpf_ct_change_timeout(struct nf_conn *entry, __u32 ms) __ksym;

#define UDP_CT_OPTS { .netns_id = BPF_F_CURRENT_NETNS, .l4proto = IPPROTO_UDP }

// Converts a tuple, and returns the size that tells the kfuncs its address family.
static __always_inline __u32 to_sock_tuple(struct bpf_sock_tuple *out,
					   const struct flow_tuple *tuple)
{
	if (is_v4mapped((void *)tuple->saddr)) {
		__builtin_memcpy(&out->ipv4.saddr, (void *)tuple->saddr + 12, 4);
		__builtin_memcpy(&out->ipv4.daddr, (void *)tuple->daddr + 12, 4);
		out->ipv4.sport = bpf_htons(tuple->ports[0]);
		out->ipv4.dport = bpf_htons(tuple->ports[1]);
		return sizeof(out->ipv4);
	}
	__builtin_memcpy(out->ipv6.saddr, tuple->saddr, 16);
	__builtin_memcpy(out->ipv6.daddr, tuple->daddr, 16);
	out->ipv6.sport = bpf_htons(tuple->ports[0]);
	out->ipv6.dport = bpf_htons(tuple->ports[1]);
	return sizeof(out->ipv6);
}

enum conntrack_match {
	CT_NONE,
	CT_STREAM, // an assured entry with DNAT and nothing else, that lasts at least `min_jiffies`
	CT_OTHER,
};

// Looks up `tuple` in both directions. For a stream, stores its backend.
static __always_inline enum conntrack_match find_stream(struct __sk_buff *skb,
							const struct flow_tuple *tuple,
							struct l4_addr *backend, __s32 min_jiffies)
{
	const __u32 needed = IPS_ASSURED | IPS_DST_NAT, excluded = IPS_SRC_NAT | IPS_HELPER | IPS_DYING;
	struct bpf_ct_opts opts = UDP_CT_OPTS;
	struct bpf_sock_tuple key = {};
	__u32 size = to_sock_tuple(&key, tuple);
	struct nf_conn *entry = bpf_skb_ct_lookup(skb, &key, size, &opts, sizeof(opts));
	enum conntrack_match match = CT_OTHER;

	if (!entry)
		return opts.error == -ENOENT ? CT_NONE : CT_OTHER;
	if (!opts.dir && (entry->status & (needed | excluded)) == needed &&
	    (__s32)(entry->timeout - bpf_jiffies64()) > min_jiffies) {
		const __u32 *address = entry->tuplehash[1].tuple.src.u3.all;

		if (size == sizeof(key.ipv4))
			set_v4mapped(&backend->address, address[0]);
		else
			__builtin_memcpy(&backend->address, address, 16);
		backend->port = entry->tuplehash[1].tuple.src.u.all;
		match = CT_STREAM;
	}
	bpf_ct_release(entry);
	return match;
}

// Deletes an entry, unless it is assured. No kfunc does that, but a lookup frees an expired entry.
static __always_inline void evict_conntrack_entry(struct __sk_buff *skb,
						  const struct flow_tuple *tuple)
{
	struct bpf_ct_opts opts = UDP_CT_OPTS;
	struct bpf_sock_tuple key = {};
	__u32 size = to_sock_tuple(&key, tuple);
	struct nf_conn *entry = bpf_skb_ct_lookup(skb, &key, size, &opts, sizeof(opts));

	if (!entry)
		return;
	if (!(entry->status & IPS_ASSURED))
		bpf_ct_change_timeout(entry, 0);
	bpf_ct_release(entry);
	entry = bpf_skb_ct_lookup(skb, &key, size, &opts, sizeof(opts));
	if (entry)
		bpf_ct_release(entry);
}

// Creates an entry with DNAT. Returns false if the table is full, or if
// either direction clashes with another entry.
static __always_inline bool insert_conntrack_entry(struct __sk_buff *skb,
						   const struct flow_tuple *tuple,
						   const struct l4_addr *backend, __u32 timeout_ms)
{
	struct bpf_ct_opts opts = UDP_CT_OPTS;
	struct bpf_sock_tuple key = {};
	__u32 size = to_sock_tuple(&key, tuple);
	struct nf_conn___init *new = bpf_skb_ct_alloc(skb, &key, size, &opts, sizeof(opts));
	union nf_inet_addr address = {};
	struct nf_conn *entry;
	int error;

	if (!new)
		return false;
	if (is_v4mapped(&backend->address))
		__builtin_memcpy(&address, backend->address.bytes + 12, 4);
	else
		__builtin_memcpy(&address, &backend->address, 16);
	error = bpf_ct_set_nat_info(new, &address, bpf_ntohs(backend->port), NF_NAT_MANIP_DST);
	// Conntrack misses the first replies, and would otherwise expire a two-way flow too early.
	bpf_ct_set_status(new, IPS_SEEN_REPLY);
	// An allocated entry must be inserted, so one without its DNAT expires at once.
	bpf_ct_set_timeout(new, error ? 0 : timeout_ms);
	entry = bpf_ct_insert_entry(new);
	if (!entry)
		return false;
	bpf_ct_release(entry);
	return !error;
}

#endif
