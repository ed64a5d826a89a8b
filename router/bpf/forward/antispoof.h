// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Anti-spoofing for packets that a pod sends to the kernel. The kernel must not receive a packet
// that a worker would drop as spoofed. Neighbour discovery is exempt as far as the link needs it.
#ifndef VIADUCT_ANTISPOOF_H
#define VIADUCT_ANTISPOOF_H

#include "device.h"
#include "../base/maps.h"
#include "../base/packet.h"
#include "../base/verdict.h"

struct source_key {
	__u32 ifindex;
	struct ip_addr address;
};

// The set of source addresses that each pod may use.
DEFINE_MAP(sources, BPF_MAP_TYPE_HASH, 65536, struct source_key, __u32);

// The further prefixes that the operator has granted. A key has the ifindex as its network.
DEFINE_MAP_NO_PREALLOC(granted_sources, BPF_MAP_TYPE_LPM_TRIE, 65536, struct prefix_key, __u32);

// The set of all nodes' VTEPs, including this node's. Pods may not send to them.
DEFINE_MAP_NO_PREALLOC(nodes, BPF_MAP_TYPE_HASH, 262144, struct vtep_key, __u32);

// The fields of a pod's packet that anti-spoofing checks.
struct antispoof_info {
	__u32 source_bits; // with `source`, a key of `granted_sources`
	struct source_key source;
	struct ip_addr daddr;
	__u16 udp_dport; // network byte order; 0 if there is no UDP header
	__u8 ndisc_type; // 0 unless the packet is neighbour discovery
	bool is_ipv6;
};
_Static_assert(__builtin_offsetof(struct antispoof_info, daddr) == sizeof(struct prefix_key), "key");

static __always_inline void antispoof_parse_ipv4(struct iphdr *ip, void *end,
						 struct antispoof_info *info)
{
	struct udphdr *udp = (void *)ip + ip->ihl * 4;

	set_v4mapped(&info->source.address, ip->saddr);
	set_v4mapped(&info->daddr, ip->daddr);
	// If a fragment has no UDP header, nftables checks the port after reassembly.
	if (ip->protocol == IPPROTO_UDP && ip->ihl >= 5 && (void *)(udp + 1) <= end &&
	    !(ip->frag_off & bpf_htons(IP_OFFSET)))
		info->udp_dport = udp->dest;
}

static __always_inline void antispoof_parse_ipv6(struct ipv6hdr *ip, void *end,
						 struct antispoof_info *info)
{
	struct udphdr *udp = (void *)(ip + 1);

	info->is_ipv6 = true;
	__builtin_memcpy(&info->source.address, &ip->saddr, 16);
	__builtin_memcpy(&info->daddr, &ip->daddr, 16);
	if (ip->nexthdr == IPPROTO_UDP && (void *)(udp + 1) <= end)
		info->udp_dport = udp->dest;
}

static __always_inline bool is_link_local(const __u8 *addr)
{
	return addr[0] == 0xfe && (addr[1] & 0xc0) == 0x80;
}

// Matches the multicast groups ff02::1, ff02::2 and ff02::1:ffxx:xxxx, selected by the address
// bytes with indices 11, 12 and 15.
static __always_inline bool is_link_group(const __u8 *addr, __u8 byte11, __u8 byte12, __u8 byte15)
{
	__u8 middle = 0;

	for (int i = 2; i < 11; i++)
		middle |= addr[i];
	if (addr[0] != 0xff || addr[1] != 0x02 || middle || addr[11] != byte11 ||
	    addr[12] != byte12)
		return false;
	// A solicited-node group ends in the target's last three bytes, which may have any value.
	return byte12 == 0xff || (!addr[13] && !addr[14] && addr[15] == byte15);
}

// Returns whether a neighbour discovery message goes to a link-local address, or to the group that
// RFC 4861 specifies for its type (sections 4.1, 4.3 and 4.4). Router advertisements and redirects
// always match, so that `antispoof_allows` drops them whatever their destination.
static __always_inline bool ndisc_stays_on_link(__u8 type, const __u8 *daddr)
{
	if (type == NDISC_ROUTER_ADVERTISEMENT || type == NDISC_REDIRECT || is_link_local(daddr))
		return true;
	if (type == NDISC_ROUTER_SOLICITATION)
		return is_link_group(daddr, 0, 0, 2);
	if (type == NDISC_NEIGHBOUR_SOLICITATION)
		return is_link_group(daddr, 1, 0xff, 0);
	return is_link_group(daddr, 0, 0, 1);
}

// Returns the ICMPv6 type of a neighbour discovery message, or 0 for any other packet. A message
// has type 133 to 137, hop limit 255 and no extension header (RFC 4861). Its destination must be on
// the link, or the kernel would forward it.
//
// A solicitation sent to its own target is a reachability probe (section 7.3.1). It counts if the
// network has a kernel fallback, because the kernel may own that address.
static __always_inline __u8 parse_ndisc_type(struct ipv6hdr *ip, void *end,
					     bool has_kernel_fallback)
{
	__u8 *icmp = (void *)(ip + 1), *target = icmp + 8;

	if (ip->nexthdr != IPPROTO_ICMPV6 || ip->hop_limit != 255 || (void *)(icmp + 1) > end ||
	    *icmp < NDISC_ROUTER_SOLICITATION || *icmp > NDISC_REDIRECT)
		return 0;
	if (ndisc_stays_on_link(*icmp, ip->daddr.s6_addr))
		return *icmp;
	if (has_kernel_fallback && *icmp == NDISC_NEIGHBOUR_SOLICITATION &&
	    (void *)(target + 16) <= end && addr_equal((void *)target, (void *)&ip->daddr))
		return *icmp;
	return 0;
}

// Returns whether an IPv6 packet may have a source that is not one of the pod's addresses. The
// source must be link-local, or unspecified as in duplicate address detection (RFC 4862). The
// destination must be link-local or multicast.
static __always_inline bool is_link_local_traffic(const struct antispoof_info *info)
{
	const struct ip_addr *saddr = &info->source.address, unspecified = {};
	const __u8 *daddr = info->daddr.bytes;

	if (!info->is_ipv6 || !(is_link_local(saddr->bytes) || addr_equal(saddr, &unspecified)))
		return false;
	return is_link_local(daddr) || daddr[0] == 0xff;
}

// Matches the destinations ff00::/8, 224.0.0.0/4 and 255.255.255.255.
static __always_inline bool is_multicast_or_broadcast(const struct antispoof_info *info)
{
	const __u8 *daddr = info->daddr.bytes;

	if (info->is_ipv6)
		return daddr[0] == 0xff;
	return (daddr[12] & 0xf0) == 0xe0 ||
	       (daddr[12] & daddr[13] & daddr[14] & daddr[15]) == 0xff;
}

// Returns whether a pod may send this packet to the kernel. If not, counts the drop reason.
static __always_inline bool antispoof_allows(const struct antispoof_info *info,
					     const struct device_entry *dev,
					     const struct ethhdr *eth)
{
	struct vtep_key vtep = { .port = info->udp_dport };

	if (!mac_equal(eth->h_source, dev->mac) ||
	    info->ndisc_type == NDISC_ROUTER_ADVERTISEMENT || info->ndisc_type == NDISC_REDIRECT ||
	    (!is_link_local_traffic(info) && !bpf_map_lookup_elem(&sources, &info->source) &&
	     !bpf_map_lookup_elem(&granted_sources, info))) {
		count_outcome(OUTCOME_SPOOFED);
		return false;
	}
	if (!info->ndisc_type && is_multicast_or_broadcast(info)) {
		count_outcome(OUTCOME_MULTICAST);
		return false;
	}
	if (dev->no_kernel_fallback && !info->ndisc_type) {
		count_outcome(OUTCOME_NO_KERNEL_FALLBACK);
		return false;
	}
	vtep.address = info->daddr;
	if (info->udp_dport && bpf_map_lookup_elem(&nodes, &vtep)) {
		count_outcome(OUTCOME_TUNNEL_FROM_POD);
		return false;
	}
	return true;
}

#endif
