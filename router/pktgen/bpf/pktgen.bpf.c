// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// A packet generator, run over live frames (BPF_F_TEST_XDP_LIVE_FRAMES), and
// receivers for XDP and tc that count what they are sent and drop it.
//
// All that depends on the traffic is worked out in userspace: a header for each
// interface and length, and for each flow what differs. Frames are used again
// with whatever their last receiver left in them, so every header is written
// anew.
#include <stdbool.h>
#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/udp.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

char LICENSE[] SEC("license") = "Dual MIT/GPL";

// The length of the Ethernet, IP and UDP headers together.
#define IPV4_HEADERS_LEN 42
#define IPV6_HEADERS_LEN 62
#define VXLAN_LEN 8
#define HEADER_ROOM 136
#define LENGTHS 4
#define PATTERN 16
#define TCX_NEXT (-1) // of Linux 6.6; headers of user space may be older
#define VXLAN_IANA 4789
#define VXLAN_LINUX 8472

// Set by the loader before the programs are verified.
volatile const __u32 outer_len = 0; // up to the inner frame; 0 without a tunnel
volatile const __u32 inner_len = IPV4_HEADERS_LEN;
volatile const __u32 flow_count = 1;
volatile const __u32 pattern_length = 1;
volatile const __u32 run_id = 0;
volatile const __u16 tunnel_port = VXLAN_LINUX;

// Follows the inner UDP header. A mark, and what the receiver needs.
struct stamp {
	__u32 run;
	__u32 flow;
	__u32 sequence; // of the flow
	__u8 sent_at[8]; // CLOCK_MONOTONIC, nanoseconds; not aligned
} __attribute__((packed));

struct header {
	__u8 bytes[HEADER_ROOM];
	__u32 length; // of the frame
	__u32 sum;    // of the checksummed fields that no flow changes
};

struct flow {
	__u32 destination; // the last 32 bits; this and the ports in network order
	__u16 source_port;
	__u16 destination_port;
	__u16 outer_port;
	__u16 interface; // place in `interfaces`
	__u32 sequence;
};

struct generator {
	__u64 next;     // when the next packet is due, 1/256 ns
	__u64 interval; // between packets, 1/256 ns; 0: flat out
	__u64 backlog;  // what may be made up for, 1/256 ns
	__u64 sent;
	__u64 bytes;
	__u64 first; // when the run's first and last packets went
	__u64 last;
	__u32 flow;
	__u32 turn;
	__u8 pattern[PATTERN]; // places in an interface's headers
};

struct arrivals {
	__u64 packets;
	__u64 bytes;
	__u64 reordered;
	__u64 foreign; // not of this run
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct generator);
} generators SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct flow);
} flows SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct header);
} headers SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_DEVMAP);
	__uint(max_entries, 256);
	__type(key, __u32);
	__type(value, __u32);
} interfaces SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct arrivals);
} arrived SEC(".maps");

// By flow: the sequence number after the highest that has come.
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} expected SEC(".maps");

// Latencies in nanoseconds, 32 buckets for each power of two.
#define BUCKETS 1184
struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, BUCKETS);
	__type(key, __u32);
	__type(value, __u64);
} latencies SEC(".maps");

static __always_inline __u16 folded(__u32 sum)
{
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return ~sum;
}

// True when a packet is due, which is then accounted for.
static __always_inline bool due(struct generator *g, __u64 now)
{
	if (!g->interval)
		return true;
	now <<= 8;
	if (now < g->next)
		return false;
	if (now - g->next > g->backlog)
		g->next = now - g->backlog;
	g->next += g->interval;
	return true;
}

// Copies a template. `len` is a constant to the verifier, which removes the other cases.
static __always_inline bool copy_template(void *to, void *end, const struct header *header, __u32 len)
{
#define COPY_IF(n) \
	if (len == (n) && to + (n) <= end) { \
		__builtin_memcpy(to, header->bytes, n); \
		return true; \
	}
	COPY_IF(IPV4_HEADERS_LEN)
	COPY_IF(IPV6_HEADERS_LEN)
	COPY_IF(IPV4_HEADERS_LEN + VXLAN_LEN + IPV4_HEADERS_LEN)
	COPY_IF(IPV4_HEADERS_LEN + VXLAN_LEN + IPV6_HEADERS_LEN)
	COPY_IF(IPV6_HEADERS_LEN + VXLAN_LEN + IPV6_HEADERS_LEN)
	return false;
}

// The end of the inner headers, which is laid out alike in IPv4 and IPv6, and the stamp.
struct tail {
	__u16 ipv4_check;
	__u8 unchanged[4];
	__u32 destination;
	struct udphdr udp;
	struct stamp stamp;
} __attribute__((packed, aligned(2)));

// Writes the headers and the stamp of a flow's next packet.
static __always_inline bool write(void *data, void *end, const struct header *header,
				  struct flow *flow, __u32 number, __u64 now)
{
	__u64 outer = outer_len, inner = inner_len;
	struct tail *tail = data + (outer + inner - __builtin_offsetof(struct tail, stamp));
	__u32 sum = header->sum + (flow->destination & 0xffff) + (flow->destination >> 16);

	if (!copy_template(data, end, header, outer + inner) || (void *)(tail + 1) > end)
		return false;
	if (outer)
		((struct udphdr *)(data + outer - VXLAN_LEN))[-1].source = flow->outer_port;
	tail->destination = flow->destination;
	tail->udp.source = flow->source_port;
	tail->udp.dest = flow->destination_port;
	tail->stamp.run = run_id;
	tail->stamp.flow = number;
	tail->stamp.sequence = flow->sequence++;
	__builtin_memcpy(tail->stamp.sent_at, &now, sizeof(now));
	if (inner == IPV4_HEADERS_LEN) {
		tail->ipv4_check = folded(sum);
		return true;
	}
	// The rest of the payload is zero.
	sum = bpf_csum_diff(0, 0, (void *)&tail->udp, sizeof(tail->udp) + sizeof(tail->stamp), sum);
	tail->udp.check = folded(sum) ?: 0xffff;
	return true;
}

SEC("xdp")
int generate(struct xdp_md *ctx)
{
	__u32 zero = 0;
	struct generator *g = bpf_map_lookup_elem(&generators, &zero);
	if (!g)
		return XDP_ABORTED;
	__u64 now = bpf_ktime_get_ns();
	// Not yet: the frame goes round.
	if (!due(g, now))
		return XDP_DROP;
	__u32 number = g->flow;
	g->flow = number + 1 < flow_count ? number + 1 : 0;
	__u32 turn = g->turn;
	g->turn = turn + 1 < pattern_length ? turn + 1 : 0;
	struct flow *flow = bpf_map_lookup_elem(&flows, &number);
	if (!flow || turn >= PATTERN)
		return XDP_ABORTED;
	__u32 place = flow->interface * LENGTHS + g->pattern[turn];
	struct header *header = bpf_map_lookup_elem(&headers, &place);
	if (!header)
		return XDP_ABORTED;
	int too_long = (int)(ctx->data_end - ctx->data) - (int)header->length;
	if (too_long > 0 && bpf_xdp_adjust_tail(ctx, -too_long))
		return XDP_ABORTED;
	void *data = (void *)(long)ctx->data;
	void *end = (void *)(long)ctx->data_end;
	if (!write(data, end, header, flow, number, now))
		return XDP_ABORTED;
	if (!g->first)
		g->first = now;
	g->last = now;
	g->sent++;
	g->bytes += header->length;
	return bpf_redirect_map(&interfaces, flow->interface, 0);
}

static __always_inline __u32 bucket(__u64 value)
{
	__u32 shift = 0;
	// In the end value >> shift is below 64, and from 32 on unless the value itself is less.
	for (int bits = 32; bits; bits >>= 1) {
		if (value >> (shift + bits) >= 32)
			shift += bits;
	}
	__u32 index = 32 * shift + (value >> shift);
	return index < BUCKETS ? index : BUCKETS - 1;
}

// Returns the UDP header of a frame, or NULL if it has none or is too short for a stamp.
static __always_inline struct udphdr *find_udp(struct ethhdr *eth, void *end)
{
	struct iphdr *ip = (void *)(eth + 1);
	struct ipv6hdr *ip6 = (void *)(eth + 1);

	if ((void *)eth + IPV4_HEADERS_LEN + sizeof(struct stamp) > end)
		return 0;
	if (eth->h_proto == bpf_htons(ETH_P_IP) && ip->protocol == IPPROTO_UDP)
		return (void *)(ip + 1);
	if ((void *)eth + IPV6_HEADERS_LEN + sizeof(struct stamp) > end)
		return 0;
	if (eth->h_proto == bpf_htons(ETH_P_IPV6) && ip6->nexthdr == IPPROTO_UDP)
		return (void *)(ip6 + 1);
	return 0;
}

// Counts a packet of this run; false if it is another's.
static __always_inline bool counted(void *at, void *end)
{
	__u32 zero = 0;
	struct udphdr *udp = find_udp(at, end);
	if (udp && udp->dest == bpf_htons(tunnel_port))
		udp = find_udp((void *)(udp + 1) + VXLAN_LEN, end);
	if (!udp)
		return false;
	struct stamp *stamp = (void *)(udp + 1);
	struct arrivals *count = bpf_map_lookup_elem(&arrived, &zero);
	if (!count)
		return false;
	if (stamp->run != run_id) {
		count->foreign++;
		return false;
	}
	count->packets++;
	count->bytes += end - at;
	__u32 number = stamp->flow;
	__u32 *next = bpf_map_lookup_elem(&expected, &number);
	if (next) {
		__s32 ahead = stamp->sequence - *next;
		if (ahead < 0)
			count->reordered++;
		else
			*next = stamp->sequence + 1;
	}
	__u64 sent_at;
	__builtin_memcpy(&sent_at, stamp->sent_at, sizeof(sent_at));
	__u64 now = bpf_ktime_get_ns();
	__u32 index = bucket(now > sent_at ? now - sent_at : 0);
	__u64 *in_bucket = bpf_map_lookup_elem(&latencies, &index);
	if (in_bucket)
		++*in_bucket;
	return true;
}

// Whether the kernel runs programs over frames of their own at all.
SEC("xdp")
int probe(struct xdp_md *ctx)
{
	return XDP_DROP;
}

SEC("xdp")
int receive(struct xdp_md *ctx)
{
	return counted((void *)(long)ctx->data, (void *)(long)ctx->data_end) ? XDP_DROP : XDP_PASS;
}

// Behind XDP, which does not see what bpf_redirect_peer brings.
SEC("classifier")
int receive_tc(struct __sk_buff *skb)
{
	// The generator's packets are short of one page: all of it is there, or can be had.
	if (skb->data_end - skb->data < skb->len && bpf_skb_pull_data(skb, skb->len))
		return TCX_NEXT;
	return counted((void *)(long)skb->data, (void *)(long)skb->data_end) ? TC_ACT_SHOT : TCX_NEXT;
}
