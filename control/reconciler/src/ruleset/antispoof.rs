//! Anti-spoofing rules for the kernel fallback. They are in the nftables table, which outlives the
//! agent.
//!
//! - A VXLAN packet must come from a known node, with an inner source that belongs to that node.
//!   The kernel's VXLAN device checks neither.
//! - A pod must use its own or a granted source address, and must not send VXLAN packets to a node.
//! - No pod can reach listeners on the host's 127.0.0.1 (CVE-2020-8558).
//! - No pod, local or remote, can lower the tunnels' path MTU. Only underlay routers can
//!   ([`pmtu_antispoof`]).
//! - Pods outside the default network can send only neighbour discovery to the kernel, and it stays
//!   on its link.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use viaduct_encap::MacAddr;
use viaduct_fib::{DSR_VNI, EGRESS_VNI, KNOWN_SENDER_MARK, VALIDATED_MARK};
use viaduct_nftables::Family::{V4, V6};
use viaduct_nftables::Field::{
    Daddr, DaddrType, HopLimit, Icmpv6Type, Iifname, IpFamily, L4Proto, Mark, NextHeader, Payload,
    Saddr, SaddrType, SourceMac, UdpDport,
};
use viaduct_nftables::{
    Chain, Element, Family, Field, Hook, Key, Rule, RuleDrop, Set, Table, Value, Verdict, priority,
};

use super::node_sets::{NodeSets, node_set};
use super::{DISCOVERY, LOOPBACK, interlock, pmtu_antispoof, source_grants};
use crate::options::{AgentOptions, NetworkOptions};

/// The known MACs of pods, by interface name.
pub(crate) type PodMacs = BTreeMap<String, MacAddr>;

/// The VNI of a VXLAN packet. It follows 8 bytes of UDP and 4 bytes of VXLAN header (RFC 7348,
/// section 5).
const VNI: Field = Payload {
    offset: 8 + 4,
    size: 3,
};

/// The first byte of the inner destination MAC, whose lowest bit means multicast.
const INNER_MAC: Field = Payload {
    offset: 8 + 8,
    size: 1,
};

/// The verdict map from a pod interface to the chain that checks its packets.
const POD_INTERFACES: &str = "ports";
/// The set of the pod interfaces whose pod's MAC is known.
const KNOWN_MACS: &str = "macs_known";
/// The set of (pod interface, pod MAC) pairs.
const POD_MACS: &str = "pods_mac";

const ORDINARY: &str = "ordinary";
const VERIFIED: &str = "verified";
const TUNNELS: &str = "tunnels";
const DEFAULT_NETWORK: &str = "pods";
const OTHER_NETWORKS: &str = "isolated";
const GRANTED_SOURCE: &str = "granted";
const FOREIGN_SOURCE: &str = "othersip";
const FOREIGN_SOURCE6: &str = "othersip6";

const MULTICAST: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4);
const BROADCAST: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::BROADCAST), 32);
const FORBIDDEN_DESTINATIONS: [IpNet; 3] = [LOOPBACK, MULTICAST, BROADCAST];
const UNSPECIFIED6: IpNet = prefix6([0; 8], 128);
const LINK_LOCAL6: IpNet = prefix6([0xfe80, 0, 0, 0, 0, 0, 0, 0], 10);
const MULTICAST6: IpNet = prefix6([0xff00, 0, 0, 0, 0, 0, 0, 0], 8);
const ALL_NODES: IpNet = prefix6([0xff02, 0, 0, 0, 0, 0, 0, 1], 128);
const ALL_ROUTERS: IpNet = prefix6([0xff02, 0, 0, 0, 0, 0, 0, 2], 128);
const SOLICITED_NODES: IpNet = prefix6([0xff02, 0, 0, 0, 0, 1, 0xff00, 0], 104);

const fn prefix6([a, b, c, d, e, f, g, h]: [u16; 8], length: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(a, b, c, d, e, f, g, h)), length)
}

/// Adds the anti-spoofing chains and their nftables sets to `table`. A change of nodes or pods
/// affects only the elements of the sets. A chain changes only when the network or a UDP port
/// changes, or when a new prefix length comes into use.
pub(super) fn fill(
    table: &mut Table,
    options: &AgentOptions,
    network: &NetworkOptions,
    macs: &PodMacs,
    nodes: &NodeSets,
) {
    nodes.fill(table);
    for own in options.underlay.addresses.iter() {
        table.insert(node_set(Family::of(own)), Element::new(own));
    }
    add_pod_sets(table, options, macs);
    table.add_chain(TUNNELS, tunnels(options, network, nodes));
    table.add_chain(DISCOVERY, discovery());
    table.add_chain(
        FOREIGN_SOURCE,
        Chain::new([Rule::new().drop(RuleDrop::Spoofed)]),
    );
    table.add_chain(FOREIGN_SOURCE6, foreign_source6());
    for (family, chain) in [(V4, FOREIGN_SOURCE), (V6, FOREIGN_SOURCE6)] {
        for granted in source_grants::sent(&options.interfaces, family) {
            table.add_chain(GRANTED_SOURCE, granted_source());
            table.prepend_rule(chain, granted.goto(GRANTED_SOURCE));
        }
    }
    table.add_chain(DEFAULT_NETWORK, default_network(options));
    table.add_chain(OTHER_NETWORKS, other_networks());
    table.add_chain(ORDINARY, ordinary(options));
    table.add_chain(VERIFIED, Chain::new([interlock::mark_seen()]));
    table.add_chain("guard", dispatch(options, network));
}

/// Matches VXLAN packets that an eBPF program has already validated.
pub(super) fn validated_match(network: &NetworkOptions) -> Rule {
    // The port comes first, as it rules out most packets.
    Rule::new()
        .is(UdpDport, network.udp_port)
        .is_any_of(Mark, [KNOWN_SENDER_MARK, VALIDATED_MARK])
}

/// Returns the name of the set of (pod interface, pod IP) pairs in the default network.
pub(super) const fn pod_set(family: Family) -> &'static str {
    match family {
        V4 => "pods_ip",
        V6 => "pods_ip6",
    }
}

/// Returns the name of the set of (pod interface, pod MAC, pod IP) triples in the default network.
fn sender_set(family: Family) -> String {
    format!("pod_senders{}", family.suffix())
}

/// Returns whether `table` has the anti-spoofing rules for a pod interface.
pub(crate) fn covers(table: &Table, interface: &str) -> bool {
    [DEFAULT_NETWORK, OTHER_NETWORKS]
        .into_iter()
        .any(|chain| table.contains(POD_INTERFACES, &interface_element(interface, chain)))
}

/// Returns the element of [`POD_INTERFACES`] that sends the packets from `interface` to `chain`.
fn interface_element(interface: &str, chain: &str) -> Element {
    Key::new(Value::interface(interface)).with_verdict(&Verdict::Jump(chain.into()))
}

/// Adds the nftables sets that hold each pod's interface, IPs and MAC.
fn add_pod_sets(table: &mut Table, options: &AgentOptions, macs: &PodMacs) {
    table.add_set(POD_INTERFACES, Set::verdict_map([Iifname]));
    table.add_set(KNOWN_MACS, Set::new([Iifname]));
    table.add_set(POD_MACS, Set::new([Iifname, SourceMac]));
    for family in Family::ALL {
        table.add_set(pod_set(family), Set::new([Iifname, Saddr(family)]));
        let senders = Set::new([Iifname, SourceMac, Saddr(family)]);
        table.add_set(sender_set(family), senders);
    }
    for pod in &options.interfaces {
        if pod.network != 0 {
            table.insert(
                POD_INTERFACES,
                interface_element(&pod.interface, OTHER_NETWORKS),
            );
            continue;
        }
        table.insert(
            POD_INTERFACES,
            interface_element(&pod.interface, DEFAULT_NETWORK),
        );
        let interface = Key::new(Value::interface(&pod.interface));
        for &address in &pod.addresses {
            table.insert(
                pod_set(Family::of(address)),
                interface.and(address).element(),
            );
            if let Some(&mac) = macs.get(&pod.interface) {
                let sender = interface.and(mac).and(address).element();
                table.insert(&sender_set(Family::of(address)), sender);
            }
        }
    }
    for (name, &mac) in macs {
        let interface = Key::new(Value::interface(name));
        table.insert(KNOWN_MACS, interface.element());
        table.insert(POD_MACS, interface.and(mac).element());
    }
}

/// Returns the base chain that sends each received packet to the chains that check it.
fn dispatch(options: &AgentOptions, network: &NetworkOptions) -> Chain {
    let rules = [
        Rule::new().is(L4Proto, Value::TCP).goto(ORDINARY),
        (Rule::new().is_none_of(UdpDport, vxlan_ports(options))).goto(ORDINARY),
        validated_match(network).accept(),
        pmtu_antispoof::too_big(V4).jump(pmtu_antispoof::FROM_ANYWHERE),
        pmtu_antispoof::too_big(V6).jump(pmtu_antispoof::FROM_ANYWHERE),
        Rule::new()
            .is_not(Iifname, Value::interface(&options.underlay.name))
            .verdict_map(Iifname, POD_INTERFACES),
        Rule::new()
            .is(UdpDport, network.udp_port)
            .is(DaddrType, Value::LOCAL)
            .jump(TUNNELS),
    ];
    Chain::filter(Hook::Prerouting, priority::RAW - 10, rules)
}

fn vxlan_ports(options: &AgentOptions) -> BTreeSet<u16> {
    options.networks.iter().map(|it| it.udp_port).collect()
}

/// Returns the chain for TCP, and for UDP other than VXLAN. One lookup accepts the packets that pass
/// every check of [`default_network`]. The others go on to their interface's chain.
fn ordinary(options: &AgentOptions) -> Chain {
    let verified = |family, forbidden: &[IpNet]| {
        (forbidden.iter())
            .fold(Rule::new(), |rule, it| rule.is_not(Daddr(family), *it))
            .in_set([Iifname, SourceMac, Saddr(family)], sender_set(family))
            .goto(VERIFIED)
    };
    Chain::new([
        (Rule::new().is(Iifname, Value::interface(&options.underlay.name))).accept(),
        verified(V4, &FORBIDDEN_DESTINATIONS),
        verified(V6, &[MULTICAST6]),
        Rule::new().verdict_map(Iifname, POD_INTERFACES),
    ])
}

/// Returns the chain that validates incoming VXLAN packets. The chain looks up each packet in sets
/// of (node IP, inner source prefix) pairs, with one set for each address family and prefix length
/// in use. Lookups therefore take constant time, and adding a node only adds set elements.
fn tunnels(options: &AgentOptions, network: &NetworkOptions, nodes: &NodeSets) -> Chain {
    // Only known nodes may forward client packets on the DSR VNI.
    let mut rules = Vec::from(Family::ALL.map(|family| {
        Rule::new()
            .is(VNI, DSR_VNI)
            .not_in_set(Saddr(family), node_set(family))
            .drop(RuleDrop::UnknownVtep)
    }));
    let mut checked = vec![network.vni];
    if (options.fallback.as_ref()).is_some_and(|it| it.egress.is_some()) {
        // A gateway's replies have external sources, and a unicast MAC.
        checked.push(EGRESS_VNI);
        rules.extend(Family::ALL.map(|family| {
            (Rule::new().is(VNI, EGRESS_VNI))
                .is(INNER_MAC.masked(1_u8), 0_u8)
                .in_set(Saddr(family), node_set(family))
                .accept()
        }));
    }
    let is_other = |rule: Rule, vni| rule.is_not(VNI, vni);
    rules.push(checked.into_iter().fold(Rule::new(), is_other).accept());
    rules.extend(nodes.accept_known_sources());
    rules.push(Rule::new().drop(RuleDrop::UnknownVtep));
    Chain::new(rules)
}

/// Returns the chain that checks the packets from pods in the default network. A check that applies
/// to TCP or UDP also belongs in [`ordinary`].
fn default_network(options: &AgentOptions) -> Chain {
    let foreign_source = |family: Family| {
        Rule::new()
            .is(IpFamily, family)
            .not_in_set([Iifname, Saddr(family)], pod_set(family))
    };
    let mut rules = vec![
        interlock::mark_seen(),
        pmtu_antispoof::too_big(V4).jump(pmtu_antispoof::FROM_PODS),
        pmtu_antispoof::too_big(V6).jump(pmtu_antispoof::FROM_PODS),
    ];
    rules.extend(
        vxlan_ports(options)
            .into_iter()
            .flat_map(drop_vxlan_to_nodes),
    );
    rules.extend([
        drop_spoofed_mac(),
        Rule::new()
            .is_any_of(Icmpv6Type, [Value::ROUTER_ADVERT, Value::REDIRECT])
            .drop(RuleDrop::RouterMessage),
        foreign_source(V4).goto(FOREIGN_SOURCE),
        foreign_source(V6).goto(FOREIGN_SOURCE6),
    ]);
    rules.extend(check_destination());
    Chain::new(rules)
}

/// Returns the rules that drop a pod's packets to loopback, multicast and broadcast addresses.
fn check_destination() -> [Rule; 3] {
    [
        Rule::new()
            .is_any_of(Daddr(V4), FORBIDDEN_DESTINATIONS)
            .drop(RuleDrop::Multicast),
        Rule::new().is(Daddr(V6), MULTICAST6).jump(DISCOVERY),
        Rule::new()
            .is(Daddr(V6), MULTICAST6)
            .drop(RuleDrop::Multicast),
    ]
}

/// Returns the chain for packets from a granted prefix, which may contain an address of this host.
fn granted_source() -> Chain {
    let of_host = Rule::new()
        .is(SaddrType, Value::LOCAL)
        .drop(RuleDrop::Spoofed);
    Chain::new([of_host].into_iter().chain(check_destination()))
}

/// Returns the chain that lets pods outside the default network send only neighbour discovery.
fn other_networks() -> Chain {
    Chain::new([
        drop_spoofed_mac(),
        Rule::new().jump(DISCOVERY),
        Rule::new().drop(RuleDrop::NoFallback),
    ])
}

/// Returns the chain for IPv6 packets whose source is not one of the pod's addresses.
///
/// Neighbour discovery uses a link-local source, or the unspecified one while an address is
/// tentative (RFC 4861, 4862). Other traffic must not: network policies match a pod's own addresses
/// and would miss it.
fn foreign_source6() -> Chain {
    Chain::new([
        Rule::new()
            .is_none_of(Saddr(V6), [UNSPECIFIED6, LINK_LOCAL6])
            .drop(RuleDrop::Spoofed),
        Rule::new().jump(DISCOVERY),
        Rule::new()
            .is(Saddr(V6), LINK_LOCAL6)
            .is(Daddr(V6), LINK_LOCAL6)
            .is(L4Proto, Value::ICMPV6)
            .return_to_caller(),
        // Every IPv6 interface sends MLD reports.
        (Rule::new().is(Daddr(V6), MULTICAST6)).drop(RuleDrop::Multicast),
        Rule::new().drop(RuleDrop::Spoofed),
    ])
}

/// Returns the chain that accepts neighbour discovery packets. All other packets return to the
/// calling chain.
///
/// The ICMPv6 header must directly follow the IPv6 header, and the hop limit must be 255. The
/// destination must be link-local, or the multicast group that RFC 4861 specifies for the type
/// (sections 4.1, 4.3 and 4.4). The kernel would forward a packet with any other destination,
/// whatever it contains.
fn discovery() -> Chain {
    let accept = |destination: IpNet, types: &[Value]| {
        Rule::new()
            .is(Daddr(V6), destination)
            .is_any_of(Icmpv6Type, types.iter().copied())
            .accept()
    };
    let all_types = [
        Value::ROUTER_SOLICIT,
        Value::NEIGHBOR_SOLICIT,
        Value::NEIGHBOR_ADVERT,
    ];
    Chain::new([
        Rule::new()
            .is_not(NextHeader, Value::ICMPV6)
            .return_to_caller(),
        Rule::new().is_not(HopLimit, 255_u8).return_to_caller(),
        accept(LINK_LOCAL6, &all_types),
        accept(ALL_ROUTERS, &[Value::ROUTER_SOLICIT]),
        accept(SOLICITED_NODES, &[Value::NEIGHBOR_SOLICIT]),
        accept(ALL_NODES, &[Value::NEIGHBOR_ADVERT]),
    ])
}

/// Returns the rules that drop packets to the VXLAN UDP port `port` of any node.
fn drop_vxlan_to_nodes(port: u16) -> [Rule; 3] {
    let vxlan = || Rule::new().is(UdpDport, port);
    [
        vxlan().in_set(Daddr(V4), node_set(V4)),
        vxlan().in_set(Daddr(V6), node_set(V6)),
        vxlan().is(DaddrType, Value::LOCAL),
    ]
    .map(|rule| rule.drop(RuleDrop::TunnelFromPod))
}

/// Returns the rule that drops frames with a spoofed source MAC, for pods whose MAC is known.
fn drop_spoofed_mac() -> Rule {
    Rule::new()
        .in_set(Iifname, KNOWN_MACS)
        .not_in_set([Iifname, SourceMac], POD_MACS)
        .drop(RuleDrop::Spoofed)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::testing;

    fn filled(options: &AgentOptions, macs: &PodMacs) -> String {
        let mut table = Table::new("node x".into());
        let nodes = NodeSets::from_routes(&options.routes);
        fill(&mut table, options, &options.networks[0], macs, &nodes);
        table.script()
    }

    #[test]
    fn sets_hold_node_sources_and_pod_addresses() {
        let options = testing::options();
        let macs = PodMacs::from([("pod-a".into(), testing::mac(0x10))]);
        let text = filled(&options, &macs);
        for part in [
            "pods_mac { \"pod-a\" . 02:00:00:00:00:10, }",
            "@th,224,16 0x800 ip saddr . @th,336,32 & 0xffffff00 @origins4_4_24 accept",
            "origins4_4_24 { 192.0.2.2 . 0xa2a0200, }",
            "origins4_4_32 { 192.0.2.2 . 0xc0000202, }",
            "\"pod-a\" . 10.42.1.10",
            "\"pod-a\" . fd00:42:1::10",
            "nodes_ip { 192.0.2.1, 192.0.2.2, }",
            "udp dport 8472 ip daddr @nodes_ip counter drop",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    /// Checks that a node's `ExternalIP`, unlike its further `InternalIP`s, is allowed as the inner
    /// source of VXLAN packets but is not added to the nftables set `nodes_ip`. The rules for
    /// direct server return drop packets from clients in that set, and a hairpinned client can have
    /// an `ExternalIP` as its source address.
    #[test]
    fn an_external_ip_is_only_an_inner_source() {
        let mut options = testing::options();
        Arc::make_mut(&mut options.routes)[0].external_ips = vec![[203, 0, 113, 2].into()];
        Arc::make_mut(&mut options.routes)[0].primary_ips = vec![[198, 51, 100, 2].into()];
        let text = filled(&options, &PodMacs::new());
        assert!(text.contains("198.51.100.2"), "{text}");
        assert!(text.contains("192.0.2.2 . 0xcb007102,"), "{text}");
        assert!(!text.contains("203.0.113.2"), "{text}");
    }

    #[test]
    fn node_and_pod_changes_touch_only_set_elements() {
        let of = |options: &AgentOptions| {
            let mut table = Table::new(String::new());
            let nodes = NodeSets::from_routes(&options.routes);
            fill(
                &mut table,
                options,
                &options.networks[0],
                &PodMacs::new(),
                &nodes,
            );
            table
        };
        let mut options = testing::options();
        let before = of(&options);
        let mut route = options.routes[0].clone();
        route.vtep = "192.0.2.3".parse().unwrap();
        route.prefixes = vec!["10.42.3.0/24".parse().unwrap()];
        Arc::make_mut(&mut options.routes).push(route);
        options.interfaces.pop();
        let script = of(&options).script_from(&before).unwrap();
        let lines: Vec<_> = script.lines().collect();
        assert_eq!(
            lines,
            [
                "add element inet viaduct nodes_ip { 192.0.2.3, }",
                "add element inet viaduct origins4_4_24 { 192.0.2.3 . 0xa2a0300, }",
                "add element inet viaduct origins4_4_32 { 192.0.2.3 . 0xc0000203, }",
                "delete element inet viaduct pods_ip { \"pod-b\" . 10.42.1.11, }",
                "delete element inet viaduct ports { \"pod-b\" : jump pods, }",
            ]
        );
    }

    #[test]
    fn other_networks_get_only_on_link_neighbour_discovery() {
        let mut options = testing::options();
        options.networks.push(options.networks[0].clone());
        options.interfaces[1].endpoint.network = 1;
        let text = filled(&options, &PodMacs::new());
        assert!(text.contains("\"pod-b\" : jump isolated"), "{text}");
        assert!(!text.contains("\"pod-b\" . "), "{text}");
        let isolated = text.split("chain isolated {").nth(1);
        let isolated = isolated.and_then(|rest| rest.split('}').next());
        let rules: Vec<&str> = isolated.expect(&text).lines().map(str::trim).collect();
        let own_macs = drop_spoofed_mac().to_string();
        assert_eq!(
            rules,
            [
                "",
                &*own_macs,
                "jump discovery",
                r#"counter drop comment "no-slow-path""#,
                ""
            ]
        );
        let discovery = text.split("chain discovery {").nth(1).expect(&text);
        let accepted = discovery.lines().filter(|line| line.ends_with("accept"));
        for rule in accepted.take(4) {
            let on_link = rule.contains("daddr fe80::/10") || rule.contains("daddr ff02::");
            assert!(on_link, "{rule}");
        }
    }
}
