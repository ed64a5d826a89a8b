//! Predicts whether the host's own firewall drops VXLAN, WireGuard, gossip or pod packets.
//! [`ForwardRule`] lets pod traffic through a `FORWARD` chain whose policy is `DROP`.
//!
//! The rules are evaluated statically, because a test packet would not arrive on the interfaces
//! that matter. Set elements, marks, limits and iptables modules are not evaluated. A verdict that
//! depends on them becomes a note rather than a problem.

mod commands;
mod flowtables;
mod forward_rule;
mod iptables;
mod model;
mod nft_json;
mod scan;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};
use viaduct_ir::DnsProxyPlan;
use viaduct_nftables::TABLE;
use viaduct_nftables::host_forward::COMMENT;

pub(crate) use self::flowtables::Flowtables;
pub(crate) use self::forward_rule::ForwardRule;
use self::model::{ChainVerdict, HostTable, NetfilterHook, PacketClass};
pub(crate) use self::scan::{HostScan, ScanResult, host_problems};
use crate::options::{AgentOptions, NetworkOptions};
use crate::ruleset::host_forward::MARK_BIT;

/// The host's firewall rules are evaluated against sample packets. This constant limits how many
/// nodes, and how many pods, supply addresses for those packets.
const MAX_SAMPLES: usize = 64;
/// The IP protocol number of UDP.
const UDP: u8 = 17;
/// The IP protocol number of TCP.
const TCP: u8 = 6;

/// The findings of a scan of the host's own firewall rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FirewallFindings {
    /// Messages about rules that break traffic.
    pub(crate) problems: Vec<String>,
    /// Informational messages, for example about rules that might drop packets.
    pub(crate) notes: Vec<String>,
}

/// The classes of packets to evaluate against the host's firewall, and the kube-proxy checks to
/// run.
#[derive(Clone, Debug, Default)]
pub(crate) struct FirewallProbes {
    packets: Vec<(PacketClass, TrafficKind)>,
    /// Whether the agent implements Kubernetes Services. If it does, kube-proxy's rules must not be
    /// installed on the host.
    services: bool,
    /// Whether kube-proxy's SNAT would hide client IPs from the network policies that this node
    /// enforces.
    pub(crate) hides_clients: bool,
    /// Whether the agent appends its accept rule to iptables-nft's `FORWARD` chains.
    pub(crate) appends_rule: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TrafficKind {
    Vxlan,
    Gossip,
    Wireguard,
    Standby,
    Pods,
    /// Connections from pods to this host, or to destinations outside the cluster.
    Outbound,
}

/// The host's firewall rules, as the unparsed output of `nft` and of iptables-legacy. The output of
/// a tool is `None` if it failed, or if the host has no tables of the kind that it manages.
#[derive(Debug, Default)]
struct RuleListings {
    pub(crate) nft: Option<String>,
    /// The iptables-legacy listings: IPv4, then IPv6.
    pub(crate) legacy: [Option<String>; 2],
}

/// Evaluates `probes` against every table except Viaduct's own.
fn evaluate(listings: &RuleListings, probes: &FirewallProbes) -> FirewallFindings {
    let mut found = FirewallFindings::default();
    let mut tables = Vec::new();
    if let Some(text) = &listings.nft {
        match nft_json::parse_tables(text, TABLE) {
            Ok(all) => tables.extend(all),
            Err(error) => found.notes.push(format!(
                "cannot parse the host's firewall rules ({error}): it is unknown whether they \
                 drop packets between nodes"
            )),
        }
    }
    for (text, v4) in listings.legacy.iter().zip([true, false]) {
        let text = text.as_deref().unwrap_or_default();
        tables.extend(iptables::parse_tables(text, v4));
    }
    for table in &tables {
        if probes.services && has_kube_proxy_rules(table) {
            found.problems.push(format!(
                "table {} has kube-proxy rules, which can send connections to outdated backends; \
                 remove kube-proxy if it runs, and then run `kube-proxy --cleanup` on this node",
                table.name
            ));
        } else if probes.hides_clients && has_kube_proxy_rules(table) {
            found.problems.push(format!(
                "table {} has kube-proxy rules, and no tc program tracks their NAT: Service \
                 backends and network policies see this node's address instead of the client's; \
                 set `ebpf.pods` and `underlay.hook` to \"tc\", or set `services = true` in \
                 [kubernetes] (chart value services.enabled) and remove kube-proxy",
                table.name
            ));
        }
        for (probe, kind) in &probes.packets {
            for (chain, fate) in table.verdicts(probe) {
                let Some(command) = accept_command(table, chain, probe) else {
                    report_verdict(&mut found, table, chain, fate, (probe, *kind));
                    continue;
                };
                if !(probes.appends_rule && table.is_iptables_nft_forward(chain)) {
                    let probe = PacketClass {
                        fix: format!("accept them with: {command}"),
                        ..probe.clone()
                    };
                    report_verdict(&mut found, table, chain, fate, (&probe, *kind));
                }
            }
        }
    }
    for all in [&mut found.problems, &mut found.notes] {
        let mut seen = BTreeSet::new();
        all.retain(|one| seen.insert(one.clone()));
    }
    found
}

/// Returns the command that appends the rule for marked packets to `chain`, if the packets of
/// `probe` are marked and can reach the drop policy of that forward chain.
fn accept_command(table: &HostTable, chain: &str, probe: &PacketClass) -> Option<String> {
    if !probe.is_marked || !table.reaches_forward_policy(probe, chain) {
        return None;
    }
    let iptables = if probe.is_v4() {
        "iptables"
    } else {
        "ip6tables"
    };
    let rule = format!(
        "-A FORWARD -m mark --mark {MARK_BIT:#x}/{MARK_BIT:#x} -m comment --comment {COMMENT} -j ACCEPT"
    );
    let mut name = table.name.split(' ');
    Some(match (name.next()?, name.next()?, name.next()) {
        (_, "filter", Some(_)) => format!("{iptables}-legacy {rule}"),
        (_, name, Some(_)) => format!("{iptables}-legacy -t {name} {rule}"),
        _ if table.is_iptables_nft_forward(chain) => format!("{iptables}-nft {rule}"),
        (family, name, None) => format!(
            "nft add rule {family} {name} {chain} mark and {MARK_BIT:#x} != 0 accept comment {COMMENT}"
        ),
    })
}

/// Returns whether `table` holds kube-proxy's NAT rules, from either its nftables or its iptables
/// mode.
fn has_kube_proxy_rules(table: &HostTable) -> bool {
    let chain = table.chains.get("KUBE-SERVICES");
    let by_iptables = chain.is_some_and(|chain| !chain.rules.is_empty());
    by_iptables || table.name.ends_with(" kube-proxy")
}

fn report_verdict(
    found: &mut FirewallFindings,
    table: &HostTable,
    chain: &str,
    verdict: ChainVerdict,
    (probe, kind): (&PacketClass, TrafficKind),
) {
    let (what, mend) = (&probe.description, &probe.fix);
    let chain = format!("{} {chain}", table.name);
    match (verdict, kind) {
        // Most of kube-proxy's chains may drop a new connection. A failing handshake is reported.
        (ChainVerdict::Passes, _)
        | (ChainVerdict::MayBeDropped, TrafficKind::Wireguard | TrafficKind::Standby) => {}
        (ChainVerdict::Dropped, TrafficKind::Vxlan) => found.problems.push(format!(
            "firewall chain {chain} drops {what}: this breaks the kernel fallback, which connects \
             this host to other nodes' pods and forwards packets that the fast path and the \
             workers do not; {mend}"
        )),
        (ChainVerdict::Dropped, TrafficKind::Gossip) => found.problems.push(format!(
            "firewall chain {chain} drops {what}: nodes cannot discover each other; {mend}"
        )),
        (ChainVerdict::Dropped, TrafficKind::Wireguard) => found.problems.push(format!(
            "firewall chain {chain} drops {what}: no pod traffic passes between nodes; {mend}"
        )),
        (ChainVerdict::Dropped, TrafficKind::Standby) => found.problems.push(format!(
            "firewall chain {chain} drops {what}: pod traffic between nodes can stop with the \
             agent; {mend}"
        )),
        (ChainVerdict::Dropped, TrafficKind::Pods) => found.problems.push(format!(
            "firewall chain {chain} drops {what} in the kernel fallback, while the workers \
             forward them; {mend}"
        )),
        (ChainVerdict::Dropped, TrafficKind::Outbound) => found
            .problems
            .push(format!("firewall chain {chain} drops {what}; {mend}")),
        // Only a drop policy is worth a note, because most firewalls drop some packets.
        (ChainVerdict::MayBeDropped, TrafficKind::Outbound) if !mend.contains(COMMENT) => {}
        (ChainVerdict::MayBeDropped, TrafficKind::Pods) => found.notes.push(format!(
            "firewall chain {chain} may drop some or all {what}: it applies only to the kernel \
             fallback, and the workers forward them"
        )),
        (ChainVerdict::MayBeDropped, _) => found.notes.push(format!(
            "firewall chain {chain} may drop {what}: that depends on sets, modules or other \
             matches that Viaduct does not evaluate; {mend}"
        )),
    }
}

impl FirewallProbes {
    /// Builds the classes of VXLAN, gossip and pod-to-pod packets to evaluate against the host's
    /// firewall. They are derived from this node's addresses, peers and pods.
    pub(crate) fn new(options: &AgentOptions, network: &NetworkOptions, devices: &[&str]) -> Self {
        let mut probes = Self {
            services: options
                .fallback
                .as_ref()
                .is_some_and(|it| it.services.is_some()),
            appends_rule: options
                .fallback
                .as_ref()
                .is_some_and(|it| it.accept_forward),
            ..Self::default()
        };
        let underlay = &options.underlay.name;
        for own in options.underlay.addresses.iter() {
            let like = |address: &IpAddr| address.is_ipv4() == own.is_ipv4();
            let vteps = options.routes.iter().map(|route| route.vtep).filter(like);
            let ours = (own, underlay.as_str());
            let port = network.udp_port;
            let what = format!("tunnel packets (UDP port {port} on {underlay})");
            probes.add_udp(&what, port, ours, vteps.clone(), TrafficKind::Vxlan);
            let encryption = options.underlay.encryption.as_ref();
            for (port, kind) in [
                (encryption.map(|it| it.port), TrafficKind::Wireguard),
                (
                    encryption.and_then(|it| it.standby_port),
                    TrafficKind::Standby,
                ),
            ] {
                if let Some(port) = port {
                    let what = format!("WireGuard messages (UDP port {port} on {underlay})");
                    probes.add_udp(&what, port, ours, vteps.clone(), kind);
                }
            }
            if let Some(port) = options.gossip_port {
                let what = format!("gossip (UDP port {port} on {underlay})");
                let peers = options.peers.iter().copied().filter(like);
                probes.add_udp(&what, port, ours, peers, TrafficKind::Gossip);
            }
        }
        probes.add_pod_traffic(options, network, devices);
        probes
    }

    /// Adds two classes of packets to evaluate against the host's firewall. The first class is
    /// inbound UDP traffic from the addresses in `others` to this node. The second is outbound UDP
    /// traffic from this node to those addresses. Both have the destination port `port`.
    fn add_udp(
        &mut self,
        what: &str,
        port: u16,
        (own, underlay): (IpAddr, &str),
        others: impl Iterator<Item = IpAddr>,
        kind: TrafficKind,
    ) {
        let mut others: Vec<IpNet> = others.take(MAX_SAMPLES).map(IpNet::from).collect();
        if others.is_empty() {
            others = non_loopback_prefixes(own);
        }
        let own = vec![IpNet::from(own)];
        let states = match kind {
            // Viaduct's table exempts these packets from conntrack.
            TrafficKind::Vxlan | TrafficKind::Pods => vec!["untracked"],
            _ => vec!["new", "established"],
        };
        let inbound = PacketClass {
            description: format!("other nodes' {what}"),
            fix: format!("accept UDP port {port} in that chain"),
            hooks: vec![
                NetfilterHook::Ingress,
                NetfilterHook::Prerouting,
                NetfilterHook::Input,
            ],
            iif: vec![underlay.to_owned()],
            oif: Vec::new(),
            source: others.clone(),
            destination: own.clone(),
            protocol: Some(UDP),
            port: Some(port),
            states,
            local: true,
            is_marked: false,
        };
        let outbound = PacketClass {
            description: format!("this node's {what}"),
            hooks: vec![NetfilterHook::Output, NetfilterHook::Postrouting],
            iif: Vec::new(),
            oif: inbound.iif.clone(),
            source: own,
            destination: others,
            local: false,
            ..inbound.clone()
        };
        self.packets.extend([(inbound, kind), (outbound, kind)]);
    }

    /// Adds the queries that nftables redirects to the DNS proxy.
    pub(crate) fn add_dns_proxy(&mut self, options: &AgentOptions, plan: &DnsProxyPlan) {
        for proxy in &plan.listen {
            let (own, port) = (proxy.ip(), proxy.port());
            let mut clients = plan.clients.iter().flat_map(|it| &it.addresses);
            let Some(&client) = clients.find(|it| it.is_ipv4() == own.is_ipv4()) else {
                continue;
            };
            let links = options.interfaces.iter().take(MAX_SAMPLES);
            let queries = PacketClass {
                description: "the DNS queries of pods with domain rules".into(),
                fix: format!("accept UDP and TCP port {port} from pods in that chain"),
                hooks: vec![NetfilterHook::Input],
                iif: links.map(|pod| pod.interface.clone()).collect(),
                oif: Vec::new(),
                source: vec![client.into()],
                destination: vec![own.into()],
                protocol: Some(UDP),
                port: Some(port),
                states: vec!["new"],
                local: true,
                is_marked: false,
            };
            self.packets.push((queries, TrafficKind::Outbound));
        }
    }

    fn add_pod_traffic(
        &mut self,
        options: &AgentOptions,
        network: &NetworkOptions,
        devices: &[&str],
    ) {
        let carried = options.interfaces.iter().filter(|pod| pod.network == 0);
        let links = carried.take(MAX_SAMPLES).map(|pod| pod.interface.clone());
        let links: Vec<String> = links.collect();
        if links.is_empty() {
            return;
        }
        let devices: Vec<String> = devices.iter().map(|&name| name.to_owned()).collect();
        for v4 in [true, false] {
            let of = |all: &[IpNet]| -> Vec<IpNet> {
                let all = all.iter().filter(|net| net.addr().is_ipv4() == v4);
                all.copied().collect()
            };
            let (own, cluster) = (of(&network.pod_prefixes), of(&network.cluster_prefixes));
            if own.is_empty() || cluster.is_empty() {
                continue;
            }
            let between_pods = PacketClass {
                description: "packets between pods".into(),
                fix: "accept traffic from and to pods in that chain".into(),
                hooks: vec![
                    NetfilterHook::Prerouting,
                    NetfilterHook::Forward,
                    NetfilterHook::Postrouting,
                ],
                iif: links.clone(),
                oif: links.clone(),
                source: own.clone(),
                destination: own.clone(),
                protocol: None,
                port: None,
                states: vec!["untracked"],
                local: false,
                is_marked: self.appends_rule,
            };
            let outbound = PacketClass {
                description: "pods' connections to the outside".into(),
                hooks: vec![NetfilterHook::Forward],
                oif: vec![options.underlay.name.clone()],
                destination: non_loopback_prefixes(own[0].addr()),
                protocol: Some(TCP),
                states: vec!["new"],
                ..between_pods.clone()
            };
            for (iif, oif, source, destination) in [
                (&links, &devices, &own, &cluster),
                (&devices, &links, &cluster, &own),
                (&links, &links, &own, &own),
            ] {
                let probe = PacketClass {
                    iif: iif.clone(),
                    oif: oif.clone(),
                    source: source.clone(),
                    destination: destination.clone(),
                    ..between_pods.clone()
                };
                self.packets.push((probe, TrafficKind::Pods));
            }
            self.packets.push((outbound, TrafficKind::Outbound));
        }
    }
}

/// Returns prefixes that cover all non-loopback addresses in the family of `own`.
fn non_loopback_prefixes(own: IpAddr) -> Vec<IpNet> {
    if own.is_ipv4() {
        let below = Ipv4Subnets::new([0, 0, 0, 0].into(), [126, 255, 255, 255].into(), 0);
        let above = Ipv4Subnets::new([128, 0, 0, 0].into(), Ipv4Addr::BROADCAST, 0);
        return below.chain(above).map(IpNet::V4).collect();
    }
    let all = Ipv6Subnets::new(Ipv6Addr::from_bits(2), Ipv6Addr::from_bits(u128::MAX), 0);
    all.map(IpNet::V6).collect()
}

#[cfg(test)]
mod tests;
