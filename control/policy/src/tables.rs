//! Compiles the policy model into the fast path's [`PolicyTables`].

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_ir::{
    DirectionRules, PodSets, Policies, PolicyAction, PolicyPeers, PolicyTables, Protocol,
    RuleMatch, TableRule,
};

use crate::address_ranges::AddressRanges;

const ALL_PORTS: RangeInclusive<u16> = 0..=u16::MAX;

/// An incremental compiler. A peer that comes or goes changes only the pod sets.
#[derive(Debug, Default)]
pub(crate) struct TableCompiler {
    policies: Arc<Policies>,
    /// The cluster's pod CIDRs.
    cluster: Vec<IpNet>,
    /// The numbers of the pod sets that fit into the tables.
    set_numbers: BTreeMap<Arc<str>, u8>,
    pub(crate) tables: PolicyTables,
}

impl TableCompiler {
    pub(crate) fn update(&mut self, policies: &Arc<Policies>, cluster: &[IpNet]) {
        let set_numbers = self.number_sets(&policies.sets);
        let rules_changed = self.set_numbers != set_numbers
            || self.cluster != cluster
            || self.policies.dns_proxy != policies.dns_proxy
            || self.policies.isolated != policies.isolated
            || self.policies.audited != policies.audited;
        self.tables.pod_sets = (set_numbers.iter())
            .map(|(key, number)| (*number, policies.sets[key].clone()))
            .collect();
        self.set_numbers = set_numbers;
        self.cluster = cluster.to_vec();
        self.policies = Arc::clone(policies);
        if rules_changed {
            self.update_rules();
        }
    }

    /// Numbers the sets that fit. Sets that already have a number keep it, and take precedence.
    fn number_sets(&self, sets: &PodSets) -> BTreeMap<Arc<str>, u8> {
        let mut room = PolicyTables::MAX_MEMBERS;
        let mut reserve = |key: &str| {
            let rest = sets.get(key).and_then(|it| room.checked_sub(it.len()));
            room = rest.unwrap_or(room);
            rest.is_some()
        };
        let mut numbers = self.set_numbers.clone();
        numbers.retain(|key, _| reserve(key));
        let used: BTreeSet<u8> = numbers.values().copied().collect();
        let free = (PolicyTables::ANY_PEER + 1..=u8::MAX).filter(|it| !used.contains(it));
        // The tables decide only between pods.
        let of_pods = (sets.keys()).filter(|it| !it.starts_with(crate::endpoint_sets::KEY_PREFIX));
        let new = of_pods.filter(|key| !self.set_numbers.contains_key(*key) && reserve(key));
        numbers.extend(new.cloned().zip(free));
        numbers
    }

    fn update_rules(&mut self) {
        // Pods with equal rules share an `Arc`, so each list is compiled once per family.
        let mut compiled = BTreeMap::new();
        let pods = self.policies.addresses().map(|pod| {
            // An audit has to see every connection, so an audited pod gets empty lists.
            let is_eligible = !self.policies.audited.contains_key(&pod)
                && self.cluster.iter().any(|it| it.contains(&pod));
            let isolation = self.policies.isolated.get(&pod).filter(|_| is_eligible);
            let lists = isolation.map(|it| {
                [&it.ingress, &it.egress].map(|rules| {
                    let list = compiled.entry((rules.as_ref().map(Arc::as_ptr), pod.is_ipv6()));
                    Arc::clone(list.or_insert_with(|| self.compile(pod, rules.as_deref())))
                })
            });
            (pod, lists.unwrap_or_default())
        });
        self.tables.rules = pods.collect();
    }

    /// Compiles one direction for the address family of `pod`. `None` allows everything.
    fn compile(&self, pod: IpAddr, rules: Option<&DirectionRules>) -> Arc<[TableRule]> {
        let both = self.compile_for(None, pod, rules);
        if both.len() < PolicyTables::MAX_RULES {
            return both;
        }
        // TCP gains more from the fast path, so it gets all of a full list.
        self.compile_for(Some(Protocol::Tcp), pod, rules)
    }

    /// Like [`compile`](Self::compile), for one protocol, or for both TCP and UDP.
    fn compile_for(
        &self,
        protocol: Option<Protocol>,
        pod: IpAddr,
        rules: Option<&DirectionRules>,
    ) -> Arc<[TableRule]> {
        let family = IpNet::new_assert(pod, 0).trunc();
        let for_all_ports = |peers, action| TableRule {
            peers,
            pod_set: PolicyTables::ANY_PEER,
            protocol,
            ports: ALL_PORTS,
            action,
            is_admin: false,
        };
        // Only between pods can the kernel take over a connection whose start it has not seen.
        let external = block_ranges(family, &self.cluster).into_iter();
        let tiers = rules.into_iter().flat_map(|rules| {
            let admin = rules.admin.iter().zip(iter::repeat(true));
            admin.chain(rules.regular.iter().zip(iter::repeat(false)))
        });
        let default_action = rules.map_or(PolicyAction::Accept, |it| it.default_action);
        // Only nftables redirects queries to the DNS proxy.
        let dns_rules = rules.map_or(&[][..], |it| &it.dns_rules);
        let has_domains = rules.is_some_and(|it| it.domains().next().is_some());
        let plan =
            (self.policies.dns_proxy.iter()).filter(|_| has_domains || !dns_rules.is_empty());
        let servers = plan.flat_map(|it| &it.cluster_servers);
        let ports = dns_rules
            .iter()
            .flat_map(|it| it.servers.ports.iter().flatten());
        let dns_ports: BTreeSet<_> = (servers.map(|it| (Protocol::Udp, it.port(), it.port())))
            .chain(ports.map(|it| (it.protocol, it.first, it.last)))
            .collect();
        external
            .map(|peers| for_all_ports(peers, PolicyAction::Deny))
            .chain(
                dns_ports
                    .into_iter()
                    .map(|(protocol, first, last)| TableRule {
                        protocol: Some(protocol),
                        ports: first..=last,
                        ..for_all_ports(addresses(family), PolicyAction::Deny)
                    }),
            )
            .chain(tiers.flat_map(|((action, rule), is_admin)| {
                self.flatten(family, protocol, rule, *action, is_admin)
            }))
            .chain([for_all_ports(addresses(family), default_action)])
            .take(PolicyTables::MAX_RULES)
            .collect()
    }

    /// Returns one table rule for each pair of a peer and a port range of `rule`.
    fn flatten(
        &self,
        family: IpNet,
        protocol: Option<Protocol>,
        rule: &RuleMatch,
        action: PolicyAction,
        is_admin: bool,
    ) -> impl Iterator<Item = TableRule> {
        let any = PolicyTables::ANY_PEER;
        // The tables have no exclusions, so assume the stricter outcome unless no pod can match.
        let (is_omitted, action) = rule.excluded.as_ref().map_or((false, action), |excluded| {
            let covers = |pods| excluded.prefixes.iter().any(|it| it.contains(pods));
            (
                action == PolicyAction::Accept || self.cluster.iter().all(covers),
                PolicyAction::Deny,
            )
        });
        let peers = rule.peers.iter().filter(move |_| !is_omitted);
        let peers = peers.flat_map(move |peers| {
            let whole_family = vec![addresses(family)];
            let (ranges, pod_set, action) = match peers {
                PolicyPeers::All => (whole_family, any, action),
                PolicyPeers::Block { prefix, except } if family.contains(prefix) => {
                    (block_ranges(*prefix, except), any, action)
                }
                PolicyPeers::Block { .. } | PolicyPeers::Domains(_) => (Vec::new(), any, action),
                PolicyPeers::Pods(key) => match self.set_numbers.get(key) {
                    Some(number) => (whole_family, *number, action),
                    // The set does not fit, so assume the stricter outcome for every peer.
                    None if action == PolicyAction::Accept => (Vec::new(), any, action),
                    None => (whole_family, any, PolicyAction::Deny),
                },
            };
            ranges.into_iter().map(move |it| (it, pod_set, action))
        });
        let is_covered = |it| it != Protocol::Sctp && protocol.is_none_or(|only| it == only);
        let ports = rule
            .ports
            .as_ref()
            .map_or(vec![(protocol, ALL_PORTS)], |all| {
                let covered = all.iter().filter(|it| is_covered(it.protocol));
                let covered = covered.take(PolicyTables::MAX_RULES);
                covered
                    .map(|it| (Some(it.protocol), it.numbers()))
                    .collect()
            });
        peers.flat_map(move |(peers, pod_set, action)| {
            ports
                .clone()
                .into_iter()
                .map(move |(protocol, ports)| TableRule {
                    peers: peers.clone(),
                    pod_set,
                    protocol,
                    ports,
                    action,
                    is_admin,
                })
        })
    }
}

fn addresses(prefix: IpNet) -> RangeInclusive<IpAddr> {
    prefix.network()..=prefix.broadcast()
}

fn block_ranges(prefix: IpNet, except: &[IpNet]) -> Vec<RangeInclusive<IpAddr>> {
    let block = AddressRanges::new(iter::once((prefix, except)));
    block.ranges().iter().map(|it| it.0..=it.1).collect()
}

#[cfg(test)]
mod tests {
    use imbl::OrdSet;

    use super::*;

    #[test]
    fn oversized_set_leaves_the_others_their_numbers() {
        let mut compiler = TableCompiler::default();
        let mut sizes_by_number = |sizes: [usize; 2]| {
            let pods = (0_u32..).map(|n| IpAddr::from(n.to_be_bytes()));
            let sets = sizes.map(|size| pods.clone().take(size).collect::<OrdSet<IpAddr>>());
            let policies = Policies {
                sets: ["a", "b"].into_iter().zip(sets).collect(),
                ..Policies::default()
            };
            compiler.update(&Arc::new(policies), &[]);
            let sets = compiler.tables.pod_sets.iter();
            sets.map(|(n, pods)| (*n, pods.len())).collect::<Vec<_>>()
        };
        assert_eq!(sizes_by_number([5, 7]), [(1, 5), (2, 7)]);
        assert_eq!(
            sizes_by_number([PolicyTables::MAX_MEMBERS + 1, 7]),
            [(2, 7)]
        );
        assert_eq!(sizes_by_number([6, 7]), [(1, 6), (2, 7)]);
    }
}
