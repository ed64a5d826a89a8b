//! Lists of address or port ranges.
//!
//! An interval set is empty for a moment after its rule becomes active (see `canary.rs`). A short
//! list therefore becomes comparisons, which need no set.

use super::field::Field;
use super::rule::Rule;
use super::value::{DataType, Value, big_endian};

impl Rule {
    /// The number of ranges up to which a list needs no interval set. A comparison takes up to three
    /// of a rule's 128 expressions (`NFT_RULE_MAXEXPRS`).
    pub const MAX_COMPARED_RANGES: usize = 8;

    /// Appends comparisons that match if `field` is in one of the [merged](merge) `ranges`, or in
    /// none of them if `negated`.
    pub(super) fn compare_ranges(self, field: Field, ranges: &[Value], negated: bool) -> Self {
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
}

/// Returns the merged `values`, if they need an interval set and comparisons can replace it.
pub(super) fn comparable(values: &[Value]) -> Option<Vec<Value>> {
    use DataType::{Ipv4Address, Ipv6Address, Port};
    let data_type = values.iter().find(|it| it.is_range())?.data_type();
    let is_ordered = matches!(data_type, Ipv4Address | Ipv6Address | Port)
        && values.iter().all(|it| it.data_type() == data_type);
    let merged = is_ordered.then(|| merge(values.to_vec()));
    merged.filter(|it| it.len() <= Rule::MAX_COMPARED_RANGES)
}

/// Sorts `ranges`, and joins those that overlap or touch.
pub(crate) fn merge(mut ranges: Vec<Value>) -> Vec<Value> {
    ranges.sort_unstable_by_key(|it| big_endian(it.first()));
    ranges.dedup_by(|next, range| {
        let touches = big_endian(next.first()).saturating_sub(1) <= big_endian(range.last());
        if touches && next.last() > range.last() {
            *range = Value::range(*range, *next);
        }
        touches
    });
    ranges
}

/// Returns the range between two merged ranges.
fn gap(below: Value, above: Value) -> Value {
    let data_type = below.data_type();
    let [first, last] = [big_endian(below.last()) + 1, big_endian(above.first()) - 1]
        .map(|it| Value::new(data_type, &it.to_be_bytes()[16 - data_type.size()..]));
    Value::range(first, last)
}

#[cfg(test)]
mod tests {
    use ipnet::IpNet;

    use super::*;
    use crate::Family;
    use crate::model::{Operator, Statement};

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
