//! Computes the desired kernel state, using only the agent's options and the host's interfaces. The
//! state consists of the same VXLAN setup that flannel uses, plus the routes and gateway addresses
//! for local pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use viaduct_encap::ecn::Dscp;
use viaduct_ir::{gateway_address, last_address};
use viaduct_netlink::{
    KernelEntry, KernelEntryKey, KernelRouteTarget, LinkInfo, LinkState, VxlanDevice, VxlanSettings,
};

use super::inputs::{EntryInputs, PodLink};
use crate::next_hop::{IPV6_MIN_MTU, overlay_mtu};
use crate::options::{NetworkOptions, RouteOptions};

/// The IPv4 gateway of pods with /32 addresses. It is assigned to every pod interface.
pub const GATEWAY_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
/// The IPv6 link-local gateway of pods. It is assigned to every pod interface.
pub const GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// The ifindex and MTU of the underlay interface that a VXLAN device uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UnderlayLink {
    pub(super) index: u32,
    pub(super) mtu: u32,
}

/// Returns the desired settings and link state of the VXLAN device that uses this node's underlay
/// IP `own`.
pub(super) fn device(
    network: &NetworkOptions,
    own: IpAddr,
    underlay: UnderlayLink,
) -> (VxlanSettings, LinkState) {
    let six = own.is_ipv6();
    let settings = VxlanSettings {
        vni: network.vni,
        port: network.udp_port,
        local: Some(own),
        underlay: Some(underlay.index),
        learning: false,
        zero_tx6: six && !network.udp_checksum6,
        zero_rx6: six,
        tos: match network.dscp {
            // To the kernel, TOS 1 means "inherit from the inner packet".
            Dscp::Copy => 1,
            Dscp::Fixed(dscp) => dscp << 2,
        },
    };
    let state = LinkState {
        mac: network.vtep_macs.for_underlay(own),
        mtu: overlay_mtu(underlay.mtu, own).into(),
    };
    (settings, state)
}

/// Returns the reasons why Viaduct cannot use `found`, a VXLAN device that another program created.
/// The list is empty if the device is compatible.
pub(super) fn incompatibilities(
    found: &VxlanDevice,
    wanted: &VxlanSettings,
    state: LinkState,
    links: &[LinkInfo],
) -> Vec<String> {
    let mut misfits = Vec::new();
    if found.settings.learning {
        misfits.push("MAC learning is on (create it with `nolearning`)".to_owned());
    }
    if let Some(local) = found.settings.local
        && Some(local) != wanted.local
    {
        misfits.push(format!("its local address is {local}"));
    }
    if let Some(underlay) = found.settings.underlay
        && Some(underlay) != wanted.underlay
    {
        let named = |index| links.iter().find(|link| link.index == index);
        let name = |index| named(index).map(|link| link.name.as_str());
        let ours = wanted.underlay.and_then(name).unwrap_or("the underlay");
        misfits.push(match name(underlay) {
            Some(other) => format!("its underlay is {other}, not {ours}"),
            None => format!("its underlay is in another network namespace, not {ours}"),
        });
    }
    if found.link.mac != Some(state.mac) {
        let has = found
            .link
            .mac
            .map_or_else(|| "none".to_owned(), |mac| mac.to_string());
        let six = wanted.local.is_some_and(|local| local.is_ipv6());
        let option = if six { "vtep_mac6" } else { "vtep_mac" };
        misfits.push(format!(
            "its MAC is {has}, not this node's {option} {} (set {option} to it)",
            state.mac
        ));
    }
    if found.link.mtu > state.mtu {
        misfits.push(format!(
            "its MTU is {}, more than the {} that the underlay allows",
            found.link.mtu, state.mtu
        ));
    }
    misfits
}

/// Returns the cluster CIDRs for which a single route in `routes` sends the entire CIDR to another
/// node. Operators use such a route as a catch-all.
pub(super) fn routed_cluster_prefixes(
    network: &NetworkOptions,
    routes: &[RouteOptions],
) -> BTreeSet<IpNet> {
    let routes = routes.iter().filter(|route| route.network == 0);
    let prefixes = routes.flat_map(|route| &route.prefixes);
    let whole = prefixes.filter(|prefix| network.cluster_prefixes.contains(prefix));
    whole.copied().collect()
}

/// Returns the addresses, routes and other kernel entries that this node and its pods need. IPv6
/// entries are left out if the host has no IPv6.
pub(super) fn own_entries(
    inputs: &EntryInputs<'_>,
    routed: &BTreeSet<IpNet>,
) -> BTreeMap<KernelEntryKey, KernelEntry> {
    let (network, pods) = (inputs.network, inputs.pods);
    let mut entries = Vec::new();
    if let Some(interface) = inputs.devices.iter().next() {
        let has_grants = pods.iter().any(|it| !it.pod.granted_sources.is_empty());
        let snat_to_gateway = network.snat_to_gateway || has_grants;
        let snat_to_last = network.snat_to_gateway && has_grants;
        let last = [false, true].map(|ipv6| last_address(&network.pod_prefixes, ipv6));
        let own = network
            .own_addresses()
            .chain(subnet_gateways(network, pods).filter(|_| snat_to_gateway))
            .chain(unless_taken(last, pods).filter(|_| snat_to_last))
            .filter(|own| own.is_ipv4() || inputs.device_v6);
        entries.extend(own.map(|address| KernelEntry::Address {
            interface,
            address: IpNet::from(address),
        }));
    }
    // With any `rp_filter`, a device without an IPv4 address drops the packets whose source is
    // routed elsewhere (`__fib_validate_source`).
    for interface in inputs.devices.iter().chain(inputs.dsr_devices.iter()) {
        let own = network
            .own_addresses()
            .filter(IpAddr::is_ipv4)
            .map(IpNet::from);
        entries.extend(own.map(|address| KernelEntry::Address { interface, address }));
    }
    for &destination in &network.cluster_prefixes {
        if !routed.contains(&destination) && !inputs.spared.contains(&destination) {
            let way = KernelRouteTarget::Unreachable;
            entries.push(KernelEntry::Route { destination, way });
        }
    }
    for pod in pods {
        if pod.pod.network == 0 {
            pod_entries(inputs, pod, &mut entries);
        } else {
            // Pods in other networks still need ARP and NDP replies for their gateway.
            entries.extend(gateways(pod.index));
        }
    }
    entries.retain(|entry| inputs.v6 || entry.is_v4());
    // The first entry with a key wins.
    let mut by_key = BTreeMap::new();
    for entry in entries {
        by_key.entry(entry.key()).or_insert(entry);
    }
    by_key
}

/// Returns the FDB entry that maps another node's VTEP MAC to its underlay IP.
pub(super) fn fdb_entry(route: &RouteOptions, interface: u32) -> KernelEntry {
    let (mac, to) = (route.vtep_mac, route.vtep);
    KernelEntry::Fdb { interface, mac, to }
}

/// Returns the neighbour entry and the route that send traffic for `prefix` to the node of `route`.
///
/// A narrow path needs the MTU on the route, because forwarding ignores a learned path MTU.
pub(super) fn prefix_entries(
    inputs: &EntryInputs<'_>,
    prefix: IpNet,
    route: &RouteOptions,
    interface: u32,
) -> [KernelEntry; 2] {
    let (via, mac) = (prefix.network(), route.vtep_mac);
    let least = if via.is_ipv6() { IPV6_MIN_MTU } else { 0 };
    let mtu = inputs.narrow_paths.get(&route.vtep);
    let neighbour = KernelEntry::Neighbour {
        interface,
        address: via,
        mac,
    };
    let way = KernelRouteTarget::Interface {
        interface,
        via: Some(via),
        source: inputs.network.overlay_address_for(via),
        mtu: mtu.map(|it| least.max((*it).into())),
    };
    let destination = prefix;
    [neighbour, KernelEntry::Route { destination, way }]
}

/// Returns the link-local gateway addresses of a pod interface. The IPv6 one is a /64, so that the
/// pod's own link-local address is on-link.
fn gateways(interface: u32) -> impl Iterator<Item = KernelEntry> {
    let v4 = IpNet::from(IpAddr::V4(GATEWAY_V4));
    let both = [Some(v4), IpNet::new(GATEWAY_V6.into(), 64).ok()];
    let both = both.into_iter().flatten();
    both.map(move |address| KernelEntry::Address { interface, address })
}

/// Adds a pod's routes and gateway addresses to `entries`. A pod with /32 or /128 addresses uses
/// the link-local gateway addresses. A pod with a /24 or /64 uses the first host address of the
/// node's prefix as its gateway.
fn pod_entries(inputs: &EntryInputs<'_>, this: &PodLink<'_>, entries: &mut Vec<KernelEntry>) {
    let (network, pods) = (inputs.network, inputs.pods);
    let interface = this.index;
    entries.extend(gateways(interface));
    for address in subnet_gateways(network, pods).map(IpNet::from) {
        entries.push(KernelEntry::Address { interface, address });
    }
    for &address in &this.pod.addresses {
        entries.push(KernelEntry::Route {
            destination: address.into(),
            way: KernelRouteTarget::Interface {
                interface,
                via: None,
                mtu: None,
                // The source address must be assigned, or the kernel rejects the route.
                source: network
                    .overlay_address_for(address)
                    .filter(|own| own.is_ipv4() || inputs.device_v6),
            },
        });
    }
    if this.pod.container {
        return;
    }
    // A pod with a /64 treats the other pods as on-link. `proxy_arp` replies according to the
    // routes, but IPv6 needs a proxy entry for each address.
    for other in pods.iter().filter(|pod| pod.pod.network == 0) {
        if other.index != interface {
            let v6 = other.pod.addresses.iter().filter(|a| a.is_ipv6());
            entries.extend(v6.map(|&address| KernelEntry::Proxy { interface, address }));
        }
    }
}

/// Returns the gateway addresses for pods that are configured with a subnet. For each address
/// family, the gateway is the first host address of the node's first prefix. An address that a pod
/// already uses is omitted.
fn subnet_gateways<'a>(
    network: &'a NetworkOptions,
    pods: &'a [PodLink<'_>],
) -> impl Iterator<Item = IpAddr> + 'a {
    let first = [false, true].map(|ipv6| gateway_address(&network.pod_prefixes, ipv6));
    unless_taken(first, pods)
}

/// Returns those of `addresses` that no pod of the default network has.
fn unless_taken<'a>(
    addresses: [Option<IpAddr>; 2],
    pods: &'a [PodLink<'_>],
) -> impl Iterator<Item = IpAddr> + 'a {
    let taken = |address: &IpAddr| {
        pods.iter()
            .any(|pod| pod.pod.network == 0 && pod.pod.addresses.contains(address))
    };
    addresses
        .into_iter()
        .flatten()
        .filter(move |address| !taken(address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn foreign_device_mismatches_are_reported() {
        let options = testing::options();
        let underlay = UnderlayLink {
            index: 2,
            mtu: 1500,
        };
        let own = options.underlay.addresses.iter().next().unwrap();
        let (settings, state) = device(&options.networks[0], own, underlay);
        let mut found = VxlanDevice {
            link: testing::link(9, "flannel.1"),
            settings,
            owner: None,
        };
        found.link.mac = Some(state.mac);
        found.link.mtu = 1450;
        let links = [testing::link(2, "eth0"), testing::link(3, "eth1")];
        let misfits =
            |found: &_, settings: &_, state| incompatibilities(found, settings, state, &links);
        assert!(misfits(&found, &settings, state).is_empty());
        for (other, said) in [(3, "is eth1, not eth0"), (7, "another network namespace")] {
            found.settings.underlay = Some(other);
            let named = misfits(&found, &settings, state).join(", ");
            assert!(named.contains(said), "{named}");
        }
        found.settings.underlay = None;
        found.settings.local = None;
        assert!(misfits(&found, &settings, state).is_empty());
        found.settings.learning = true;
        found.link.mtu = 1500;
        found.link.mac = Some(testing::mac(1));
        found.settings.local = Some("192.0.2.7".parse().unwrap());
        assert_eq!(misfits(&found, &settings, state).len(), 4);
        let own = IpAddr::from([0xfd99, 0, 0, 0, 0, 0, 0, 1]);
        let (settings, state) = device(&options.networks[0], own, underlay);
        let named = misfits(&found, &settings, state).join(", ");
        assert!(named.contains("vtep_mac6"), "{named}");
    }
}
