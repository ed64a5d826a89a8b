//! An nftables rule: a list of matches and actions, which the kernel evaluates in order.

use std::net::IpAddr;
use std::time::Duration;

use viaduct_ir::RuleDrop;

use super::Name;
use super::field::{Expr, Family, Field};
use super::ranges::{comparable, gap};
use super::value::Value;

/// The longest rule comment that `nft` can read back, in bytes.
const MAX_COMMENT: usize = 128;

/// The name of the `ct expectation` object of [`Rule::exempt_from_flowtables`].
pub(crate) const EXPECTATION: &str = "no_flowtable";

/// An nftables verdict: the action that ends a rule's evaluation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Verdict {
    /// Ends the base chain and lets the packet continue.
    Accept,
    /// Discards the packet.
    Drop,
    /// Continues in the calling chain.
    Return,
    /// Calls the named chain.
    Jump(Name),
    /// Continues in the named chain, which returns to this chain's caller.
    Goto(Name),
}

/// How source NAT chooses a connection's source port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SourcePort {
    /// Keeps the client's port if it is free.
    Preserved,
    /// Picks a random port (`fully-random`).
    Random,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Operator {
    Equal,
    NotEqual,
    Below,
    AtLeast,
}

/// One match or action of a rule. The methods of [`Rule`] describe them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Statement {
    Compare(Expr, Operator, Value),
    HasAnyFlag(Field, Value),
    InList {
        field: Field,
        values: Vec<Value>,
        negated: bool,
    },
    InSet {
        key: Expr,
        set: Name,
        negated: bool,
    },
    ExpiresWithin(Duration),
    VerdictMap(Expr, Name),
    Verdict(Verdict),
    Counter,
    Set(Field, Expr),
    SetOriginalZone(u16),
    ClampMss(u16),
    Notrack,
    ExemptFromFlowtables,
    Dnat(Family, Expr),
    /// SNAT, optionally only to ports from the given one upwards.
    Snat(IpAddr, SourcePort, Option<u16>),
    SnatTo(Family, Expr),
    Masquerade(SourcePort),
    Reject,
    RejectWithTcpReset,
    /// Adds or refreshes an element of a dynamic set. Without a timeout, deletes the element.
    ChangeSet {
        set: Name,
        key: Box<Expr>,
        value: Option<Field>,
        timeout: Option<Duration>,
    },
}

/// An nftables rule. Each method appends a match or an action, so a rule reads as it does in `nft`:
///
/// ```
/// use viaduct_nftables::{Family, Field, Rule};
///
/// let rule = Rule::new()
///     .is(Field::UdpDport, 8472_u16)
///     .in_set(Field::Daddr(Family::V4), "nodes")
///     .counter()
///     .accept();
/// assert_eq!(rule.to_string(), "udp dport 8472 ip daddr @nodes counter accept");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[must_use]
pub struct Rule {
    pub(crate) statements: Vec<Statement>,
    pub(crate) comment: Option<Name>,
    /// Whether the rule requires membership of an empty list. Chains omit such rules.
    pub(crate) never_matches: bool,
}

impl Rule {
    /// The number of ranges up to which a list needs no interval set. A comparison takes up to three
    /// of a rule's 128 expressions (`NFT_RULE_MAXEXPRS`).
    pub const MAX_COMPARED_RANGES: usize = 8;

    /// Returns a rule that matches every packet and does nothing.
    pub fn new() -> Self {
        Self::default()
    }

    fn push(mut self, statement: Statement) -> Self {
        self.statements.push(statement);
        self
    }

    /// Appends the matches and actions of `rest`.
    pub fn then(mut self, rest: &Self) -> Self {
        self.statements.extend_from_slice(&rest.statements);
        self.never_matches |= rest.never_matches;
        self.comment = rest.comment.clone().or(self.comment);
        self
    }

    /// Matches if a field, which may be masked, equals `value` or lies in that range.
    pub fn is(self, field: impl Into<Expr>, value: impl Into<Value>) -> Self {
        self.compare(field.into(), Operator::Equal, value.into())
    }

    /// Matches if a field, which may be masked, differs from `value` or lies outside that range.
    pub fn is_not(self, field: impl Into<Expr>, value: impl Into<Value>) -> Self {
        self.compare(field.into(), Operator::NotEqual, value.into())
    }

    /// Matches if the port in `field` is below `port`.
    pub fn is_below(self, field: Field, port: u16) -> Self {
        self.compare(field.into(), Operator::Below, port.into())
    }

    /// Matches if the port in `field` is `port` or higher.
    pub fn is_at_least(self, field: Field, port: u16) -> Self {
        self.compare(field.into(), Operator::AtLeast, port.into())
    }

    fn compare(self, field: Expr, operator: Operator, value: Value) -> Self {
        self.push(Statement::Compare(field, operator, value))
    }

    /// Matches if `field` has at least one of `flags`, as in `ct state established,related`.
    pub fn has_flag(self, field: Field, flags: Value) -> Self {
        self.push(Statement::HasAnyFlag(field, flags))
    }

    /// Matches if `field` is one of `values`, which may overlap. Never matches if there are none.
    pub fn is_any_of<V: Into<Value>>(
        self,
        field: Field,
        values: impl IntoIterator<Item = V>,
    ) -> Self {
        self.in_list(field, values.into_iter().map(Into::into).collect(), false)
    }

    /// Matches if `field` is none of `values`, which may overlap. If there are none, matches every
    /// packet that has the field.
    pub fn is_none_of<V: Into<Value>>(
        self,
        field: Field,
        values: impl IntoIterator<Item = V>,
    ) -> Self {
        self.in_list(field, values.into_iter().map(Into::into).collect(), true)
    }

    /// Avoids an anonymous set where possible: the kernel's time to create sets is quadratic.
    fn in_list(mut self, field: Field, values: Vec<Value>, negated: bool) -> Self {
        if let Some(ranges) = comparable(&values, Self::MAX_COMPARED_RANGES) {
            return self.compare_ranges(field, &ranges, negated);
        }
        match (&values[..], negated) {
            ([], false) => {
                self.never_matches = true;
                self
            }
            ([], true) => match field {
                Field::Saddr(family)
                | Field::Daddr(family)
                | Field::CtSaddr(_, family)
                | Field::CtDaddr(_, family) => self.is(Field::IpFamily, family),
                _ => self,
            },
            ([value], false) => self.is(field, *value),
            ([value], true) => self.is_not(field, *value),
            _ => self.push(Statement::InList {
                field,
                values,
                negated,
            }),
        }
    }

    /// Appends comparisons that match if `field` is in one of the merged `ranges`, or in
    /// none of them if `negated`.
    fn compare_ranges(self, field: Field, ranges: &[Value], negated: bool) -> Self {
        let exclude = |rule: Self, range: Value| rule.is_not(field, range);
        match ranges {
            [first, .., last] if !negated => {
                let gaps = ranges.windows(2).map(|pair| gap(pair[0], pair[1]));
                gaps.fold(self.is(field, Value::range(*first, *last)), exclude)
            }
            [only] if !negated => self.is(field, *only),
            _ => ranges.iter().copied().fold(self, exclude),
        }
    }

    /// Matches if the named set contains `key`.
    pub fn in_set(self, key: impl Into<Expr>, set: impl Into<Name>) -> Self {
        let (key, set, negated) = (key.into(), set.into(), false);
        self.push(Statement::InSet { key, set, negated })
    }

    /// Matches if the named set does not contain `key`.
    pub fn not_in_set(self, key: impl Into<Expr>, set: impl Into<Name>) -> Self {
        let (key, set, negated) = (key.into(), set.into(), true);
        self.push(Statement::InSet { key, set, negated })
    }

    /// Matches if the packet's conntrack entry expires in less than `time`, in whole seconds.
    pub fn expires_within(self, time: Duration) -> Self {
        self.push(Statement::ExpiresWithin(time))
    }

    /// Applies the verdict that the named map holds for `key`, if any (`vmap`).
    pub fn verdict_map(self, key: impl Into<Expr>, map: impl Into<Name>) -> Self {
        self.push(Statement::VerdictMap(key.into(), map.into()))
    }

    /// Applies `verdict`.
    pub fn verdict(self, verdict: Verdict) -> Self {
        self.push(Statement::Verdict(verdict))
    }

    /// Applies [`Verdict::Accept`].
    pub fn accept(self) -> Self {
        self.verdict(Verdict::Accept)
    }

    /// Counts the packet under `reason`, and drops it.
    pub fn drop(self, reason: RuleDrop) -> Self {
        self.count_as(reason).verdict(Verdict::Drop)
    }

    fn count_as(self, reason: RuleDrop) -> Self {
        self.counter().comment(reason.label())
    }

    /// Applies [`Verdict::Return`].
    pub fn return_to_caller(self) -> Self {
        self.verdict(Verdict::Return)
    }

    /// Applies [`Verdict::Jump`].
    pub fn jump(self, chain: impl Into<Name>) -> Self {
        self.verdict(Verdict::Jump(chain.into()))
    }

    /// Applies [`Verdict::Goto`].
    pub fn goto(self, chain: impl Into<Name>) -> Self {
        self.verdict(Verdict::Goto(chain.into()))
    }

    /// Counts the packet.
    pub fn counter(self) -> Self {
        self.push(Statement::Counter)
    }

    /// Sets a mark, the priority or the packet type to `value`.
    pub fn set(self, field: Field, value: impl Into<Expr>) -> Self {
        self.push(Statement::Set(field, value.into()))
    }

    /// Puts the original direction of the packet's connection in a conntrack zone.
    pub fn set_original_zone(self, zone: u16) -> Self {
        self.push(Statement::SetOriginalZone(zone))
    }

    /// Lowers the MSS option of a TCP segment to `size` bytes. A smaller MSS stays.
    pub fn clamp_mss(self, size: u16) -> Self {
        self.push(Statement::ClampMss(size))
    }

    /// Exempts the packet from conntrack.
    pub fn notrack(self) -> Self {
        self.push(Statement::Notrack)
    }

    /// Keeps a new connection out of all flowtables. Only a base chain can have this action.
    ///
    /// `flow add` skips connections that have a helper extension (`nft_flow_offload_eval`), and
    /// `ct expectation set` adds one without a helper module. The expectation's size is 0, or older
    /// kernels would drop a packet whose expectation exists already. Newer kernels ignore the size,
    /// and expect a datagram to the client's discard port for a millisecond.
    pub fn exempt_from_flowtables(self) -> Self {
        self.push(Statement::ExemptFromFlowtables)
    }

    /// DNATs the connection. `to` is an IP, or a lookup in a map whose values are an IP and a port.
    pub fn dnat(self, family: Family, to: impl Into<Expr>) -> Self {
        self.push(Statement::Dnat(family, to.into()))
    }

    /// SNATs the connection to `address`.
    pub fn snat(self, address: IpAddr, port: SourcePort) -> Self {
        self.push(Statement::Snat(address, port, None))
    }

    /// SNATs the connection to the address that `to` yields, and keeps its port if possible.
    pub fn snat_to(self, family: Family, to: Expr) -> Self {
        self.push(Statement::SnatTo(family, to))
    }

    /// Like [`snat`](Self::snat), but uses no port below `first_port`. The rule must match a
    /// transport protocol.
    pub fn snat_from_port(self, address: IpAddr, port: SourcePort, first_port: u16) -> Self {
        self.push(Statement::Snat(address, port, Some(first_port)))
    }

    /// SNATs the connection to the address of the output interface.
    pub fn masquerade(self, port: SourcePort) -> Self {
        self.push(Statement::Masquerade(port))
    }

    /// Drops the packet and replies with an ICMP "port unreachable" error.
    pub fn reject(self, reason: RuleDrop) -> Self {
        self.count_as(reason).push(Statement::Reject)
    }

    /// Drops a TCP segment and replies with a reset.
    pub fn reject_with_tcp_reset(self, reason: RuleDrop) -> Self {
        self.count_as(reason).push(Statement::RejectWithTcpReset)
    }

    /// Adds `key` to a dynamic set, or restarts its timeout. For a map, `value` is the field that a
    /// new element stores. An existing element keeps its value.
    pub fn update_set(
        self,
        set: impl Into<Name>,
        key: impl Into<Expr>,
        value: Option<Field>,
        timeout: Duration,
    ) -> Self {
        self.change_set(set.into(), key.into(), value, Some(timeout))
    }

    /// Deletes `key` from a dynamic set. For a map, the kernel requires a `value` and ignores it.
    pub fn delete_from_set(
        self,
        set: impl Into<Name>,
        key: impl Into<Expr>,
        value: Option<Field>,
    ) -> Self {
        self.change_set(set.into(), key.into(), value, None)
    }

    fn change_set(
        self,
        set: Name,
        key: Expr,
        value: Option<Field>,
        timeout: Option<Duration>,
    ) -> Self {
        let key = Box::new(key);
        self.push(Statement::ChangeSet {
            set,
            key,
            value,
            timeout,
        })
    }

    /// Attaches the first 128 characters of `text` as a comment. Characters other than printable
    /// ASCII, and double quotes, become `_`, so that `nft` can load its own listing of the rule.
    pub fn comment(mut self, text: &str) -> Self {
        let is_plain = |it: char| it == ' ' || (it.is_ascii_graphic() && it != '"');
        let text = text.chars().map(|it| if is_plain(it) { it } else { '_' });
        self.comment = Some(text.take(MAX_COMMENT).collect::<String>().into());
        self
    }
}

#[cfg(test)]
mod tests {
    use ipnet::IpNet;

    use super::*;
    use crate::model::big_endian;

    fn contains(range: &Value, port: u16) -> bool {
        (big_endian(range.first())..=big_endian(range.last())).contains(&port.into())
    }

    fn matches(rule: &Rule, port: u16) -> bool {
        rule.statements.iter().all(|statement| match statement {
            Statement::Compare(_, operator, range) => {
                contains(range, port) == (*operator == Operator::Equal)
            }
            _ => panic!("not a comparison: {rule}"),
        })
    }

    #[test]
    fn comparisons_match_exactly_the_listed_ports() {
        const TOP: u16 = u16::MAX;
        let pool = [
            (9, 12),
            (0, 1),
            (2, 2),
            (4, 6),
            (5, 10),
            (14, 14),
            (TOP - 1, TOP),
        ];
        for chosen in 1_u8..1 << pool.len() {
            let ranges = pool.iter().enumerate().filter(|it| chosen >> it.0 & 1 == 1);
            let ranges: Vec<_> = ranges.map(|(_, it)| Value::range(it.0, it.1)).collect();
            if !ranges.iter().any(Value::is_range) {
                continue;
            }
            let any = Rule::new().is_any_of(Field::Dport, ranges.clone());
            let none = Rule::new().is_none_of(Field::Dport, ranges.clone());
            for port in (0..17).chain(TOP - 3..=TOP) {
                let is_listed = ranges.iter().any(|it| contains(it, port));
                assert_eq!(matches(&any, port), is_listed, "{port} in {any}");
                assert_eq!(matches(&none, port), !is_listed, "{port} in {none}");
            }
        }
    }

    #[test]
    fn only_a_long_list_needs_an_interval_set() {
        let rule = |count: usize| {
            let prefixes = (0..count).map(|it| format!("fd00:{}::/32", 2 * it).parse::<IpNet>());
            let prefixes = prefixes.map(|it| it.expect("a prefix"));
            Rule::new().is_any_of(Field::Daddr(Family::V6), prefixes)
        };
        assert_eq!(
            rule(2).to_string(),
            "ip6 daddr fd00::-fd00:2:ffff:ffff:ffff:ffff:ffff:ffff ip6 daddr != fd00:1::/32"
        );
        assert!(!rule(Rule::MAX_COMPARED_RANGES).needs_intervals(|_| false));
        assert!(rule(Rule::MAX_COMPARED_RANGES + 1).needs_intervals(|_| false));
    }
}
