// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Flows of pods that a network policy is about. The kernel judges their connections by firewall rules
// (control/policy/src/ruleset), and marks packets of those that it has let through, where they
// leave it for a pod or for its VXLAN device. A hook there notes the flow here, and hooks where packets
// arrive carry the flow's next ones themselves.
//
// Now and then it is the kernel's turn, so that it keeps the connection, and judges it anew. Of TCP, an
// acknowledgement without data goes there, which may arrive late; where none comes, and of UDP, one packet.
// The mark has the number of the policies by which the kernel judged, and what was noted by others than the
// present ones is of no use.
#ifndef VIADUCT_POLICED_H
#define VIADUCT_POLICED_H

#include "steering.h"

#define MAX_PERMITTED 65536
// How old what the kernel has said of a flow is when the next acknowledgement is its, when any packet is, and
// when all are.
#define ACK_DUE_NS 1000000000ULL
#define DUE_NS 2000000000ULL
#define PERMITTED_NS 3000000000ULL
// How long one packet has for that before another has to.
#define TURN_NS 20000000ULL
// The part of the mark that has the number of the policies.
#define POLICIES 0xfff

// The mark of such packets, with no number (fib/src/ids.rs).
volatile const __u32 permitted_mark;

struct permitted {
	__u64 since; // when the kernel let a packet through
	__u64 turn; // when a packet was left to it because that was due
	__u32 policies;
	__u32 over; // one side has closed the connection: the rest of it is the kernel's
};

// By direction: a flow's client is its sender here, and the backend its receiver.
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, MAX_PERMITTED);
	__type(key, struct flow);
	__type(value, struct permitted);
} permitted SEC(".maps");

// The number of the present policies.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} policies SEC(".maps");

// Whether hooks may go on with a flow of which the kernel has let a packet through at `since`. If not, it is the kernel's `turn`.
// `empty`: the packet is of TCP, and has no data.
static __always_inline bool goes_on(__u64 since, __u64 *turn, __u32 empty)
{
	__u64 tick = tick_ns(), age = tick - since;

	if (age < (empty ? ACK_DUE_NS : DUE_NS))
		return true;
	if (age >= PERMITTED_NS || tick - *turn >= TURN_NS) {
		*turn = tick;
		return false;
	}
	return true;
}

// Whether hooks may carry the packet on the desk, of a flow that the kernel has let through of late. `empty`: it is of TCP, and
// has no data.
// A function of its own: the verifier looks at it once, and not wherever it is called.
__noinline int is_permitted_on_desk(__u32 empty)
{
	__u32 zero = 0, *now = bpf_map_lookup_elem(&policies, &zero);
	struct desk *desk = own_desk();
	struct permitted *it;

	// The kernel follows how connections begin and end.
	if (!desk || !now || (desk->in.flags & (TCP_SYN | TCP_FIN | TCP_RST)))
		return false;
	it = bpf_map_lookup_elem(&permitted, flow_of(desk, false));
	if (!it || it->over || it->policies != *(volatile __u32 *)now)
		return false;
	return goes_on(it->since, &it->turn, empty);
}

static __always_inline bool has_ports(const struct inner *in)
{
	return in->protocol == IPPROTO_TCP || in->protocol == IPPROTO_UDP;
}

// Whether a packet of TCP has no data. `l4` stands behind its IP header.
static __always_inline bool is_empty(const struct inner *in, const __u8 *l4)
{
	return in->length == in->header + (l4[12] >> 4) * 4;
}

// The same for any packet from or to a pod that a policy is about. `l4` stands behind its IP header.
static __always_inline bool is_permitted(const struct inner *in, void *l4, void *end)
{
	struct desk *desk = own_desk();
	bool empty = false;

	if (!desk || !has_ports(in))
		return false;
	// One branch checks and reads: the verifier of Linux 6.1 does not connect two tests of the protocol.
	if (in->protocol == IPPROTO_TCP) {
		if (l4 + TCP_LEN > end)
			return false;
		empty = is_empty(in, l4);
	}
	desk->in = *in;
	return is_permitted_on_desk(empty);
}

// Notes the flow of the packet on the desk, in one direction.
static __always_inline void note_way(struct desk *desk, bool answer, const struct permitted *new)
{
	struct flow *flow = flow_of(desk, answer);
	struct permitted *known = bpf_map_lookup_elem(&permitted, flow);

	if (!known || new->over) {
		bpf_map_update_elem(&permitted, flow, new, BPF_ANY);
	} else if (!known->over) {
		known->policies = new->policies;
		known->since = new->since;
	}
}

// Notes the flow of a packet that the kernel has let through by the policies of this number. It judges connections, so that is
// true of both directions.
static __always_inline void note_permitted(struct ethhdr *eth, void *end, struct desk *desk, __u32 number)
{
	struct permitted new = { .since = tick_ns(), .policies = number };
	struct inner *in = &desk->in;

	// What hooks would not carry is of no use, and the ports behind options are others than they look.
	if (!read_inner(eth, end, in) || !has_ports(in))
		return;
	if (in->flags & TCP_SYN) {
		bpf_map_delete_elem(&permitted, flow_of(desk, false));
		bpf_map_delete_elem(&permitted, flow_of(desk, true));
		return;
	}
	new.over = !!(in->flags & (TCP_FIN | TCP_RST));
	note_way(desk, false, &new);
	note_way(desk, true, &new);
}

#endif
