// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The packet at hand, for those who want to know what passes. What hooks carry they have read themselves, and count it by that
// (flows.h). Of everything else, and of all packets while somebody watches, the first bytes are copied, and of which flow it is,
// is read from the copy.
#ifndef VIADUCT_SEEN_H
#define VIADUCT_SEEN_H

#include "packet.h"

// As many bytes as are read of a packet: a tunnel packet's headers, up to the inner transport's.
#define HEADERS 160
// As many as somebody who watches gets at most.
#define LONGEST_SAMPLE 2048
#define VXLAN_OVER_V4 (ETH_HLEN + sizeof(struct iphdr) + sizeof(struct udphdr))
#define VXLAN_OVER_V6 (ETH_HLEN + sizeof(struct ipv6hdr) + sizeof(struct udphdr))
#define IP_BEHIND_VXLAN (sizeof(struct vxlan) + ETH_HLEN)

// Where a packet is looked at.
enum seen_at {
	AT_POD,    // where a pod of this node sends it
	OUTSIDE,   // where another node's tunnel packets arrive
	BY_HOST,   // where the kernel sends it to a pod, or into its VXLAN device
};

// Who had a packet last.
enum tier {
	NOBODY, // a hook has dropped it
	HOOKS,
	WORKERS,
	KERNEL,
	SENT_BY_WORKER, // it is on its way out: a worker had it
};

// By what packets are of one flow, in one direction. IPv4 addresses are mapped (::ffff:a.b.c.d).
struct flow_key {
	__u64 source[2], destination[2];
	__u16 ports[2]; // 0 where there are none
	__u32 sender; // the host's end of the pod's veth pair, by its index; or the node where the tunnel begins (fold_node)
	__u32 vni; // of another node's packet; 0: a pod of this node has sent it, or, if there is no sender, the host
	__u8 protocol;
	__u8 reason; // why a hook has dropped it: its outcome and one more; 0: none has
	__u8 zero[2];
};

// What a flow has had, in one direction.
struct flow_counts {
	__u64 packets, bytes; // of IP, as they are on the wire
	__u64 first, last; // CLOCK_MONOTONIC in nanoseconds
	__u64 opened; // when it sent a SYN that it has not gone on behind yet
	__u32 round_trip; // from there to what it sent next, in microseconds; 0: it is not known
	__u8 flags; // all of TCP's
	__u8 tier; // of the last packet
	__u8 zero[2];
};

// The packet at hand. What stands in front of `frame` is `Header` of router/src/bpf/capture.rs.
struct sight {
	__u64 at; // CLOCK_MONOTONIC in nanoseconds
	struct flow_key flow;
	__u32 length; // of the frame
	__u32 copied; // bytes of it
	__u32 packets, bytes; // of IP, as they are on the wire
	__u16 ip; // where its IP header begins
	__u8 tier;
	__u8 flags; // TCP's
	__u8 outcome; // what a hook has noted of it last
	__u8 ours; // it is a pod's, or for one
	__u8 wanted; // by somebody who watches
	__u8 told; // nothing is to be said of it any more
	__u8 frame[LONGEST_SAMPLE];
	struct flow_counts new; // of its flow, if it is the first: there is no room for it on the stack
};

struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct sight);
} sight SEC(".maps");

static __always_inline struct sight *own_sight(void)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(&sight, &zero);
}

// Remembers what a hook has noted of the packet.
static __always_inline void remember(__u32 outcome)
{
	struct sight *it = own_sight();

	if (it)
		it->outcome = outcome;
}

// The packet is a pod's, or for one. Not `ours`: it is counted somewhere else.
static __always_inline void claim(bool ours)
{
	struct sight *it = own_sight();

	if (it)
		it->ours = ours;
}

// Begins with a packet: nothing is known of it yet, and nothing is to be said.
static __always_inline void begin(enum seen_at where)
{
	struct sight *it = own_sight();

	if (!it)
		return;
	it->outcome = 0;
	// What arrives from outside may be anybody's until `claim` says otherwise.
	it->ours = where != OUTSIDE;
	it->wanted = 0;
	it->told = 1;
}

static __always_inline void begin_sight(struct sight *it, __u32 length, __u32 copied)
{
	__builtin_memset(&it->flow, 0, sizeof(it->flow));
	it->length = length;
	it->copied = copied;
	it->tier = NOBODY;
	it->flags = 0;
}

static __always_inline void map_words(__u64 *to, __be32 from)
{
	__be32 *words = (void *)to;

	words[0] = 0;
	words[1] = 0;
	words[2] = bpf_htonl(0xffff);
	words[3] = from;
}

static __always_inline void copy_words(__u64 *to, const struct in6_addr *from)
{
	__be32 *words = (void *)to;

	words[0] = from->s6_addr32[0];
	words[1] = from->s6_addr32[1];
	words[2] = from->s6_addr32[2];
	words[3] = from->s6_addr32[3];
}

// A node in 32 bits, by its address. They need not tell all nodes apart: whether a packet is forged, others decide.
static __always_inline __u32 fold_node(const struct in6_addr *address)
{
	const __be32 *words = address->s6_addr32;

	return words[0] ^ words[1] ^ words[2] ^ words[3];
}

// What an IP header says, beyond addresses.
struct said {
	__u32 header, length;
	bool later; // a fragment that is not the first, and has no ports
};

static __always_inline bool sees_v4(struct sight *it, const struct iphdr *ip, struct said *said)
{
	// 224.0.0.0/24 stays on its link.
	if ((ip->daddr & bpf_htonl(0xffffff00)) == bpf_htonl(0xe0000000))
		return false;
	map_words(it->flow.source, ip->saddr);
	map_words(it->flow.destination, ip->daddr);
	it->flow.protocol = ip->protocol;
	said->header = ip->ihl * 4;
	said->length = bpf_ntohs(ip->tot_len);
	said->later = ip->frag_off & bpf_htons(IP_OFFSET);
	return true;
}

// Link-local: fe80::/10, ff02::/16, and the unspecified address, by the first word.
static __always_inline bool stays_there(__be32 first)
{
	return (first & bpf_htonl(0xffc00000)) == bpf_htonl(0xfe800000) ||
	       (first & bpf_htonl(0xffff0000)) == bpf_htonl(0xff020000);
}

static __always_inline bool sees_v6(struct sight *it, const struct ipv6hdr *ip, struct said *said)
{
	const __u8 *behind = (const void *)(ip + 1);

	// Neighbour discovery among others.
	if (stays_there(ip->saddr.s6_addr32[0]) || stays_there(ip->daddr.s6_addr32[0]))
		return false;
	copy_words(it->flow.source, &ip->saddr);
	copy_words(it->flow.destination, &ip->daddr);
	it->flow.protocol = ip->nexthdr;
	said->header = sizeof(*ip);
	said->length = bpf_ntohs(ip->payload_len) + sizeof(*ip);
	said->later = false;
	if (ip->nexthdr == IPPROTO_FRAGMENT) {
		// RFC 8200, section 4.5.
		it->flow.protocol = behind[0];
		said->header += 8;
		said->later = behind[2] || (behind[3] & 0xf8);
	}
	return true;
}

// Reads the packet whose IP header begins at `at` of the copy. False: it is none that is of interest.
static __always_inline bool sees_ip(struct sight *it, __u32 at, __be16 kind, __u32 gso_size)
{
	struct flow_key *flow = &it->flow;
	struct said said = {};
	__u32 headers, end;
	const __u8 *l4;

	at &= 0x7f;
	it->ip = at;
	if (kind == bpf_htons(ETH_P_IP)) {
		if (at + sizeof(struct iphdr) > it->copied ||
		    !sees_v4(it, (void *)(it->frame + at), &said))
			return false;
	} else if (kind != bpf_htons(ETH_P_IPV6) || at + sizeof(struct ipv6hdr) > it->copied ||
		   !sees_v6(it, (void *)(it->frame + at), &said)) {
		return false;
	}
	said.header &= 0x3c;
	l4 = it->frame + at + said.header;
	// What of the transport's header was copied.
	end = it->copied - at - said.header;
	headers = said.header + UDP_LEN;
	it->packets = 1;
	it->bytes = said.length;
	if (said.later || (__s32)end < 4)
		return true;
	if (flow->protocol == IPPROTO_TCP || flow->protocol == IPPROTO_UDP || flow->protocol == IPPROTO_SCTP) {
		flow->ports[0] = l4[0] << 8 | l4[1];
		flow->ports[1] = l4[2] << 8 | l4[3];
	}
	if (flow->protocol == IPPROTO_TCP && end >= 14) {
		it->flags = l4[13];
		headers = said.header + (l4[12] >> 4) * 4;
	}
	if (gso_size && said.length > headers + gso_size) {
		it->packets = (said.length - headers - 1) / gso_size + 1;
		it->bytes += (it->packets - 1) * headers;
	}
	return true;
}

// The same for a tunnel packet. Whether the tunnel ends here is seen later: see `claim`.
static __always_inline bool sees_tunnel(struct sight *it, __u32 gso_size)
{
	const struct ethhdr *eth = (void *)it->frame;
	const struct ipv6hdr *ip6 = (void *)(eth + 1);
	const struct iphdr *ip4 = (void *)(eth + 1);
	const struct vxlan *vxlan;
	__u32 at;

	if (eth->h_proto == bpf_htons(ETH_P_IP)) {
		if (*(const __u8 *)ip4 != PLAIN_V4 || ip4->protocol != IPPROTO_UDP)
			return false;
		it->flow.sender = ip4->saddr;
		at = VXLAN_OVER_V4;
	} else {
		if (eth->h_proto != bpf_htons(ETH_P_IPV6) || ip6->nexthdr != IPPROTO_UDP)
			return false;
		it->flow.sender = fold_node(&ip6->saddr);
		at = VXLAN_OVER_V6;
	}
	vxlan = (void *)(it->frame + at);
	it->flow.vni = (__u32)vxlan->vni[0] << 16 | (__u32)vxlan->vni[1] << 8 | vxlan->vni[2];
	eth = (void *)(vxlan + 1);
	return sees_ip(it, at + IP_BEHIND_VXLAN, eth->h_proto, gso_size);
}

static __always_inline bool sees_frame(struct sight *it, enum seen_at where, __u32 gso_size)
{
	const struct ethhdr *eth = (void *)it->frame;

	it->told = !(where == OUTSIDE ? sees_tunnel(it, gso_size) :
					sees_ip(it, ETH_HLEN, eth->h_proto, gso_size));
	return !it->told;
}

#endif
