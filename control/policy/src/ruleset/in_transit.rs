//! The nftables chains that evaluate a packet that is not addressed to this host, either as its
//! connection's request or as its reply.

use ipnet::IpNet;
use viaduct_fib::{CONNTRACK_MARK, KNOWN_BIT, RELATED_MARK, REPLY_BIT};
use viaduct_nftables::Direction::{Original, Reply};
use viaduct_nftables::Field::{CtDirection, CtDport, CtSaddr, CtState, CtStatus, L4Proto, Mark};
use viaduct_nftables::{Chain, Family, Rule, Table, Value};

use super::connection_state::{
    CHECK_STATE, CHECK_STATELESS, between_pods, has_no_entry, is_ambiguous, is_reversed, is_syn,
    ports_show_reply,
};
use super::names::{SELF_PAIRS, for_family};
use super::offload::{has_flow_mark, mark_direction, passed_tc};
use super::untracked;
use super::variant::ChainVariant;

/// The chain that returns to its caller if the packet is allowed.
pub(super) const IN_TRANSIT: &str = "policies_between";
const FROM_CLIENT: &str = "policies_from_client";
const FROM_SERVER: &str = "policies_from_server";
const EXPECTED: &str = "policies_expected";
const KNOWN: &str = "policies_known_flow";
const STATELESS: &str = "policies_stateless";
const STATELESS_REPLY: &str = "policies_stateless_reply";
const TRY_REVERSED: &str = "policies_try_reversed";

/// Adds the chains to `table`. `cluster` holds the cluster's pod CIDRs.
pub(super) fn fill(table: &mut Table, cluster: &[IpNet]) {
    let reply = [
        Rule::new().jump(FROM_SERVER),
        Rule::new().goto(untracked::REFRESH_REPLY),
    ];
    for (name, chain) in [
        (FROM_CLIENT, enforce(ChainVariant::Request)),
        (FROM_SERVER, enforce(ChainVariant::Reply)),
        (EXPECTED, expected()),
        (KNOWN, known_flow()),
        (STATELESS, stateless(cluster)),
        (STATELESS_REPLY, Chain::new(reply)),
        (TRY_REVERSED, try_reversed()),
        (IN_TRANSIT, in_transit()),
    ] {
        table.add_chain(name, chain);
    }
}

/// Returns the chain that evaluates a packet with one variant of the policy chains.
fn enforce(variant: ChainVariant) -> Chain {
    let mark = [mark_direction(variant == ChainVariant::Reply)];
    Chain::new(mark.into_iter().chain(variant.dispatch()))
}

/// Returns the chain for the packets whose direction the flow table knows. A SYN is never a reply,
/// even if fragments have hidden its flags from the eBPF programs.
fn known_flow() -> Chain {
    Chain::new([
        Rule::new().is(Mark, RELATED_MARK).return_to_caller(),
        is_syn().goto(FROM_CLIENT),
        has_flow_mark(REPLY_BIT).goto(FROM_SERVER),
        Rule::new().goto(FROM_CLIENT),
    ])
}

/// Returns the chain for the packets that neither conntrack nor the flow table knows.
fn stateless(cluster: &[IpNet]) -> Chain {
    let mut rules: Vec<_> = untracked::allow_errors().collect();
    rules.push(Rule::new().jump(CHECK_STATELESS));
    rules.extend(untracked::replies().map(|it| it.goto(STATELESS_REPLY)));
    let guessed = passed_tc(false).then(&ports_show_reply());
    rules.extend(between_pods(cluster).map(|it| it.then(&guessed).goto(FROM_SERVER)));
    rules.extend([
        Rule::new().jump(FROM_CLIENT),
        untracked::is_untracked().goto(untracked::ALLOWED),
    ]);
    Chain::new(rules)
}

/// Returns the chain that tests whether policies allow an ambiguous connection in reverse. It drops
/// nothing: a denial only clears the connection's reversal ([`ChainVariant::deny`]).
fn try_reversed() -> Chain {
    let variants = [
        (Value::ORIGINAL, ChainVariant::Reply),
        (Value::REPLY, ChainVariant::Request),
    ];
    Chain::new(variants.into_iter().flat_map(|(direction, variant)| {
        let applies = is_ambiguous().is(CtDirection, direction);
        variant.dispatch().map(move |it| applies.clone().then(&it))
    }))
}

/// Returns the chain that enforces policies on a packet that is not addressed to this host. Its
/// last rule is unconditional, so that no packet escapes evaluation.
fn in_transit() -> Chain {
    let mut rules = vec![
        has_flow_mark(KNOWN_BIT).goto(KNOWN),
        allow_icmp_errors(),
        has_no_entry().goto(STATELESS),
        Rule::new().jump(CHECK_STATE),
    ];
    rules.extend(allow_expected());
    rules.extend(allow_pod_to_itself());
    rules.extend([
        // Conntrack may have seen only the SYN of an earlier connection from the other end.
        has_flow_mark(0).then(&is_syn()).goto(FROM_CLIENT),
        is_ambiguous().jump(TRY_REVERSED),
        is_reversed().then(&is_reply()).goto(FROM_CLIENT),
        is_reversed().goto(FROM_SERVER),
        is_reply().goto(FROM_SERVER),
        Rule::new().goto(FROM_CLIENT),
    ]);
    Chain::new(rules)
}

pub(super) fn allow_pod_to_itself() -> [Rule; 2] {
    Family::ALL.map(|family| {
        let ends = [CtSaddr(Original, family), CtSaddr(Reply, family)];
        Rule::new()
            .in_set(ends, for_family(SELF_PAIRS, family))
            .return_to_caller()
    })
}

pub(super) fn allow_icmp_errors() -> Rule {
    Rule::new()
        .is_any_of(L4Proto, [Value::ICMP, Value::ICMPV6])
        .has_flag(CtState, Value::RELATED)
        .return_to_caller()
}

/// Returns the rules that allow the flows that a conntrack helper has expected, such as FTP's data
/// connections. A helper sees only control packets that the policies have allowed.
pub(super) fn allow_expected() -> [Rule; 2] {
    let expected = || Rule::new().has_flag(CtStatus, Value::EXPECTED);
    [
        expected().is_not(L4Proto, Value::UDP),
        // `Rule::exempt_from_flowtables` expects the discard port as a side effect.
        (expected().is(L4Proto, Value::UDP)).is_not(CtDport(Original), 9_u16),
    ]
    .map(|it| it.goto(EXPECTED))
}

/// Returns the chain that keeps such a flow in conntrack. The flow table would evaluate it as a
/// connection of its own.
fn expected() -> Chain {
    Chain::new([has_flow_mark(0).set(Mark, CONNTRACK_MARK)])
}

pub(super) fn is_reply() -> Rule {
    Rule::new().is(CtDirection, Value::REPLY)
}
