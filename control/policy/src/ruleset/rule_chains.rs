//! Renders compiled policy rules as nftables chains.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use viaduct_ir::{
    DirectionRules, ExcludedPeers, PolicyAction, PolicyPeers, PolicyPortRange, Protocol, RuleDrop,
    RuleMatch,
};
use viaduct_nftables::Field::{IcmpType, Icmpv6Type, L4Proto};
use viaduct_nftables::{Chain, Family, Field, Rule, Value};

use super::domain_sets::{self, DomainNumbers};
use super::ip_blocks::{BlockSetRef, BlockSets};
use super::names::NameAllocator;
use super::peer_sets::PeerSets;
use super::port_lists::PortLists;
use super::variant::{ChainVariant, PeerRole};
use crate::address_ranges::AddressRanges;

/// The limit on a policy rule's number of CIDRs multiplied by its number of ports. A rule above the
/// limit gets separate named nftables sets for its addresses and its ports. Each `except` entry
/// counts as a CIDR.
const MAX_SMALL_RULE_PAIRS: usize = 64;
/// The maximum number of peers that consecutive policy rules can have and still be rendered with
/// anonymous nftables sets. Each nftables rule has its own copy of an anonymous set, and the time
/// that the kernel needs to add the sets grows quadratically with the number of sets.
const MAX_ANONYMOUS_SET_PEERS: usize = 16;
/// The most ports that a range can have and still be listed port by port. Ports with a longer range
/// among them need an interval set of their own.
const MAX_LISTED_RANGE: u16 = 8;
/// The most excluded CIDRs that are compared one by one. The kernel limits the length of a rule.
const MAX_INLINE_EXCLUSIONS: usize = 16;

/// The types of the requests that conntrack tracks and of their replies, in ICMP and in ICMPv6.
const ICMP_REPLIES: [&[(u8, u8)]; 2] = [
    &[(8, 0), (13, 14), (15, 16), (17, 18)],
    &[(128, 129), (139, 140)],
];

/// A match on the peer's address, and the family to which it is limited.
type PeerMatch = (Option<Family>, Rule);

/// The nftables sets that rules refer to.
#[derive(Debug, Default)]
pub(super) struct RuleSets {
    pub(super) pods: PeerSets,
    pub(super) blocks: BlockSets,
    pub(super) ports: PortLists,
    pub(super) domains: DomainNumbers,
}

/// The numbers of the chains and sets that implement a pod's rules for one direction.
#[derive(Debug)]
pub(super) struct RenderedRules {
    /// The chain that is evaluated first: that of the Admin tier, or else `regular_chain`.
    pub(super) first_chain: u64,
    /// The chain for the rules after the Admin tier, and for the default action.
    pub(super) regular_chain: u64,
    /// The sets of `ipBlock` addresses and of port ranges that both chains use.
    pub(super) block_sets: BTreeSet<u64>,
    /// The port lists that both chains use.
    pub(super) port_lists: BTreeSet<u32>,
}

/// Renders ingress or egress rules as one variant of the policy chains.
pub(super) struct Renderer<'a> {
    variant: ChainVariant,
    peer: PeerRole,
    sets: &'a mut RuleSets,
    /// The statements that allow and that deny a packet, if they are not those of the variant.
    verdicts: Option<[Rule; 2]>,
}

impl<'a> Renderer<'a> {
    /// Returns a renderer that creates the sets that it needs in `sets`.
    pub(super) fn new(variant: ChainVariant, peer: PeerRole, sets: &'a mut RuleSets) -> Self {
        Self {
            variant,
            peer,
            sets,
            verdicts: None,
        }
    }

    /// Renders `rules`, none of which passes, as one chain. `verdicts` holds the statements that
    /// allow and that deny a packet.
    pub(super) fn render_with(mut self, rules: &DirectionRules, verdicts: [Rule; 2]) -> Chain {
        self.verdicts = Some(verdicts);
        let mut all = self.tier(&rules.admin, None);
        all.extend(self.tier(&rules.regular, None));
        all.extend(self.default_rules(rules.default_action));
        Chain::new(all)
    }

    /// Renders `rules` as one or two nftables chains, and adds those to `chains`.
    pub(super) fn render(
        &mut self,
        rules: &DirectionRules,
        chains: &mut NameAllocator<Chain>,
    ) -> RenderedRules {
        let mut regular = self.tier(&rules.regular, None);
        regular.extend(self.default_rules(rules.default_action));
        let regular_chain = chains.number(Chain::new(regular));
        let first_chain = if rules.admin.is_empty() {
            regular_chain
        } else {
            let pass = Rule::new().goto(self.variant.chain_name(regular_chain));
            let mut admin = self.tier(&rules.admin, Some(&pass));
            admin.push(pass);
            chains.number(Chain::new(admin))
        };
        RenderedRules {
            first_chain,
            regular_chain,
            block_sets: self.sets.blocks.take_requested(),
            port_lists: self.sets.ports.take_requested(),
        }
    }

    /// Returns the rules that apply `action` to the packets that no policy rule matches.
    fn default_rules(&self, action: PolicyAction) -> Vec<Rule> {
        let mut rules = self.verdicts(action, None);
        if action == PolicyAction::Deny {
            // The comment gives ingress and egress separate chains and counters, even if both deny
            // everything.
            let direction = match self.peer {
                PeerRole::Client => "ingress",
                PeerRole::Server => "egress",
            };
            let counting_rule = rules.pop();
            rules.extend(counting_rule.map(|rule| rule.comment(direction)));
        }
        rules
    }

    /// Returns the rules that implement `action`, in order. `pass` goes to the next tier, and is
    /// `None` in the last tier.
    fn verdicts(&self, action: PolicyAction, pass: Option<&Rule>) -> Vec<Rule> {
        if let Some(verdicts) = &self.verdicts {
            return vec![verdicts[usize::from(action == PolicyAction::Deny)].clone()];
        }
        match action {
            PolicyAction::Accept => vec![Rule::new().return_to_caller()],
            PolicyAction::Deny => self.variant.deny(),
            PolicyAction::Pass => pass.into_iter().cloned().collect(),
        }
    }

    /// Renders the policy rules of one tier. This method might reorder and merge consecutive rules
    /// that have the same action.
    fn tier(&mut self, rules: &[(PolicyAction, RuleMatch)], pass: Option<&Rule>) -> Vec<Rule> {
        let mut rendered = Vec::new();
        for group in rules.chunk_by(|a, b| {
            a.0 == b.0 && a.1.denied_by == b.1.denied_by && a.1.excluded == b.1.excluded
        }) {
            let Some((action, first)) = group.first() else {
                continue;
            };
            let mut verdicts = self.verdicts(*action, pass);
            if let Some(name) = first.denied_by.as_deref().map(counter_name) {
                verdicts = verdicts.into_iter().map(|it| it.comment(&name)).collect();
            }
            let mut matches = BTreeSet::new();
            for (family, matched) in self.matches(group) {
                match &first.excluded {
                    Some(excluded) => matches
                        .extend(families(family).map(|it| self.excluding(&matched, excluded, it))),
                    None => matches.extend([matched]),
                }
            }
            for matched in matches {
                rendered.extend(verdicts.iter().map(|it| matched.clone().then(it)));
            }
        }
        // An audit protects nothing, and must not drop.
        if self.variant != ChainVariant::Audited
            && let Some(canary) = self.sets.blocks.canary_for(&rendered)
        {
            let too_early = Rule::new().before_canary(canary);
            let guard = match &self.verdicts {
                Some([_, deny]) => too_early.then(deny),
                None => too_early.drop(RuleDrop::RulesLoading),
            };
            rendered.insert(0, guard);
        }
        rendered
    }

    /// Returns rules without verdicts that together match the same packets as `rules`, apart from
    /// their exclusions.
    fn matches(&mut self, rules: &[(PolicyAction, RuleMatch)]) -> Vec<PeerMatch> {
        let rules = || rules.iter().map(|(_, rule)| rule);
        let small_blocks = rules().filter(|it| !is_large(it)).flat_map(|rule| {
            blocks(rule).map(move |(prefix, except)| (prefix, except, rule.ports.as_deref()))
        });
        let shared = self.sets.blocks.sets_for(&small_blocks.collect::<Vec<_>>());
        let peer_count: usize = rules().map(|it| it.peers.len()).sum();
        let mut all = Vec::new();
        for rule in rules() {
            let large = is_large(rule);
            let named_sets = large || peer_count > MAX_ANONYMOUS_SET_PEERS;
            let in_shared_set = shared.is_some() && !large;
            let in_own_set = !in_shared_set && named_sets && cidr_count(rule) > 1;
            let mut peer_matches = Vec::new();
            for peers in &rule.peers {
                let is_block = matches!(peers, PolicyPeers::Block { .. });
                if !(is_block && (in_shared_set || in_own_set)) {
                    peer_matches.extend(self.peer_matches(peers));
                }
            }
            if in_own_set {
                let addresses = AddressRanges::new(blocks(rule));
                let own = self.sets.blocks.address_sets(&addresses);
                peer_matches.extend(own.iter().map(|it| self.block_set_match(it)));
            }
            if peer_matches.is_empty() {
                continue;
            }
            let port_matches = match &rule.ports {
                Some(ports) => self.port_matches(ports, named_sets),
                None => vec![Rule::new()],
            };
            for (family, peers) in peer_matches {
                all.extend(
                    port_matches
                        .iter()
                        .map(|ports| (family, peers.clone().then(ports))),
                );
                for family in families(family) {
                    let types = self.icmp_matches(rule, family);
                    all.extend(types.map(|it| (Some(family), peers.clone().then(&it))));
                }
            }
        }
        all.extend(shared.iter().flatten().map(|it| self.block_set_match(it)));
        all
    }

    /// Limits `rule` to the peers of `family` that are not `excluded`.
    fn excluding(&mut self, rule: &Rule, excluded: &ExcludedPeers, family: Family) -> Rule {
        let address = self.peer_address(family);
        let prefixes = excluded
            .prefixes
            .iter()
            .filter(|it| Family::of(it.addr()) == family);
        let rule = Rule::new().is(Field::IpFamily, family).then(rule);
        let rule = if excluded.prefixes.len() > MAX_INLINE_EXCLUSIONS {
            rule.is_none_of(address, prefixes.copied())
        } else {
            prefixes.fold(rule, |rule, it| rule.is_not(address, *it))
        };
        match &excluded.set {
            Some(key) => rule.then(&self.sets.pods.inverse_lookup(key, family, address)),
            None => rule,
        }
    }

    /// Returns a match for each ICMP type of `rule`, or for the type of its reply.
    fn icmp_matches(&self, rule: &RuleMatch, family: Family) -> impl Iterator<Item = Rule> {
        let index = usize::from(family == Family::V6);
        let types = rule.icmp_types[index]
            .iter()
            .filter_map(move |&request| match self.variant {
                ChainVariant::Reply => {
                    Some(ICMP_REPLIES[index].iter().find(|it| it.0 == request)?.1)
                }
                _ => Some(request),
            });
        types.map(move |it| Rule::new().is([IcmpType, Icmpv6Type][index], it))
    }

    fn peer_address(&self, family: Family) -> Field {
        self.variant.address(self.peer, family)
    }

    fn server_port(&self) -> Field {
        self.variant.port(PeerRole::Server)
    }

    /// Returns the match that looks the peer up in a set of `ipBlock` addresses.
    fn block_set_match(&self, set: &BlockSetRef) -> PeerMatch {
        let (address, name) = (self.peer_address(set.family), set.name.as_str());
        let rule = match set.protocol {
            Some(protocol) => Rule::new()
                .is(L4Proto, protocol)
                .in_set([address, self.server_port()], name),
            None => Rule::new().in_set(address, name),
        };
        (Some(set.family), rule)
    }

    /// Returns the matches for `peers`.
    fn peer_matches(&mut self, peers: &PolicyPeers) -> Vec<PeerMatch> {
        match peers {
            PolicyPeers::All => vec![(None, Rule::new())],
            PolicyPeers::Domains(set) => {
                let number = self.sets.domains.number(set);
                let rules = Family::ALL.into_iter().flat_map(|family| {
                    let rules = domain_sets::matches(self.variant, family, set, number);
                    rules.into_iter().map(move |it| (Some(family), it))
                });
                rules.collect()
            }
            PolicyPeers::Pods(key) => Vec::from(Family::ALL.map(|family| {
                let address = self.peer_address(family);
                (Some(family), self.sets.pods.lookup(key, family, address))
            })),
            PolicyPeers::Block { prefix, except } => {
                let family = Family::of(prefix.addr());
                let address = self.peer_address(family);
                let except = except.iter().filter(|it| Family::of(it.addr()) == family);
                let except = IpNet::aggregate(&except.copied().collect());
                let mut matched = Rule::new().is(address, *prefix);
                if !except.is_empty() {
                    matched = matched.is_none_of(address, except);
                }
                vec![(Some(family), matched)]
            }
        }
    }

    /// Returns the matches for the server's `ports`, one per protocol. Several ranges of one
    /// protocol go into a named set if `named_sets` is true, and otherwise into an anonymous set.
    fn port_matches(&mut self, ports: &[PolicyPortRange], named_sets: bool) -> Vec<Rule> {
        let port = self.server_port();
        let matches = merge_ports(ports).into_iter().map(|(protocol, ranges)| {
            let rule = Rule::new().is(L4Proto, protocol);
            let values = ranges
                .iter()
                .map(|&(first, last)| Value::range(first, last));
            if !named_sets || ranges.len() == 1 {
                rule.is_any_of(port, values)
            } else if ranges.iter().all(|it| it.1 - it.0 < MAX_LISTED_RANGE) {
                let ports = ranges.iter().flat_map(|&(first, last)| first..=last);
                rule.then(&self.sets.ports.lookup(port, ports.collect()))
            } else {
                rule.in_set(port, self.sets.blocks.port_set(values))
            }
        });
        matches.collect()
    }
}

/// Returns the family `only`, or both families.
fn families(only: Option<Family>) -> impl Iterator<Item = Family> {
    Family::ALL
        .into_iter()
        .filter(move |it| only.is_none_or(|only| only == *it))
}

/// Returns the first and last ports of each protocol's ranges. Overlapping and adjacent ranges are
/// merged.
fn merge_ports(ports: &[PolicyPortRange]) -> BTreeMap<Protocol, Vec<(u16, u16)>> {
    let mut merged = BTreeMap::<Protocol, Vec<(u16, u16)>>::new();
    let mut ports: Vec<&PolicyPortRange> = ports.iter().collect();
    ports.sort_unstable();
    for it in ports {
        let ranges = merged.entry(it.protocol).or_default();
        match ranges.last_mut() {
            // The ranges are sorted by their first port.
            Some((_, last)) if it.first <= last.saturating_add(1) => *last = it.last.max(*last),
            _ => ranges.push((it.first, it.last)),
        }
    }
    merged
}

/// Returns the CIDR and the exceptions of each `ipBlock` peer of `rule`.
fn blocks(rule: &RuleMatch) -> impl Iterator<Item = (IpNet, &[IpNet])> {
    rule.peers.iter().filter_map(|peers| match peers {
        PolicyPeers::Block { prefix, except } => Some((*prefix, &except[..])),
        _ => None,
    })
}

/// Counts the CIDRs of a rule, including its exceptions.
fn cidr_count(rule: &RuleMatch) -> usize {
    blocks(rule).map(|(_, except)| 1 + except.len()).sum()
}

/// Returns whether `rule` needs separate named sets for its addresses and its ports. The shared
/// sets cannot hold ICMP types.
fn is_large(rule: &RuleMatch) -> bool {
    let ports = rule.ports.as_ref().map_or(1, Vec::len);
    cidr_count(rule).max(1) * ports > MAX_SMALL_RULE_PAIRS
        || rule.icmp_types.iter().any(|it| !it.is_empty())
}

/// Returns the name under which the agent reports the denials of the policy rule `name`. Characters
/// other than letters, digits and simple punctuation become `_`.
fn counter_name(name: &str) -> String {
    name.replace(
        |it: char| !it.is_ascii_alphanumeric() && !" .-_/:()".contains(it),
        "_",
    )
}

#[cfg(test)]
mod tests {
    use super::super::testing::tcp;
    use super::*;

    fn text(rules: &[Rule]) -> Vec<String> {
        rules.iter().map(Rule::to_string).collect()
    }

    #[test]
    fn reply_chains_swap_source_and_destination() {
        let allowed = RuleMatch {
            peers: vec![PolicyPeers::Pods("web".into())],
            ports: Some(vec![tcp(80, 80)]),
            ..RuleMatch::default()
        };
        let rules = [(PolicyAction::Accept, allowed)];
        let mut sets = RuleSets::default();
        let first_rules = [ChainVariant::Request, ChainVariant::Reply].map(|variant| {
            let mut renderer = Renderer::new(variant, PeerRole::Client, &mut sets);
            renderer.tier(&rules, None)[0].to_string()
        });
        assert_eq!(
            first_rules,
            [
                "numgen random mod 1 offset 1 . ip saddr @policy_pods \
                 meta l4proto tcp th dport 80 return",
                "numgen random mod 1 offset 1 . ip daddr @policy_pods \
                 meta l4proto tcp th sport 80 return"
            ]
        );
    }

    #[test]
    fn an_open_connection_to_a_name_matches_the_first_rule() {
        let names = viaduct_ir::DomainSet::new(&["a.test".to_owned()]);
        let allowed = RuleMatch {
            peers: vec![
                PolicyPeers::Pods("dns".into()),
                PolicyPeers::Domains(names.into()),
            ],
            ..RuleMatch::default()
        };
        let (rules, mut sets) = ([(PolicyAction::Accept, allowed)], RuleSets::default());
        let [request, reply] = [ChainVariant::Request, ChainVariant::Reply]
            .map(|it| text(&Renderer::new(it, PeerRole::Server, &mut sets).tier(&rules, None)));
        assert!(request[0].contains("ct status confirmed"), "{request:?}");
        assert!(request[1].contains("@domains_valid "), "{request:?}");
        assert!(reply[0].contains("ct status confirmed"), "{reply:?}");
    }

    #[test]
    fn ports_and_exceptions_do_not_overlap() {
        let ports = [
            tcp(80, 90),
            tcp(91, 91),
            tcp(85, 88),
            tcp(1, 1),
            tcp(0, u16::MAX),
        ];
        let mut sets = RuleSets::default();
        let mut renderer = Renderer::new(ChainVariant::Request, PeerRole::Server, &mut sets);
        assert_eq!(
            text(&renderer.port_matches(&ports[..4], false)),
            ["meta l4proto tcp th dport 1-91 th dport != 2-79"]
        );
        assert_eq!(
            text(&renderer.port_matches(&ports, false)),
            ["meta l4proto tcp th dport 0-65535"]
        );
        let prefix = |text: &str| text.parse::<IpNet>().expect("a prefix");
        let block = PolicyPeers::Block {
            prefix: prefix("10.0.0.0/8"),
            except: ["10.1.0.0/16", "10.1.2.0/24", "fd00::/8"]
                .map(prefix)
                .into(),
        };
        assert_eq!(
            text(&[renderer.peer_matches(&block).remove(0).1]),
            ["ip daddr 10.0.0.0/8 ip daddr != 10.1.0.0/16"]
        );
    }
}
