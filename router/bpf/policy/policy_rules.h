// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Evaluates network policies for TCP and UDP between pods. The agent compiles these maps and
// the nftables rules from one model (router/ir/src/policy_tables.rs). The maps can only allow a
// connection. nftables evaluates all others, and counts the denials.
#ifndef VIADUCT_POLICY_RULES_H
#define VIADUCT_POLICY_RULES_H

#include "../workers/heartbeat.h"
#include "../base/maps.h"
#include "../base/marks.h"
#include "../base/scratch.h"

// These limits must match router/ir/src/policy_tables.rs, and the types router/src/bpf/policy.rs.
#define MAX_POLICY_RULES 64
#define MAX_IDENTITIES 65536

// Both ranges are inclusive, and in host byte order.
struct policy_rule {
	__u64 first_peer[2], last_peer[2];
	__u16 first_port, last_port;
	__u8 pod_set; // the bit that the peer's identity must have
	__u8 protocol; // 0 matches both TCP and UDP
	__u8 zero[2];
};

// A pod's rules for one direction. In each mask, bit n stands for rule n.
struct rule_list {
	__u64 count;
	__u64 accept, pass; // the rules with these actions
	__u64 admin; // the rules that `pass` skips
	struct policy_rule rules[MAX_POLICY_RULES];
};

// Each local pod that a policy selects has an entry in both maps.
DEFINE_MAP_NO_PREALLOC(ingress_rules, BPF_MAP_TYPE_HASH, 8192, struct ip_addr, struct rule_list);
DEFINE_MAP_NO_PREALLOC(egress_rules, BPF_MAP_TYPE_HASH, 8192, struct ip_addr, struct rule_list);
// The pods that the rules select as peers, on any node.
DEFINE_MAP_NO_PREALLOC(identities, BPF_MAP_TYPE_HASH, MAX_IDENTITIES, struct ip_addr,
		       struct identity);

// The policy state. Its low bits are the policy generation. The others are the version of the maps
// above, or 0 while those are outdated or being written.
DEFINE_ARRAY(policies, 1, __u32);

static __always_inline __u32 current_policy_state(void)
{
	__u32 zero = 0, *state = bpf_map_lookup_elem(&policies, &zero);

	return state ? *(volatile __u32 *)state : 0;
}

static __always_inline bool is_at_most(const __u64 *a, const __u64 *b)
{
	return a[0] < b[0] || (a[0] == b[0] && a[1] <= b[1]);
}

static __always_inline bool rule_matches(const struct policy_rule *rule,
					 const struct scratch *scratch)
{
	return (!rule->protocol || rule->protocol == scratch->tuple.protocol) &&
	       rule->first_port <= scratch->tuple.ports[1] &&
	       scratch->tuple.ports[1] <= rule->last_port &&
	       scratch->peer.identity.pod_sets[rule->pod_set / 64] >> rule->pod_set % 64 & 1 &&
	       is_at_most(rule->first_peer, scratch->peer.address) &&
	       is_at_most(scratch->peer.address, rule->last_peer);
}

// The flags in `scratch->policy.results`.
#define RULES_ALLOW 1
#define RULES_NEED_KERNEL 2

// Evaluates the client's egress rules or the server's ingress rules for `scratch->tuple`, whose
// source is the client. Adds to the results, if that end is a local pod that a policy selects.
__noinline int evaluate_rules(__u32 is_egress)
{
	struct scratch *scratch = get_scratch();
	const struct identity *identity;
	const struct rule_list *list;
	const __u64 *peer;
	__u64 matched = 0;

	if (!scratch)
		return 0;
	list = is_egress ? bpf_map_lookup_elem(&egress_rules, scratch->tuple.saddr) :
			   bpf_map_lookup_elem(&ingress_rules, scratch->tuple.daddr);
	if (!list)
		return 0;
	peer = is_egress ? scratch->tuple.daddr : scratch->tuple.saddr;
	scratch->peer.address[0] = bpf_be64_to_cpu(peer[0]);
	scratch->peer.address[1] = bpf_be64_to_cpu(peer[1]);
	identity = bpf_map_lookup_elem(&identities, peer);
	scratch->peer.identity = identity ? *identity : (struct identity){};
	// Set 0 has every address.
	scratch->peer.identity.pod_sets[0] |= 1;
	for (__u64 i = 0; i < MAX_POLICY_RULES && i < *(volatile __u64 *)&list->count; i++)
		if (rule_matches(&list->rules[i], scratch))
			matched |= 1ULL << i;
	// The lowest bit is the first matching rule.
	if (matched & -matched & list->pass)
		matched &= ~list->admin;
	scratch->policy.results |= matched & -matched & list->accept ? RULES_ALLOW :
								       RULES_NEED_KERNEL;
	return 0;
}

// Returns whether the maps may be used in the policy state `state`. A dead agent's may not, because
// its successor may have written stricter nftables rules.
static __always_inline bool rules_are_current(__u32 state)
{
	return state > POLICY_GENERATION_MASK && worker_is_alive(0);
}

#endif
