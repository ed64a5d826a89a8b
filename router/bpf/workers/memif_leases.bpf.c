// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Grants a worker the lease on a memif client's flow (router/src/memif/leases.rs). The program is
// never attached: the worker runs it, with a request as its packet.
//
// A softirq or another worker can interrupt it. So each worker has a copy with its own scratch space
// and route cache.
#include "admission.h"
#include "../monitor/capture.h"

// Must match router/src/bpf/memif.rs.
struct lease_request {
	struct admission_header header; // the response
	__u64 addresses[4];
	__u64 bytes; // forwarded under the last lease, like `packets`
	__u32 packets;
	__u32 ifindex;
	__u32 vni; // 0 unless the client stands in for the underlay
	__u32 interface_id;
	__u16 ports[2];
	__u32 protocol; // 0 requests `hash_inputs`
	__u32 len; // of the packet that needs a lease; 0 if there is none
	__u32 ack;
};

EXPORT_STRUCT(lease_request);

// Returns the filter of the running captures, unless they need no forwarded packets.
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

// Counts the request's packets, and loads the next one. Returns false if that gets no lease. Without
// a next packet, any thread may call this.
__noinline int load_request(struct __sk_buff *skb)
{
	const struct lease_request *request = (void *)(long)skb->data;
	const struct network_entry *network;
	struct flow_tuple tuple = {};
	struct flow_entry *entry;
	struct flow_ref ref = {};
	const struct pod_interface *interface;
	struct scratch *scratch;
	__u8 flags;
	__u32 vni;

	if ((void *)(request + 1) > (void *)(long)skb->data_end)
		return false;
	interface = lookup_interface(request->interface_id).entry;
	if (!interface || (interface->ifindex && interface->ifindex != request->ifindex))
		return false;
	vni = request->vni ?: interface->vni;
	network = bpf_map_lookup_elem(&vnis, &vni);
	if (!network)
		return false;
	__builtin_memcpy(&tuple, request->addresses, sizeof(request->addresses));
	__builtin_memcpy(tuple.ports, request->ports, sizeof(tuple.ports));
	tuple.protocol = request->protocol;
	tuple.zone = network->id;
	init_flow_ref(&ref, &tuple);
	entry = bpf_map_lookup_elem(&flow_table, &ref.key);
	if (!entry)
		return false;
	flags = tuple.protocol == IPPROTO_TCP ? TCP_ACK : 0;
	if (request->packets && entry->owner != OWNER_DNAT)
		count_in_flow(own_end(entry, &ref), flags, request->packets, request->bytes);
	if (entry->is_reply && entry->counts_nat) {
		__sync_fetch_and_add(&entry->nat_bytes, request->bytes);
		__sync_fetch_and_add(&entry->nat_packets, request->packets);
	}
	scratch = get_scratch();
	// The table has to see each packet of a closing connection.
	if (!scratch || !request->len || MAX(entry->ends[0].state, entry->ends[1].state) > END_OPEN ||
	    !(interface->forward_from || interface->uses_workers || request->vni))
		return false;
	scratch->pkt = (struct packet_info){
		.ports = { tuple.ports[0], tuple.ports[1] },
		.protocol = tuple.protocol,
		.length = request->len,
		.tcp_flags = flags,
		.tcp_number = request->ack,
		.is_ipv6 = tuple.saddr[0] != 0,
	};
	__builtin_memcpy((__u64 *)&scratch->pkt, &tuple, sizeof(request->addresses));
	scratch->nat_tuple = entry->nat_tuple;
	measure_segments(&scratch->pkt, 0);
	scratch->now_ns = bpf_ktime_get_ns();
	set_flow_origin(scratch, tuple.zone, request->ifindex, request->vni, HANDLER_NONE);
	scratch->flow.flags = interface->policy_enforced * TRACK_ENFORCED;
	scratch->xsk.src_id = request->interface_id;
	scratch->xsk.vni = vni;
	return true;
}

// Returns whether the loaded packet has its interface's own source, and no capture wants it.
__noinline int may_skip_veth(void)
{
	const struct sample_filter *filter = active_filter();
	struct scratch *scratch = get_scratch();
	const struct next_hop *hop;
	struct route source;

	// Packets, tuples and flow keys all start with their addresses.
	if (!scratch ||
	    (filter && (!filter->address_count || filter_has_address(filter, (void *)&scratch->pkt) ||
			filter_has_address(filter, (void *)&scratch->nat_tuple))))
		return false;
	source = lookup_route(scratch->flow.ref.key.zone, scratch->xsk.vni, &scratch->pkt.saddr);
	if (!scratch->flow.vni)
		return source.type == ROUTE_LOCAL && source.id == scratch->xsk.src_id;
	hop = bpf_map_lookup_elem(&next_hops, &source.id);
	if (!hop || source.type != ROUTE_REMOTE)
		return false;
	scratch->flow.sender = node_number(&hop->vtep);
	return source.in_cluster;
}

__noinline int admit_loaded(__u32 is_evaluated)
{
	return admit(is_evaluated, 0, 0);
}

// Returns 0 for a refusal, and otherwise the `enum admission`, counted from 1 for ADMIT_PLAIN.
SEC("tc")
int viaduct_lease(struct __sk_buff *skb)
{
	struct lease_request *request = (void *)(long)skb->data;
	const struct scratch *scratch = get_scratch();
	enum admission admission;

	if (!scratch || (void *)(request + 1) > (void *)(long)skb->data_end)
		return 0;
	if (!request->protocol)
		return hash_inputs();
	if (!load_request(skb) || !may_skip_veth())
		return 0;
	admission = admit_loaded(false);
	if (admission == ADMIT_NEEDS_RULES) {
		evaluate_both_ends();
		admission = admit_loaded(true);
	}
	if (admission < ADMIT_PLAIN)
		return 0;
	write_admission_header(&request->header, scratch, admission);
	return admission - ADMIT_PLAIN + 1;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
