// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The kfuncs that look up a conntrack entry (net/netfilter/nf_conntrack_bpf.c).
#ifndef VIADUCT_CONNTRACK_LOOKUP_H
#define VIADUCT_CONNTRACK_LOOKUP_H

#include "../base/maps.h"

union nf_inet_addr {
	__u32 all[4];
};

// The fields that are read, through CO-RE.
#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct nf_conntrack_man {
	union nf_inet_addr u3;
	union nf_conntrack_man_proto {
		__be16 all;
	} u;
};

struct nf_conntrack_tuple_hash {
	struct nf_conntrack_tuple {
		struct nf_conntrack_man src;
	} tuple;
};

struct ip_ct_tcp {
	struct ip_ct_tcp_state {
		__u32 td_maxend, td_maxack;
		__u8 flags;
	} seen[2];
	__u8 state, last_index;
};

struct nf_conn {
	struct nf_conntrack_tuple_hash tuplehash[2];
	unsigned long status;
	__u32 timeout; // in jiffies
	union nf_conntrack_proto {
		struct ip_ct_tcp tcp;
	} proto;
};
#pragma clang attribute pop

struct bpf_ct_opts {
	__s32 netns_id, error;
	__u8 l4proto, dir, reserved[2];
};

struct nf_conn *bpf_skb_ct_lookup(struct __sk_buff *skb, struct bpf_sock_tuple *tuple, __u32 size,
				  struct bpf_ct_opts *opts, __u32 opts_size) __ksym;
void bpf_ct_release(struct nf_conn *entry) __ksym;

#endif
