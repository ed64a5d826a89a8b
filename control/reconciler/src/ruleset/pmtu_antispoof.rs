//! The nftables rules that block spoofed ICMP "packet too big" errors from pods. The kernel learns
//! a path MTU from such an error, regardless of the protocol or port of the packet quoted in the
//! error. The datapath's workers then use the kernel's path MTU. Without these rules, a pod with
//! raw sockets could lower the MTU between two nodes.

use ipnet::IpNet;
use viaduct_nftables::Field::{
    CtStatus, Daddr, DaddrType, IcmpCode, IcmpType, Icmpv6Type, Iifkind, Iifname, IpFamily, Payload,
};
use viaduct_nftables::{Chain, Family, Rule, RuleDrop, Table, Value};

use super::node_sets::node_set;

/// The chain for "packet too big" errors from pods.
pub(super) const FROM_PODS: &str = "too_big";
/// The chain for "packet too big" errors from any interface.
pub(super) const FROM_ANYWHERE: &str = "too_big_arrived";
/// The chain for forwarded packets that are related to a connection.
pub(super) const AFTER_NAT: &str = "too_big_translated";
/// The code of "fragmentation needed" among the ICMP "destination unreachable" errors.
const FRAGMENTATION_NEEDED: u8 = 4;

/// Matches ICMP "fragmentation needed" (RFC 1191) or ICMPv6 "packet too big" (RFC 8201).
pub(super) fn too_big(family: Family) -> Rule {
    match family {
        Family::V4 => Rule::new()
            .is(IcmpType, Value::DESTINATION_UNREACHABLE)
            .is(IcmpCode, FRAGMENTATION_NEEDED),
        Family::V6 => Rule::new().is(Icmpv6Type, Value::PACKET_TOO_BIG),
    }
}

/// Adds the chains that block spoofed "packet too big" errors. `overlay` and `underlay` are the
/// names of the VXLAN devices and of the underlay interface.
pub(super) fn fill(table: &mut Table, cluster: &[IpNet], overlay: &[Value], underlay: Value) {
    table.add_chain(FROM_PODS, from_pods(cluster));
    table.add_chain(FROM_ANYWHERE, from_anywhere(overlay));
    table.add_chain(AFTER_NAT, forwarded_after_nat(underlay));
}

/// Returns the chain that drops errors that quote a destination outside `cluster`, since no pod
/// receives such a packet.
fn from_pods(cluster: &[IpNet]) -> Chain {
    let inside = cluster.iter().map(|prefix| {
        let family = Family::of(prefix.addr());
        // The quoted IP header follows 8 bytes of ICMP.
        let (offset, size) = match family {
            Family::V4 => (8 + 16, 4),
            Family::V6 => (8 + 24, 16),
        };
        let quoted_destination = Payload { offset, size };
        Rule::new()
            .is(IpFamily, family)
            .is(
                quoted_destination.masked(prefix.netmask()),
                prefix.network(),
            )
            .return_to_caller()
    });
    Chain::new(inside.chain([Rule::new().drop(RuleDrop::TunnelMtu)]))
}

/// Returns the chain that applies [`from_pods`] to errors addressed to this host that came from
/// remote pods or from the workers. The host's other tunnels, such as a VPN, get genuine errors
/// about any address.
fn from_anywhere(overlay: &[Value]) -> Chain {
    Chain::new([
        Rule::new()
            .is_not(DaddrType, Value::LOCAL)
            .return_to_caller(),
        Rule::new()
            .is_any_of(Iifname, overlay.iter().copied())
            .goto(FROM_PODS),
        Rule::new()
            .is(Iifkind, Value::interface("tun"))
            .is(Iifname, Value::interface_prefix("viaduct"))
            .goto(FROM_PODS),
    ])
}

/// Returns the chain that drops errors forwarded to another node after NAT has rewritten the
/// quoted packet, which then names this node.
fn forwarded_after_nat(underlay: Value) -> Chain {
    let rules = Family::ALL.map(|family| {
        too_big(family)
            .in_set(Daddr(family), node_set(family))
            .has_flag(CtStatus, Value::SNAT | Value::DNAT)
            .is_not(Iifname, underlay)
            .drop(RuleDrop::TunnelMtu)
    });
    Chain::new(rules)
}
