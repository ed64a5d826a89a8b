// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Grants a worker the lease on a flow (lease.h). The program is never attached: the worker runs it,
// with a request as its packet.
//
// A softirq or another worker can interrupt it. So each worker has a copy with its own scratch space
// and route cache.
#include "../monitor/capture.h"
#include "admission.h"

// Must match router/src/bpf/leases.rs.
struct lease_request {
	// The response: the addresses and ports after NAT.
	__u64 nat_addresses[4];
	__be16 nat_ports[2];
	__u32 releases; // 1: a refusal returns the flow to the fast path
	__u64 addresses[4];
	__u64 bytes; // forwarded under the last lease, like `packets`
	__u32 packets;
	__u32 ifindex; // of a memif client's pod; 0 for a packet that XDP or tc has steered
	__u32 vni; // 0 unless the packet comes from the underlay
	__u32 interface_id;
	__u16 ports[2];
	__u32 protocol; // 0 requests `hash_inputs`
	__u32 len; // of the packet that needs a lease; 0 if there is none
	__u32 ack;
};

EXPORT_STRUCT(lease_request);

// Returns the filter of the running captures, unless they need no forwarded packets. Workers
// capture nothing.
static __always_inline const struct sample_filter *active_filter(void)
{
	const struct sample_filter *filter = lookup_first(&capture_filter);

	return filter && filter->enabled && !filter->drops_only ? filter : 0;
}

static __always_inline __u32 hash_inputs(void)
{
	const struct fast_path_generation *gen = current_generation();
	const struct sample_filter *filter = active_filter();
	__u64 hash = gen ? gen->number : 0;

	hash = hash * HASH_MULTIPLIER + current_policy_state();
	hash = hash * HASH_MULTIPLIER + current_ruleset_epoch();
	if (filter)
		hash = hash * HASH_MULTIPLIER + filter->addresses[0][1] + filter->address_count + 1;
	return hash * HASH_MULTIPLIER >> 32;
}

// Returns the entry of a request's flow, and points the zeroed `ref` to its source.
static __always_inline struct flow_entry *lookup_request(const struct lease_request *request,
							 struct flow_ref *ref)
{
	const struct pod_interface *interface = lookup_interface(request->interface_id).entry;
	const struct network_entry *network;
	struct flow_tuple tuple = {};
	__u32 vni;

	if (!interface ||
	    (request->ifindex && interface->ifindex && interface->ifindex != request->ifindex))
		return 0;
	vni = request->vni ?: interface->vni;
	network = bpf_map_lookup_elem(&vnis, &vni);
	if (!network)
		return 0;
	__builtin_memcpy(&tuple, request->addresses, sizeof(request->addresses));
	__builtin_memcpy(tuple.ports, request->ports, sizeof(tuple.ports));
	tuple.protocol = request->protocol;
	tuple.zone = network->id;
	init_flow_ref(ref, &tuple);
	return bpf_map_lookup_elem(&flow_table, &ref->key);
}

static __always_inline void count_leased(struct flow_entry *entry, const struct flow_ref *ref,
					 __u8 tcp_flags, __u64 packets, __u64 bytes)
{
	if (entry->owner != OWNER_DNAT)
		count_in_flow(own_end(entry, ref), tcp_flags, packets, bytes);
	if (entry->owner != OWNER_FLOW_TABLE && entry->is_reply && entry->counts_nat) {
		__sync_fetch_and_add(&entry->nat_bytes, bytes);
		__sync_fetch_and_add(&entry->nat_packets, packets);
	}
}

// Counts the request's packets, and loads the next one. Returns false if that gets no lease. Without
// a next packet, any thread may call this.
__noinline int load_request(struct __sk_buff *skb)
{
	const struct lease_request *request = (void *)(long)skb->data;
	const struct pod_interface *interface;
	struct flow_entry *entry;
	struct flow_ref ref = {};
	struct scratch *scratch;
	__u8 flags;

	if ((void *)(request + 1) > (void *)(long)skb->data_end)
		return false;
	entry = lookup_request(request, &ref);
	interface = lookup_interface(request->interface_id).entry;
	if (!entry || !interface)
		return false;
	flags = request->protocol == IPPROTO_TCP ? TCP_ACK : 0;
	if (request->packets)
		count_leased(entry, &ref, flags, request->packets, request->bytes);
	scratch = get_scratch();
	if (!scratch || !request->len ||
	    !(interface->forward_from || interface->uses_workers || request->vni))
		return false;
	scratch->pkt = (struct packet_info){
		.ports = { request->ports[0], request->ports[1] },
		.protocol = request->protocol,
		.length = request->len,
		.tcp_flags = flags,
		.tcp_number = request->ack,
		.is_ipv6 = request->addresses[0] != 0,
	};
	__builtin_memcpy((__u64 *)&scratch->pkt, request->addresses, sizeof(request->addresses));
	scratch->nat_tuple = entry->nat_tuple;
	scratch->now_ns = bpf_ktime_get_ns();
	scratch->flow.ref = ref;
	set_flow_origin(scratch, ref.key.zone, interface->ifindex, request->vni, HANDLER_NONE);
	scratch->flow.flags = interface->policy_enforced * TRACK_ENFORCED;
	scratch->lease.src_id = request->interface_id;
	return true;
}

// Returns whether the loaded packet has its interface's own source.
__noinline int check_source(void)
{
	struct scratch *scratch = get_scratch();
	const struct pod_interface *interface;
	const struct next_hop *hop;
	struct route source;

	if (!scratch)
		return false;
	interface = lookup_interface(scratch->lease.src_id).entry;
	if (!interface)
		return false;
	source = lookup_route(scratch->flow.ref.key.zone, scratch->flow.vni ?: interface->vni,
			      &scratch->pkt.saddr);
	if (!scratch->flow.vni)
		return source.type == ROUTE_LOCAL && source.id == scratch->lease.src_id;
	hop = bpf_map_lookup_elem(&next_hops, &source.id);
	if (!hop || source.type != ROUTE_REMOTE)
		return false;
	scratch->flow.sender = node_number(&hop->vtep);
	return source.in_cluster;
}

// Returns the `enum admission` of the loaded packet.
__noinline int admit_loaded(__u32 from_memif)
{
	struct scratch *scratch = get_scratch();
	struct flow_entry *entry = scratch ? lookup_entry(scratch, &scratch->flow.ref.key) : 0;
	const struct pod_interface *dst;
	enum admission admission;
	struct flow_end *own;

	if (!entry)
		return ADMIT_NONE;
	own = own_end(entry, &scratch->flow.ref);
	if (own->sender != scratch->flow.sender || own->vni != scratch->flow.vni ||
	    has_lapsed(entry, scratch))
		return ADMIT_NONE;
	admission = admit(entry, scratch, from_memif);
	if (!admission || !from_memif || own->stage < STAGE_FOLLOWING)
		return admission;
	// The flow follows its fragments, which only the fast path can end.
	dst = scratch->lease.is_local ? lookup_interface(scratch->lease.route_id).entry : 0;
	return dst && !dst->forward_to ? admission : ADMIT_NONE;
}

// Returns whether the admitted packet fits its path. A worker fragments a plain flow's packets and
// sends their ICMP errors, but the kernel does that for memif, for a NAT and under a policy.
__noinline int check_length(__u32 is_plain)
{
	const struct scratch *scratch = get_scratch();
	const struct pod_interface *dst;
	const struct tunnel_path *path;
	const struct next_hop *hop;
	__u32 id;

	if (!scratch)
		return false;
	if (is_plain && !(scratch->flow.flags & TRACK_ENFORCED))
		return true;
	id = scratch->lease.route_id;
	if (scratch->lease.is_local) {
		dst = lookup_interface(id).entry;
		return dst && scratch->pkt.length <= dst->mtu;
	}
	hop = bpf_map_lookup_elem(&next_hops, &id);
	path = hop ? select_path(hop, id, hop->path_count > 1 ? flow_hash(&scratch->pkt) : 0) : 0;
	return path && scratch->pkt.length <= path->inner_mtu;
}

// Returns FLOW_FORWARD if the admitted flow has a current verdict and NAT, and FLOW_NEEDS_CONNTRACK
// while the kernel can still revalidate them (revalidation.h).
__noinline int check_flow(__u32 is_evaluated)
{
	struct scratch *scratch = get_scratch();
	struct flow_entry *entry = scratch ? lookup_entry(scratch, &scratch->flow.ref.key) : 0;
	bool is_enforced, is_allowed;

	if (!entry)
		return FLOW_NEEDS_VERDICT;
	is_enforced = scratch->flow.flags & TRACK_ENFORCED;
	if (entry->has_nat)
		is_allowed = !is_enforced || entry->generation == current_ruleset_epoch();
	else if (!is_enforced)
		return FLOW_FORWARD;
	else if (entry->owner != OWNER_FLOW_TABLE)
		is_allowed = false;
	else if (is_evaluated)
		is_allowed = apply_evaluation(entry, scratch);
	else
		return check_verdict(entry, scratch);
	if (!is_allowed || is_older(entry->validated_ns, scratch->now_ns, OFFLOAD_EXPIRY))
		return FLOW_NEEDS_VERDICT;
	return is_fresh(entry, scratch) ? FLOW_FORWARD : FLOW_NEEDS_CONNTRACK;
}

// Returns whether a capture wants the loaded packet, and no tc program has seen it.
__noinline int needs_capture(__u32 from_memif)
{
	const struct sample_filter *filter = active_filter();
	const struct scratch *scratch = get_scratch();
	const struct pod_interface *interface;

	if (!filter || !scratch)
		return false;
	interface = lookup_interface(scratch->lease.src_id).entry;
	// Packets, tuples and flow keys all start with their addresses.
	return (from_memif || (interface && interface->uses_workers)) &&
	       (!filter->address_count || filter_has_address(filter, (void *)&scratch->pkt) ||
		filter_has_address(filter, (void *)&scratch->nat_tuple));
}

// Records the packet that gets a lease, and writes the response. Returns `admission`.
__noinline int grant(struct __sk_buff *skb, __u32 admission)
{
	struct scratch *scratch = get_scratch();
	struct flow_entry *entry = scratch ? lookup_entry(scratch, &scratch->flow.ref.key) : 0;
	struct lease_request *request = (void *)(long)skb->data;
	struct flow_end *own;

	if (!entry || (void *)(request + 1) > (void *)(long)skb->data_end)
		return ADMIT_NONE;
	own = own_end(entry, &scratch->flow.ref);
	advance_flow(entry, &scratch->flow.ref, scratch);
	count_leased(entry, &scratch->flow.ref, scratch->pkt.tcp_flags, 1, scratch->pkt.length);
	own->handler = HANDLER_WORKERS;
	if (!request->ifindex)
		mark_leased(entry, scratch);
	else if (!entry->has_nat)
		own->stage = 0;
	__builtin_memcpy(request->nat_addresses, &scratch->nat_tuple, sizeof(request->nat_addresses));
	request->nat_ports[0] = bpf_htons(scratch->nat_tuple.ports[0]);
	request->nat_ports[1] = bpf_htons(scratch->nat_tuple.ports[1]);
	return admission;
}

// Returns ADMIT_NONE, and releases the flow if the request asks for that.
__noinline int refuse(struct __sk_buff *skb)
{
	const struct lease_request *request = (void *)(long)skb->data;
	struct flow_entry *entry;
	struct flow_ref ref = {};

	if ((void *)(request + 1) > (void *)(long)skb->data_end || !request->releases)
		return ADMIT_NONE;
	entry = lookup_request(request, &ref);
	if (entry && own_end(entry, &ref)->lease)
		own_end(entry, &ref)->lease = LEASE_BACKOFF;
	return ADMIT_NONE;
}

// Returns an `enum admission`.
SEC("tc")
int viaduct_lease(struct __sk_buff *skb)
{
	const struct lease_request *request = (void *)(long)skb->data;
	enum admission admission = ADMIT_NONE;
	enum flow_action action;
	bool from_memif;

	if ((void *)(request + 1) > (void *)(long)skb->data_end)
		return ADMIT_NONE;
	if (!request->protocol)
		return hash_inputs();
	from_memif = request->ifindex;
	if (load_request(skb) && check_source())
		admission = admit_loaded(from_memif);
	if (!admission)
		return refuse(skb);
	action = check_flow(false);
	if (action == FLOW_NEEDS_RULES) {
		evaluate_both_ends();
		action = check_flow(true);
	}
	if (action == FLOW_NEEDS_VERDICT)
		return refuse(skb);
	// A release can reorder the flow, so a revalidation, a large packet or a capture causes
	// none.
	if (action != FLOW_FORWARD || !check_length(admission == ADMIT_PLAIN && !from_memif) ||
	    needs_capture(from_memif))
		return ADMIT_NONE;
	return grant(skb, admission);
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
