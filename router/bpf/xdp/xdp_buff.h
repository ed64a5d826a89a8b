// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Reads the parts of a packet that the XDP context does not show: further buffers, and the state of
// the skb behind it.
#ifndef VIADUCT_XDP_BUFF_H
#define VIADUCT_XDP_BUFF_H

#include "../forward/device.h"

#include <bpf/bpf_core_read.h>

// Set by the loader: 1 if the kernel has BTF, and allows programs to read its memory.
volatile const __u32 reads_kernel = 0;
// Set by the loader: 1 if `rdonly_cast` works.
volatile const __u32 has_rdonly_cast = 0;
// Set by the loader: 1 if packets may have several buffers. Their headers are in the first one.
// Otherwise the loader treats the sections named "xdp.frags" as plain "xdp".
volatile const __u32 has_multi_buffer = 0;

// The kernel types that are read through CO-RE. Native XDP on a veth runs on an existing skb. The
// driver stores a pointer to it right after the xdp_buff, for the metadata kfuncs
// (struct veth_xdp_buff in drivers/net/veth.c).
#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct xdp_buff {
	void *data_hard_start;
	__u32 frame_sz;
};

struct skb_shared_info {
	unsigned short gso_size;
};

struct xdp_metadata_ops {
	void *xmo_rx_vlan_tag;
};

struct sk_buff {
	__u32 vlan_all; // the VLAN EtherType and the TCI; 0 if there is no tag
};
#pragma clang attribute pop

// This is the kfunc bpf_rdonly_cast(), which allows direct loads from kernel memory. The verifier
// removes the call. aya cannot link a kfunc, so router/src/bpf/object.rs finds this placeholder by
// the number in r4.
static __always_inline void *rdonly_cast(const void *address, __u64 type_id)
{
	void *result;

	asm volatile("r1 = %1; r2 = %2; r4 = 0x76647263; call 5; %0 = r0"
		     : "=r"(result)
		     : "r"(address), "r"(type_id)
		     : "r0", "r1", "r2", "r3", "r4", "r5");
	return result;
}

static __always_inline __u32 xdp_frame_len(struct xdp_md *ctx)
{
	if (has_multi_buffer)
		return bpf_xdp_get_buff_len(ctx);
	return (long)ctx->data_end - (long)ctx->data;
}

// Returns whether the skb has an offloaded VLAN tag with a nonzero VID. A VLAN device or a bridge
// at the veth's other end leaves its tag there, and a redirect would lose the tag.
static __always_inline bool has_offloaded_vlan_tag(struct xdp_md *ctx,
						   const struct device_entry *dev)
{
	struct {
		__be16 proto;
		__u16 tci;
	} vlan = {};
	struct sk_buff *skb = 0;
	void *skb_field;

	if (!reads_kernel || !dev->native_veth ||
	    !bpf_core_field_exists(struct sk_buff, vlan_all) ||
	    !bpf_core_field_exists(struct xdp_metadata_ops, xmo_rx_vlan_tag))
		return false;
	skb_field = (void *)ctx + bpf_core_type_size(struct xdp_buff);
	if (bpf_probe_read_kernel(&skb, sizeof(skb), skb_field) || !skb)
		return false;
	if (bpf_probe_read_kernel(&vlan, sizeof(vlan),
				  __builtin_preserve_access_index(&skb->vlan_all)))
		return false;
	return vlan.tci & VLAN_VID_MASK;
}

// Returns whether generic XDP has got a GSO packet. Its length does not show that: a worker would
// forward two short UDP segments as one datagram. The buffer is the skb's head, which ends with the
// shared info (`xdp_get_shared_info_from_buff` in include/net/xdp.h).
static __always_inline bool xdp_is_gso(struct xdp_md *ctx)
{
	const __u32 cache_line = 64;
	__u32 info_size = (bpf_core_type_size(struct skb_shared_info) + cache_line - 1) & -cache_line;
	struct xdp_buff *xdp = (void *)ctx;
	struct skb_shared_info *info;

	if (has_rdonly_cast) {
		xdp = rdonly_cast(ctx, bpf_core_type_id_kernel(struct xdp_buff));
		info = rdonly_cast(xdp->data_hard_start + (xdp->frame_sz - info_size),
				   bpf_core_type_id_kernel(struct skb_shared_info));
		return info->gso_size;
	}
	if (!reads_kernel)
		return false;
	info = BPF_CORE_READ(xdp, data_hard_start) + BPF_CORE_READ(xdp, frame_sz) - info_size;
	return BPF_CORE_READ(info, gso_size);
}

#endif
