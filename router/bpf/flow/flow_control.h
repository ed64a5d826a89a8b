// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Changes the flow table for the agent. bpf(2) can only replace or delete a whole entry, which
// would undo the changes that packets make meanwhile. So the agent runs this program, with a batch
// of commands as its packet.
#ifndef VIADUCT_FLOW_CONTROL_H
#define VIADUCT_FLOW_CONTROL_H

#include "../services/nodeport.h"
#include "../policy/policy.h"
#include "../workers/flow_handover.h"

// These constants and types must match router/src/bpf/flow_table.rs.
#define MAX_COMMANDS 14
// `STALE_AFTER` of flow_eviction.rs, in seconds.
#define STALE_TIMEOUT 5

enum flow_operation {
	FLOW_DRAIN, // subtracts the counters of `entry`
	FLOW_EXPIRE, // likewise, and deletes the flow unless it has been active later than `entry`
	FLOW_EVICT, // likewise, for a flow that conntrack may still have
	FLOW_END, // leaves only the counters of a flow, for the next sweep
	FLOW_MARK_SHARE, // merges `generation` and `opened_ns` of `entry` into its `struct flow_share`
	FLOW_REMOVE, // deletes an entry of nodeport.h
	FLOW_ADD, // adds `entry` as it is, unless `tuple` has one
	FLOW_ALLOW, // adds a flow from the source of `tuple` that policies allow, for benchmarks
	FLOW_SET_NAT, // copies the NAT of `entry` for the packets with `tuple`
};

struct flow_command {
	__u64 operation;
	struct flow_tuple tuple;
	struct flow_entry entry;
};

EXPORT_STRUCT(flow_command);

// Drains one end, and forgets its alias once that has no entry.
static __always_inline void sweep_end(struct flow_entry *entry, const struct flow_command *command,
				      const int index)
{
	const struct flow_end *read = &command->entry.ends[index];
	struct flow_end *end = &entry->ends[index];
	struct flow_tuple alias = command->tuple;

	__sync_fetch_and_add(&end->packets, -read->packets);
	__sync_fetch_and_add(&end->bytes, -read->bytes);
	if (read->packets)
		end->tcp_flags &= ~read->tcp_flags | (end->packets ? TCP_ACK : 0);
	alias.ports[index] = end->alias_port;
	if (end->alias_port && !bpf_map_lookup_elem(&flow_table, &alias))
		end->alias_port = 0;
}

// Returns whether `entry` has the NAT of a UDP query's replies, and one of them is outstanding. The
// fast path counts requests only in the flow's other entry, which hands its count over first.
static __always_inline bool awaits_reply(struct flow_entry *entry)
{
	struct flow_entry *other;
	struct flow_end *client;
	struct flow_ref ref;
	__u8 requests;

	if (!entry->has_nat || !entry->is_unmanaged)
		return false;
	init_flow_ref(&ref, &entry->nat_tuple);
	other = bpf_map_lookup_elem(&flow_table, &ref.key);
	if (!entry->is_reply) {
		requests = MIN(entry->ends[entry->client & 1].stage, STAGE_READY);
		client = other ? own_end(other, &ref) : 0;
		if (client && client->stage < requests)
			client->stage = requests;
		return false;
	}
	requests = MAX(entry->ends[entry->client & 1].stage, other ? other_end(other, &ref)->stage : 0);
	return MIN(requests, STAGE_READY) > entry->ends[!entry->client].stage &&
	       !is_older(last_active_ns(entry), coarse_now_ns(), STALE_TIMEOUT);
}

static __always_inline void sweep_flow(struct flow_usage *usage, struct flow_entry *entry,
				       const struct flow_command *command)
{
	sweep_end(entry, command, 0);
	sweep_end(entry, command, 1);
	// A count that was taken back after the last sweep is set off against later packets.
	if ((__s64)command->entry.nat_packets > 0 && (__s64)command->entry.nat_bytes > 0) {
		__sync_fetch_and_add(&entry->nat_packets, -command->entry.nat_packets);
		__sync_fetch_and_add(&entry->nat_bytes, -command->entry.nat_bytes);
		entry->nat_tcp_flags &= TCP_ACK;
	}
	if (command->operation == FLOW_DRAIN || entry->ends[0].alias_port || entry->ends[1].alias_port ||
	    last_active_ns(entry) > last_active_ns(&command->entry))
		return;
	if (command->operation == FLOW_EVICT && awaits_reply(entry))
		return;
	if (command->operation == FLOW_EVICT && entry->owner == OWNER_DNAT &&
	    command->tuple.protocol == IPPROTO_UDP) {
		struct flow_tuple reply = command->tuple;

		if (!entry->client)
			reverse_tuple(&reply, &command->tuple);
		// The requests of a flow that the kernel has opened are not counted.
		if (entry->is_unmanaged)
			bpf_map_push_elem(&evicted_flows, &reply, BPF_EXIST);
		get_share(usage, entry->share)->uses_conntrack = coarse_now_ns() >> EVICTION_TIME_SHIFT;
	}
	remove_entry(&command->tuple, entry->share);
}

static __always_inline void end_flow(struct flow_entry *entry)
{
	entry->owner = OWNER_NONE;
	entry->has_nat = entry->direct_state = entry->real_port = entry->generation = 0;
	entry->ends[0].state = entry->ends[1].state = END_SILENT;
	entry->ends[0].alias_port = entry->ends[1].alias_port = 0;
	entry->ends[0].lease = entry->ends[1].lease = 0;
}

static __always_inline void mark_share(struct flow_usage *usage, const struct flow_entry *marks)
{
	struct flow_share *share = get_share(usage, marks->share);

	share->uses_conntrack = MAX(share->uses_conntrack, marks->generation);
	share->overflow_ns = MAX(share->overflow_ns, marks->opened_ns);
}

static __always_inline void allow_flow(struct flow_entry *entry, __u32 client)
{
	store_verdict(entry, 0, client, coarse_now_ns());
	entry->ends[0].state = entry->ends[1].state = END_OPEN;
	entry->ends[0].last_ns = entry->validated_ns;
}

static __always_inline void set_nat(struct flow_entry *entry, const struct flow_entry *nat, __u32 end)
{
	// Such an entry belongs to another flow than conntrack's (kernel_nat.h).
	if (entry->owner == OWNER_FLOW_TABLE || entry->real_port)
		return;
	if (entry->has_nat == end + 1 && !entry->is_unmanaged && !nat->validated_ns &&
	    entry->in_ifindex == nat->in_ifindex && entry->out_ifindex == nat->out_ifindex &&
	    tuple_equal(&entry->nat_tuple, &nat->nat_tuple))
		return;
	*(volatile __u64 *)&entry->validated_ns = nat->validated_ns;
	entry->probed_ns = nat->validated_ns;
	entry->generation = entry->is_unmanaged = entry->counts_nat = 0;
	entry->nat_tuple = nat->nat_tuple;
	entry->in_ifindex = nat->in_ifindex;
	entry->out_ifindex = nat->out_ifindex;
	entry->is_reply = nat->is_reply;
	entry->has_nat = end + 1;
}

// Runs a command, if the batch has one at `offset`. Returns 1 if it finds no room, or no entry to
// remove. A softirq can interrupt this function, so it must not use the scratch space.
__noinline int run_flow_command(struct __sk_buff *skb, __u32 offset)
{
	struct flow_usage *usage = lookup_first(&flow_usage);
	struct flow_command command;
	struct flow_entry *entry;
	struct flow_ref ref = {};

	if (!usage || bpf_skb_load_bytes(skb, offset, &command, sizeof(command)))
		return 0;
	if (command.operation == FLOW_MARK_SHARE) {
		mark_share(usage, &command.entry);
		return 0;
	}
	if (command.operation == FLOW_REMOVE)
		return !remove_nodeport_entry(&command.tuple, &ref);
	if (command.operation >= FLOW_ALLOW)
		init_flow_ref(&ref, &command.tuple);
	else
		ref.key = command.tuple;
	entry = bpf_map_lookup_elem(&flow_table, &ref.key);
	if (command.operation == FLOW_ADD)
		return !entry && !store_entry(usage, &ref.key, &command.entry);
	if (command.operation < FLOW_ALLOW) {
		if (entry && command.operation == FLOW_END)
			end_flow(entry);
		else if (entry)
			sweep_flow(usage, entry, &command);
		return 0;
	}
	// External clients get the host's share.
	if (command.operation == FLOW_ALLOW)
		command.entry.share = share_index(command.tuple.saddr, command.tuple.protocol);
	else
		note_nat_ports(&command.tuple);
	entry = entry ?: insert_flow(&ref, &command.entry);
	if (!entry)
		return 1;
	if (command.operation == FLOW_ALLOW)
		allow_flow(entry, ref.end);
	else
		set_nat(entry, &command.entry, ref.end);
	return 0;
}

// Returns the number of commands that failed. It is never attached.
SEC("classifier")
int viaduct_flow_control(struct __sk_buff *skb)
{
	int failed = 0;

	for (int i = 0; i < MAX_COMMANDS; i++)
		failed += run_flow_command(skb, ETH_HLEN + i * sizeof(struct flow_command));
	return failed;
}

#endif
