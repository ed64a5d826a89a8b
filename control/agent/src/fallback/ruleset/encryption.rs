//! The nftables rules that keep pod traffic for other nodes on the underlay, where it is encrypted.

use viaduct_nftables::Field::{Daddr, Iifname, Oif, Oifname, Saddr, UdpDport};
use viaduct_nftables::{Chain, Family, Hook, Rule, Table, Value, priority};

use super::node_sets::NodeSets;
use super::of_family;
use crate::fallback::plan;
use crate::options::NetworkOptions;

/// Adds the chains that drop VXLAN on other interfaces than the `underlay`.
///
/// Over IPv6, the kernel's VXLAN device follows a route through another interface, although the
/// device is bound to the underlay. It also receives broadcasts from every interface, and those
/// bypass the socket lookup program. `router/bpf/encryption_vxlan.h` covers both cases without
/// nftables, but reaches a new device up to a second later.
pub(super) fn confine_vxlan(table: &mut Table, network: &NetworkOptions, underlay: Value) {
    for (name, hook, interface) in [
        ("plaintext_in", Hook::Input, Iifname),
        ("plaintext_out", Hook::Output, Oifname),
    ] {
        let elsewhere = Rule::new()
            .is(UdpDport, network.udp_port)
            .is_not(interface, underlay)
            .counter()
            .drop();
        table.add_chain(name, Chain::filter(hook, priority::RAW, [elsewhere]));
    }
}

/// Adds the chain that drops pods' packets for another node's VTEP address, unless they leave
/// through an `overlay` device or the underlay. It matches the underlay by ifindex, because a
/// recreated interface has the same name but no eBPF programs.
pub(super) fn confine_pods(
    table: &mut Table,
    network: &NetworkOptions,
    nodes: &NodeSets,
    overlay: &[Value],
    underlay_index: u32,
) {
    let mut rules = Vec::new();
    for family in plan::own_addresses(network).map(Family::of) {
        let vteps = format!("vteps{}", family.suffix());
        table.add_set(&*vteps, nodes.vteps(family));
        let elsewhere = Rule::new()
            .is_not(Oif, underlay_index)
            .in_set(Daddr(family), &*vteps)
            .is_any_of(Saddr(family), of_family(&network.cluster_prefixes, family))
            .is_none_of(Oifname, overlay.iter().copied());
        rules.push(elsewhere.counter().drop());
    }
    table.add_chain(
        "plaintext_forward",
        Chain::filter(Hook::Forward, priority::RAW, rules),
    );
}
