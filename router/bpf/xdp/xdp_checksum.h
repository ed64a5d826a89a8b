// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Verifies a tunnelled packet's transport checksum, before XDP removes the outer headers.
//
// The driver applies the NIC's verdict on the outer checksum to whatever XDP passes, and XDP cannot
// withdraw it. GRO would trust that verdict, and merge a damaged segment into a packet that no one
// verifies again.
#ifndef VIADUCT_XDP_CHECKSUM_H
#define VIADUCT_XDP_CHECKSUM_H

#include "../base/scratch.h"
#include "xdp_buff.h"

// Enough for a jumbo frame.
#define MAX_CSUM_BLOCKS 20

// Adds the frame's next block to `scratch->csum`. Returns whether any bytes are left after it.
__noinline int sum_next_block(struct xdp_md *ctx)
{
	struct scratch *scratch = get_scratch();
	__u64 last;

	if (!scratch || !scratch->csum.left)
		return false;
	last = (scratch->csum.left < CSUM_BLOCK_LEN ? scratch->csum.left : CSUM_BLOCK_LEN) - 1;
	barrier_var(last);
	last %= CSUM_BLOCK_LEN;
	scratch->csum.block[last / 4] = 0;
	if (!xdp_copy(ctx, scratch->csum.offset, scratch->csum.block, last + 1))
		return false;
	scratch->csum.sum = bpf_csum_diff(0, 0, scratch->csum.block, (last | 3) + 1, scratch->csum.sum);
	scratch->csum.offset += last + 1;
	scratch->csum.left -= last + 1;
	return scratch->csum.left;
}

// Returns whether GRO may trust the checksum of `scratch->pkt`, whose IP header is at `ip_offset`.
__noinline int checksum_is_sound(struct xdp_md *ctx, __u32 ip_offset)
{
	struct scratch *scratch = get_scratch();
	struct packet_info *pkt;
	__u16 field = 0;

	if (!scratch)
		return false;
	pkt = &scratch->pkt;
	if (!is_tcp_or_udp(pkt))
		return true;
	scratch->csum.offset = ip_offset + pkt->ip_hlen;
	scratch->csum.left = pkt->length - pkt->ip_hlen;
	// The pseudo-header. The prefix of an IPv4-mapped address adds nothing.
	scratch->csum.sum = bpf_csum_diff(0, 0, (void *)pkt, 2 * sizeof(struct ip_addr),
					  bpf_htonl(pkt->protocol + scratch->csum.left));
	if (!xdp_copy(ctx, scratch->csum.offset + (pkt->protocol == IPPROTO_TCP ? 16 : 6), &field,
		      sizeof(field)))
		return false;
	// A virtual link does not finish an offloaded checksum, and UDP may have none.
	if (field == csum_fold16(scratch->csum.sum) || (!field && pkt->protocol == IPPROTO_UDP))
		return true;
#pragma unroll
	for (int i = 0; i < MAX_CSUM_BLOCKS; i++)
		if (!sum_next_block(ctx))
			break;
	return !scratch->csum.left && csum_fold16(scratch->csum.sum) == 0xffff;
}

#endif
