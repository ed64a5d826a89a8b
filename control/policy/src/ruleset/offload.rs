//! The packet marks that the policy rules exchange with the flow table (`router/bpf/flow/flow_marks.h`).
//! An eBPF program reads the mark of each packet that is not dropped.

use viaduct_fib::{FLOW_MARK, FLOW_MARK_MASK, KNOWN_BIT, PERMITTED_BIT, REPLY_BIT};
use viaduct_nftables::Field::Mark;
use viaduct_nftables::{Expr, Key, Rule, Set};

use super::names::PERMITTED;

/// Returns the rule that marks a packet with the policy generation.
///
/// It must run before the packet is evaluated. If policies change in between, the eBPF programs see
/// a stale generation. The opposite order could pair a current generation with a stale verdict.
pub(super) fn mark_generation() -> Rule {
    Rule::new().set(Mark, Expr::map(Mark, PERMITTED))
}

/// Returns the rule that records in which direction such a packet is evaluated.
pub(super) fn mark_direction(is_reply: bool) -> Rule {
    let mark = if is_reply {
        Mark.with_bits(REPLY_BIT)
    } else {
        Mark.masked(!REPLY_BIT)
    };
    has_flow_mark(PERMITTED_BIT).set(Mark, mark)
}

/// Matches a packet whose flow mark has all of `bits`.
pub(super) fn has_flow_mark(bits: u32) -> Rule {
    Rule::new().is(Mark.masked(FLOW_MARK_MASK | bits), FLOW_MARK | bits)
}

/// Matches a packet that has passed a tc program if `has_passed`, and otherwise all other packets.
/// Such a packet has a flow mark, or a mark for conntrack, which differs in one more bit.
pub(super) fn passed_tc(has_passed: bool) -> Rule {
    let mask = FLOW_MARK_MASK << 1;
    if has_passed {
        Rule::new().is(Mark.masked(mask), FLOW_MARK & mask)
    } else {
        Rule::new().is_not(Mark.masked(mask), FLOW_MARK & mask)
    }
}

/// Returns the map that adds the policy generation to each flow mark.
pub(super) fn permitted_marks(generation: u32) -> Set {
    let marks = [0, KNOWN_BIT, KNOWN_BIT | REPLY_BIT].map(|bits| FLOW_MARK | bits);
    let elements = marks.map(|it| Key::new(it).maps_to(Key::new(it | PERMITTED_BIT | generation)));
    Set::map([Mark], [Mark]).with_elements(elements.into_iter().collect())
}
