// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Kernel features that depend on the Linux version.
#ifndef VIADUCT_COMPAT_H
#define VIADUCT_COMPAT_H

#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>

// Set by the loader: 1 if the kernel has the helpers and helper flags of Linux 5.13.
volatile const __u32 has_5_13 = 1;
// Set by the loader: 1 if the kernel has DECAP_L4_UDP, and tunnels GSO packets above 64 kB.
volatile const __u32 has_7_3 = 0;

// BPF_F_ADJ_ROOM_DECAP_L3_* of Linux 6.4 (include/uapi/linux/bpf.h). The installed headers may be
// older.
#define DECAP_L3_IPV4 (1ULL << 7)
#define DECAP_L3_IPV6 (1ULL << 8)
// BPF_F_ADJ_ROOM_DECAP_L4_UDP, which clears a GRO packet's tunnel GSO type.
#define DECAP_L4_UDP (1ULL << 10)
// BPF_FIB_LOOKUP_SKIP_NEIGH of Linux 6.3.
#define FIB_LOOKUP_SKIP_NEIGH (1U << 2)

// Returns CLOCK_MONOTONIC as of the last timer tick. That is milliseconds old, but much cheaper to
// read than the precise clock.
static __always_inline __u64 coarse_now_ns(void)
{
	return has_5_13 ? bpf_ktime_get_coarse_ns() : bpf_ktime_get_ns();
}

#endif
