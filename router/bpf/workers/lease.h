// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Steers the packets of leased flows to the workers.
//
// 1. The fast path forwards a flow's first packets, and then *offers* the flow (admission.h).
// 2. XDP sends its next packets to a worker, and neither evaluates nor counts them. On an interface
//    without XDP, tc does the same for the flows to memif pods.
// 3. The worker requests a *lease*, with the flow's verdict and NAT (leases.bpf.c). It renews the
//    lease within a second, and reports its packets with each request (router/src/leases).
// 4. The worker *reinjects* a packet that gets no lease: it arrives on its interface again, in its
//    flow's order, and the tc programs handle it. That is how the kernel revalidates a NAT, the
//    table sees a FIN or an RST, and a capture gets its packets.
// 5. After several refusals, the worker *releases* the flow to the fast path.
#ifndef VIADUCT_LEASE_H
#define VIADUCT_LEASE_H

#include "backpressure.h"
#include "flow_handover.h"

// Set by the loader: 1 if memif is on.
volatile const __u32 has_memif = 0;

// The `lease` of a flow's end. After a release, it counts the packets until the next offer.
#define LEASE_BACKOFF 64
#define LEASE_PLAIN 65
#define LEASE_WITH_KERNEL 66 // the flow has a NAT or a policy, so conntrack reassembles it

// The most bytes in front of the IP packet: VXLAN over IPv6.
#define MAX_XSK_OVERHEAD (2 * ETH_HLEN + 40 + 8 + 8)

// Returns whether a worker can find the lease of a packet, and gains anything by it.
static __always_inline bool can_lease(const struct packet_info *pkt)
{
	bool is_ping = pkt->is_ipv6 ? (pkt->icmp_type | 1) == 129 : (pkt->icmp_type | 8) == 8;

	return !is_bulk_packet(pkt) && (protocol_has_ports(pkt) || is_ping);
}

// Returns whether `scratch->pkt` goes to a worker. A datagram needs all its fragments, so the first
// one stays with the others, unless conntrack holds those until it arrives.
static __always_inline bool is_leased(struct flow_entry *entry, const struct scratch *scratch)
{
	const struct flow_end *own = own_end(entry, &scratch->flow.ref);
	const struct packet_info *pkt = &scratch->pkt;

	return own->lease >= LEASE_PLAIN && own->sender == scratch->flow.sender &&
	       own->vni == scratch->flow.vni && own->stage < STAGE_FOLLOWING && !entry->is_bulk &&
	       can_lease(pkt) && pkt->length + MAX_XSK_OVERHEAD <= upcall_max_frame_len &&
	       (!pkt->is_fragment || own->lease == LEASE_WITH_KERNEL ||
		(!scratch->flow.ref.key.zone && may_need_conntrack(pkt)));
}

// Records that `scratch->pkt` goes to the socket that `queue_is_open` has accepted.
static __always_inline void note_steered(struct flow_entry *entry, struct scratch *scratch,
					 __u32 worker)
{
	struct flow_end *own = own_end(entry, &scratch->flow.ref);

	if (!entry->has_nat && own->stage != STAGE_ON_WORKER + worker)
		own->stage = STAGE_ON_WORKER + worker;
	charge_queue(scratch, worker, slots_for(scratch->pkt.length + MAX_XSK_OVERHEAD));
}

// Picks the worker of a leased packet at tc, and sets `scratch->flow.leader`. Returns false if its
// upcall veth has no room. The packet is not charged to its interface's share, and leaves room for
// followers, so a full veth returns its flows to the fast path without a loss.
static __always_inline bool steer_at_tc(struct flow_entry *entry, struct scratch *scratch)
{
	const struct device_entry *dev = bpf_map_lookup_elem(&devices, &scratch->lease.ifindex);
	__u32 worker = dev && dev->workers ? flow_hash(&scratch->pkt) % dev->workers : 0;
	const struct upcall_entry *veth = open_upcall_veth(scratch, worker);
	struct upcall_usage *usage = bpf_map_lookup_elem(&upcall_usage, &worker);
	const struct worker_heartbeat *beat = lookup_heartbeat(worker);

	// In an additional network, `begin_leases` cannot tell whether the packet was decrypted.
	if (!dev || !dev->queues || !veth || !usage || !beat ||
	    (scratch->flow.vni && scratch->flow.ref.key.zone))
		return false;
	advance_round(usage, beat->upcall_round);
	if (usage->total.slots + MAX_FOLLOWERS >= veth->slots_per_round) {
		charge_queue(scratch, worker, 0);
		return false;
	}
	__sync_fetch_and_add(&usage->total.slots, slots_for(scratch->pkt.length + MAX_XSK_OVERHEAD));
	note_steered(entry, scratch, worker);
	scratch->flow.leader = worker;
	scratch->flow.handler = HANDLER_WORKERS;
	scratch->flow.is_fragmented_udp = false;
	return true;
}

// Returns whether `steer_at_tc` has taken the current packet.
static __always_inline bool is_steered(const struct scratch *scratch)
{
	return has_memif && scratch->flow.action == FLOW_LEASED;
}

#endif
