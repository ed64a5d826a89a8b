// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The key and the entry of the flow table (flow_table.h). The table is pinned, so a change here
// needs a new layout version. router/src/bpf/flow_table.rs mirrors these types.
#ifndef VIADUCT_FLOW_ENTRY_H
#define VIADUCT_FLOW_ENTRY_H

#include "../base/packet.h"

// The zones from this one on hold the packets whose source address is not verified, by sender.
// Their entries only count.
#define UNVERIFIED_ZONE 0x8000
// The zones of a fast NodePort connection's two entries (nodeport.h). Each key is a packet's tuple.
#define NODEPORT_REQUEST_ZONE 0x7ffe
#define NODEPORT_REPLY_ZONE 0x7fff

// A packet's addresses and ports. As a key, it has the lesser end as its source.
struct flow_tuple {
	__u64 saddr[2], daddr[2]; // the bytes of a `struct ip_addr`
	__u16 ports[2]; // source and destination, in host byte order
	__u8 protocol;
	__u8 drop_reason; // `enum outcome` plus 1 for the packets that a program dropped
	__u16 zone; // the network ID, or one of the zones above
};

// How far one end has got. Other protocols than TCP use only END_SILENT and END_OPEN.
enum end_state {
	END_SILENT,
	END_SYN,
	END_OPEN,
	END_FIN,
	END_DONE, // both ends have sent a FIN, and this one has then sent a pure ACK
	END_RESET,
};

// The packets that one end sends. The agent drains the counters and the flags every second.
struct flow_end {
	__u64 packets, bytes; // IP packets and bytes on the wire
	__u64 last_ns; // CLOCK_MONOTONIC, like all times here
	__u32 sender, vni; // as in `struct flow_key`
	__u16 alias_port; // the source port that a clashing flow from this end gets (kernel_nat.h)
	__u8 state;
	__u8 tcp_flags; // the union over the packets
	__u8 handler; // of the last packet
	// Hints for flow_handover.h. A release that leaves `stage` alone can share the table.
	__u8 stage;
	__u8 followers_left; // 0 stands for 256
	__u8 lease; // a hint for lease.h
};

// The TCP state of a fast NodePort connection. Anyone can spoof its client, so it follows the
// sequence numbers. The two directions run on different CPUs, so no flags share a byte.
struct nodeport_state {
	__u32 first_ack; // the sequence number after the backend's SYN
	__u32 fin_ack[2]; // the sequence number after each end's FIN
	__u8 fin[2]; // each end's `enum fin_state`
	__u8 answered; // the backend has sent a SYN
	__u8 established; // the client has acknowledged it
	__u8 reset; // the last packet was a plausible RST
	__u8 urgent; // a packet needs the kernel
	__u8 backend_closed_first; // so the backend will be in TIME_WAIT
	__u8 closing; // in the reply's entry: an end has sent a FIN or an RST
	__u32 backend_ack; // the backend's last acknowledgement number, in the reply's entry
};

// The table that knows a flow's direction and NAT.
enum flow_owner {
	OWNER_NONE, // no packet has been forwarded yet, or the flow is not between pods
	OWNER_FLOW_TABLE,
	OWNER_CONNTRACK, // so all packets go through the kernel
	OWNER_DNAT, // likewise, and this is the tuple of a local pod's flow after DNAT
};

// A NATed flow has two entries. Each holds the rewrite of the packets that arrive with its tuple.
struct flow_entry {
	__u8 client; // the index of the end that opened the flow
	__u8 owner;
	__u8 has_nat; // bit n is set if the fast path rewrites the packets of end n
	__u8 direct_state; // with OWNER_DNAT, the client's state in a direct flow with this tuple
	// The rules that allowed the flow: see `verdict_tag`. With NAT, it is the ruleset epoch.
	__u32 generation;
	__u64 validated_ns; // when the verdict or the NAT was last confirmed; 0 if never
	union {
		struct flow_end ends[2]; // the key's source and destination
		struct nodeport_state nodeport; // in the NodePort zones
	};
	__u64 probed_ns; // when a packet was last sent to the kernel for revalidation
	__u64 opened_ns; // the time of the first packet, or of the client's last SYN
	__u32 rtt_us; // from that SYN to the client's next packet; 0 if unknown
	__u16 share; // the index of the share that holds this entry
	__u16 real_port; // if the client's port is an alias, the port that conntrack knows
	struct flow_tuple nat_tuple; // the tuple after NAT
	// Where the NATed packets arrive and leave. See `last_ack` for their use without NAT.
	__u32 in_ifindex, out_ifindex;
	__u16 is_reply; // 1: they are the backend's
	__u16 is_unmanaged; // 1: udp_flows.bpf.c has set the NAT, and its expiry is final
	// 1: the agent reports them under `nat_tuple`, as the host's. That is how they are counted when
	// they leave the kernel.
	__u16 counts_nat;
	__u8 nat_tcp_flags;
	__u8 is_bulk; // a hint for flow_handover.h
	__u64 nat_packets, nat_bytes;
};

static __always_inline void reverse_tuple(struct flow_tuple *dst, const struct flow_tuple *src)
{
	dst->saddr[0] = src->daddr[0];
	dst->saddr[1] = src->daddr[1];
	dst->daddr[0] = src->saddr[0];
	dst->daddr[1] = src->saddr[1];
	dst->ports[0] = src->ports[1];
	dst->ports[1] = src->ports[0];
	dst->protocol = src->protocol;
}

static __always_inline bool tuple_equal(const struct flow_tuple *a, const struct flow_tuple *b)
{
	return a->saddr[0] == b->saddr[0] && a->saddr[1] == b->saddr[1] &&
	       a->daddr[0] == b->daddr[0] && a->daddr[1] == b->daddr[1] &&
	       a->ports[0] == b->ports[0] && a->ports[1] == b->ports[1] &&
	       a->protocol == b->protocol;
}

// A key of the flow table, and the index of one of its ends.
struct flow_ref {
	struct flow_tuple key;
	volatile __u32 end; // volatile, so that the verifier does not follow each value separately
};

// Returns whether the source is the greater end. `addrs` holds the source address and then the
// destination address.
static __always_inline bool is_descending(const __u64 *addrs, const __u16 *ports)
{
	if (addrs[1] != addrs[3])
		return addrs[1] > addrs[3];
	return addrs[0] != addrs[2] ? addrs[0] > addrs[2] : ports[0] > ports[1];
}

// Points `ref` to the source of a tuple, in the zone that it already has.
static __always_inline void set_flow_ref(struct flow_ref *ref, const __u64 *addrs,
					 const __u16 *ports, __u8 protocol)
{
	__u64 *key = (void *)&ref->key, end;

	ref->end = is_descending(addrs, ports);
	end = ref->end & 1;
	key[2 * end] = addrs[0];
	key[2 * end + 1] = addrs[1];
	ref->key.ports[end] = ports[0];
	end = ~ref->end & 1;
	key[2 * end] = addrs[2];
	key[2 * end + 1] = addrs[3];
	ref->key.ports[end] = ports[1];
	ref->key.protocol = protocol;
}

// Like `set_flow_ref`, for a `ref` on the stack, where older verifiers allow no variable offsets.
static __always_inline void init_flow_ref(struct flow_ref *ref, const struct flow_tuple *tuple)
{
	ref->key = *tuple;
	ref->end = is_descending((const void *)tuple, tuple->ports);
	if (ref->end)
		reverse_tuple(&ref->key, tuple);
}

static __always_inline struct flow_end *own_end(struct flow_entry *entry, const struct flow_ref *ref)
{
	return &entry->ends[ref->end & 1];
}

static __always_inline struct flow_end *other_end(struct flow_entry *entry,
						  const struct flow_ref *ref)
{
	return &entry->ends[~ref->end & 1];
}

// Returns the last acknowledgement number from one end, which is 0 if it is unknown. Only a flow of
// OWNER_FLOW_TABLE has these numbers. It never has NAT, so they take the place of the interfaces.
static __always_inline __u32 *last_ack(struct flow_entry *entry, __u64 end)
{
	barrier_var(end);
	return &entry->in_ifindex + (end & 1);
}

#endif
