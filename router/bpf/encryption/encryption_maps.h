// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// The settings, maps and counters of the encryption programs. router/src/bpf/encryption.rs mirrors
// the map types.
#ifndef VIADUCT_ENCRYPTION_MAPS_H
#define VIADUCT_ENCRYPTION_MAPS_H

#include <linux/pkt_cls.h>

#include "../base/maps.h"
#include "../base/packet.h"

#define MAX_PEER_ADDRESSES 262144
#define MAX_DESTINATIONS 2097152
#define MAX_POD_PREFIXES 2097152
#define MAX_VXLAN_PORTS 1024
#define MAX_VXLAN_DEVICES 64
#define MAX_OTHER_NICS 512
// The priority of a host's reply to a client whose port equals a NodePort or a hostPort. nftables
// sets it. Must match router/fib/src/ids.rs.
#define HOST_REPLY_PRIORITY 0x76670000
// The priority of the agent's notices, which only a privileged socket can set, and their length.
// Both must match router/src/bpf/encryption.rs.
#define NOTICE_PRIORITY 0x76690000
#define NOTICE_LEN 644

// Set by the loader.

// 1 if plaintext is dropped. Otherwise it is exchanged with nodes that have no key.
volatile const __u32 required;
// The WireGuard UDP port that peers send to, in host byte order.
volatile const __u32 public_port;
// The port of the kernel's WireGuard device. If it differs from `public_port`, that device is a
// standby for the workers.
volatile const __u32 kernel_port;
// The ifindex of the kernel's WireGuard device, or 0 if there is none.
volatile const __u32 kernel_device;
// The mark of a packet between its decryption and the underlay's ingress.
volatile const __u32 decrypted_mark;
// The priority of a decrypted VXLAN packet, from there to the kernel's VXLAN device. The forwarding
// programs need the mark. No sender can set a priority, and other tc programs leave it alone.
volatile const __u32 decrypted_priority;
// The UDP port of the kernel's VXLAN devices, in host byte order.
volatile const __u32 fallback_port;
// The bytes of the DSR devices' MAC, followed by zeros.
volatile const __u64 dsr_mac;

struct underlay {
	__u32 ifindex;
	__u8 mac[ETH_ALEN];
	__u16 zero;
	struct ip_addr addresses[2]; // IPv4 and IPv6
};

struct address_prefix {
	__u32 bits;
	struct ip_addr address;
};

struct destination_key {
	__u32 bits;
	struct l4_addr to;
};

struct fragment_key {
	struct ip_addr daddr;
	__u32 id;
};

// A message from a peer's agent (control/daemon/src/encryption/notices.rs).
struct notice {
	__u8 bytes[NOTICE_LEN];
};

enum owner { OWNER_NONE, OWNER_THIS_NODE, OWNER_PEER };

enum destination {
	DESTINATION_VTEP, // of another node
	DESTINATION_NODE, // any other address of another node
	DESTINATION_CLUSTER_IP,
	// A Service's port on a load-balancer IP or an external IP. With the address ::, a NodePort.
	DESTINATION_FRONTEND,
	DESTINATION_FRONTEND_IP, // the other ports of such an address
	DESTINATION_NODE_FRONTEND, // a hostPort or a Service's port, on a node's address
	DESTINATION_THIS_NODE, // an address that the peers accept as this node's
	DESTINATION_OWN_HOST_PORT, // one without a Pod object, with an address of all ones
};

enum counter {
	DROPPED_NO_KEY,
	DROPPED_PLAINTEXT,
	SENT_PLAINTEXT,
	SENT_TO_KERNEL,
	DROPPED_QUEUE_FULL,
	COUNTERS,
};

DEFINE_ARRAY(underlay, 1, struct underlay);
// The time at which the workers' heartbeat expires, in CLOCK_MONOTONIC nanoseconds.
DEFINE_ARRAY(deadline, 1, __u64);
// Maps another node's address to the ifindex of the device that encrypts for that node. The value
// is 0 if the node has no key.
DEFINE_MAP_NO_PREALLOC(peers, BPF_MAP_TYPE_HASH, MAX_PEER_ADDRESSES, struct ip_addr, __u32);
// Maps the pod prefixes of the default network to an `enum owner`.
DEFINE_MAP_NO_PREALLOC(pod_prefixes, BPF_MAP_TYPE_LPM_TRIE, MAX_POD_PREFIXES, struct address_prefix,
		       __u32);
// Maps an address, or an address with a port and a protocol, to an `enum destination`.
DEFINE_MAP_NO_PREALLOC(destinations, BPF_MAP_TYPE_LPM_TRIE, MAX_DESTINATIONS,
		       struct destination_key, __u32);
// The ifindexes of the kernel's VXLAN devices.
DEFINE_MAP_NO_PREALLOC(vxlan_devices, BPF_MAP_TYPE_HASH, MAX_VXLAN_DEVICES, __u32, __u32);
// The ifindexes of the interfaces besides the underlay that have an InternalIP, and encrypt too.
DEFINE_MAP_NO_PREALLOC(other_nics, BPF_MAP_TYPE_HASH, MAX_OTHER_NICS, __u32, __u32);
// The VXLAN UDP ports, in host byte order.
DEFINE_MAP_NO_PREALLOC(vxlan_ports, BPF_MAP_TYPE_HASH, MAX_VXLAN_PORTS, __u32, __u32);
// The fragmented outgoing packets that need encryption. Only the first fragment shows that.
DEFINE_MAP(fragments, BPF_MAP_TYPE_LRU_HASH, 1024, struct fragment_key, __u32);
// The peers for which the standby has had a packet, each with the expired deadline of that time.
DEFINE_MAP(contacted, BPF_MAP_TYPE_LRU_HASH, 8192, struct ip_addr, __u64);
// The latest notice from each peer's address.
DEFINE_MAP_NO_PREALLOC(notices, BPF_MAP_TYPE_HASH, 8192, struct ip_addr, struct notice);
// A notice is too large for the stack.
DEFINE_PERCPU_ARRAY(notice_buffer, 1, struct notice);
DEFINE_PERCPU_ARRAY(counters, COUNTERS, __u64);

static __always_inline void count(enum counter counter, __u32 packets)
{
	__u32 key = counter;
	__u64 *total = bpf_map_lookup_elem(&counters, &key);

	if (total)
		*total += packets ? packets : 1;
}

static __always_inline int drop(struct __sk_buff *skb, enum counter reason)
{
	count(reason, skb->gso_segs);
	return TC_ACT_SHOT;
}

static __always_inline const struct underlay *get_underlay(void)
{
	return lookup_first(&underlay);
}

static __always_inline enum owner pod_owner(const struct ip_addr *address)
{
	struct address_prefix key = { .bits = 128, .address = *address };
	const __u32 *owner = bpf_map_lookup_elem(&pod_prefixes, &key);

	return owner ? *owner : OWNER_NONE;
}

static __always_inline bool is_vxlan_port(__u32 port)
{
	return port && bpf_map_lookup_elem(&vxlan_ports, &port);
}

static __always_inline bool is_destination(const struct l4_addr *to, __u32 bits,
					   enum destination kind)
{
	struct destination_key key = { .bits = bits, .to = *to };
	const __u32 *destination = bpf_map_lookup_elem(&destinations, &key);

	return destination && *destination == kind;
}

static __always_inline bool is_own_address(const struct ip_addr *address)
{
	return is_destination(&(struct l4_addr){ .address = *address }, 128, DESTINATION_THIS_NODE);
}

// Returns whether a port on a node's address is DNATed there, like a NodePort or a hostPort.
static __always_inline bool is_node_frontend(const struct l4_addr *to)
{
	struct l4_addr any_node = { .port = to->port, .protocol = to->protocol };

	return is_destination(to, 8 * sizeof(*to), DESTINATION_NODE_FRONTEND) ||
	       is_destination(&any_node, 8 * sizeof(*to), DESTINATION_FRONTEND);
}

#endif
