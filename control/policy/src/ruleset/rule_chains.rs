//! Renders compiled policy rules as nftables chains.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use viaduct_fib::{
    DirectionRules, PolicyAction, PolicyPeers, PolicyPortRange, Protocol, RuleMatch,
};

use super::ip_blocks::{BlockSetRef, BlockSets};
use super::names::{FAMILIES, NameAllocator, family, pod_set};
use crate::address_ranges::AddressRanges;

/// The limit on a policy rule's number of CIDRs multiplied by its number of ports. A rule above the
/// limit gets separate named nftables sets for its addresses and its ports. Each `except` entry
/// counts as a CIDR.
const MAX_SMALL_RULE_PAIRS: usize = 64;
/// The maximum number of peers that consecutive policy rules can have and still be rendered with
/// anonymous nftables sets. Each nftables rule has its own copy of an anonymous set, and the time
/// that the kernel needs to add the sets grows quadratically with the number of sets.
const MAX_ANONYMOUS_SET_PEERS: usize = 16;

/// The end of a connection that a rule's peers are matched against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerRole {
    Client,
    Server,
}

/// The nftables sets that rules refer to.
pub(super) struct RuleSets<'a> {
    pub(super) pods: &'a mut NameAllocator,
    pub(super) blocks: &'a mut BlockSets,
}

/// A variant of the nftables policy chains. One variant enforces policies normally. Another handles
/// connections in which conntrack has mistaken the server for the client. A third evaluates
/// audit-only policies.
pub(super) struct ChainVariant {
    /// The name prefix of the nftables verdict maps that map a pod's IP to the pod's policy chain.
    pub(super) maps: &'static str,
    pub(super) chains: &'static str,
    /// The nftables statements that deny a packet. Each is rendered as a separate rule, in order.
    deny: &'static [&'static str],
    /// Whether to swap the client and the server relative to conntrack's directions.
    reversed: bool,
}

pub(super) const ENFORCED: ChainVariant = ChainVariant {
    maps: "policies",
    chains: "policy",
    deny: &["counter goto policies_refused"],
    reversed: false,
};
/// The variant of the policy chains for connections that conntrack started tracking mid-stream.
/// Conntrack might have mistaken the server of such a connection for the client, so these chains
/// evaluate policies with the two ends swapped. If the chains deny a connection whose ports do not
/// show which end is the client (see the chain `policies_middle`), they clear the connection's
/// conntrack mark. From then on, that connection is evaluated in the direction that conntrack
/// recorded.
pub(super) const REVERSED: ChainVariant = ChainVariant {
    maps: "turned",
    chains: "turned",
    deny: &[
        "ct mark & 0x08000000 != 0 ct mark set ct mark & 0x77ffffff",
        "ct mark & 0x80000000 == 0 return",
        "counter goto policies_refused",
    ],
    reversed: true,
};
pub(super) const AUDITED: ChainVariant = ChainVariant {
    maps: "audits",
    chains: "audit",
    deny: &["counter return"],
    reversed: false,
};

impl ChainVariant {
    /// Renders `rules` as one or more nftables chains, and adds the text of each chain to `needed`.
    /// Chains have numbered names, and the return value is the number of the chain that is
    /// evaluated first.
    pub(super) fn add_chains(
        &self,
        rules: &DirectionRules,
        peer: PeerRole,
        chains: &mut NameAllocator,
        sets: &mut RuleSets<'_>,
        needed: &mut BTreeSet<Arc<str>>,
    ) -> u64 {
        // The comment gives ingress and egress separate chains and counters, even if both deny
        // everything.
        let comment = match (rules.default_action, peer) {
            (PolicyAction::Deny, PeerRole::Client) => " comment \"ingress\"",
            (PolicyAction::Deny, PeerRole::Server) => " comment \"egress\"",
            _ => "",
        };
        let rest = self.verdicts(rules.default_action, &[""]).join("\n    ") + comment;
        let then = self.render_rules(&rules.regular, peer, sets, "");
        let then: Arc<str> = format!("{then}    {rest}\n").into();
        let mut number = chains.number(&then);
        needed.insert(then);
        if !rules.admin.is_empty() {
            let others = format!("goto {}_{number}", self.chains);
            let first = self.render_rules(&rules.admin, peer, sets, &others);
            let first: Arc<str> = format!("{first}    {others}\n").into();
            number = chains.number(&first);
            needed.insert(first);
        }
        number
    }

    /// Returns the nftables statements that implement `action`. For the `Pass` action, these are
    /// the statements given in `pass`.
    fn verdicts<'a>(&self, action: PolicyAction, pass: &'a [&'a str]) -> &'a [&'a str] {
        match action {
            PolicyAction::Accept => &["return"],
            PolicyAction::Deny => self.deny,
            PolicyAction::Pass => pass,
        }
    }

    /// Renders `rules` as the lines of an nftables chain. This method might reorder and merge
    /// consecutive rules that have the same action.
    fn render_rules(
        &self,
        rules: &[(PolicyAction, RuleMatch)],
        peer: PeerRole,
        sets: &mut RuleSets<'_>,
        pass: &str,
    ) -> String {
        let same = |(action, one): &(PolicyAction, RuleMatch),
                    (other, two): &(PolicyAction, RuleMatch)| {
            action == other && one.denied_by == two.denied_by
        };
        let mut text = String::new();
        for same in rules.chunk_by(same) {
            let Some((action, first)) = same.first() else {
                continue;
            };
            let by = first.denied_by.as_deref().map_or_else(String::new, comment);
            let pass = [pass];
            let verdicts = self.verdicts(*action, &pass);
            for matched in self.matches(same, peer, sets) {
                for verdict in verdicts {
                    let _ = writeln!(text, "    {matched}{verdict}{by}");
                }
            }
        }
        text
    }

    /// Returns the nftables match expressions for `rules`.
    fn matches(
        &self,
        rules: &[(PolicyAction, RuleMatch)],
        peer: PeerRole,
        sets: &mut RuleSets<'_>,
    ) -> BTreeSet<String> {
        let rules = || rules.iter().map(|(_, rule)| rule);
        let small_blocks = rules().filter(|it| !is_large(it)).flat_map(|rule| {
            blocks(rule).map(move |(prefix, except)| (prefix, except, rule.ports.as_deref()))
        });
        let shared = sets.blocks.sets_for(&small_blocks.collect::<Vec<_>>());
        let peer_count: usize = rules().map(|it| it.peers.len()).sum();
        let mut all = BTreeSet::new();
        for rule in rules() {
            let large = is_large(rule);
            let named_sets = large || peer_count > MAX_ANONYMOUS_SET_PEERS;
            let in_shared_set = shared.is_some() && !large;
            let in_own_set = !in_shared_set && named_sets && cidr_count(rule) > 1;
            let mut peer_matches = Vec::new();
            for peers in &rule.peers {
                let is_block = matches!(peers, PolicyPeers::Block { .. });
                if !(is_block && (in_shared_set || in_own_set)) {
                    peer_matches.extend(self.peer_matches(peers, peer, sets.pods));
                }
            }
            if in_own_set {
                let own = sets.blocks.address_sets(&AddressRanges::new(blocks(rule)));
                peer_matches.extend(own.iter().map(|it| self.block_set_match(it, peer)));
            }
            if peer_matches.is_empty() {
                continue;
            }
            let port_matches = match &rule.ports {
                Some(ports) => self.port_matches(ports, named_sets.then_some(&mut *sets.blocks)),
                None => vec![String::new()],
            };
            for peers in peer_matches {
                all.extend(port_matches.iter().map(|ports| format!("{peers}{ports}")));
            }
        }
        let shared = shared.iter().flatten();
        all.extend(shared.map(|it| self.block_set_match(it, peer)));
        all
    }

    /// Returns the match expression that looks the peer up in a set of `ipBlock` addresses.
    fn block_set_match(&self, set: &BlockSetRef, peer: PeerRole) -> String {
        let (other, server) = (self.ct_direction(peer), self.ct_direction(PeerRole::Server));
        let ((ip, ..), name) = (FAMILIES[set.family], &set.name);
        let address = format!("{other} {ip} saddr");
        match set.protocol {
            Some(protocol) => {
                format!("meta l4proto {protocol} {address} . {server} proto-src @{name} ")
            }
            None => format!("{address} @{name} "),
        }
    }

    /// Returns the conntrack direction (`original` or `reply`) of the packets that are sent by one
    /// end of a connection. `of` specifies that end.
    fn ct_direction(&self, of: PeerRole) -> &'static str {
        match (of, self.reversed) {
            (PeerRole::Client, false) | (PeerRole::Server, true) => "ct original",
            (PeerRole::Server, false) | (PeerRole::Client, true) => "ct reply",
        }
    }

    /// Returns the match expressions for `peers`, one per address family.
    fn peer_matches(
        &self,
        peers: &PolicyPeers,
        peer: PeerRole,
        pods: &mut NameAllocator,
    ) -> Vec<String> {
        let end = self.ct_direction(peer);
        match peers {
            PolicyPeers::All => vec![String::new()],
            PolicyPeers::Pods(key) => {
                let number = pods.number(key);
                let of = FAMILIES.iter();
                of.map(|(ip, six, _)| format!("{end} {ip} saddr @{} ", pod_set(number, six)))
                    .collect()
            }
            PolicyPeers::Block { prefix, except } => {
                let (ip, ..) = family(prefix.addr());
                let mut matched = format!("{end} {ip} saddr {prefix} ");
                let except = disjoint(
                    except
                        .iter()
                        .filter(|it| it.addr().is_ipv6() == prefix.addr().is_ipv6()),
                );
                if !except.is_empty() {
                    let _ = write!(matched, "{end} {ip} saddr != {{ {} }} ", except.join(", "));
                }
                vec![matched]
            }
        }
    }

    /// Returns the nftables match expressions for the server's `ports`, one per protocol.
    /// Overlapping and adjacent port ranges are merged. If several ranges remain, they are put in a
    /// named set in `sets`, or in an anonymous set if `sets` is `None`.
    fn port_matches(
        &self,
        ports: &[PolicyPortRange],
        mut sets: Option<&mut BlockSets>,
    ) -> Vec<String> {
        let mut all = BTreeMap::<Protocol, Vec<(u16, u16)>>::new();
        let mut ports: Vec<&PolicyPortRange> = ports.iter().collect();
        ports.sort_unstable();
        for it in ports {
            let ranges = all.entry(it.protocol).or_default();
            match ranges.last_mut() {
                // The ranges are sorted by their first port.
                Some((_, last)) if it.first <= last.saturating_add(1) => *last = it.last.max(*last),
                _ => ranges.push((it.first, it.last)),
            }
        }
        let (all, end) = (all.into_iter(), self.ct_direction(PeerRole::Server));
        all.map(|(protocol, ranges)| {
            let ranges = ranges.iter().map(|(first, last)| {
                if first == last {
                    first.to_string()
                } else {
                    format!("{first}-{last}")
                }
            });
            let ranges: Vec<_> = ranges.collect();
            let set = match &mut sets {
                Some(sets) if ranges.len() > 1 => format!("@{}", sets.port_set(ranges)),
                _ => format!("{{ {} }}", ranges.join(", ")),
            };
            format!("meta l4proto {protocol} {end} proto-src {set} ")
        })
        .collect()
    }
}

/// Returns the CIDR and the exceptions of each `ipBlock` peer of `rule`.
fn blocks(rule: &RuleMatch) -> impl Iterator<Item = (IpNet, &[IpNet])> {
    rule.peers.iter().filter_map(|peers| match peers {
        PolicyPeers::Block { prefix, except } => Some((*prefix, &except[..])),
        PolicyPeers::All | PolicyPeers::Pods(_) => None,
    })
}

/// Counts the CIDRs of a rule, including its exceptions.
fn cidr_count(rule: &RuleMatch) -> usize {
    blocks(rule).map(|(_, except)| 1 + except.len()).sum()
}

/// Returns whether `rule` needs separate named sets for its addresses and its ports.
fn is_large(rule: &RuleMatch) -> bool {
    let ports = rule.ports.as_ref().map_or(1, Vec::len);
    cidr_count(rule).max(1) * ports > MAX_SMALL_RULE_PAIRS
}

/// Formats `text` as an nftables comment. A comment can have at most 128 characters and cannot
/// contain quotation marks.
fn comment(text: &str) -> String {
    let plain = |it: char| it.is_ascii_alphanumeric() || " .-_/:()".contains(it);
    let text = text.chars().map(|it| if plain(it) { it } else { '_' });
    format!(" comment \"{}\"", text.take(128).collect::<String>())
}

/// Aggregates `prefixes` so that none overlap, because nftables rejects overlapping elements.
fn disjoint<'a>(prefixes: impl Iterator<Item = &'a IpNet>) -> Vec<String> {
    let (mut v4, mut v6) = (Vec::<Ipv4Net>::new(), Vec::<Ipv6Net>::new());
    for prefix in prefixes {
        match prefix {
            IpNet::V4(it) => v4.push(*it),
            IpNet::V6(it) => v6.push(*it),
        }
    }
    let v4 = Ipv4Net::aggregate(&v4).into_iter().map(|it| it.to_string());
    let v6 = Ipv6Net::aggregate(&v6).into_iter().map(|it| it.to_string());
    v4.chain(v6).collect()
}

#[cfg(test)]
mod tests {
    use super::super::testing::tcp;
    use super::*;

    /// Tests that the chains that evaluate a connection with its client and server swapped also
    /// swap `ct original` and `ct reply`.
    #[test]
    fn reversed_chains_swap_conntrack_directions() {
        let web: Arc<str> = "web".into();
        let allowed = RuleMatch {
            peers: vec![PolicyPeers::Pods(web)],
            ports: Some(vec![tcp(80, 80)]),
            denied_by: None,
        };
        let rules = DirectionRules {
            regular: vec![(PolicyAction::Accept, allowed)],
            ..DirectionRules::default()
        };
        let mut chains = NameAllocator::default();
        let mut sets = RuleSets {
            pods: &mut NameAllocator::default(),
            blocks: &mut BlockSets::default(),
        };
        for kind in [ENFORCED, REVERSED] {
            let needed = &mut BTreeSet::new();
            kind.add_chains(&rules, PeerRole::Client, &mut chains, &mut sets, needed);
        }
        let text = |number: u64| {
            let mut all = chains.numbers.iter();
            all.find(|(_, it)| **it == number)
                .map(|(text, _)| text.lines().next().unwrap_or_default().trim().to_owned())
        };
        assert_eq!(
            [text(1), text(2)].map(Option::unwrap_or_default),
            [
                "ct original ip saddr @policy_pods_1 meta l4proto tcp ct reply proto-src { 80 } return",
                "ct reply ip saddr @policy_pods_1 meta l4proto tcp ct original proto-src { 80 } return"
            ]
        );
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
        let matched = |ports: &[PolicyPortRange]| ENFORCED.port_matches(ports, None).concat();
        assert_eq!(
            matched(&ports[..4]),
            "meta l4proto tcp ct reply proto-src { 1, 80-91 } "
        );
        assert_eq!(
            matched(&ports),
            "meta l4proto tcp ct reply proto-src { 0-65535 } "
        );
        let prefix = |text: &str| text.parse::<IpNet>().expect("a prefix");
        let block = PolicyPeers::Block {
            prefix: prefix("10.0.0.0/8"),
            except: ["10.1.0.0/16", "10.1.2.0/24", "fd00::/8"]
                .map(prefix)
                .into(),
        };
        assert_eq!(
            ENFORCED.peer_matches(&block, PeerRole::Server, &mut NameAllocator::default()),
            ["ct reply ip saddr 10.0.0.0/8 ct reply ip saddr != { 10.1.0.0/16 } "]
        );
    }
}
