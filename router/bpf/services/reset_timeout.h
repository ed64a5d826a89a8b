// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The interface between the tc egress programs and reset_timeout.bpf.c.
#ifndef VIADUCT_RESET_TIMEOUT_H
#define VIADUCT_RESET_TIMEOUT_H

#include "../base/scratch.h"
#include "../base/tail_call.h"

// Holds that program. The map is pinned, or the agent's exit would empty it.
DEFINE_MAP(reset_program, BPF_MAP_TYPE_PROG_ARRAY, 1, __u32, __u32);

// Passes `scratch->pkt` to that program if it is an RST. The packet then continues in the kernel.
static __always_inline void correct_reset_timeout(struct __sk_buff *skb)
{
	struct scratch *scratch = get_scratch();

	if (scratch && (scratch->pkt.tcp_flags & TCP_RST))
		optional_tail_call(skb, &reset_program, 0);
}

#endif
