//! The nftables rules for the path MTU of a node's own connections to NodePorts and hostPorts.

use viaduct_nftables::Field::{
    self, CtDaddr, CtSaddr, CtStatus, Daddr, Iifname, Oifname, Payload, TcpFlags,
};
use viaduct_nftables::{Chain, Direction, Family, Hook, Rule, RuleDrop, Table, Value, priority};

use super::node_sets::node_set;
use super::pmtu_antispoof::too_big;
use crate::next_hop::IPV6_MIN_MTU;
use crate::options::AgentOptions;

/// The bytes that VXLAN over IPv6 adds to a packet.
const VXLAN6_OVERHEAD: u32 = 70;
/// The MSS that fits the smallest MTU of IPv6.
const SMALL_MSS: u16 = 1220;

/// Adds the chains. `overlay` and `overlay_mtu` describe the VXLAN devices.
pub(super) fn fill(table: &mut Table, options: &AgentOptions, overlay: &[Value], overlay_mtu: u32) {
    // The kernel learns no path MTU for a local address, such as that of the host's own NodePort.
    let clamps = Family::ALL.map(|family| clamp_mss(CtDaddr, family, overlay));
    table.add_chain(
        "node_clients_in",
        Chain::filter(Hook::Input, priority::MANGLE, clamps),
    );
    if options.local_vteps().any(|it| it.is_ipv6()) {
        let floor = [mtu_floor(options, overlay_mtu)];
        table.add_chain(
            "node_clients_out",
            Chain::filter(Hook::Output, priority::MANGLE, floor),
        );
        // Because of the floor, another node cannot learn of a narrow path to the backend.
        let clamp = [clamp_mss(CtSaddr, Family::V6, overlay)];
        table.add_chain(
            "node_clients_forward",
            Chain::filter(Hook::Forward, priority::MANGLE, clamp),
        );
    }
}

/// Returns the rule that keeps a client's segments to a remote backend small, if the connection's
/// original `end` is a node.
fn clamp_mss(end: fn(Direction, Family) -> Field, family: Family, overlay: &[Value]) -> Rule {
    Rule::new()
        .has_flag(CtStatus, Value::DNAT)
        .has_flag(TcpFlags, Value::SYN)
        .is_any_of(Iifname, overlay.iter().copied())
        .in_set(end(Direction::Original, family), node_set(family))
        .clamp_mss(SMALL_MSS)
}

/// Returns the rule that keeps this node's "packet too big" errors from costing another node's pods
/// their IPv6.
///
/// That node applies the MTU in such an error to its tunnel too, and then reports a smaller one to
/// its own clients. Over IPv4, `router/bpf/services/node_clients.h` prevents the errors.
fn mtu_floor(options: &AgentOptions, overlay_mtu: u32) -> Rule {
    let smallest = IPV6_MIN_MTU + VXLAN6_OVERHEAD + u32::from(options.underlay.overhead());
    let reported_mtu = Payload { offset: 6, size: 2 };
    too_big(Family::V6)
        .is(Oifname, Value::interface(&options.underlay.name))
        .in_set(Daddr(Family::V6), node_set(Family::V6))
        .is_below(
            reported_mtu,
            u16::try_from(smallest.min(overlay_mtu)).unwrap_or(0),
        )
        .drop(RuleDrop::TunnelMtu)
}
