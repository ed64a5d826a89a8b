//! Anti-spoofing rules for the kernel fallback. They are in the nftables table, which outlives the
//! agent.
//!
//! - A VXLAN packet must come from a known node, with an inner source that belongs to that node.
//!   The kernel's VXLAN device checks neither.
//! - A pod must use one of its own source addresses, and must not send VXLAN packets to a node.
//! - No pod can reach listeners on the host's 127.0.0.1 (CVE-2020-8558).
//! - No pod, local or remote, can lower the tunnels' path MTU. Only underlay routers can
//!   ([`pmtu_antispoof`](super::pmtu_antispoof)).
//! - Pods outside the default network can send only neighbour discovery to the kernel, and it stays
//!   on its link.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use viaduct_encap::MacAddr;
use viaduct_fib::{CHECKED_MARK, DSR_VNI, KNOWN_MARK};
use viaduct_nftables::{Table, quoted};
use viaduct_policy::ruleset::interlock::MARK_SEEN_RULE;

use super::node_sets::{NodeSets, node_set};
use super::pmtu_antispoof::{TOO_BIG, TOO_BIG6};
use crate::options::{AgentOptions, NetworkOptions};

/// The known MACs of pods, by interface name.
pub(crate) type PodMacs = BTreeMap<String, MacAddr>;

/// The bit offset of the VNI from the start of the outer UDP header: 8 bytes of UDP, then 4 bytes
/// of VXLAN header (RFC 7348, section 5).
const VNI_BIT: u32 = 96;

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
    add_tunnel_chain(table, network, nodes);
    add_pod_chains(table, options, macs, nodes);
    table.add_chains(&format!(
        "  chain guard {{\n    type filter hook prerouting priority raw - 10; policy accept;\n    \
         {} accept\n    \
         {TOO_BIG} jump too_big_arrived\n    \
         {TOO_BIG6} jump too_big_arrived\n    \
         iifname != {} iifname vmap @ports\n    \
         udp dport {} fib daddr type local jump tunnels\n  }}\n",
        validated_match(network),
        quoted(&options.underlay.name),
        network.udp_port
    ));
}

/// Returns the nftables match for VXLAN packets that an eBPF program has already validated.
pub(super) fn validated_match(network: &NetworkOptions) -> String {
    let marks = format!("{{ {KNOWN_MARK:#x}, {CHECKED_MARK:#x} }}");
    // The port comes first, as it rules out most packets.
    format!("udp dport {} meta mark {marks}", network.udp_port)
}

/// Returns whether `table` has the anti-spoofing rules for a pod interface.
pub(in crate::fallback) fn covers(table: &Table, interface: &str) -> bool {
    [true, false]
        .iter()
        .any(|&in_default_network| table.has("ports", &port_element(interface, in_default_network)))
}

/// Returns the element for a pod interface in the nftables verdict map named `ports`.
fn port_element(interface: &str, in_default_network: bool) -> String {
    let chain = if in_default_network {
        "pods"
    } else {
        "isolated"
    };
    format!("{} : jump {chain}", quoted(interface))
}

/// Adds the nftables chain that validates incoming VXLAN packets. The chain looks up each packet in
/// sets of (node IP, inner source prefix) pairs, with one set for each address family and prefix
/// length in use. Lookups therefore take constant time, and adding a node only adds set elements.
fn add_tunnel_chain(table: &mut Table, network: &NetworkOptions, nodes: &NodeSets) {
    let mut rules = String::new();
    for (name, set) in &nodes.origins {
        table.set(name, &set.declaration);
        table.set_elements(name, set.sources.elements());
        rules += &set.rule;
    }
    // Only known nodes may forward client packets on the DSR VNI.
    let clients = format!("@th,{VNI_BIT},24 {:#x}", DSR_VNI.get());
    table.add_chains(&format!(
        "  chain tunnels {{\n    {clients} ip saddr != @nodes_ip counter drop\n    {clients} ip6 saddr != @nodes_ip6 counter drop\n    \
         @th,{VNI_BIT},24 != {} accept\n{rules}    counter drop\n  }}\n",
        network.vni.get()
    ));
}

/// Adds the nftables sets that hold each pod's IPs and MAC. Also adds the chains that check the
/// packets from pods against those sets.
fn add_pod_chains(table: &mut Table, options: &AgentOptions, macs: &PodMacs, nodes: &NodeSets) {
    table.map("ports", "type ifname : verdict");
    table.set("macs_known", "type ifname");
    table.set("pods_mac", "type ifname . ether_addr");
    table.set("pods_ip", "type ifname . ipv4_addr");
    table.set("pods_ip6", "type ifname . ipv6_addr");
    for pod in &options.ports {
        let (interface, in_default_network) = (&pod.interface, pod.network == 0);
        table.put("ports", &port_element(interface, in_default_network));
        for address in pod.addresses.iter().filter(|_| in_default_network) {
            let set = if address.is_ipv4() {
                "pods_ip"
            } else {
                "pods_ip6"
            };
            table.put(set, &format!("{} . {address}", quoted(interface)));
        }
    }
    for (interface, mac) in macs {
        let interface = quoted(interface);
        table.put("macs_known", &interface);
        table.put("pods_mac", &format!("{interface} . {mac}"));
    }
    let tunnels = drop_pod_vxlan(table, options, nodes);
    // Neighbour discovery uses a link-local source, or the unspecified one while an address is
    // tentative (RFC 4861, 4862). Other traffic must not: network policies match a pod's own
    // addresses and would miss it.
    table.add_chains(&format!(
        "{DISCOVERY}  chain othersip {{\n    counter drop\n  }}\n  \
         chain othersip6 {{\n    ip6 saddr != {{ ::, fe80::/10 }} counter drop\n    \
         jump discovery\n    \
         ip6 saddr fe80::/10 ip6 daddr fe80::/10 meta l4proto icmpv6 return\n    counter drop\n  }}\n  \
         chain pods {{\n{MARK_SEEN_RULE}    {TOO_BIG} jump too_big\n    {TOO_BIG6} jump too_big\n{tunnels}{OWN_MACS}{NO_ROUTERS}    \
         meta nfproto ipv4 iifname . ip saddr != @pods_ip goto othersip\n    \
         meta nfproto ipv6 iifname . ip6 saddr != @pods_ip6 goto othersip6\n    \
         ip daddr {{ 127.0.0.0/8, 224.0.0.0/4, 255.255.255.255 }} counter drop\n    \
         ip6 daddr ff00::/8 jump discovery\n    \
         ip6 daddr ff00::/8 counter drop\n  }}\n  \
         chain isolated {{\n{OWN_MACS}    jump discovery\n    counter drop\n  }}\n"
    ));
}

/// Adds the nftables sets of node IPs to `table`. Returns the rules that drop packets sent by pods
/// to a VXLAN UDP port of any node.
fn drop_pod_vxlan(table: &mut Table, options: &AgentOptions, nodes: &NodeSets) -> String {
    table.set("nodes_ip", "type ipv4_addr");
    table.set("nodes_ip6", "type ipv6_addr");
    table.set_elements("nodes_ip", nodes.addresses.elements());
    table.set_elements("nodes_ip6", nodes.addresses6.elements());
    for own in options.underlay.addresses.iter() {
        table.put(node_set(own), &own.to_string());
    }
    let ports: BTreeSet<u16> = options.networks.iter().map(|n| n.udp_port).collect();
    let mut tunnels = String::new();
    for port in ports {
        for to in [
            "ip daddr @nodes_ip",
            "ip6 daddr @nodes_ip6",
            "fib daddr type local",
        ] {
            let _ = writeln!(tunnels, "    udp dport {port} {to} counter drop");
        }
    }
    tunnels
}

/// The nftables chain that accepts neighbour discovery packets. All other packets return to the
/// calling chain.
///
/// The ICMPv6 header must directly follow the IPv6 header, and the hop limit must be 255. The
/// destination must be link-local, or the multicast group that RFC 4861 specifies for the type
/// (sections 4.1, 4.3 and 4.4). The kernel would forward a packet with any other destination,
/// whatever it contains.
const DISCOVERY: &str = "  chain discovery {
    ip6 nexthdr != icmpv6 return
    ip6 hoplimit != 255 return
    ip6 daddr fe80::/10 icmpv6 type { nd-router-solicit, nd-neighbor-solicit, nd-neighbor-advert } accept
    ip6 daddr ff02::2 icmpv6 type nd-router-solicit accept
    ip6 daddr ff02::1:ff00:0/104 icmpv6 type nd-neighbor-solicit accept
    ip6 daddr ff02::1 icmpv6 type nd-neighbor-advert accept
  }
";

/// The rule that drops router advertisements and redirects from pods.
const NO_ROUTERS: &str = "    icmpv6 type { nd-router-advert, nd-redirect } counter drop\n";

/// The rule that drops frames with a spoofed source MAC, for pods whose MAC is known.
const OWN_MACS: &str = "    iifname @macs_known iifname . ether saddr != @pods_mac counter drop\n";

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
            "@th,224,16 0x0800 ip saddr . @th,336,32 & 0xffffff00 @origins4_4_24 accept",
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

    /// Checks that a node's secondary address, such as an `ExternalIP`, is allowed as the inner
    /// source of VXLAN packets but is not added to the nftables set `nodes_ip`. The rules for
    /// direct server return drop packets from clients in that set, and a hairpinned client can have
    /// an `ExternalIP` as its source address.
    #[test]
    fn a_secondary_address_is_only_an_inner_source() {
        let mut options = testing::options();
        Arc::make_mut(&mut options.routes)[0].secondary_addresses = vec![[203, 0, 113, 2].into()];
        let text = filled(&options, &PodMacs::new());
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
        options.ports.pop();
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
        options.ports[1].endpoint.network = 1;
        let text = filled(&options, &PodMacs::new());
        assert!(text.contains("\"pod-b\" : jump isolated"), "{text}");
        assert!(!text.contains("\"pod-b\" . "), "{text}");
        let isolated = text.split("chain isolated {").nth(1);
        let isolated = isolated.and_then(|rest| rest.split('}').next());
        let rules: Vec<&str> = isolated.expect(&text).lines().map(str::trim).collect();
        assert_eq!(
            rules,
            ["", OWN_MACS.trim(), "jump discovery", "counter drop", ""]
        );
        let discovery = text.split("chain discovery {").nth(1).expect(&text);
        let accepted = discovery.lines().filter(|line| line.ends_with("accept"));
        for rule in accepted.take(4) {
            let on_link = rule.contains("daddr fe80::/10") || rule.contains("daddr ff02::");
            assert!(on_link, "{rule}");
        }
    }
}
