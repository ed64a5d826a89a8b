//! Builds the contents of Viaduct's nftables table.

pub(crate) mod antispoof;
pub(crate) mod conntrack_quota;
pub(crate) mod deny_counters;
pub(crate) mod dns;
mod dns_liveness;
mod dns_proxy;
mod egress;
mod encryption;
mod flowtables;
pub(crate) mod host_forward;
mod host_ports;
mod interlock;
mod loading;
mod nat_tracking;
mod node_clients;
pub(crate) mod node_sets;
mod notrack;
mod pmtu_antispoof;
pub(crate) mod pod_to_node;
pub(crate) mod render;
mod shared_hooks;
mod source_grants;
mod source_nat;
pub(crate) mod unshaped;
mod unused_ports;

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use viaduct_ir::DnsFallbacks;
use viaduct_nftables::{Family, Table, Value, owner_comment};
use viaduct_policy::ruleset::PolicyRuleset;
use viaduct_services::ruleset::{base_chains, dsr};

use self::antispoof::PodMacs;
use self::node_sets::NodeSets;
use self::source_nat::SourceNat;
use crate::egress::EgressPlan;
use crate::options::{AgentOptions, NetworkOptions};

/// The start of the names of Viaduct's own interfaces. A VXLAN device can have any name.
pub(crate) const OWN_INTERFACE_PREFIX: &str = "viaduct";
/// The chain that accepts a pod's neighbour discovery.
const DISCOVERY: &str = "discovery";
/// The IPv4 loopback prefix.
const LOOPBACK: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8);

/// The interfaces that the nftables rules refer to, and the overlay MTU.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RulesetInterfaces<'a> {
    /// The VXLAN devices.
    pub(crate) overlay: &'a [&'a str],
    /// The interfaces whose eBPF programs track kernel-NATed connections
    /// (`router/bpf/services/kernel_nat.h`). A Service backend that is reached through one of these
    /// interfaces sees the client pod's real IP.
    pub(crate) nat_tracked: &'a [&'a str],
    /// The interfaces of the pods whose bandwidth limits cannot be applied.
    pub(crate) unshaped: &'a [&'a str],
    /// The largest packet that fits into the tunnels to other nodes, in bytes.
    pub(crate) overlay_mtu: u32,
}

/// The Service, network policy and DNS fallback rules to include in the table, if enabled.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClusterRules<'a> {
    /// The Services' sets and load-balancing chains, without their [`base_chains`].
    pub(crate) services: Option<&'a Table>,
    /// All chains and sets of network policies.
    pub(crate) policies: Option<&'a PolicyRuleset>,
    pub(crate) dns: Option<&'a DnsFallbacks>,
    pub(crate) egress: Option<&'a EgressPlan>,
    /// The load-balancer prefixes that routers send to the nodes.
    pub(crate) routed_prefixes: &'a [IpNet],
    /// Whether the kernel has no conntrack zones.
    pub(crate) lacks_zones: bool,
    /// Whether forwarded pod traffic is marked for the host's firewall.
    pub(crate) marks_forwarded: bool,
    /// Whether the host has a flowtable that would bypass the policies.
    pub(crate) has_flowtable: bool,
    /// The conntrack table, if pods get a quota in it.
    pub(crate) conntrack: Option<conntrack_quota::ConntrackTable>,
}

/// Builds the whole nftables table. If `masquerade` is `Some`, pod traffic that leaves the cluster
/// is masqueraded, except to the listed prefixes.
///
/// The order of the parts matters: among base chains of equal hook and priority, the one added last
/// runs first.
pub(crate) fn build_table(
    options: &AgentOptions,
    macs: &PodMacs,
    nodes: &NodeSets,
    network: &NetworkOptions,
    devices: RulesetInterfaces<'_>,
    masquerade: Option<&[IpNet]>,
    cluster_rules: ClusterRules<'_>,
) -> Table {
    let fallback = options.fallback.as_ref();
    let cluster = &network.cluster_prefixes;
    let underlay = Value::interface(&options.underlay.name);
    let overlay: Vec<Value> = (devices.overlay.iter().copied().map(Value::interface)).collect();
    let has_services = cluster_rules.services.is_some();
    let dsr = has_services && fallback.is_some_and(|it| it.dsr);
    let has_policies = cluster_rules.policies.is_some();

    let mut table = Table::new(owner_comment(fallback.map_or("", |it| &*it.node)));
    loading::fill(&mut table, cluster);
    antispoof::fill(&mut table, options, network, macs, nodes);
    pmtu_antispoof::fill(&mut table, cluster, &overlay, underlay);
    if options.underlay.requires_encryption() {
        encryption::confine_vxlan(&mut table, network, underlay);
        encryption::snat_host_requests(&mut table, network, &options.underlay);
    }
    node_clients::fill(&mut table, options, &overlay, devices.overlay_mtu);
    unshaped::fill(&mut table, devices.unshaped);
    host_ports::fill(&mut table, options);
    unused_ports::fill(
        &mut table,
        cluster_rules.routed_prefixes,
        &network.pod_prefixes,
    );
    if fallback.is_some_and(|it| it.dns) {
        dns::fill(&mut table, network, nodes);
        dns::fill_fallback(
            &mut table,
            network,
            cluster_rules.dns,
            cluster_rules.lacks_zones,
        );
    }
    if let Some(services) = cluster_rules.services {
        table.merge(services);
        table.merge(&base_chains(cluster, dsr, devices.overlay_mtu));
    }
    if let Some(ruleset) = cluster_rules.policies {
        table.merge(&ruleset.table);
        if let Some(plan) = &ruleset.policies.dns_proxy {
            dns_proxy::fill(&mut table, network, plan, cluster_rules.lacks_zones);
        }
    }
    if let Some(plan) = cluster_rules.egress {
        let proxy = (cluster_rules.policies).and_then(|it| it.policies.dns_proxy.as_deref());
        egress::fill(&mut table, plan, network, &options.interfaces, proxy);
    }
    if cluster_rules.marks_forwarded {
        host_forward::fill(
            &mut table,
            network,
            &options.interfaces,
            &overlay,
            has_services,
        );
    }
    if cluster_rules.has_flowtable {
        flowtables::fill(
            &mut table,
            &options.interfaces,
            cluster_rules.egress.is_some(),
        );
    }
    source_grants::fill(&mut table, options, &overlay, cluster_rules.policies);
    interlock::fill(&mut table, cluster, has_policies, has_services);
    notrack::fill(&mut table, network, has_policies);
    let quota = (cluster_rules.conntrack)
        .map(|it| conntrack_quota::fill(&mut table, network, nodes, &options.interfaces, it));
    shared_hooks::fill(&mut table, quota, has_policies, has_services);
    let source_nat = SourceNat {
        network,
        pods: &options.interfaces,
        overlay: &overlay,
        underlay,
        encrypted_vteps: (options.underlay.encryption.as_ref()).map(|_| options.underlay.addresses),
        has_services,
        fast_node_ports: fallback.is_some_and(|it| it.fast_node_ports),
    };
    source_nat.fill(&mut table, masquerade);
    if (cluster_rules.policies).is_some_and(|it| it.policies.host.is_some()) {
        pod_to_node::fill(&mut table, network, &overlay);
        source_nat.fill_relayed(&mut table);
    }
    nat_tracking::fill(
        &mut table,
        network,
        devices.nat_tracked,
        underlay,
        has_services,
    );
    if dsr {
        table.prepend_rule(nat_tracking::REPLIES, dsr::clamp_replies());
    }
    table
}

/// Returns those of `prefixes` that belong to `family`.
fn of_family(prefixes: &[IpNet], family: Family) -> impl Iterator<Item = IpNet> {
    (prefixes.iter().copied()).filter(move |prefix| Family::of(prefix.addr()) == family)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    const NAMES: RulesetInterfaces<'_> = RulesetInterfaces {
        overlay: &["viaduct.1"],
        nat_tracked: &["viaduct.1", "pod-a"],
        unshaped: &[],
        overlay_mtu: 1450,
    };

    fn script(
        options: &AgentOptions,
        masquerade: Option<&[IpNet]>,
        rules: ClusterRules<'_>,
    ) -> String {
        let (macs, nodes) = (PodMacs::new(), NodeSets::from_routes(&options.routes));
        let network = &options.networks[0];
        build_table(options, &macs, &nodes, network, NAMES, masquerade, rules).script()
    }

    #[test]
    fn every_family_has_its_rules() {
        let options = testing::options();
        let unmasqueraded = ["172.16.0.0/12".parse().unwrap()];
        let text = script(&options, Some(&unmasqueraded), ClusterRules::default());
        for part in [
            "ip saddr 10.42.0.0/16 ip daddr 10.42.0.0/16 goto between_pods",
            "snat ip to 10.42.1.0",
            "snat ip6 to fd00:42:1::",
            "ip saddr 10.42.1.0/24 ip daddr != 10.42.0.0/16 ip daddr != 172.16.0.0/12 oifname != \"viaduct.1\" masquerade",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        let without = script(&options, None, ClusterRules::default());
        assert!(!without.contains("masquerade"));
    }

    #[test]
    fn only_a_long_list_of_cluster_cidrs_needs_a_canary() {
        let text = |count| {
            let mut options = testing::options();
            let more = (1..count).map(|it| format!("10.{}.0.0/16", 2 * it).parse::<IpNet>());
            (options.networks[0].cluster_prefixes).extend(more.map(Result::unwrap));
            script(&options, None, ClusterRules::default())
        };
        let guard = "!= @cluster_canary counter drop comment \"rules-loading\"";
        assert!(!text(8).contains(guard));
        assert!(text(9).contains(guard));
    }

    #[test]
    fn only_dnated_connections_get_random_source_ports() {
        let options = testing::options();
        let services = Table::default();
        let rules = ClusterRules {
            services: Some(&services),
            ..ClusterRules::default()
        };
        let text = script(&options, Some(&[]), rules);
        let is_snat = |rule: &&str| rule.contains(" snat ip") || rule.contains(" masquerade");
        for rule in text.lines().filter(is_snat) {
            let is_dnated = rule.contains("ct status dnat") && !rule.contains("127.0.0.0/8");
            assert_eq!(rule.ends_with(" fully-random"), is_dnated, "{rule}");
        }
    }
}
