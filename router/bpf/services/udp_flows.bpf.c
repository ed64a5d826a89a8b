// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Decides the first datagram of a pod's UDP flow to a Service: picks a backend, and evaluates the
// policies. An allowed flow gets an entry in the kernel's conntrack table, so that fragments, ICMP
// errors and the kernel fallback see the same NAT. It also gets that NAT in the flow table, and
// continues like a flow that the kernel has opened.
//
// udp_flows.h describes how this program is called. It is a separate object because only libbpf can
// link kfuncs, and older kernels lack them. It must read no globals.
//
// The kernel opens the flow instead before Linux 6.6, without BTF or the JIT, while the agent is
// down, after XDP, or if `nf_conntrack_udp_timeout` is 3 seconds or less. It also does while the
// conntrack quota counts unanswered flows, and for a Service with session affinity, over 64
// backends or a backend outside the pod network.
//
// The conntrack entry starts as if it had seen a reply, so no packet of the flow has
// `ct state new`. Its timeout becomes `nf_conntrack_udp_timeout_stream` once the kernel forwards
// one of its packets. A busy client reuses its ports within that time, so a flow that has been idle
// in the flow table takes the backend of such a stream. Only the kernel refreshes the stream,
// because the quota has to see that.
#include "conntrack_kfuncs.h"
#include "../forward/fib.h"
#include "kernel_nat.h"
#include "../forward/redirect.h"
#include "udp_flows.h"

// If the fast path cannot serve the backend that it has picked, the kernel picks again, which
// favours the other backends. So the client's next flows to that frontend go to the kernel for this
// long.
#define BACKOFF_NS (10 * NS_PER_SECOND)

// The end of each back-off. Keyed by the tuple to the frontend, with a source port of 0.
DEFINE_MAP(udp_backoffs, BPF_MAP_TYPE_LRU_HASH, 4096, struct flow_tuple, __u64);

// Adds a flow to conntrack. The entry is not assured, so the kernel can evict it, and it needs no
// quota. The kfunc itself evicts only from the first few buckets, so a finished query makes room.
static __always_inline bool track_flow(struct __sk_buff *skb, const struct flow_tuple *tuple,
				       const struct l4_addr *backend)
{
	const struct udp_config *config = get_udp_config();
	const struct flow_config *table = lookup_first(&flow_config);
	struct flow_tuple finished = {};

	if (table && table->is_conntrack_crowded && !bpf_map_pop_elem(&evicted_flows, &finished))
		evict_conntrack_entry(skb, &finished);
	return config && insert_conntrack_entry(skb, tuple, backend, config->timeout_ms);
}

// Returns whether the policies of `state` allow the flow that `scratch->pkt` opens.
static __always_inline bool rules_allow(struct scratch *scratch, __u32 state)
{
	build_tuple(scratch, false);
	scratch->policy.results = 0;
	evaluate_rules(true);
	evaluate_rules(false);
	// If the state has changed, the rules may have been half written.
	return scratch->policy.results == RULES_ALLOW && state > POLICY_GENERATION_MASK &&
	       current_policy_state() == state;
}

// Returns the interface to which the kernel would forward `client`'s packets for a backend, or 0
// if the flow may need SNAT. Sets `is_enforced` if a policy selects a local backend.
static __always_inline __u32 route_to_backend(const struct pod_interface *client,
					      const struct ip_addr *backend, bool *is_enforced)
{
	struct local_address_key key = { .network = DEFAULT_NETWORK, .address = *backend };
	const __u32 *id = bpf_map_lookup_elem(&locals, &key), *in_cluster, *device;
	const struct next_hop *hop;
	__u32 over_ipv6;

	if (id) {
		const struct pod_interface *interface = bpf_map_lookup_elem(&pod_interfaces, id);

		if (!interface || !interface->forward_to || interface->by_veth || interface->ifindex == client->ifindex)
			return 0;
		*is_enforced |= interface->policy_enforced;
		return interface->ifindex;
	}
	in_cluster = lookup_cluster(client->vni, backend);
	id = in_cluster && *in_cluster ? lookup_remote(DEFAULT_NETWORK, backend) : 0;
	hop = id ? bpf_map_lookup_elem(&next_hops, id) : 0;
	if (!hop)
		return 0;
	over_ipv6 = !is_v4mapped(&hop->vtep);
	device = bpf_map_lookup_elem(&overlays, &over_ipv6);
	return device ? *device : 0;
}

// Turns on the NAT of a flow whose client is `ref`. The entry has the tuple after NAT already.
static __always_inline void enable_nat(struct flow_entry *entry, const struct flow_ref *ref,
				       bool is_reply, __u32 in_ifindex, __u32 out_ifindex, __u32 epoch)
{
	entry->validated_ns = packet_time_ns();
	entry->in_ifindex = in_ifindex;
	entry->out_ifindex = out_ifindex;
	entry->generation = epoch;
	entry->is_reply = entry->counts_nat = is_reply;
	entry->is_unmanaged = 1;
	entry->has_nat = (ref->end ^ is_reply) + 1;
}

// Returns whether a packet is the first of its entry, and from a client with many entries.
static __always_inline bool is_reused_port(struct flow_entry *entry, const struct scratch *scratch)
{
	const struct flow_config *config = lookup_first(&flow_config);
	struct flow_usage *usage = lookup_first(&flow_usage);

	return config && usage && own_end(entry, &scratch->flow.ref)->stage == 1 &&
	       get_share(usage, entry->share)->entries > config->capacity / 128;
}

static __always_inline bool open_to_service(struct __sk_buff *skb, struct scratch *scratch,
					    const struct pod_interface *client)
{
	struct flow_tuple request = *build_tuple(scratch, false), pair = request;
	__u32 epoch = current_ruleset_epoch(), state = current_policy_state(), out_ifindex;
	__u64 now = scratch->now_ns, *backoff;
	struct flow_entry *before, *after;
	const struct udp_config *config = get_udp_config();
	enum conntrack_match match;
	struct l4_addr backend;
	bool is_enforced;

	if (!client || !config || !pick_backend(&scratch->pkt, &backend))
		return false;
	pair.ports[0] = 0;
	backoff = bpf_map_lookup_elem(&udp_backoffs, &pair);
	before = lookup_entry(scratch, &scratch->flow.ref.key);
	if (!before || (backoff && now < *backoff))
		return false;
	match = find_stream(skb, &request, &backend, config->min_stream_jiffies);
	if (match == CT_OTHER || (match == CT_STREAM && !is_reused_port(before, scratch)))
		return false;
	scratch->pkt.daddr = backend.address;
	scratch->pkt.ports[1] = bpf_ntohs(backend.port);
	is_enforced = client->policy_enforced;
	out_ifindex = route_to_backend(client, &backend.address, &is_enforced);
	if (!out_ifindex || (is_enforced && !rules_allow(scratch, state))) {
		__u64 until = now + BACKOFF_NS;

		// The policy maps are off during each update, whatever the backend.
		if (!out_ifindex || state > POLICY_GENERATION_MASK)
			bpf_map_update_elem(&udp_backoffs, &pair, &until, BPF_ANY);
		return false;
	}
	after = lookup_packet_flow(scratch, &scratch->ref);
	if (after && (after->real_port || clashes(after, scratch)))
		return false;
	after = claim_flow(after, scratch, OWNER_DNAT);
	if (!after || (match == CT_NONE && !track_flow(skb, &request, &backend)))
		return false;
	// An unevaluated flow gets an outdated verdict, in case a policy is about to select an end.
	epoch -= !is_enforced;
	reverse_tuple(&after->nat_tuple, &request);
	enable_nat(after, &scratch->ref, true, out_ifindex, client->ifindex, epoch);
	before->nat_tuple = *build_tuple(scratch, false);
	enable_nat(before, &scratch->flow.ref, false, client->ifindex, out_ifindex, epoch);
	scratch->flow.has_nat = true;
	return true;
}

static __always_inline bool open_flow(struct __sk_buff *skb, struct scratch *scratch)
{
	const struct packet_info *pkt = &scratch->pkt;

	// An IPv6 packet with IPv4-mapped addresses must not open an IPv4 flow.
	if (pkt->is_ipv6 && (is_v4mapped(&pkt->saddr) || is_v4mapped(&pkt->daddr)))
		return false;
	return open_to_service(skb, scratch, lookup_interface(scratch->udp.client_id).entry);
}

SEC("tc")
int viaduct_tc_open_udp(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();

	if (!scratch)
		return TC_ACT_SHOT;
	if (!open_flow(skb, scratch))
		scratch->udp.state = UDP_DECLINED;
	scratch->udp.is_second_pass = true;
	bpf_tail_call(skb, &udp_programs, PROGRAM_POD);
	scratch->udp.is_second_pass = false;
	// The agent has exited during this call. The datagram must not skip the interlock.
	return TC_ACT_SHOT;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
