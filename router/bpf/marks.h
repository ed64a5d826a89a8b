// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The `skb->mark` and `skb->priority` values that the programs share with nftables. The loader sets
// these globals by name, from the constants in fib/src/ids.rs.
#ifndef VIADUCT_MARKS_H
#define VIADUCT_MARKS_H

#include <linux/types.h>

// Each object declares only the marks that its loader sets, so using another one fails to compile.
#ifdef DSR_OBJECT

// A client's packet for a local backend that replies by direct server return.
volatile const __u32 dsr_mark;

#else

// Set by the programs.

// A VXLAN packet whose source and destination are validated, on its way through the kernel's VXLAN
// device. nftables need not validate it again, and the program on that device forwards it.
volatile const __u32 validated_mark;
// A VXLAN packet for this node's kernel, whose sender is validated.
volatile const __u32 known_sender_mark;
// A backend's reply that needs reverse NAT in the kernel (kernel_nat.h).
volatile const __u32 nat_reply_mark;
// A fragment or an ICMP error that may need reverse NAT in the kernel.
volatile const __u32 maybe_nat_reply_mark;

// Set by nftables, and consumed by the egress programs.

// A local pod's packet that the kernel has DNATed to a backend. Its flow is recorded
// (kernel_nat.h), and is a candidate for offload (nat_offload.h).
volatile const __u32 pod_dnat_mark;
// Any other packet that the kernel has DNATed to a backend. Its flow is a candidate for offload.
volatile const __u32 dnat_mark;
// A backend's reply after the kernel's reverse NAT.
volatile const __u32 reverse_nat_mark;
// A packet of a connection that network policy allows (policy.h). The low bits are zero here. On a
// packet, they hold the policy generation.
volatile const __u32 permitted_mark;
#define POLICY_GENERATION_MASK 0xfff
// Added to `permitted_mark` if the verdict holds for all of the client's ports.
volatile const __u32 cacheable_bit;

// Priorities of the interlock (interlock.h).

// A packet to an isolated pod that nftables has evaluated and allowed.
volatile const __u32 allowed_priority;
// A locked packet from a pod that nftables has not evaluated yet.
#define UNEVALUATED_PRIORITY (allowed_priority + 1)

#endif

#endif
