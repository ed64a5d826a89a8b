//! The nftables chains that find the client of a connection that the flow table does not know.
//!
//! Conntrack knows the client if it saw the first packet. Otherwise the sender is the client. The
//! exception is a packet between pods that has passed no tc program, as without `cls_bpf`.
//! Nothing has recorded the connections from before its pod's first policy, so the ports identify
//! the client.

use ipnet::IpNet;
use viaduct_fib::FIRST_CLIENT_PORT;
use viaduct_nftables::Field::{
    CtDport, CtMark, CtSport, CtState, CtStatus, Daddr, DaddrType, Dport, L4Proto, Saddr, Sport,
    TcpFlags,
};
use viaduct_nftables::{Chain, Direction, Expr, Family, Field, Rule, RuleDrop, Table, Value};

use super::names::{ISOLATED, for_family};
use super::offload::passed_tc;

/// The chain that infers a tracked packet's client if necessary, and drops the packet if it cannot.
pub(super) const CHECK_STATE: &str = "policies_known";
/// The name of the chain that must see the received packets that conntrack finds invalid.
pub const UNTRACK_INVALID: &str = "policies_invalid";
/// The chain that must see a packet without a conntrack entry before policies do.
pub(super) const CHECK_STATELESS: &str = "policies_unknown";
const MIDSTREAM: &str = "policies_middle";
const EXTERNAL_MIDSTREAM: &str = "policies_outside";
const INFER_CLIENT: &str = "policies_begun";

// No packet mark uses these two bits (router/fib/src/ids.rs), because other software may copy packet marks
// to connections.
/// The conntrack mark bit of a connection whose client sends in conntrack's reply direction.
const REVERSED_BIT: u32 = 0x8000_0000;
/// The conntrack mark bit of a connection whose ports do not show which end is the client.
const AMBIGUOUS_BIT: u32 = 0x0800_0000;
const BOTH_BITS: u32 = REVERSED_BIT | AMBIGUOUS_BIT;

/// Adds the chains to `table`. `cluster` holds the cluster's pod CIDRs.
pub(super) fn fill(table: &mut Table, cluster: &[IpNet]) {
    for (name, chain) in [
        (CHECK_STATELESS, check_stateless(cluster)),
        (EXTERNAL_MIDSTREAM, external_midstream()),
        (INFER_CLIENT, infer_client()),
        (MIDSTREAM, midstream(cluster)),
        (CHECK_STATE, check_state()),
        (UNTRACK_INVALID, untrack_invalid(cluster)),
    ] {
        table.add_chain(name, chain);
    }
}

/// Returns the chain that drops an isolated pod's packets that have no conntrack entry, unless they
/// can be evaluated without one.
fn check_stateless(cluster: &[IpNet]) -> Chain {
    let exempt = [Value::TCP, Value::UDP].map(|it| {
        Rule::new()
            .has_flag(CtState, Value::UNTRACKED)
            .is(L4Proto, it)
    });
    let evaluated = exempt
        .into_iter()
        .chain(stateless_segments(cluster))
        .map(Rule::return_to_caller);
    Chain::new(
        evaluated.chain(either_end_is_isolated().map(|rule| rule.drop(RuleDrop::InvalidState))),
    )
}

/// Returns the chain that keeps other firewalls, such as kube-proxy's, from dropping the
/// segments that are evaluated without an entry as invalid.
fn untrack_invalid(cluster: &[IpNet]) -> Chain {
    let rules = stateless_segments(cluster).map(|segment| {
        let invalid = Rule::new().has_flag(CtState, Value::INVALID).then(&segment);
        invalid.is_not(DaddrType, Value::LOCAL).notrack()
    });
    Chain::new(rules)
}

/// Returns matches for the TCP segments that policies can evaluate without a conntrack entry.
/// Conntrack does not pick up a connection on a FIN, an RST or a SYN-ACK.
///
/// The server's segments need ACK or RST. Without either, the server could pass off a connection of
/// its own as a reply. The client's SYN is invalid if its ports match a stale, reversed entry.
fn stateless_segments(cluster: &[IpNet]) -> impl Iterator<Item = Rule> {
    between_pods(cluster).flat_map(|pods| {
        [
            passed_tc(true).then(&is_tcp()),
            ports_show_client(Sport, Dport),
            ports_show_reply(),
        ]
        .map(|segment| segment.then(&pods))
    })
}

/// Returns the chain for mid-stream TCP segments between an isolated pod and a peer that is not a
/// pod. Such connections are always tracked, so a segment without a conntrack entry is refused.
fn external_midstream() -> Chain {
    let rules = either_end_is_isolated().map(|rule| is_tcp().then(&rule));
    Chain::new(rules.map(|rule| rule.reject_with_tcp_reset(RuleDrop::InvalidState)))
}

/// Returns the chain that infers which pod opened a connection that conntrack picked up mid-stream.
/// Conntrack assumes that the sender is the client.
///
/// - If only the receiver has a client port, the conntrack mark gets [`REVERSED_BIT`].
/// - If the ports are ambiguous, the mark also gets [`AMBIGUOUS_BIT`]. The connection continues if
///   policies allow it in either direction. That bit is set only before other CPUs can see the
///   entry, so it cannot appear while a packet is being evaluated.
fn infer_client() -> Chain {
    let (sender, receiver) = (CtSport(Direction::Original), CtDport(Direction::Original));
    Chain::new([
        passed_tc(true).return_to_caller(),
        (Rule::new().has_flag(CtStatus, Value::DNAT)).return_to_caller(),
        ports_show_client(sender, receiver).return_to_caller(),
        ports_show_client(receiver, sender)
            .set(CtMark, CtMark.with_bits(REVERSED_BIT))
            .return_to_caller(),
        Rule::new()
            .has_flag(CtStatus, Value::CONFIRMED)
            .return_to_caller(),
        Rule::new().set(CtMark, CtMark.with_bits(BOTH_BITS)),
    ])
}

/// Returns the chain for TCP connections that conntrack starts tracking mid-stream. That is
/// expected only if both ends are pods.
fn midstream(cluster: &[IpNet]) -> Chain {
    let pods = between_pods(cluster).map(|rule| rule.goto(INFER_CLIENT));
    Chain::new(pods.chain([Rule::new().goto(EXTERNAL_MIDSTREAM)]))
}

/// Returns the chain [`CHECK_STATE`]. A SYN clears the bits that [`infer_client`] sets, because
/// earlier packets are unrelated to the new connection.
fn check_state() -> Chain {
    Chain::new([
        is_syn()
            .is_not(CtMark.masked(BOTH_BITS), 0_u32)
            .then(&clear_reversal()),
        is_ambiguous()
            .is_not(L4Proto, Value::TCP)
            .then(&clear_reversal()),
        is_midstream().jump(MIDSTREAM),
    ])
}

/// Returns one match for each family and each end of a packet that can be an isolated pod.
fn either_end_is_isolated() -> impl Iterator<Item = Rule> {
    Family::ALL.into_iter().flat_map(|family| {
        [Saddr(family), Daddr(family)]
            .map(|end| Rule::new().in_set(end, for_family(ISOLATED, family)))
    })
}

/// Returns one match per family of the pod CIDRs `cluster`, for packets with both ends in them.
pub(super) fn between_pods(cluster: &[IpNet]) -> impl Iterator<Item = Rule> {
    Family::ALL.into_iter().filter_map(|family| {
        let cidrs = cluster.iter().filter(|it| Family::of(it.addr()) == family);
        let cidrs: Vec<IpNet> = cidrs.copied().collect();
        (!cidrs.is_empty()).then(|| {
            let from_pod = Rule::new().is_any_of(Saddr(family), cidrs.iter().copied());
            from_pod.is_any_of(Daddr(family), cidrs)
        })
    })
}

/// Matches a TCP segment in which the field `client` has a client port, and `server` does not.
pub(super) fn ports_show_client(client: Field, server: Field) -> Rule {
    is_tcp()
        .is_at_least(client, FIRST_CLIENT_PORT)
        .is_below(server, FIRST_CLIENT_PORT)
}

/// Matches a TCP segment that its ports and flags show to be a server's.
pub(super) fn ports_show_reply() -> Rule {
    ports_show_client(Dport, Sport).has_flag(TcpFlags, Value::RST | Value::ACK)
}

pub(super) fn has_no_entry() -> Rule {
    Rule::new().has_flag(CtState, Value::INVALID | Value::UNTRACKED)
}

/// Matches a TCP segment whose connection has [`REVERSED_BIT`].
pub(super) fn is_reversed() -> Rule {
    is_tcp().is_not(CtMark.masked(REVERSED_BIT), 0_u32)
}

/// Matches a packet whose connection is reversed only as a guess. After [`CHECK_STATE`], such a
/// packet is TCP. The match itself names no protocol, so that it combines with any policy rule.
pub(super) fn is_ambiguous() -> Rule {
    Rule::new().is(CtMark.masked(BOTH_BITS), BOTH_BITS)
}

/// Returns the statement after which a connection is evaluated as conntrack recorded it.
pub(super) fn clear_reversal() -> Rule {
    Rule::new().set(CtMark, CtMark.masked(!BOTH_BITS))
}

pub(super) fn is_new() -> Rule {
    Rule::new().has_flag(CtState, Value::NEW)
}

pub(super) fn is_syn() -> Rule {
    Rule::new().is(handshake_flags(), Value::SYN)
}

/// Matches a TCP segment that does not open a connection.
pub(super) fn is_not_syn() -> Rule {
    Rule::new().is_not(handshake_flags(), Value::SYN)
}

/// Matches a TCP segment that creates a conntrack entry but does not open a connection.
fn is_midstream() -> Rule {
    is_new().then(&is_not_syn())
}

fn is_tcp() -> Rule {
    Rule::new().is(L4Proto, Value::TCP)
}

/// Returns the TCP flags that equal `SYN` only in the first segment of a connection.
pub(super) fn handshake_flags() -> Expr {
    TcpFlags.masked(Value::FIN | Value::SYN | Value::RST | Value::ACK)
}
