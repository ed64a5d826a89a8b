//! The part of `viaduct policy check` for host policies. It compares this node's verdicts on the
//! ports and CIDRs that the policies name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_api::policy::{PodGroup, PortDifference};
use viaduct_ir::{DirectionRules, Isolation, Policies, PolicyPeers, PolicyPortRange, Protocol};
use viaduct_model::Cluster;
use viaduct_policy::policies;

/// The most port ranges, and the most peers of each kind, that are compared.
const MAX_SAMPLES: usize = 64;
/// Documentation addresses (RFC 5737, RFC 3849), which stand for any external peer.
const WORLD: [&str; 2] = ["203.0.113.255", "2001:db8:ffff::ffff"];

/// Returns the warnings about the host policies of `file`, which has only the checked policies.
pub(super) fn warnings(file: &Cluster) -> Vec<String> {
    let node = &file.host.0;
    let mut problems = file.host_problems(node);
    problems.extend(file.failsafe_overrides(node));
    let mut all: Vec<_> = problems.iter().map(ToString::to_string).collect();
    let mut specs = file.cilium.clusterwide.values().map(|it| &it.host_specs);
    if file.cilium.hosts.is_some() && specs.any(|it| !it.is_empty()) {
        all.push(format!(
            "host policies are checked only for node {node}, on up to {MAX_SAMPLES} of the ports \
             and ranges that they name, and not against traffic. To find other traffic, audit them"
        ));
    }
    all
}

/// Returns the connections of this node that get another verdict in the second cluster.
pub(super) fn differences(clusters: [&Cluster; 2]) -> Vec<PortDifference> {
    if clusters[0].cilium.hosts.is_none() {
        return Vec::new();
    }
    let node = &clusters[0].host.0;
    let compiled = clusters.map(|it| policies(it, node));
    let host = format!("node {node}");
    let mut found = BTreeMap::<_, [BTreeSet<String>; 2]>::new();
    for is_ingress in [true, false] {
        let both = compiled.each_ref().map(|it| rules_of(it, is_ingress));
        let peers = named_peers(clusters[0], both);
        let ports = named_ports(both);
        for (name, address) in &peers {
            let verdicts = |ports: &PolicyPortRange| {
                [0, 1].map(|at: usize| {
                    let sets = &compiled[at].sets;
                    both[at]
                        .is_none_or(|it| it.accepts(sets, *address, ports.protocol, ports.first))
                })
            };
            let runs = ports.chunk_by(|low, high| {
                low.protocol == high.protocol
                    && low.last + 1 == high.first
                    && verdicts(low) == verdicts(high)
            });
            for run in runs {
                let [before, after] = verdicts(&run[0]);
                if before != after {
                    let (client, server) = if is_ingress {
                        (name, &host)
                    } else {
                        (&host, name)
                    };
                    let ports = PolicyPortRange {
                        last: run[run.len() - 1].last,
                        ..run[0]
                    };
                    let clients = found.entry((server.clone(), ports)).or_default();
                    clients[usize::from(after)].insert(client.clone());
                }
            }
        }
    }
    let all = found.into_iter().map(|((server, ports), clients)| {
        let [denied, allowed] = clients.map(|it| it.into_iter().map(group).collect::<Vec<_>>());
        PortDifference {
            to: group(server),
            protocol: ports.protocol.to_string(),
            port: ports.first,
            last_port: (ports.last != ports.first).then_some(ports.last),
            denied,
            allowed,
        }
    });
    all.collect()
}

fn rules_of(policies: &Policies, is_ingress: bool) -> Option<&DirectionRules> {
    let Isolation { ingress, egress } = &policies.host.as_ref()?.enforced;
    let rules = if is_ingress { ingress } else { egress };
    rules.as_deref()
}

/// Returns the ports that the policies name, as sorted ranges within which no verdict changes.
fn named_ports(rules: [Option<&DirectionRules>; 2]) -> Vec<PolicyPortRange> {
    // HTTPS stands for the ports that no rule names.
    let https = PolicyPortRange {
        protocol: Protocol::Tcp,
        first: 443,
        last: 443,
    };
    let mut named = BTreeSet::from([&https]);
    let mut failsafe = Vec::new();
    for rules in rules.into_iter().flatten() {
        named.extend((rules.regular.iter()).flat_map(|it| it.1.ports.iter().flatten()));
        failsafe.extend((rules.admin.iter()).flat_map(|it| it.1.ports.iter().flatten()));
    }
    let mut starts = BTreeSet::new();
    for range in named.iter().chain(&failsafe) {
        // No connection has port 0.
        starts.insert((range.protocol, range.first.max(1)));
        starts.extend(range.last.checked_add(1).map(|it| (range.protocol, it)));
    }
    let ranges = starts.iter().map(|&(protocol, first)| {
        let next = starts
            .range((protocol, first)..=(protocol, u16::MAX))
            .nth(1);
        PolicyPortRange {
            protocol,
            first,
            last: next.map_or(u16::MAX, |it| it.1 - 1),
        }
    });
    let has = |protocol: Protocol, port: u16| {
        (named.iter()).any(|it| it.protocol == protocol && it.numbers().contains(&port))
    };
    // A rule for all ports of nodes is compiled as the ranges around the DNS port.
    let is_named = |it: &PolicyPortRange| {
        has(it.protocol, it.first)
            || (it.first == 53 && has(it.protocol, 52) && has(it.protocol, 54))
    };
    ranges.filter(is_named).take(MAX_SAMPLES).collect()
}

/// Returns the peers on which `rules` are compared, each with its name.
fn named_peers(cluster: &Cluster, rules: [Option<&DirectionRules>; 2]) -> Vec<(String, IpAddr)> {
    let mut cidrs = BTreeSet::<IpNet>::new();
    for (_, rule) in rules.into_iter().flatten().flat_map(|it| &it.regular) {
        for peer in &rule.peers {
            if let PolicyPeers::Block { prefix, .. } = peer {
                cidrs.extend((prefix.prefix_len() > 0).then_some(*prefix));
            }
        }
    }
    let node = &cluster.host.0;
    let world = WORLD.iter().filter_map(|it| it.parse::<IpAddr>().ok());
    let mut peers: Vec<_> = world.map(|it| ("world".to_owned(), it)).collect();
    let cidrs = cidrs.iter().take(MAX_SAMPLES);
    peers.extend(cidrs.map(|it| (it.to_string(), it.broadcast())));
    let others = cluster.nodes.iter().filter(|it| it.0 != node);
    for (name, other) in others.take(MAX_SAMPLES) {
        peers.extend(
            other
                .addresses
                .iter()
                .map(|it| (format!("node {name}"), *it)),
        );
    }
    let pods = (cluster.pods.iter()).filter(|it| !it.1.host_network && it.1.is_on(node));
    for (name, pod) in pods.take(MAX_SAMPLES) {
        peers.extend(pod.addresses.iter().map(|it| (name.to_string(), *it)));
    }
    peers
}

fn group(name: String) -> PodGroup {
    PodGroup {
        name: Some(name),
        pod: String::new(),
        pods: 0,
    }
}

#[cfg(test)]
mod tests {
    use viaduct_ir::{PolicyAction, RuleMatch};

    use super::*;

    #[test]
    fn the_dns_port_between_two_named_ranges_is_compared() {
        let sctp = |first, last| PolicyPortRange {
            protocol: Protocol::Sctp,
            first,
            last,
        };
        let around_dns = RuleMatch {
            ports: Some(vec![sctp(0, 52), sctp(54, u16::MAX)]),
            ..RuleMatch::default()
        };
        let rules = DirectionRules {
            regular: vec![(PolicyAction::Accept, around_dns)],
            ..DirectionRules::default()
        };
        let mut ports = named_ports([None, Some(&rules)]);
        ports.retain(|it| it.protocol == Protocol::Sctp);
        assert_eq!(ports, [sctp(1, 52), sctp(53, 53), sctp(54, u16::MAX)]);
    }
}
