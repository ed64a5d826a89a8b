// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Protocol constants, address types and the parsed form of a packet, shared by all programs.
#ifndef VIADUCT_PACKET_H
#define VIADUCT_PACKET_H

#include <stdbool.h>
#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/udp.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

// The kernel's UAPI headers do not define these.
#define AF_INET 2
#define AF_INET6 10

#define MIN(a, b) ((a) < (b) ? (a) : (b))
#define MAX(a, b) ((a) > (b) ? (a) : (b))

#define VLAN_VID_MASK 0x0fff
// Frames with more VLAN tags than this are rejected.
#define MAX_VLAN_TAGS 2

// The first byte of an IPv4 header without options: version 4, IHL 5.
#define IPV4_NO_OPTIONS 0x45
#define IP_DF 0x4000
#define IP_MF 0x2000
#define IP_MF_OR_OFFSET 0x3fff
#define IP_OFFSET 0x1fff
#define ECN_MASK 3
#define ECN_ECT_1 1
#define ECN_CE 3

// ICMPv6 types of neighbour discovery (RFC 4861, section 4).
#define NDISC_ROUTER_SOLICITATION 133
#define NDISC_ROUTER_ADVERTISEMENT 134
#define NDISC_NEIGHBOUR_SOLICITATION 135
#define NDISC_REDIRECT 137

// Without options.
#define TCP_HLEN 20
#define TCP_FIN 0x01
#define TCP_SYN 0x02
#define TCP_RST 0x04
#define TCP_PSH 0x08
#define TCP_ACK 0x10
#define UDP_HLEN 8
#define ICMP_HLEN 8

// The VXLAN header (RFC 7348, section 5).
struct vxlanhdr {
	__u8 flags;
	__u8 reserved[3];
	__u8 vni[3];
	__u8 reserved2;
};

static __always_inline __u32 vxlan_vni(const struct vxlanhdr *vxlan)
{
	return (__u32)vxlan->vni[0] << 16 | (__u32)vxlan->vni[1] << 8 | vxlan->vni[2];
}

#define VXLAN_HLEN sizeof(struct vxlanhdr)
#define VXLAN_VNI_VALID 0x08

// The IPv6 fragment header (RFC 8200, section 4.5).
struct frag_hdr {
	__u8 nexthdr;
	__u8 reserved;
	__be16 frag_off; // the low three bits are flags
	__be32 identification;
};

// An IP address. Every 16-byte address in these programs holds IPv4 in its mapped form
// (::ffff:a.b.c.d).
//
// The BPF backend copies and compares one byte at a time unless a type promises more alignment.
// That costs time per packet and in the verifier. Packet data need not be aligned in fact: the
// kernel allows unaligned access on x86-64 and arm64.
struct ip_addr {
	__u8 bytes[16];
} __attribute__((aligned(4)));

// The IP address, port and protocol of a Service or backend.
struct l4_addr {
	struct ip_addr address;
	__u16 port; // network byte order
	__u8 protocol;
	__u8 zero;
};

// A VXLAN tunnel endpoint.
struct vtep_key {
	struct ip_addr address;
	__u16 port; // UDP, network byte order
	__u16 zero;
};

// An overlay network, as its VXLAN packets show it.
struct network_entry {
	__u16 id;
	__be16 udp_port;
	__u8 vtep_mac[6]; // for an IPv4 underlay
	__u8 vtep_mac6[6]; // for an IPv6 underlay
};

// An IP prefix within one overlay network, in the layout of an LPM trie key.
struct prefix_key {
	__u32 bits; // the prefix length, including the 32 bits of `network`
	__u8 network[4]; // the VNI or the network ID, depending on the map; network byte order
	struct ip_addr address;
};

// The fields of an IP packet that forwarding needs. For a VXLAN packet, this is the inner packet.
struct packet_info {
	struct ip_addr saddr, daddr;
	__u32 length; // including the IP header
	__u8 tos, ttl, protocol;
	__u8 ip_hlen; // bytes, up to the transport header
	__u16 ports[2]; // source and destination, in host byte order
	__u8 icmp_type;
	__u8 tcp_flags; // 0 if the TCP header is truncated
	bool is_fragment; // the fast path does not forward fragments
	bool is_later_fragment; // not the first fragment, so it has no ports
	bool is_ipv6;
	__u8 l4_hlen; // bytes; 0 if the packet has no ports
	bool is_pure_ack; // a TCP segment without payload
	// Packets and IP bytes on the wire. A GSO or GRO packet counts once per segment.
	__u32 wire_packets, wire_bytes;
	// The sequence number of a FIN or an RST, and the acknowledgement number of other segments.
	// It is 0 only if it is unknown.
	__u32 tcp_number;
} __attribute__((aligned(8)));

// A MAC on the stack must be aligned to 2 bytes, here and in `copy_mac`.
static __always_inline bool mac_equal(const __u8 *a, const __u8 *b)
{
	__u16 x[3], y[3];

	__builtin_memcpy(x, (const __u16 *)a, ETH_ALEN);
	__builtin_memcpy(y, (const __u16 *)b, ETH_ALEN);
	return x[0] == y[0] && x[1] == y[1] && x[2] == y[2];
}

static __always_inline void copy_mac(__u8 *dst, const __u8 *src)
{
	__builtin_memcpy((__u16 *)dst, (const __u16 *)src, ETH_ALEN);
}

static __always_inline bool addr_equal(const struct ip_addr *a, const struct ip_addr *b)
{
	__u32 x[4], y[4];

	__builtin_memcpy(x, a, 16);
	__builtin_memcpy(y, b, 16);
	return x[3] == y[3] && x[2] == y[2] && x[1] == y[1] && x[0] == y[0];
}

static __always_inline void set_v4mapped(struct ip_addr *dst, __be32 ipv4)
{
	const __be32 words[4] = { 0, 0, bpf_htonl(0xffff), ipv4 };

	__builtin_memcpy(dst, words, 16);
}

static __always_inline bool is_v4mapped(const struct ip_addr *addr)
{
	__u32 words[3];

	__builtin_memcpy(words, addr, 12);
	return !words[0] && !words[1] && words[2] == bpf_htonl(0xffff);
}

static __always_inline __u8 ipv6_traffic_class(const struct ipv6hdr *ip)
{
	return bpf_ntohs(*(const __be16 *)ip) >> 4;
}

static __always_inline __u16 ethertype_of(const struct packet_info *pkt)
{
	return pkt->is_ipv6 ? bpf_htons(ETH_P_IPV6) : bpf_htons(ETH_P_IP);
}

// Returns the length of the family's IP header without options or extension headers.
static __always_inline __u32 basic_ip_hlen(const struct packet_info *pkt)
{
	return pkt->is_ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);
}

static __always_inline bool protocol_has_ports(const struct packet_info *pkt)
{
	return pkt->protocol == IPPROTO_TCP || pkt->protocol == IPPROTO_UDP ||
	       pkt->protocol == IPPROTO_SCTP;
}

static __always_inline bool is_tcp_or_udp(const struct packet_info *pkt)
{
	return pkt->protocol == IPPROTO_TCP || pkt->protocol == IPPROTO_UDP;
}

static __always_inline bool opens_or_closes(const struct packet_info *pkt)
{
	return pkt->tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST);
}

static __always_inline bool is_initial_syn(const struct packet_info *pkt)
{
	return (pkt->tcp_flags & (TCP_SYN | TCP_ACK)) == TCP_SYN;
}

#endif
