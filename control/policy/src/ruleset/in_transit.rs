//! The nftables chains that evaluate a packet that is not addressed to this host, either as its
//! connection's request or as its reply.

use ipnet::IpNet;
use viaduct_fib::FIRST_CLIENT_PORT;
use viaduct_nftables::Direction::{Original, Reply};
use viaduct_nftables::Field::{CtDirection, CtSaddr, CtState, L4Proto, Sport};
use viaduct_nftables::{Chain, Family, Rule, Table, Value};

use super::connection_state::{CHECK_STATE, has_no_entry, is_ambiguous, is_reversed};
use super::names::{SELF_PAIRS, for_family};
use super::offload;
use super::variant::ChainVariant;

/// The chain that returns to its caller if the packet is allowed.
pub(super) const IN_TRANSIT: &str = "policies_between";
const FROM_CLIENT: &str = "policies_from_client";
const FROM_SERVER: &str = "policies_from_server";
const TRY_REVERSED: &str = "policies_try_reversed";

/// Adds the chains to `table`. `cluster` holds the cluster's pod CIDRs.
pub(super) fn fill(table: &mut Table, cluster: &[IpNet]) {
    offload::fill(table, cluster);
    for (name, chain) in [
        (FROM_CLIENT, enforce(ChainVariant::Request)),
        (FROM_SERVER, enforce(ChainVariant::Reply)),
        (TRY_REVERSED, try_reversed()),
        (IN_TRANSIT, in_transit()),
    ] {
        table.add_chain(name, chain);
    }
}

/// Returns the chain that evaluates a packet with one variant of the policy chains.
fn enforce(variant: ChainVariant) -> Chain {
    let mark = [offload::mark_cacheable(variant)];
    Chain::new(mark.into_iter().chain(variant.dispatch()))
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
    let mut rules = vec![allow_icmp_errors(), Rule::new().jump(CHECK_STATE)];
    rules.extend(allow_pod_to_itself());
    rules.extend([
        is_ambiguous().jump(TRY_REVERSED),
        is_reversed().then(&is_reply()).goto(FROM_CLIENT),
        is_reversed().goto(FROM_SERVER),
        is_reply().goto(FROM_SERVER),
        has_no_entry()
            .is_below(Sport, FIRST_CLIENT_PORT)
            .goto(FROM_SERVER),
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

pub(super) fn is_reply() -> Rule {
    Rule::new().is(CtDirection, Value::REPLY)
}
