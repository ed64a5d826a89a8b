//! The nftables rules that keep pod traffic for other nodes on the underlay, where it is encrypted.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use viaduct_nftables::Field::{Daddr, Iifname, Oif, Oifname, Saddr, UdpDport};
use viaduct_nftables::{Chain, Family, Hook, Rule, Table, Value, priority};

use super::node_sets::{AddressSets, NodeSets, node_set};
use super::{RulesetInterfaces, of_family};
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

/// The nftables set elements for the ClusterIPs.
#[derive(Debug, Default)]
pub(crate) struct ClusterIpSets {
    addresses: Arc<BTreeSet<IpAddr>>,
    sets: AddressSets,
}

impl ClusterIpSets {
    pub(in crate::fallback) fn new(addresses: &Arc<BTreeSet<IpAddr>>) -> Self {
        let mut this = Self::default();
        this.update(addresses);
        this
    }

    /// Updates the sets incrementally.
    pub(crate) fn update(&mut self, addresses: &Arc<BTreeSet<IpAddr>>) {
        let old = std::mem::replace(&mut self.addresses, Arc::clone(addresses));
        for &added in addresses.difference(&old) {
            self.sets.add(added);
        }
        for &removed in old.difference(addresses) {
            self.sets.remove(removed);
        }
    }
}

/// Adds the chain that drops two kinds of packets, unless they leave through the underlay, whose
/// eBPF programs encrypt or drop them:
///
/// - Pods' packets for another node's VTEP address, outside the VXLAN devices.
/// - Packets for a ClusterIP, whose DNAT rule must be missing. A node's address is never one.
///
/// The underlay is matched by ifindex, because a recreated interface has its name but no programs.
/// IPVS bypasses the `forward` hook, so the chain runs after routing.
pub(super) fn confine_pods(
    table: &mut Table,
    network: &NetworkOptions,
    nodes: &NodeSets,
    cluster_ips: Option<&ClusterIpSets>,
    devices: RulesetInterfaces<'_>,
) {
    let mut rules = vec![Rule::new().is(Oif, devices.underlay_index).accept()];
    for family in plan::own_addresses(network).map(Family::of) {
        let [vteps, services] =
            ["vteps", "cluster_ips"].map(|it| format!("{it}{}", family.suffix()));
        table.add_set(&*vteps, nodes.vteps(family));
        let overlay = devices.overlay.iter().copied().map(Value::interface);
        let elsewhere = Rule::new()
            .in_set(Daddr(family), &*vteps)
            .is_any_of(Saddr(family), of_family(&network.cluster_prefixes, family))
            .is_none_of(Oifname, overlay);
        rules.push(elsewhere.counter().drop());
        if let Some(cluster_ips) = cluster_ips {
            table.add_set(&*services, cluster_ips.sets.set(family));
            let untranslated = Rule::new()
                .in_set(Daddr(family), &*services)
                .not_in_set(Daddr(family), node_set(family))
                .is_not(Oifname, Value::interface("lo"));
            rules.push(untranslated.counter().drop());
        }
    }
    table.add_chain(
        "plaintext_pods",
        Chain::filter(Hook::Postrouting, priority::RAW, rules),
    );
}
