// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The fast path under network policies. It forwards the packets that have one of these entries:
//
// - A flow entry covers one direction of a connection that conntrack knows. Its handshake and
//   teardown stay in the kernel.
// - A verdict covers all TCP connections from one pod to one server port. The fast path forwards
//   them from SYN to FIN without further state. The ports show which end is the client, and nftables
//   applies the same rule to any of their packets that reach the kernel.
//
// policy_rules.h creates and renews verdicts, and udp_flows.bpf.c creates the entries of new UDP
// flows. nftables evaluates all other packets (control/policy/src/ruleset), and marks those that it
// allows. An egress program on the pod's veth or on the VXLAN device then records both kinds of
// entries, and conntrack.h describes their revalidation. Entries of another policy generation are
// ignored.
//
// A verdict needs a client port of 32768 or above, a server port below that, and no audited policy
// on either pod. ICMP, fragments and SCTP always go through the kernel. So does all traffic of a
// selected pod that has AF_XDP sockets, or whose node is XDP-only or lacks cls_bpf.
#ifndef VIADUCT_POLICY_H
#define VIADUCT_POLICY_H

#include "conntrack.h"
#include "kernel_nat.h"
#include "maps.h"
#include "marks.h"
#include "parse.h"
#include "policy_rules.h"
#include "scratch.h"
#include "udp_flows.h"

// Set by the loader: the lowest client port.
volatile const __u32 first_client_port;

#define MAX_VERDICTS 16384

// Keyed by the tuple from the client to the server, with a source port of 0.
DEFINE_MAP(verdicts, BPF_MAP_TYPE_LRU_HASH, MAX_VERDICTS, struct flow_tuple, struct verdict_entry);

// Builds the key of `verdicts` for a TCP segment. Returns NULL if the ports do not show which end
// is the client.
static __always_inline struct flow_tuple *build_verdict_key(struct scratch *scratch)
{
	bool from_server = scratch->pkt.ports[0] < first_client_port;
	struct flow_tuple *key = build_tuple(scratch, from_server);

	if (key->ports[0] < first_client_port || key->ports[1] >= first_client_port)
		return 0;
	key->ports[0] = 0;
	return key;
}

// Caches the verdict for the key in `scratch->tuple`. `state` is a policy state or a packet mark.
static __always_inline void store_verdict(struct scratch *scratch, __u32 state)
{
	scratch->new_verdict = (struct verdict_entry){
		.validated_ns = coarse_now_ns(),
		.generation = state & POLICY_GENERATION_MASK,
	};
	bpf_map_update_elem(&verdicts, &scratch->tuple, &scratch->new_verdict, BPF_ANY);
}

enum policy_result {
	POLICY_KERNEL,
	POLICY_FORWARD,
	POLICY_NEEDS_RULES, // evaluate them for `scratch->tuple`, and repeat the lookup
};

// Looks up the verdict for `scratch->pkt` in the policy state `state`.
static __always_inline enum policy_result verdict_lookup(struct scratch *scratch, __u32 state,
							 bool has_results)
{
	bool from_client = scratch->pkt.ports[0] >= first_client_port, is_current;
	struct verdict_entry *verdict;

	if (scratch->pkt.protocol != IPPROTO_TCP)
		return POLICY_KERNEL;
	// Without ACK or RST, the server's segment could open a connection of its own.
	if (!from_client && !(scratch->pkt.tcp_flags & (TCP_ACK | TCP_RST)))
		return POLICY_KERNEL;
	if (!build_verdict_key(scratch) || may_clash_with_nat(&scratch->pkt, from_client))
		return POLICY_KERNEL;
	// If the state has changed, the rules may have been half written.
	if (has_results && scratch->policy.results == RULES_ALLOW && scratch->policy.state == state) {
		store_verdict(scratch, state);
		return POLICY_FORWARD;
	}
	verdict = bpf_map_lookup_elem(&verdicts, &scratch->tuple);
	is_current = verdict && verdict->generation == (state & POLICY_GENERATION_MASK);
	if (is_current && coarse_now_ns() - verdict->validated_ns < REVALIDATE_PREFERRED_NS)
		return POLICY_FORWARD;
	// Other packets may belong to a connection that conntrack has to see close.
	if (!has_results && (verdict || is_initial_syn(&scratch->pkt)) && rules_are_current(state)) {
		scratch->policy.state = state;
		scratch->policy.results = 0;
		return POLICY_NEEDS_RULES;
	}
	if (is_current && may_skip_kernel(verdict->validated_ns, &verdict->probed_ns,
					  is_initial_syn(&scratch->pkt)))
		return POLICY_FORWARD;
	return POLICY_KERNEL;
}

// Looks up the flow entry or the verdict for `scratch->pkt`. Returns an `enum policy_result`.
__noinline int policy_lookup(__u32 has_results)
{
	__u32 state = current_policy_state();
	struct scratch *scratch = get_scratch();
	struct ct_entry *entry;

	if (!scratch)
		return POLICY_KERNEL;
	entry = bpf_map_lookup_elem(&conntrack, build_tuple(scratch, false));
	if (!entry || is_initial_syn(&scratch->pkt)) {
		enum policy_result result = verdict_lookup(scratch, state, has_results);

		if (entry && result == POLICY_FORWARD) {
			// The entries belong to an earlier connection with the same ports.
			bpf_map_delete_elem(&conntrack, build_tuple(scratch, false));
			bpf_map_delete_elem(&conntrack, build_tuple(scratch, true));
		}
		return result;
	}
	// Conntrack has to see its connections open and close.
	if (has_nat(entry) || entry->closing ||
	    entry->generation != (state & POLICY_GENERATION_MASK) ||
	    (scratch->pkt.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST)) ||
	    !may_skip_kernel(entry->validated_ns, &entry->probed_ns, scratch->policy.is_pure_ack))
		return POLICY_KERNEL;
	return POLICY_FORWARD;
}

// Returns whether a packet from or to a pod that a policy selects may take the fast path. False
// does not mean denied: the kernel evaluates the packet. Only tc can open UDP flows.
static __always_inline bool policy_allows_fast_path(const struct packet_info *pkt, void *l4,
						    void *end, bool in_tc)
{
	struct scratch *scratch = get_scratch();
	bool is_pure_ack = false;
	int result;

	if (!scratch || !is_tcp_or_udp(pkt))
		return false;
	// The bounds check and the read share one branch, because the verifier of Linux 6.1 does
	// not relate two tests of the protocol.
	if (pkt->protocol == IPPROTO_TCP) {
		if (l4 + TCP_HLEN > end)
			return false;
		is_pure_ack = tcp_payload_is_empty(pkt, l4);
	}
	scratch->pkt = *pkt;
	scratch->policy.is_pure_ack = is_pure_ack;
	result = policy_lookup(false);
	// The lookup cannot make these calls: on Linux 6.1, the stack has no room for a third frame.
	if (result == POLICY_NEEDS_RULES) {
		evaluate_rules(true);
		evaluate_rules(false);
		result = policy_lookup(true);
	}
	if (result == POLICY_FORWARD)
		return true;
	if (in_tc)
		request_udp_flow(NO_SERVICE);
	return false;
}

// Creates or refreshes the entry for one direction of the connection of `scratch->pkt`.
static __always_inline void policy_record_direction(struct scratch *scratch, bool reverse)
{
	const struct ct_entry *new = &scratch->new_ct_entry;
	struct flow_tuple *tuple = build_tuple(scratch, reverse);
	struct ct_entry *entry = bpf_map_lookup_elem(&conntrack, tuple);

	if (entry && !has_nat(entry) && !(scratch->pkt.tcp_flags & TCP_SYN)) {
		entry->generation = new->generation;
		entry->validated_ns = new->validated_ns;
		if (new->closing)
			entry->closing = 1;
	} else if (!new->closing) {
		// A FIN or RST alone gets no entry. The connection's last ACK would follow it into
		// the kernel, and conntrack would take that ACK for an open connection.
		bpf_map_update_elem(&conntrack, tuple, new, BPF_ANY);
	}
}

// Records the flow and the verdict of a packet that the kernel has allowed and given `mark`.
static __always_inline void policy_record(struct ethhdr *eth, void *end, struct scratch *scratch,
					  __u32 mark)
{
	struct packet_info *pkt = &scratch->pkt;

	// Other packets never take the fast path, so they need no entry.
	if (!parse_packet(eth, end, pkt) || !is_tcp_or_udp(pkt))
		return;
	if ((mark & cacheable_bit) && build_verdict_key(scratch))
		store_verdict(scratch, mark);
	scratch->new_ct_entry = (struct ct_entry){
		// An expired entry keeps the rest of the handshake in the kernel.
		.validated_ns = pkt->tcp_flags & TCP_SYN ? 0 : coarse_now_ns(),
		.generation = mark & POLICY_GENERATION_MASK,
		.closing = !!(pkt->tcp_flags & (TCP_FIN | TCP_RST)),
	};
	policy_record_direction(scratch, false);
	// Conntrack has to see a UDP flow's first reply, which gets its own entry.
	if (pkt->protocol == IPPROTO_TCP)
		policy_record_direction(scratch, true);
}

// Sends the TCP flow that an ICMP error quotes through the kernel. Conntrack discards an error
// about a connection that it does not know, and path MTU discovery depends on the next one.
__noinline int policy_handle_icmp_error(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	bool is_quoted;

	if (!scratch || !parse_flow_or_quoted(skb, &scratch->pkt, &is_quoted) || !is_quoted ||
	    scratch->pkt.protocol != IPPROTO_TCP)
		return 0;
	scratch->new_ct_entry = (struct ct_entry){};
	bpf_map_update_elem(&conntrack, build_tuple(scratch, false), &scratch->new_ct_entry,
			    BPF_NOEXIST);
	return 0;
}

#endif
