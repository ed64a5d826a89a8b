//! Builds the contents of Viaduct's nftables table.

pub(super) mod antispoof;
pub(super) mod dns;
mod host_ports;
pub(super) mod node_sets;
mod pmtu_antispoof;
pub(super) mod render;

use std::fmt::Write as _;

use ipnet::IpNet;
use viaduct_fib::{
    ANSWER_MARK, DnsFallbacks, MAYBE_ANSWER_MARK, RETURNED_MARK, SERVED_MARK, TRANSLATED_MARK,
};
use viaduct_nftables::{Table, owner_comment, quoted};
use viaduct_policy::ruleset::{FROM_POD, PolicyRules, interlock};
use viaduct_services::ruleset::ServiceRules;

use self::antispoof::PodMacs;
use self::node_sets::NodeSets;
use super::plan;
use crate::options::{AgentOptions, NetworkOptions};

/// An nftables match for DNATed packets that meet two conditions. The packet travels in its
/// connection's original direction, and it leaves through an interface whose eBPF programs track
/// NATed connections ([`RulesetInterfaces::nat_tracked`]).
const FOLLOWED: &str =
    "ct status dnat ct direction original meta l4proto { tcp, udp, sctp } oifname @followed";
/// The mark bit with which kube-proxy requests masquerading (`--iptables-masquerade-bit`).
const KUBE_PROXY_MASQUERADE_BIT: u32 = 1 << 14;

/// The interfaces that the nftables rules refer to, and the overlay MTU.
#[derive(Clone, Copy, Debug)]
pub(super) struct RulesetInterfaces<'a> {
    /// The VXLAN devices.
    pub(super) overlay: &'a [&'a str],
    /// The interfaces whose eBPF programs track kernel-NATed connections
    /// (`router/bpf/translated.h`). A Service backend that is reached through one of these
    /// interfaces sees the client pod's real IP.
    pub(super) nat_tracked: &'a [&'a str],
    /// The largest packet that fits into the tunnels to other nodes, in bytes.
    pub(super) overlay_mtu: u32,
}

/// The Service, network policy and DNS fallback rules to include in the table, if enabled.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClusterRules<'a> {
    pub(super) services: Option<&'a ServiceRules>,
    pub(super) policies: Option<&'a PolicyRules>,
    pub(super) dns: Option<&'a DnsFallbacks>,
    /// Whether the kernel has no conntrack zones.
    pub(super) lacks_zones: bool,
}

/// Builds the whole nftables table.
///
/// - Pod-to-pod packets bypass conntrack. The kernel sees only those that the workers leave to it,
///   and would consider such partial connections invalid. Packets of policy-enforced pods are
///   tracked, because their verdict depends on which side opened the connection ([`PolicyRules`]).
/// - VXLAN packets bypass conntrack in both directions. Otherwise each pod flow would create an
///   unreplied entry on the host.
/// - Packets that enter the tunnel with a source outside the cluster, and DNATed pod-to-pod packets
///   (Service or `hostPort`), are SNATed to the node's overlay address. The reply then returns to
///   this node's kernel, which can reverse the NAT, rather than to a worker. Local pods' packets
///   keep their source if eBPF programs track the connection ([`FOLLOWED`]).
/// - That SNAT runs before other source NAT, such as kube-proxy's at `srcnat`. At equal priority
///   the kernel runs the newest chain first, and a reply to the node's underlay IP would bypass the
///   tunnel.
/// - The SNAT of a DNATed connection picks a random source port, as in kube-proxy. Two clients with
///   the same port could otherwise race for one conntrack tuple, and one would lose its packet.
/// - If `masquerade` is `Some`, pod traffic that leaves the cluster is masqueraded, except to the
///   listed prefixes. It keeps its source port if possible, which NAT traversal (STUN) relies on.
/// - Host ports are DNATed to pods ([`host_ports`]), and Services to their backends
///   ([`ServiceRules`]).
/// - Spoofed packets are dropped ([`antispoof`]), and isolated pods' packets are released
///   ([`interlock`]).
pub(super) fn build_table(
    options: &AgentOptions,
    macs: &PodMacs,
    nodes: &NodeSets,
    network: &NetworkOptions,
    devices: RulesetInterfaces<'_>,
    masquerade: Option<&[IpNet]>,
    cluster_rules: ClusterRules<'_>,
) -> Table {
    let overlay: Vec<String> = devices.overlay.iter().copied().map(quoted).collect();
    let device = format!("{{ {} }}", overlay.join(", "));
    let mut translated = String::new();
    let mut followed = String::new();
    let mut outside = String::new();
    // When the agent implements Services, it owns the marks, and kube-proxy's bit has no meaning.
    let unmarked = match cluster_rules.services {
        Some(_) => String::new(),
        None => format!("meta mark & {KUBE_PROXY_MASQUERADE_BIT:#x} == 0 "),
    };
    for own in plan::own_addresses(network) {
        let v4 = own.is_ipv4();
        let family = if v4 { "ip" } else { "ip6" };
        let cluster = prefix_set(&network.cluster_prefixes, v4);
        let pods = prefix_set(&network.pod_prefixes, v4);
        let snat = format!("snat {family} to {own}");
        let into_tunnel = format!("oifname {device} {family} saddr != {cluster} {snat}");
        let _ = writeln!(
            translated,
            "    ct status dnat {into_tunnel} fully-random\n    {into_tunnel}"
        );
        let own_pods = if v4 { "@pods_ip" } else { "@pods_ip6" };
        let from_local_pod =
            format!("iifname . {family} saddr {own_pods} {family} daddr {cluster}");
        // Skip SNAT, except for hairpin traffic and packets that kube-proxy marked for
        // masquerading.
        let _ = writeln!(
            translated,
            "    {FOLLOWED} {from_local_pod} oifname . {family} saddr != {own_pods} {unmarked}accept"
        );
        let _ = writeln!(
            followed,
            "    {from_local_pod} meta mark set {TRANSLATED_MARK:#x}"
        );
        let _ = writeln!(
            translated,
            "    ct status dnat {family} saddr {cluster} {family} daddr {cluster} {snat} fully-random"
        );
        if cluster_rules.services.is_some() {
            // Masquerade if the backend is another node's host. It would otherwise reply directly
            // to the client, or see its own address as the source.
            let underlay = quoted(&options.underlay.name);
            for to_service in ServiceRules::dnat_matches(family) {
                let _ = writeln!(
                    translated,
                    "    {to_service} oifname {underlay} {family} daddr != {cluster} masquerade fully-random"
                );
            }
        }
        if v4 {
            // A pod cannot reply to 127.0.0.1, so SNAT `hostPort` connections from loopback.
            let _ = writeln!(
                translated,
                "    ct status dnat ip saddr 127.0.0.0/8 oifname != \"lo\" snat ip to {own}"
            );
        }
        if let Some(exempt) = masquerade {
            let inside = prefix_set(&[&network.cluster_prefixes, exempt].concat(), v4);
            let _ = writeln!(
                outside,
                "    {family} saddr {pods} {family} daddr != {inside} oifname != {device} masquerade"
            );
        }
    }
    let node = options.fallback.as_ref().map_or("", |path| &*path.node);
    let mut table = Table::new(owner_comment(node));
    antispoof::fill(&mut table, options, network, macs, nodes);
    pmtu_antispoof::fill(
        &mut table,
        &network.cluster_prefixes,
        &device,
        &options.underlay.name,
    );
    host_ports::fill(&mut table, options);
    if options.fallback.as_ref().is_some_and(|path| path.dns) {
        dns::fill(&mut table, network, nodes);
        dns::fill_fallback(
            &mut table,
            network,
            cluster_rules.dns,
            cluster_rules.lacks_zones,
        );
    }
    if let Some(services) = cluster_rules.services {
        services.fill(&mut table, &network.cluster_prefixes, devices.overlay_mtu);
    }
    if let Some(policies) = cluster_rules.policies {
        policies.fill(&mut table, &network.cluster_prefixes);
    }
    let policy_chain = cluster_rules.policies.map(|_| FROM_POD);
    table.add_chains(&interlock::chains(policy_chain));
    table.add_chains(&notrack_chains(network, cluster_rules.policies.is_some()));
    table.add_chains(&format!(
        "  chain translated {{\n    type nat hook postrouting priority srcnat - 5; policy accept;\n{translated}  }}\n  \
         chain outside {{\n    type nat hook postrouting priority srcnat; policy accept;\n{outside}  }}\n"
    ));
    let mut reply_rules = String::new();
    if cluster_rules.services.is_some() {
        add_offload_marks(&options.underlay.name, &mut followed, &mut reply_rules);
    }
    add_nat_tracking(&mut table, devices.nat_tracked, &followed, &reply_rules);
    table
}

/// Returns the chains that exempt VXLAN and pod-to-pod packets from conntrack.
fn notrack_chains(network: &NetworkOptions, has_policies: bool) -> String {
    // Both marks, in one comparison.
    const { assert!(MAYBE_ANSWER_MARK == ANSWER_MARK | 1 && ANSWER_MARK & 1 == 0) };
    let mut rules = format!("    meta mark & 0xfffffffe == {ANSWER_MARK:#x} accept\n");
    for own in plan::own_addresses(network) {
        let family = if own.is_ipv4() { "ip" } else { "ip6" };
        let cluster = prefix_set(&network.cluster_prefixes, own.is_ipv4());
        let _ = writeln!(
            rules,
            "    {family} saddr {cluster} {family} daddr {cluster} goto between_pods"
        );
    }
    let (port, checked) = (network.udp_port, antispoof::validated_match(network));
    let between_pods = between_pods(has_policies);
    format!(
        "{between_pods}  chain untracked {{\n    type filter hook prerouting priority raw; policy accept;\n    \
         {checked} notrack accept\n{rules}    \
         udp dport {port} fib daddr type local notrack\n  }}\n  \
         chain untracked_out {{\n    type filter hook output priority raw; policy accept;\n    \
         udp dport {port} notrack\n  }}\n"
    )
}

/// Returns the chain that exempts pod-to-pod packets from conntrack. Packets of pods that a network
/// policy selects are still tracked.
fn between_pods(has_policies: bool) -> String {
    let mut chain = "  chain between_pods {\n".to_owned();
    if has_policies {
        for (ip, six) in [("ip", ""), ("ip6", "6")] {
            for end in ["saddr", "daddr"] {
                let _ = writeln!(chain, "    {ip} {end} @policed{six} accept");
            }
        }
    }
    chain + "    fib daddr type != local notrack\n  }\n"
}

/// Appends nftables rules that set a packet mark on two kinds of NATed packets: packets going to
/// pods or other nodes, and replies going to external clients. The eBPF programs use the marks to
/// offload long-lived connections (`router/bpf/nat.h`). The rules do not change packets that other
/// software has marked.
fn add_offload_marks(underlay: &str, request_rules: &mut String, reply_rules: &mut String) {
    let _ = writeln!(
        request_rules,
        "    meta mark 0 meta mark set {SERVED_MARK:#x}"
    );
    for out in ["@followed", &quoted(underlay)] {
        let _ = writeln!(
            reply_rules,
            "    oifname {out} meta mark {{ 0, {ANSWER_MARK:#x} }} meta mark set {RETURNED_MARK:#x}"
        );
    }
}

/// Adds the nftables chains that mark DNATed connections so that the eBPF programs track those
/// connections. Also adds the chains for the reply packets that the eBPF programs pass to the
/// kernel. `request_rules` apply to a connection's original direction, and `reply_rules` apply to
/// its reply direction.
fn add_nat_tracking(
    table: &mut Table,
    interfaces: &[&str],
    request_rules: &str,
    reply_rules: &str,
) {
    table.set("followed", "type ifname");
    for name in interfaces {
        table.put("followed", &quoted(name));
    }
    // `ct status` never matches an untracked packet, even when negated. The rule therefore selects
    // DNATed packets instead of excluding the others.
    //
    // An invalid reply belongs to a connection that conntrack has dropped, and its client would
    // reject it. Fragments and ICMP errors may belong to connections that conntrack never saw.
    table.add_chains(&format!(
        "  chain translated_by_pods {{\n    type filter hook postrouting priority srcnat + 10; policy accept;\n    \
         ct status dnat meta l4proto {{ tcp, udp, sctp }} goto translated_both_ways\n  }}\n  \
         chain translated_both_ways {{\n    \
         ct direction reply goto translated_answers\n    oifname != @followed accept\n{request_rules}  }}\n  \
         chain translated_answers {{\n{reply_rules}  }}\n  \
         chain unknown {{\n    type filter hook prerouting priority mangle; policy accept;\n    \
         meta mark {ANSWER_MARK:#x} ct state invalid counter drop\n    \
         meta mark {MAYBE_ANSWER_MARK:#x} ct state invalid notrack\n  }}\n"
    ));
}

fn prefix_set(prefixes: &[IpNet], v4: bool) -> String {
    let of_family = prefixes.iter().filter(|p| p.addr().is_ipv4() == v4);
    let all: Vec<String> = of_family.map(ToString::to_string).collect();
    format!("{{ {} }}", all.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    const NAMES: RulesetInterfaces<'_> = RulesetInterfaces {
        overlay: &["viaduct.1"],
        nat_tracked: &["viaduct.1", "pod-a"],
        overlay_mtu: 1450,
    };

    #[test]
    fn every_family_has_its_rules() {
        let options = testing::options();
        let text = build_table(
            &options,
            &PodMacs::new(),
            &NodeSets::from_routes(&options.routes),
            &options.networks[0],
            NAMES,
            Some(&["172.16.0.0/12".parse().unwrap()]),
            ClusterRules::default(),
        )
        .script();
        for part in [
            "ip saddr { 10.42.0.0/16 } ip daddr { 10.42.0.0/16 } goto between_pods",
            "snat ip to 10.42.1.0",
            "snat ip6 to fd00:42:1::",
            "ip saddr { 10.42.1.0/24 } ip daddr != { 10.42.0.0/16, 172.16.0.0/12 } oifname != { \"viaduct.1\" } masquerade",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        let without = build_table(
            &options,
            &PodMacs::new(),
            &NodeSets::from_routes(&options.routes),
            &options.networks[0],
            NAMES,
            None,
            ClusterRules::default(),
        )
        .script();
        assert!(!without.contains("masquerade"));
    }

    #[test]
    fn only_dnated_connections_get_random_source_ports() {
        let options = testing::options();
        let services = ServiceRules::default();
        let text = build_table(
            &options,
            &PodMacs::new(),
            &NodeSets::from_routes(&options.routes),
            &options.networks[0],
            NAMES,
            Some(&[]),
            ClusterRules {
                services: Some(&services),
                ..ClusterRules::default()
            },
        )
        .script();
        let is_snat = |rule: &&str| rule.contains(" snat ip") || rule.contains(" masquerade");
        for rule in text.lines().filter(is_snat) {
            let is_dnated = rule.contains("ct status dnat") && !rule.contains("127.0.0.0/8");
            assert_eq!(rule.ends_with(" fully-random"), is_dnated, "{rule}");
        }
    }
}
