// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Hooks in XDP. Pinholes: what the workers forward goes to their AF_XDP sockets, everything else is
// XDP_PASS, and so is everything when the workers' heartbeat stops. Except forged packets: what workers
// would drop as such, the kernel does not get either. On the underlay what is settled is pulled here,
// and passed to a hook in tc that delivers it: GRO merges what it can in between.
#include <bpf/bpf_core_read.h>
#include <linux/pkt_cls.h>

#include "standalone.h"
#include "flows.h"
#include "decap.h"
#include "steering.h"
#include "upcall.h"

// The kernel says where its fields are (BTF), and lets a program read them.
volatile const __u32 reads_kernel = 0;

// What is read here of the kernel's types. A veth has an skb when native XDP runs, and keeps a
// pointer to it right behind the xdp_buff, for the functions that tell of metadata
// (struct veth_xdp_buff in drivers/net/veth.c).
#pragma clang attribute push(__attribute__((preserve_access_index)), apply_to = record)
struct xdp_buff {
	void *data;
};

struct xdp_metadata_ops {
	void *xmo_rx_vlan_tag;
};

struct sk_buff {
	__u32 vlan_all; // VLAN's EtherType, and the tag itself; 0 is none
};
#pragma clang attribute pop

static __always_inline enum verdict to_socket(const struct view *packet, const struct device *dev)
{
	struct xdp_md *ctx = packet->ctx;
	__u32 queue = ctx->rx_queue_index;
	__u32 worker = dev->workers ? queue % dev->workers : 0;

	if (queue >= dev->queues || !lives(worker))
		return PASS;
	// A slot without a socket, as after a crash, gives the flags' action.
	if (bpf_redirect_map(&xsks, dev->base + queue, XDP_PASS) != XDP_REDIRECT)
		return PASS;
	note(REDIRECTED);
	return GIVEN;
}

static __always_inline int in_xdp(enum verdict verdict)
{
	if (verdict == GIVEN)
		return XDP_REDIRECT;
	return verdict == DROP ? XDP_DROP : XDP_PASS;
}

static __always_inline struct view view_of(struct xdp_md *ctx)
{
	return (struct view){
		.ctx = ctx,
		.data = (void *)(long)ctx->data,
		.end = (void *)(long)ctx->data_end,
		.ifindex = ctx->ingress_ifindex,
	};
}

// Whether the sending device has put a VLAN tag beside the packet: a VLAN device or a bridge at a
// veth's other end leaves it in the skb, and a redirected packet has lost it.
static __always_inline bool tagged_beside(struct xdp_md *ctx, const struct device *dev)
{
	struct {
		__be16 kind;
		__u16 tag;
	} vlan = {};
	struct sk_buff *skb = 0;
	void *behind;

	if (!reads_kernel || !dev->native_veth ||
	    !bpf_core_field_exists(struct sk_buff, vlan_all) ||
	    !bpf_core_field_exists(struct xdp_metadata_ops, xmo_rx_vlan_tag))
		return false;
	behind = (void *)ctx + bpf_core_type_size(struct xdp_buff);
	if (bpf_probe_read_kernel(&skb, sizeof(skb), behind) || !skb)
		return false;
	if (bpf_probe_read_kernel(&vlan, sizeof(vlan),
				  __builtin_preserve_access_index(&skb->vlan_all)))
		return false;
	return vlan.tag & VLAN_ID;
}

// As `see_skb` does in tc. Where no program may read the kernel's memory, there is no copy, and nobody knows of the packet.
__noinline int see_in_xdp(struct xdp_md *ctx, __u32 where)
{
	void *data = (void *)(long)ctx->data;
	__u32 length = (long)ctx->data_end - (long)ctx->data;
	__u32 copied = length < HEADERS ? length : HEADERS;
	struct sight *it = own_sight();

	if (!it)
		return 0;
	it->told = true;
	// The compiler knows the limit, and leaves out what shows it to the verifier.
	asm volatile("" : "+r"(copied));
	if (!reads_kernel || copied < ETH_HLEN || copied > HEADERS ||
	    bpf_probe_read_kernel(it->frame, copied, data))
		return 0;
	begin_sight(it, length, copied);
	if (!sees_frame(it, where, 0))
		return 0;
	if (where == AT_POD)
		it->flow.sender = ctx->ingress_ifindex;
	copied = more_wanted(it);
	if (copied && copied <= LONGEST_SAMPLE && !bpf_probe_read_kernel(it->frame, copied, data))
		it->copied = copied;
	return 0;
}

// Begins with a packet, as `begin_skb` does in tc.
static __always_inline void begin_in_xdp(struct xdp_md *ctx, enum seen_at where)
{
	if (!counts_flows)
		return;
	begin(where);
	if (is_watched())
		see_in_xdp(ctx, where);
}

// What is to be done by the rules, which is said of the packet, too.
static __always_inline int told_in_xdp(enum verdict verdict)
{
	tell_verdict(verdict);
	return in_xdp(verdict);
}

// When a flow had a packet given to a worker's socket at the underlay.
struct handed {
	__u32 round; // of its worker's sockets there
	__u32 at;    // CLOCK_MONOTONIC in microseconds, modulo 2^32; 0: never
};

CELLS(handed, BPF_MAP_TYPE_ARRAY, FLOWS_APART, struct handed);

// The kernel shows a worker what it is given when the driver's poll ends, which takes less than this.
#define SHOWN_US 200

static __always_inline __u32 now_us(void)
{
	return bpf_ktime_get_ns() / 1000;
}

static __always_inline const struct beat *beat_of_queue(struct xdp_md *ctx, const struct device *dev)
{
	return beat_of(dev->workers ? ctx->rx_queue_index % dev->workers : 0);
}

// Whether a worker may still have packets of this flow from the underlay's own queues, as is_at_worker
// of upcall.h says of the trunk.
static __always_inline bool is_at_socket(struct xdp_md *ctx, const struct device *dev, __u32 flow)
{
	const struct generation *entries = current_generation();
	const struct beat *beat;
	struct handed *last;

	// Signed: the clock of the last tick may be behind.
	if (!entries || (__s64)(tick_ns() - entries->since) > ORDERED_NS)
		return false;
	last = bpf_map_lookup_elem(&handed, &flow);
	beat = beat_of_queue(ctx, dev);
	return last && beat && last->at &&
	       (beat->taken - last->round < 2 || now_us() - last->at < SHOWN_US);
}

static __always_inline void note_handed(struct xdp_md *ctx, const struct device *dev, __u32 flow)
{
	struct handed *last = bpf_map_lookup_elem(&handed, &flow);
	const struct beat *beat = beat_of_queue(ctx, dev);

	if (last && beat) {
		last->round = beat->taken;
		last->at = now_us() | 1;
	}
}

// Pulls what is settled. False: it is as it came.
static __always_inline bool pull_settled(struct xdp_md *ctx, const struct arrived *it)
{
	struct pulled pulled = { .station = PULLED_STATION, .by = PULLED_BY };
	const struct port *port = it->to.port;
	struct ethhdr *eth;
	void *end;

	// Whether an outer checksum is right, workers see.
	if (it->outer.summed || !port || !port->to || it->in.length > port->mtu ||
	    bpf_xdp_adjust_head(ctx, it->front))
		return false;
	eth = (void *)(long)ctx->data;
	end = (void *)(long)ctx->data_end;
	// It was there before.
	if (!has_header(eth + 1, end))
		return true;
	__builtin_memcpy(pulled.ifindex, &port->ifindex, sizeof(pulled.ifindex));
	__builtin_memcpy(eth, &pulled, sizeof(pulled));
	eth->h_proto = kind_of(&it->in);
	mark(&it->in, eth + 1, it->ecn);
	take_hop(&it->in, eth + 1);
	return true;
}

// Carries what is settled; the rest is a worker's or the kernel's, as with hooks in tc.
static __always_inline int from_nic(struct xdp_md *ctx, const struct view *packet,
				    const struct device *dev)
{
	struct view after;
	struct arrived it = {};
	enum verdict verdict;
	__u32 flow;

	if (!for_another_mac(packet->data, dev) &&
	    read_arrived(packet->data, packet->end, packet->end - packet->data, &it) &&
	    !is_at_socket(ctx, dev, flow_hash(&it.in) % FLOWS_APART) && pull_settled(ctx, &it)) {
		it.in.packets = 1;
		it.in.bytes = it.in.length;
		know_arrived(&it);
		tell(HOOKS);
		return XDP_PASS;
	}
	if (counts_flows)
		see_in_xdp(ctx, OUTSIDE);
	flow = flow_hash(&it.in) % FLOWS_APART;
	after = view_of(ctx);
	verdict = from_underlay(&after, to_socket);
	if (verdict == GIVEN)
		note_handed(ctx, dev, flow);
	return told_in_xdp(verdict);
}

// NIC.
SEC("xdp")
int viaduct_underlay(struct xdp_md *ctx)
{
	struct view packet = view_of(ctx);
	struct device *dev = bpf_map_lookup_elem(&devices, &packet.ifindex);
	enum carrying how;

	if (packet.data + ETH_HLEN > packet.end)
		return in_xdp(pass());
	// Only this program sends from there.
	if (is_pulled(packet.data))
		return in_xdp(drop(SPOOFED));
	// A VLAN of this interface is another network.
	if (dev && tagged_beside(ctx, dev))
		return in_xdp(pass());
	how = dev && dev->pulls ? carrying() : NOT;
	// By the kernel's neighbours and devices, in tc.
	if (how == ALONE)
		return XDP_PASS;
	begin_in_xdp(ctx, OUTSIDE);
	if (how == LED)
		return from_nic(ctx, &packet, dev);
	if (counts_flows)
		see_in_xdp(ctx, OUTSIDE);
	return told_in_xdp(from_underlay(&packet, to_socket));
}

// Host side of a pod's veth.
SEC("xdp")
int viaduct_pod(struct xdp_md *ctx)
{
	struct view packet = view_of(ctx);
	struct device *dev = bpf_map_lookup_elem(&devices, &packet.ifindex);

	if (!dev)
		return in_xdp(pass());
	if (counts_flows) {
		begin(AT_POD);
		see_in_xdp(ctx, AT_POD);
	}
	if (tagged_beside(ctx, dev))
		return told_in_xdp(drop(VLAN_TAGGED));
	return told_in_xdp(from_pod(&packet, dev, to_socket));
}

// A worker's end of its trunk. Only what a hook has sent comes here; anything else is nobody's.
SEC("xdp")
int viaduct_trunk(struct xdp_md *ctx)
{
	__u32 ifindex = ctx->ingress_ifindex;
	__u32 *slot = bpf_map_lookup_elem(&trunk_slots, &ifindex);

	return slot ? bpf_redirect_map(&xsks, *slot, XDP_DROP) : XDP_DROP;
}
