// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The tail call to a program that libbpf has loaded, because it calls kfuncs.
#ifndef VIADUCT_TAIL_CALL_H
#define VIADUCT_TAIL_CALL_H

#include "maps.h"

// This is bpf_tail_call(). Some kernels reject it beside function calls, even in dead code. So
// router/src/bpf/object.rs finds it by the number in r4, and removes it.
static __always_inline void optional_tail_call(struct __sk_buff *skb, void *programs, const __u32 slot)
{
	asm volatile("r1 = %0; r2 = %1; r3 = %2; r4 = 0x76647463; call 12"
		     :
		     : "r"(skb), "r"(programs), "i"(slot)
		     : "r0", "r1", "r2", "r3", "r4", "r5", "memory");
}

#endif
