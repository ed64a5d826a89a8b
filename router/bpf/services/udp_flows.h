// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The interface between the tc programs and the program that opens UDP flows (udp_flows.bpf.c).
//
// A pod's program that finds no NAT for a validated datagram leaves a request in the scratch space,
// and tail-calls that program. It tail-calls back, and the datagram is handled from the start.
#ifndef VIADUCT_UDP_FLOWS_H
#define VIADUCT_UDP_FLOWS_H

#include "backends.h"
#include "../base/tail_call.h"
#include "../flow/revalidation.h"
#include "../workers/heartbeat.h"

// Must match router/src/bpf/udp_flows.rs.
struct udp_config {
	__u32 timeout_ms; // of a new conntrack entry; 0 if the fast path opens no flows
	__u32 min_stream_jiffies; // three quarters of a stream's timeout
	__u32 has_services; // 0 if the kernel has to open the flows to Services, or there are none
};

DEFINE_ARRAY(udp_config, 1, struct udp_config);

static __always_inline const struct udp_config *get_udp_config(void)
{
	return lookup_first(&udp_config);
}

// The slots of `udp_programs`. The kernel empties that map when the agent exits.
enum udp_program { PROGRAM_OPEN_UDP, PROGRAM_POD };

DEFINE_MAP(udp_programs, BPF_MAP_TYPE_PROG_ARRAY, 2, __u32, __u32);

enum udp_request_state {
	UDP_IDLE,
	UDP_REQUESTED,
	UDP_DECLINED, // the datagram is on its second pass, and goes to the kernel
};

// Requests a flow for `scratch->pkt`, which the fast path could not forward, if it may be a first
// datagram. `client_id` is the sending pod's port ID.
__noinline int request_udp_flow(__u32 client_id)
{
	const struct udp_config *config = get_udp_config();
	struct scratch *scratch = get_scratch();
	const struct flow_entry *entry;

	// A hung agent's maps may be outdated.
	if (!config || !config->timeout_ms || !scratch || scratch->pkt.protocol != IPPROTO_UDP ||
	    !worker_is_alive(0))
		return 0;
	if (scratch->udp.state == UDP_DECLINED) {
		scratch->udp.state = UDP_IDLE;
		return 0;
	}
	if (!config->has_services || !lookup_udp_service(&scratch->pkt))
		return 0;
	entry = scratch->flow.has_nat ? lookup_nat(scratch, build_tuple(scratch, false)) : 0;
	if (entry && !is_older(entry->validated_ns, scratch->now_ns, OFFLOAD_EXPIRY))
		return 0;
	scratch->udp.client_id = client_id;
	scratch->udp.state = UDP_REQUESTED;
	return 0;
}

// Serves the request, if there is one. The pod's program then starts again.
static __always_inline void open_requested_udp_flow(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();
	__u32 state;

	if (!scratch)
		return;
	state = scratch->udp.state;
	scratch->udp.state = UDP_IDLE;
	if (state == UDP_REQUESTED)
		optional_tail_call(skb, &udp_programs, PROGRAM_OPEN_UDP);
}

#endif
