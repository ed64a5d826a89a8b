//! A simplified model of firewall chains and rules, used to evaluate packets of which only some
//! fields are known. The model predicts that a chain passes the packets, that it drops them, or
//! that the outcome depends on unknown values.

use std::collections::BTreeMap;

use ipnet::IpNet;

/// The maximum nesting of chain jumps, as in the kernel (`NFT_JUMP_STACK_SIZE`).
const MAX_JUMP_DEPTH: usize = 16;
/// The filter chains of kube-proxy and the kubelet, which are not evaluated. They drop only invalid
/// packets and traffic that a Service rejects, but `nft` does not show their iptables matches.
const KUBERNETES_CHAINS: [&str; 6] = [
    "KUBE-EXTERNAL-SERVICES",
    "KUBE-FIREWALL",
    "KUBE-FORWARD",
    "KUBE-NODEPORTS",
    "KUBE-PROXY-FIREWALL",
    "KUBE-SERVICES",
];

/// A three-valued boolean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tristate {
    Yes,
    No,
    Maybe,
}

impl Tristate {
    pub(super) fn from_bool(yes: bool) -> Self {
        if yes { Self::Yes } else { Self::No }
    }

    pub(super) fn not(self) -> Self {
        match self {
            Self::Yes => Self::No,
            Self::No => Self::Yes,
            Self::Maybe => Self::Maybe,
        }
    }

    pub(super) fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::No, _) | (_, Self::No) => Self::No,
            (Self::Yes, Self::Yes) => Self::Yes,
            _ => Self::Maybe,
        }
    }

    pub(super) fn or(self, other: Self) -> Self {
        self.not().and(other.not()).not()
    }
}

/// The netfilter hook that a base chain is attached to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NetfilterHook {
    Ingress,
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
}

/// A class of packets to evaluate, described by the properties that they share.
#[derive(Clone, Debug)]
pub(super) struct PacketClass {
    /// A description of the packets, for messages.
    pub(super) description: String,
    /// The suggested fix if a chain drops the packets.
    pub(super) fix: String,
    pub(super) hooks: Vec<NetfilterHook>,
    /// The possible input interfaces. Empty for locally generated packets.
    pub(super) iif: Vec<String>,
    /// The possible output interfaces. Empty for locally delivered packets.
    pub(super) oif: Vec<String>,
    /// The prefixes that contain the source addresses.
    pub(super) source: Vec<IpNet>,
    pub(super) destination: Vec<IpNet>,
    /// The IP protocol number, or `None` for any protocol.
    pub(super) protocol: Option<u8>,
    /// The UDP destination port, or `None` for any port.
    pub(super) port: Option<u16>,
    /// The possible conntrack states.
    pub(super) states: Vec<&'static str>,
    /// Whether the packets are addressed to this host.
    pub(super) local: bool,
    /// Whether Viaduct's table marks the packets for the accept rule of a forward chain.
    pub(super) is_marked: bool,
}

impl PacketClass {
    pub(super) fn is_v4(&self) -> bool {
        self.source.iter().all(|net| net.addr().is_ipv4())
    }
}

/// A packet field that a rule can match on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MatchField {
    Iif,
    Oif,
    Source,
    Destination,
    /// The IP version: 4 or 6.
    Family,
    Protocol,
    SourcePort,
    DestinationPort,
    State,
    /// The route type of the destination address (`fib daddr type`).
    DestinationType,
}

/// A value or range that a rule compares a field with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MatchValue {
    Word(String),
    Numbers(u64, u64),
    Net(IpNet),
    /// An inclusive address range.
    Addresses(std::net::IpAddr, std::net::IpAddr),
}

/// One condition of a firewall rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HostMatch {
    /// Matches if the packet field equals one of `values`. If `negated` is set, matches if the
    /// field equals none of them.
    Is {
        field: MatchField,
        values: Vec<MatchValue>,
        negated: bool,
    },
    /// The condition of Viaduct's accept rule, which its comment identifies.
    MarkedByViaduct,
    /// A condition that is not modelled.
    Unknown,
}

/// The action of a firewall rule on a matching packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HostAction {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
    /// A rule action that this firewall model does not simulate and that might drop the packet,
    /// such as `queue`.
    Unknown,
    Continue,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HostFirewallRule {
    pub(super) matches: Vec<HostMatch>,
    pub(super) action: HostAction,
}

impl HostFirewallRule {
    /// Returns the rule that accepts the packets that Viaduct has marked.
    pub(super) fn accept_marked() -> Self {
        Self {
            matches: vec![HostMatch::MarkedByViaduct],
            action: HostAction::Accept,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct HostChain {
    /// The netfilter hook of a base chain, and a flag that is `true` if the chain's policy is
    /// `drop`. `None` if this is not a base chain.
    pub(super) hook: Option<(NetfilterHook, bool)>,
    /// The device that the chain is bound to, if any.
    pub(super) device: Option<String>,
    /// Whether this is a NAT chain, which sees only tracked packets (`nf_nat_inet_fn` in Linux
    /// `net/netfilter/nf_nat_core.c`).
    pub(super) is_nat: bool,
    pub(super) rules: Vec<HostFirewallRule>,
}

/// An nftables or iptables table, with its chains by name.
#[derive(Clone, Debug, Default)]
pub(super) struct HostTable {
    /// The table's family and name as shown in messages, such as `inet filter`.
    pub(super) name: String,
    /// Whether the table sees IPv4 packets, and whether it sees IPv6 packets.
    pub(super) families: [bool; 2],
    pub(super) chains: BTreeMap<String, HostChain>,
}

/// The predicted verdict of a base chain on a class of packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChainVerdict {
    Passes,
    Dropped,
    MayBeDropped,
}

/// The outcome of traversing one chain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChainOutcome {
    Accepted,
    Dropped,
    /// The chain returned or ran out of rules without a verdict.
    Returned,
}

/// The state kept while one class of packets is evaluated against a base chain.
struct ChainWalk<'a> {
    table: &'a HostTable,
    probe: &'a PacketClass,
    /// Whether the rules evaluated so far include a drop rule that might match the packets.
    dropped: bool,
    /// Whether the rules evaluated so far include an accept rule that might match the packets.
    accepted: bool,
}

impl HostTable {
    /// Returns the name and verdict of each base chain that sees the packets of `probe`.
    pub(super) fn verdicts(&self, probe: &PacketClass) -> Vec<(&str, ChainVerdict)> {
        if !self.families[usize::from(!probe.is_v4())] {
            return Vec::new();
        }
        let bases = self.chains.iter().filter_map(|(name, chain)| {
            let (hook, drops) = chain.hook?;
            let device = chain.device.as_ref();
            let here = device.is_none_or(|device| probe.iif.contains(device));
            let sees = !chain.is_nat || probe.states != ["untracked"];
            (probe.hooks.contains(&hook) && here && sees).then_some((name, drops))
        });
        let fates = bases.map(|(name, drops)| (name.as_str(), self.verdict(probe, name, drops)));
        fates.collect()
    }

    /// Returns whether `chain` is iptables-nft's `FORWARD` chain.
    pub(super) fn is_iptables_nft_forward(&self, chain: &str) -> bool {
        matches!(&*self.name, "ip filter" | "ip6 filter") && chain == "FORWARD"
    }

    /// Returns whether `chain` is a forward chain with a drop policy, and no explicit rule drops all
    /// packets of `probe` before that.
    pub(super) fn reaches_forward_policy(&self, probe: &PacketClass, chain: &str) -> bool {
        let hook = self.chains.get(chain).and_then(|it| it.hook);
        hook == Some((NetfilterHook::Forward, true))
            && self.verdict(probe, chain, false) != ChainVerdict::Dropped
            && self.verdict(probe, chain, true) != ChainVerdict::Passes
    }

    fn verdict(&self, probe: &PacketClass, base: &str, drops: bool) -> ChainVerdict {
        let mut walk = ChainWalk {
            table: self,
            probe,
            dropped: false,
            accepted: false,
        };
        let end = walk.chain(base, 0);
        let dropped = end == ChainOutcome::Dropped || (end == ChainOutcome::Returned && drops);
        match (dropped, walk.accepted, walk.dropped) {
            (true, false, _) => ChainVerdict::Dropped,
            (true, true, _) | (false, _, true) => ChainVerdict::MayBeDropped,
            (false, _, false) => ChainVerdict::Passes,
        }
    }
}

impl ChainWalk<'_> {
    fn chain(&mut self, name: &str, depth: usize) -> ChainOutcome {
        let Some(chain) = self
            .table
            .chains
            .get(name)
            .filter(|_| depth < MAX_JUMP_DEPTH)
        else {
            return ChainOutcome::Returned;
        };
        for rule in &chain.rules {
            let all = rule.matches.iter().map(|it| self.probe.matches(it));
            let matched = all.fold(Tristate::Yes, Tristate::and);
            if matched == Tristate::No {
                continue;
            }
            let certain = matched == Tristate::Yes;
            let end = match &rule.action {
                HostAction::Unknown => {
                    self.dropped = true;
                    continue;
                }
                HostAction::Accept => ChainOutcome::Accepted,
                HostAction::Drop => ChainOutcome::Dropped,
                HostAction::Return if certain => return ChainOutcome::Returned,
                // After an uncertain return, the remaining packets continue.
                HostAction::Return | HostAction::Continue => continue,
                HostAction::Jump(target) if KUBERNETES_CHAINS.contains(&&**target) => continue,
                HostAction::Jump(target) => match self.chain(target, depth + 1) {
                    ChainOutcome::Returned => continue,
                    end => end,
                },
                HostAction::Goto(target) => match self.chain(target, depth + 1) {
                    ChainOutcome::Returned if certain => return ChainOutcome::Returned,
                    ChainOutcome::Returned => continue,
                    end => end,
                },
            };
            if certain {
                return end;
            }
            self.dropped |= end == ChainOutcome::Dropped;
            self.accepted |= end == ChainOutcome::Accepted;
        }
        ChainOutcome::Returned
    }
}

impl PacketClass {
    fn matches(&self, rule: &HostMatch) -> Tristate {
        let HostMatch::Is {
            field,
            values,
            negated,
        } = rule
        else {
            return match rule {
                HostMatch::MarkedByViaduct => Tristate::from_bool(self.is_marked),
                _ => Tristate::Maybe,
            };
        };
        let is = match field {
            MatchField::Iif => match_names(&self.iif, values),
            MatchField::Oif => match_names(&self.oif, values),
            MatchField::Source => match_addresses(&self.source, values),
            MatchField::Destination => match_addresses(&self.destination, values),
            MatchField::Family => match_number(Some(if self.is_v4() { 4 } else { 6 }), values),
            MatchField::Protocol => match_number(self.protocol.map(u64::from), values),
            MatchField::SourcePort => self.is_udp().and(Tristate::Maybe),
            MatchField::DestinationPort => match self.port {
                Some(port) => match_number(Some(port.into()), values),
                None => Tristate::Maybe,
            },
            MatchField::State => {
                let of = |state: &&'static str| MatchValue::Word((*state).to_owned());
                consensus(
                    self.states
                        .iter()
                        .map(|state| Tristate::from_bool(values.contains(&of(state)))),
                )
            }
            MatchField::DestinationType => Tristate::from_bool(
                self.local == values.contains(&MatchValue::Word("local".into())),
            ),
        };
        if *negated { is.not() } else { is }
    }

    fn is_udp(&self) -> Tristate {
        self.protocol
            .map_or(Tristate::Maybe, |it| Tristate::from_bool(it == 17))
    }
}

/// Combines the match results for all possible values of a packet field. Returns `Yes` if every
/// value matches, `No` if no value matches, and `Maybe` otherwise.
fn consensus(all: impl Iterator<Item = Tristate>) -> Tristate {
    let all: Vec<Tristate> = all.collect();
    if all.iter().all(|it| *it == Tristate::No) {
        Tristate::No
    } else if all.iter().all(|it| *it == Tristate::Yes) {
        Tristate::Yes
    } else {
        Tristate::Maybe
    }
}

/// Matches the interface names in `names` against the patterns in `values`. A trailing `*` in a
/// pattern is a wildcard. The iptables parser has already converted the iptables wildcard `+` to
/// `*`.
fn match_names(names: &[String], values: &[MatchValue]) -> Tristate {
    consensus(names.iter().map(|name| {
        Tristate::from_bool(values.iter().any(|value| match value {
            MatchValue::Word(word) => match word.strip_suffix('*') {
                Some(begin) => name.starts_with(begin),
                None => name == word,
            },
            _ => false,
        }))
    }))
}

fn match_number(of: Option<u64>, values: &[MatchValue]) -> Tristate {
    let Some(of) = of else {
        return Tristate::Maybe;
    };
    let within = |value: &MatchValue| match value {
        MatchValue::Numbers(low, high) => Tristate::from_bool((*low..=*high).contains(&of)),
        // A symbolic name whose number is unknown.
        _ => Tristate::Maybe,
    };
    values.iter().map(within).fold(Tristate::No, Tristate::or)
}

fn match_addresses(prefixes: &[IpNet], values: &[MatchValue]) -> Tristate {
    consensus(prefixes.iter().map(|net| {
        let covered = |value: &MatchValue| match value {
            MatchValue::Net(other) if other.contains(net) => Tristate::Yes,
            MatchValue::Net(other) if net.contains(other) => Tristate::Maybe,
            MatchValue::Net(_) => Tristate::No,
            MatchValue::Addresses(low, high) => {
                let (first, last) = (net.network(), net.broadcast());
                if first.is_ipv4() != low.is_ipv4() || last < *low || *high < first {
                    Tristate::No
                } else {
                    Tristate::from_bool(*low <= first && last <= *high).or(Tristate::Maybe)
                }
            }
            _ => Tristate::Maybe,
        };
        values.iter().map(covered).fold(Tristate::No, Tristate::or)
    }))
}

/// Parses an IP protocol name or number.
pub(super) fn protocol_number(word: &str) -> Option<u64> {
    Some(match word {
        "icmp" => 1,
        "tcp" => 6,
        "udp" => 17,
        "ipv6-icmp" | "icmpv6" => 58,
        "sctp" => 132,
        "udplite" => 136,
        "dccp" => 33,
        "esp" => 50,
        "ah" => 51,
        "gre" => 47,
        _ => return word.parse().ok(),
    })
}
