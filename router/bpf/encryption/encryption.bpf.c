// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Steers the traffic between nodes through WireGuard (docs/encryption.md).
//
// Every datapath sends through the underlay's tc egress hook, so one program there sees all pod
// traffic. It redirects each packet to an encryption worker's TAP device, or to the kernel's
// WireGuard device. Decrypted packets re-enter at the underlay's ingress, ahead of the forwarding
// programs.
#include <linux/in6.h>
#include <linux/pkt_cls.h>

#include "../base/compat.h"
#include "encryption_maps.h"
#include "encryption_queue.h"
#include "encryption_vxlan.h"

// A packet with more VLAN tags or IPv6 extension headers than this cannot be classified.
#define MAX_HEADERS 8
#define IP6_OFFSET 0xfff8
#define IP6_MF 1
#define TCP_FLAGS_OFFSET 13
// The type of a transport data message (WireGuard whitepaper, section 5.4.6).
#define WIREGUARD_DATA 4

struct headers {
	struct ip_addr saddr, daddr;
	__u32 fragment_id;
	__u32 l4_offset;
	__u32 udp_offset; // 0 unless the packet has a UDP header
	__u16 sport, dport; // of UDP, in host byte order
	__be16 any_ports[2]; // of TCP, UDP or SCTP
	__u8 protocol;
	bool is_ipv6, is_first_fragment, is_later_fragment;
	bool has_vlan_tag, is_icmp_error;
};

enum parse_result { PARSED, NOT_IP, UNPARSABLE };

// The parsers advance `offset` to the transport header, and return its protocol or an error.
static __always_inline int parse_ipv4(struct __sk_buff *skb, __u32 *offset, struct headers *hdr)
{
	struct iphdr ip;

	if (bpf_skb_load_bytes(skb, *offset, &ip, sizeof(ip)))
		return -1;
	set_v4mapped(&hdr->saddr, ip.saddr);
	set_v4mapped(&hdr->daddr, ip.daddr);
	hdr->fragment_id = ip.id;
	hdr->is_later_fragment = ip.frag_off & bpf_htons(IP_OFFSET);
	hdr->is_first_fragment = (ip.frag_off & bpf_htons(IP_MF_OR_OFFSET)) == bpf_htons(IP_MF);
	*offset += ip.ihl * 4;
	return ip.protocol;
}

static __always_inline int parse_ipv6(struct __sk_buff *skb, __u32 *offset, struct headers *hdr)
{
	// Every extension header starts like this one.
	struct frag_hdr extension;
	struct ipv6hdr ip;
	__u32 end;
	__u8 next;

	if (bpf_skb_load_bytes(skb, *offset, &ip, sizeof(ip)))
		return -1;
	__builtin_memcpy(&hdr->saddr, &ip.saddr, 16);
	__builtin_memcpy(&hdr->daddr, &ip.daddr, 16);
	hdr->is_ipv6 = true;
	*offset += sizeof(ip);
	end = *offset + bpf_ntohs(ip.payload_len);
	next = ip.nexthdr;
	for (int i = 0; i < MAX_HEADERS; i++) {
		if (next != IPPROTO_HOPOPTS && next != IPPROTO_ROUTING &&
		    next != IPPROTO_FRAGMENT && next != IPPROTO_DSTOPTS)
			// The kernel discards what follows a fragment's payload (RFC 7112).
			return hdr->is_first_fragment && *offset + UDP_HLEN > end ? -1 : next;
		if (bpf_skb_load_bytes(skb, *offset, &extension, sizeof(extension)))
			return -1;
		if (next == IPPROTO_FRAGMENT) {
			hdr->fragment_id = extension.identification;
			if (extension.frag_off & bpf_htons(IP6_OFFSET)) {
				hdr->is_later_fragment = true;
				return extension.nexthdr;
			}
			hdr->is_first_fragment = true;
			*offset += sizeof(extension);
		} else {
			*offset += (extension.reserved + 1) * 8;
		}
		next = extension.nexthdr;
	}
	return -1;
}

// Matches the ICMP error types of RFC 792 and RFC 4443, section 2.1.
static __always_inline bool is_icmp_error(struct __sk_buff *skb, __u32 offset, int protocol)
{
	__u8 type;

	if ((protocol != IPPROTO_ICMP && protocol != IPPROTO_ICMPV6) ||
	    bpf_skb_load_bytes(skb, offset, &type, sizeof(type)))
		return false;
	return protocol == IPPROTO_ICMP ? type == 3 || type == 11 || type == 12 : type < 128;
}

// Finds the UDP header wherever the kernel would, so that no framing hides a VXLAN packet.
static __always_inline enum parse_result parse(struct __sk_buff *skb, struct headers *hdr)
{
	__be16 ethertype = skb->protocol, ports[2];
	__u32 offset = ETH_HLEN;
	int protocol;

	hdr->has_vlan_tag = skb->vlan_present;
	for (int i = 0; ethertype == bpf_htons(ETH_P_8021Q) || ethertype == bpf_htons(ETH_P_8021AD);
	     i++) {
		if (i == MAX_VLAN_TAGS || bpf_skb_load_bytes(skb, offset + 2, &ethertype, 2))
			return UNPARSABLE;
		hdr->has_vlan_tag = true;
		offset += 4;
	}
	if (ethertype == bpf_htons(ETH_P_IP))
		protocol = parse_ipv4(skb, &offset, hdr);
	else if (ethertype == bpf_htons(ETH_P_IPV6))
		protocol = parse_ipv6(skb, &offset, hdr);
	else
		return NOT_IP;
	if (protocol < 0)
		return UNPARSABLE;
	if (hdr->is_later_fragment)
		return PARSED;
	hdr->is_icmp_error = is_icmp_error(skb, offset, protocol);
	hdr->protocol = protocol;
	hdr->l4_offset = offset;
	bpf_skb_load_bytes(skb, offset, hdr->any_ports, sizeof(hdr->any_ports));
	if (protocol != IPPROTO_UDP)
		return PARSED;
	if (bpf_skb_load_bytes(skb, offset, ports, sizeof(ports)))
		return UNPARSABLE;
	hdr->udp_offset = offset;
	hdr->sport = bpf_ntohs(ports[0]);
	hdr->dport = bpf_ntohs(ports[1]);
	return PARSED;
}

// Returns whether an outgoing packet is VXLAN, or follows a first fragment that needed encryption.
static __always_inline bool is_vxlan_or_tracked_fragment(const struct headers *hdr)
{
	struct fragment_key key = { .daddr = hdr->daddr, .id = hdr->fragment_id };

	if (hdr->is_later_fragment)
		return bpf_map_lookup_elem(&fragments, &key);
	// An earlier packet may have had the same ID.
	if (hdr->is_first_fragment)
		bpf_map_delete_elem(&fragments, &key);
	return is_vxlan_port(hdr->dport);
}

// Makes a packet's later fragments follow the first one.
static __always_inline void track_fragments(const struct headers *hdr)
{
	struct fragment_key key = { .daddr = hdr->daddr, .id = hdr->fragment_id };
	__u32 one = 1;

	if (hdr->is_first_fragment)
		bpf_map_update_elem(&fragments, &key, &one, BPF_ANY);
}

// Returns whether a packet is a data message from the port of the kernel's WireGuard device. The
// destination port proves nothing, because that device follows a peer that roams.
static __always_inline bool is_kernel_message(struct __sk_buff *skb, const struct headers *hdr)
{
	__be32 type; // one byte, and three reserved ones

	return hdr->udp_offset && hdr->sport == kernel_port &&
	       !bpf_skb_load_bytes(skb, hdr->udp_offset + UDP_HLEN, &type, sizeof(type)) &&
	       type == bpf_htonl(WIREGUARD_DATA << 24);
}

// Returns whether this node forwards an outgoing packet, instead of being its origin.
//
// IPv6 fragmentation loses the ingress interface (`ip6_copy_metadata`). The host's own fragments
// have a socket, except for those of the kernel's WireGuard device.
static __always_inline bool is_forwarded(struct __sk_buff *skb, const struct headers *hdr)
{
	return skb->ingress_ifindex || (hdr->is_ipv6 && hdr->is_first_fragment && !skb->sk &&
					!is_kernel_message(skb, hdr));
}

// Returns false if a packet's source is another host's address, because the kernel routes to it.
static __always_inline bool may_have_local_source(struct __sk_buff *skb, const struct headers *hdr)
{
	// Without a length, the helper would compare this packet with the route's MTU.
	struct bpf_fib_lookup params = {
		.family = hdr->is_ipv6 ? AF_INET6 : AF_INET,
		.tot_len = sizeof(struct ipv6hdr),
		.ifindex = skb->ifindex,
	};

	if (hdr->is_ipv6)
		__builtin_memcpy(params.ipv6_dst, &hdr->saddr, 16);
	else
		__builtin_memcpy(&params.ipv4_dst, hdr->saddr.bytes + 12, 4);
	return bpf_fib_lookup(skb, &params, sizeof(params), FIB_LOOKUP_SKIP_NEIGH) !=
	       BPF_FIB_LKUP_RET_SUCCESS;
}

// Returns whether an unencapsulated packet may hold a pod's data. NAT may have replaced its source
// with one of the node's addresses. An ICMP error may quote a decrypted packet.
static __always_inline bool has_pod_data(struct __sk_buff *skb, const struct headers *hdr)
{
	const struct underlay *own = get_underlay();

	if (own && (is_forwarded(skb, hdr) || hdr->is_icmp_error) &&
	    (addr_equal(&hdr->saddr, &own->addresses[0]) ||
	     addr_equal(&hdr->saddr, &own->addresses[1]) ||
	     (required && may_have_local_source(skb, hdr))))
		return true;
	return pod_owner(&hdr->saddr) == OWNER_THIS_NODE;
}

// Returns whether this host sends a packet to a NodePort or a hostPort of a peer. WireGuard's own
// messages never count, whatever hostPort a pod declares.
//
// nftables SNATs a source that the peer would reject. Without that rule, the peer drops the packet.
static __always_inline bool is_host_to_frontend(struct __sk_buff *skb, const struct headers *hdr)
{
	struct l4_addr to = { .address = hdr->daddr, .port = hdr->any_ports[1] };

	to.protocol = hdr->protocol;
	return required && hdr->sport != public_port && is_node_frontend(&to) &&
	       (is_own_address(&hdr->saddr) ||
		(!is_forwarded(skb, hdr) && skb->priority != HOST_REPLY_PRIORITY));
}

// Returns whether an outgoing packet is a notice from this node's agent.
static __always_inline bool is_notice(struct __sk_buff *skb, const struct headers *hdr)
{
	return hdr->dport == public_port && skb->priority == NOTICE_PRIORITY &&
	       !is_forwarded(skb, hdr);
}

// Returns whether a packet in `other_nics` is masqueraded, and for a process of the peer's host, such
// as the API server. It stays in plaintext, because the peer may not accept its source in the tunnel.
static __always_inline bool is_masqueraded_to_host(const struct headers *hdr)
{
	struct l4_addr from = { .address = hdr->saddr, .port = hdr->any_ports[0] };
	struct l4_addr to = { .address = hdr->daddr, .port = hdr->any_ports[1] };

	from.protocol = to.protocol = hdr->protocol;
	return (hdr->protocol || hdr->is_later_fragment) && !hdr->is_icmp_error &&
	       pod_owner(&hdr->saddr) == OWNER_NONE && is_destination(&to, 128, DESTINATION_NODE) &&
	       !is_node_frontend(&to) && !is_node_frontend(&from);
}

static __always_inline bool has_standby(void)
{
	return kernel_device && kernel_port != public_port;
}

// Returns whether the standby has taken over. If so, `since` identifies this takeover.
static __always_inline bool standby_is_active(__u64 *since)
{
	__u32 zero = 0;
	const __u64 *expiry = has_standby() ? bpf_map_lookup_elem(&deadline, &zero) : 0;

	if (!expiry)
		return false;
	*since = *expiry;
	return coarse_now_ns() > *since;
}

// Records that the standby gets a packet for a peer. Returns true for the first one of a takeover.
static __always_inline bool is_first_contact(const struct ip_addr *peer, __u64 since)
{
	const __u64 *recorded = bpf_map_lookup_elem(&contacted, peer);

	if (recorded && *recorded == since)
		return false;
	bpf_map_update_elem(&contacted, peer, &since, BPF_ANY);
	return true;
}

// Rewrites the UDP port at `field`, an offset within the UDP header.
static __always_inline int replace_port(struct __sk_buff *skb, const struct headers *hdr,
					__u32 field, __u16 old_port, __u16 new_port)
{
	__be16 from = bpf_htons(old_port), to = bpf_htons(new_port);

	if (bpf_l4_csum_replace(skb, hdr->udp_offset + __builtin_offsetof(struct udphdr, check),
				from, to, sizeof(to) | BPF_F_MARK_MANGLED_0) ||
	    bpf_skb_store_bytes(skb, hdr->udp_offset + field, &to, sizeof(to), 0))
		return TC_ACT_SHOT;
	return TC_ACT_UNSPEC;
}

// Gives a message of the kernel's WireGuard device this node's VTEP address as its source. That
// device takes the route's source until it has received a message. Returns false on failure.
static __always_inline bool send_from_vtep(struct __sk_buff *skb, const struct headers *hdr)
{
	const struct underlay *own = get_underlay();
	struct ip_addr vtep, unset = {};
	__s64 diff;

	// Later fragments have no port, and would keep the other source.
	if (!own || hdr->is_first_fragment || hdr->has_vlan_tag ||
	    !bpf_map_lookup_elem(&peers, &hdr->daddr))
		return true;
	vtep = hdr->is_ipv6 ? own->addresses[1] : own->addresses[0];
	if (addr_equal(&vtep, &hdr->saddr) || addr_equal(&vtep, &unset))
		return true;
	diff = bpf_csum_diff((__be32 *)&hdr->saddr, sizeof(vtep), (__be32 *)&vtep, sizeof(vtep), 0);
	if (bpf_l4_csum_replace(skb, hdr->udp_offset + __builtin_offsetof(struct udphdr, check), 0,
				diff, BPF_F_PSEUDO_HDR | BPF_F_MARK_MANGLED_0))
		return false;
	if (hdr->is_ipv6)
		return !bpf_skb_store_bytes(skb, ETH_HLEN + 8, &vtep, 16, 0);
	return !bpf_l3_csum_replace(skb, ETH_HLEN + 10, 0, diff, 0) &&
	       !bpf_skb_store_bytes(skb, ETH_HLEN + 12, vtep.bytes + 12, 4, 0);
}

static __always_inline int pass_to_worker(struct __sk_buff *skb, const struct headers *hdr,
					  bool overlay, __u32 tap)
{
	struct sender sender = { .address = hdr->saddr, .tap = tap };

	if (overlay && hdr->udp_offset) {
		read_inner_sender(skb, hdr->udp_offset + UDP_HLEN + VXLAN_HLEN, &sender);
	} else {
		sender.ingress_ifindex = skb->ingress_ifindex;
		sender.is_tcp = hdr->protocol == IPPROTO_TCP;
	}
	return enqueue(skb, &sender);
}

// Egress of the underlay interface, and of those in `other_nics`.
SEC("classifier")
int viaduct_tc_encrypt(struct __sk_buff *skb)
{
	struct headers hdr = {};
	const __u32 *device;
	__u32 ifindex = skb->ifindex;
	__u64 since = 0;
	bool overlay;

	if (parse(skb, &hdr) == NOT_IP)
		return TC_ACT_UNSPEC;
	// A VLAN is an interface of its own, and may be the underlay.
	if (hdr.has_vlan_tag && bpf_map_lookup_elem(&other_nics, &ifindex))
		return TC_ACT_UNSPEC;
	overlay = is_vxlan_or_tracked_fragment(&hdr);
	if (!overlay && kernel_device && hdr.sport == kernel_port && !is_forwarded(skb, &hdr)) {
		// The standby appears at the public port, and stays silent while the workers run.
		if ((has_standby() && !standby_is_active(&since)) || !send_from_vtep(skb, &hdr))
			return TC_ACT_SHOT;
		if (has_standby())
			return replace_port(skb, &hdr, __builtin_offsetof(struct udphdr, source),
					    kernel_port, public_port);
	}
	device = bpf_map_lookup_elem(&peers, &hdr.daddr);
	// A packet for another node's pod follows the default route if the overlay's routes are gone.
	if (!overlay && !device && required && pod_owner(&hdr.daddr) == OWNER_PEER)
		return drop(skb, DROPPED_PLAINTEXT);
	if (!overlay && !(device && (has_pod_data(skb, &hdr) || is_host_to_frontend(skb, &hdr) ||
				     is_notice(skb, &hdr))))
		return TC_ACT_UNSPEC;
	if (!overlay && bpf_map_lookup_elem(&other_nics, &ifindex) && is_masqueraded_to_host(&hdr))
		return TC_ACT_UNSPEC;
	track_fragments(&hdr);
	if (!device || !*device || hdr.has_vlan_tag) {
		if (required)
			return drop(skb, DROPPED_NO_KEY);
		count(SENT_PLAINTEXT, skb->gso_segs);
		return TC_ACT_UNSPEC;
	}
	// The peer would take a masqueraded pod's datagram for a notice.
	if (hdr.dport == public_port && !is_notice(skb, &hdr))
		return TC_ACT_SHOT;
	if (standby_is_active(&since))
		is_first_contact(&hdr.daddr, since);
	else if (*device != kernel_device)
		return pass_to_worker(skb, &hdr, overlay, *device);
	count(SENT_TO_KERNEL, skb->gso_segs);
	return bpf_redirect(kernel_device, 0);
}

// Passes a WireGuard message to the standby.
//
// The peer still uses its session with the workers, and would notice their failure only after 15
// seconds. So the headers of its first data message are sent back through the standby, which makes
// the standby start a handshake. The peer discards that packet after decrypting it.
static __always_inline int pass_to_standby(struct __sk_buff *skb, const struct headers *hdr,
					   __u64 since)
{
	__be16 length;
	__u8 type = 0;
	long error;

	bpf_skb_load_bytes(skb, hdr->udp_offset + UDP_HLEN, &type, sizeof(type));
	if (type != WIREGUARD_DATA || hdr->has_vlan_tag ||
	    !bpf_map_lookup_elem(&peers, &hdr->saddr) || !is_first_contact(&hdr->saddr, since))
		return replace_port(skb, hdr, __builtin_offsetof(struct udphdr, dest), public_port,
				    kernel_port);
	// The packet is discarded before its checksums are read.
	length = bpf_htons(hdr->udp_offset + UDP_HLEN - ETH_HLEN - (hdr->is_ipv6 ? 40 : 0));
	if (bpf_skb_change_tail(skb, hdr->udp_offset + UDP_HLEN, 0))
		return TC_ACT_SHOT;
	if (hdr->is_ipv6)
		error = bpf_skb_store_bytes(skb, ETH_HLEN + 4, &length, 2, 0) ||
			bpf_skb_store_bytes(skb, ETH_HLEN + 8, &hdr->daddr, 16, 0) ||
			bpf_skb_store_bytes(skb, ETH_HLEN + 24, &hdr->saddr, 16, 0);
	else
		error = bpf_skb_store_bytes(skb, ETH_HLEN + 2, &length, 2, 0) ||
			bpf_skb_store_bytes(skb, ETH_HLEN + 12, hdr->daddr.bytes + 12, 4, 0) ||
			bpf_skb_store_bytes(skb, ETH_HLEN + 16, hdr->saddr.bytes + 12, 4, 0);
	return error ? TC_ACT_SHOT : bpf_redirect(kernel_device, 0);
}

// Returns whether a peer that has not learned of a hostPort opens a flow to it. TCP's retransmission
// will be encrypted, before any data is sent.
static __always_inline bool opens_host_port(struct __sk_buff *skb, const struct headers *hdr)
{
	struct l4_addr to = { .port = hdr->any_ports[1], .protocol = hdr->protocol };
	const struct underlay *own = get_underlay();
	__u8 flags = 0;

	__builtin_memset(&to.address, 0xff, sizeof(to.address));
	if (!own || hdr->dport == public_port ||
	    !is_destination(&to, 8 * sizeof(to), DESTINATION_OWN_HOST_PORT) ||
	    !bpf_map_lookup_elem(&peers, &hdr->saddr))
		return false;
	if (hdr->protocol == IPPROTO_TCP)
		bpf_skb_load_bytes(skb, hdr->l4_offset + TCP_FLAGS_OFFSET, &flags, sizeof(flags));
	return !(flags & (TCP_ACK | TCP_RST)) &&
	       (addr_equal(&hdr->daddr, &own->addresses[0]) ||
		addr_equal(&hdr->daddr, &own->addresses[1]) || is_own_address(&hdr->daddr));
}

// Stores a decrypted notice for the agent. WireGuard has verified its source address.
static __always_inline void store_notice(struct __sk_buff *skb, const struct headers *hdr)
{
	struct notice *notice = lookup_first(&notice_buffer);

	if (notice && bpf_map_lookup_elem(&peers, &hdr->saddr) &&
	    !bpf_skb_load_bytes(skb, hdr->udp_offset + UDP_HLEN, notice, sizeof(*notice)))
		bpf_map_update_elem(&notices, &hdr->saddr, notice, BPF_ANY);
}

// Ingress of the underlay interface, before all other programs.
SEC("classifier")
int viaduct_tc_admit(struct __sk_buff *skb)
{
	bool is_decrypted = skb->mark == decrypted_mark;
	struct headers hdr = {};
	enum parse_result parsed;
	__u64 since = 0;

	if (is_decrypted)
		skb->mark = 0;
	parsed = parse(skb, &hdr);
	if (is_decrypted && hdr.dport == fallback_port)
		skb->priority = decrypted_priority;
	// In the tunnel, WireGuard's port gets only notices, and the empty packets of
	// `pass_to_standby`.
	if (is_decrypted && hdr.dport == public_port) {
		store_notice(skb, &hdr);
		return TC_ACT_SHOT;
	}
	if (is_decrypted)
		return TC_ACT_UNSPEC;
	if (parsed == NOT_IP)
		return TC_ACT_UNSPEC;
	if (required && (parsed == UNPARSABLE || is_vxlan_port(hdr.dport) ||
			 pod_owner(&hdr.saddr) == OWNER_PEER || opens_host_port(skb, &hdr)))
		return drop(skb, DROPPED_PLAINTEXT);
	if (hdr.dport == public_port && standby_is_active(&since))
		return pass_to_standby(skb, &hdr, since);
	return TC_ACT_UNSPEC;
}

// Ingress of a worker's TAP device and of the kernel's WireGuard device.
SEC("classifier")
int viaduct_tc_decrypted(struct __sk_buff *skb)
{
	const struct underlay *own = get_underlay();
	struct ethhdr eth = { .h_proto = skb->protocol };

	// The kernel's device has no Ethernet header.
	if (!own || (skb->ifindex == kernel_device && bpf_skb_change_head(skb, ETH_HLEN, 0)))
		return TC_ACT_SHOT;
	__builtin_memcpy(eth.h_dest, own->mac, ETH_ALEN);
	if (bpf_skb_store_bytes(skb, 0, &eth, sizeof(eth), 0))
		return TC_ACT_SHOT;
	skb->mark = decrypted_mark;
	return bpf_redirect(own->ifindex, BPF_F_INGRESS);
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
