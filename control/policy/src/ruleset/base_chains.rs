//! The nftables chains that check a packet's conntrack state and dispatch the packet to the policy
//! chains of its pod. They evaluate packets that the kernel forwards to or from an isolated pod,
//! and packets that an isolated pod sends to this host. Traffic from this host to its pods is
//! always allowed.
//!
//! The policy chains `return` for an allowed packet and never `accept` it, because the
//! [`interlock`] makes the final decision. The interlock evaluates a pod's packets before routing.
//! The `forward` and `input` hooks evaluate them again, because not every pod is interlocked.

use ipnet::IpNet;
use viaduct_nftables::Direction::{Original, Reply};
use viaduct_nftables::Field::{
    CtDport, CtMark, CtSaddr, CtSport, CtState, CtStatus, Daddr, DaddrType, Icmpv6Type, IpFamily,
    L4Proto, Mark, Oifname, Saddr, TcpFlags,
};
use viaduct_nftables::{Chain, Expr, Family, Field, Hook, Rule, Table, Value, priority};

use super::interlock;
use super::names::{ISOLATED, PERMITTED, REFUSED, SELECTED, SELF_PAIRS, for_family};
use super::variant::{AMBIGUOUS_BIT, ChainVariant, PeerRole, REVERSED_BIT, clear_reversal_if};

/// The name of the nftables chain that evaluates policies, before routing, for a packet sent by an
/// isolated pod. The chain returns to its caller if the packet is allowed.
pub const FROM_POD: &str = "policies_from_pod";

const UNTRACKED: &str = "policies_unknown";
const EXTERNAL_MIDSTREAM: &str = "policies_outside";
const INFER_CLIENT: &str = "policies_begun";
const MIDSTREAM: &str = "policies_middle";
const CHECK_STATE: &str = "policies_known";
const ENFORCE: &str = "policies_straight";
const ENFORCE_REVERSED: &str = "policies_turned";
const AUDIT: &str = "policies_audited";
const IN_TRANSIT: &str = "policies_between";
const TO_HOST: &str = "policies_to_host";
const FORWARDED: &str = "policies_forwarded";
const TO_POD: &str = "policies_to_pod";
const DELIVERED: &str = "policies_delivered";

/// The agent's set of the pod interfaces whose eBPF programs can offload tracked connections.
const OFFLOAD_INTERFACES: &str = "followed";
/// The lowest port that Linux allocates to clients by default (`ip_local_port_range`).
const FIRST_CLIENT_PORT: u16 = 32768;

/// Returns the chains that do not depend on the policies. `cluster` holds the cluster's pod CIDRs.
pub(super) fn base_chains(cluster: &[IpNet]) -> Table {
    let mut table = Table::default();
    for (name, chain) in [
        (REFUSED, refused()),
        (UNTRACKED, untracked()),
        (EXTERNAL_MIDSTREAM, external_midstream()),
        (INFER_CLIENT, infer_client()),
        (MIDSTREAM, midstream(cluster)),
        (CHECK_STATE, check_state()),
        (ENFORCE, Chain::new(dispatch(ChainVariant::Enforced))),
        (
            ENFORCE_REVERSED,
            Chain::new(dispatch(ChainVariant::Reversed)),
        ),
        (AUDIT, audit()),
        (IN_TRANSIT, in_transit()),
        (TO_HOST, to_host()),
        (FROM_POD, from_pod()),
        (FORWARDED, forwarded()),
        (TO_POD, to_pod()),
        (DELIVERED, delivered()),
        ("policies_forward", forward_hook()),
        ("policies_input", input_hook()),
    ] {
        table.add_chain(name, chain);
    }
    table
}

/// Returns the chain that discards a denied packet. A TCP segment that conntrack has picked up
/// mid-stream gets a reset.
fn refused() -> Chain {
    Chain::new([is_midstream().reject_with_tcp_reset(), Rule::new().drop()])
}

/// Returns the chain that drops an isolated pod's packets that have no conntrack entry. A FIN does
/// not create an entry: it is invalid, and is dropped.
fn untracked() -> Chain {
    Chain::new(either_end_is_isolated().map(|rule| rule.counter().drop()))
}

/// Returns the chain for mid-stream TCP segments between an isolated pod and a peer that is not a
/// pod. Such connections are always tracked, so a segment without a conntrack entry is refused.
fn external_midstream() -> Chain {
    let rules = either_end_is_isolated().map(|rule| is_tcp().then(&rule));
    Chain::new(rules.map(|rule| rule.counter().reject_with_tcp_reset()))
}

/// Returns the chain that infers which pod opened a connection that conntrack picked up mid-stream.
/// Conntrack assumes that the sender is the client. Linux allocates client ports from
/// [`FIRST_CLIENT_PORT`] up, so the ports hint at the real initiator:
///
/// - If only the receiver has such a port, it is the client. The conntrack mark gets
///   [`REVERSED_BIT`], and the connection is evaluated in reverse.
/// - If the ports are ambiguous, the mark also gets [`AMBIGUOUS_BIT`]. The connection continues if
///   policies allow it in either direction.
fn infer_client() -> Chain {
    Chain::new([
        is_tcp()
            .is_at_least(CtSport(Original), FIRST_CLIENT_PORT)
            .is_below(CtDport(Original), FIRST_CLIENT_PORT)
            .return_to_caller(),
        Rule::new().set(CtMark, CtMark.with_bits(REVERSED_BIT)),
        is_tcp()
            .is_below(CtSport(Original), FIRST_CLIENT_PORT)
            .is_at_least(CtDport(Original), FIRST_CLIENT_PORT)
            .return_to_caller(),
        Rule::new().set(CtMark, CtMark.with_bits(AMBIGUOUS_BIT)),
    ])
}

/// Returns the chain for TCP connections that conntrack starts tracking mid-stream. That is
/// expected if both ends are pods, because pod-to-pod connections are not tracked until a policy
/// applies (the chain `untracked` in `control/agent/src/fallback/ruleset/`).
fn midstream(cluster: &[IpNet]) -> Chain {
    let mut rules = Vec::new();
    for family in Family::ALL {
        let cidrs = cluster.iter().filter(|it| Family::of(it.addr()) == family);
        let cidrs: Vec<IpNet> = cidrs.copied().collect();
        if cidrs.is_empty() {
            rules.push(Rule::new().is(IpFamily, family).goto(EXTERNAL_MIDSTREAM));
            continue;
        }
        for end in [Saddr(family), Daddr(family)] {
            let is_external = Rule::new().is_none_of(end, cidrs.iter().copied());
            rules.push(is_external.goto(EXTERNAL_MIDSTREAM));
        }
    }
    rules.push(Rule::new().goto(INFER_CLIENT));
    Chain::new(rules)
}

/// Returns the chain that handles packets whose conntrack entry is missing or starts mid-stream. A
/// SYN clears the bits that [`infer_client`] sets, because earlier packets are unrelated to the new
/// connection.
fn check_state() -> Chain {
    Chain::new([
        Rule::new()
            .has_flag(CtState, Value::INVALID | Value::UNTRACKED)
            .goto(UNTRACKED),
        Rule::new()
            .is(handshake_flags(), Value::SYN)
            .then(&clear_reversal_if(REVERSED_BIT | AMBIGUOUS_BIT)),
        is_midstream().jump(MIDSTREAM),
    ])
}

/// Returns the chain that evaluates audit-only policies. They count the first packet of each
/// connection that the enforced policies allow.
fn audit() -> Chain {
    let is_not_syn = Rule::new().is_not(handshake_flags(), Value::SYN);
    let mut rules = vec![is_not_syn.return_to_caller()];
    rules.extend(allow_pod_to_itself());
    rules.extend(dispatch(ChainVariant::Audited));
    Chain::new(rules)
}

/// Returns the chain that enforces policies on a packet that is not addressed to this host.
fn in_transit() -> Chain {
    let reversed = || CtMark.masked(REVERSED_BIT);
    let mut rules = vec![allow_icmp_errors(), Rule::new().jump(CHECK_STATE)];
    rules.extend(allow_pod_to_itself());
    rules.extend([
        is_tcp().is_not(reversed(), 0_u32).jump(ENFORCE_REVERSED),
        is_tcp().is(reversed(), 0_u32).jump(ENFORCE),
        Rule::new().is_not(L4Proto, Value::TCP).jump(ENFORCE),
    ]);
    Chain::new(rules)
}

/// Returns the chain that enforces egress policies on a packet that is addressed to this host.
///
/// Neighbour discovery is untracked, and is allowed to the host's own addresses and to multicast
/// groups. A unicast probe for an address that the host only proxies is dropped, and the pod
/// retries by multicast.
fn to_host() -> Chain {
    let discovery = [
        Value::ROUTER_SOLICIT,
        Value::NEIGHBOR_SOLICIT,
        Value::NEIGHBOR_ADVERT,
    ];
    let mut rules = vec![
        Rule::new()
            .is_any_of(Icmpv6Type, discovery)
            .return_to_caller(),
        allow_icmp_errors(),
        Rule::new().jump(CHECK_STATE),
    ];
    rules.extend(ChainVariant::Enforced.dispatch(PeerRole::Server));
    Chain::new(rules)
}

/// Returns the chain [`FROM_POD`].
fn from_pod() -> Chain {
    Chain::new([
        Rule::new().is(DaddrType, Value::LOCAL).goto(TO_HOST),
        Rule::new().goto(IN_TRANSIT),
    ])
}

/// Returns the chain that evaluates a packet that the kernel forwards.
///
/// A packet is marked with the policy generation before it is evaluated. If policies change in
/// between, the eBPF programs see a stale generation. The opposite order could pair a current
/// generation with a stale verdict.
fn forwarded() -> Chain {
    Chain::new([
        Rule::new()
            .in_set(Oifname, OFFLOAD_INTERFACES)
            .is(Mark, 0_u32)
            .has_flag(CtState, Value::ESTABLISHED)
            .is(CtStatus.masked(Value::SNAT | Value::DNAT), 0_u32)
            .set(Mark, Expr::map(L4Proto, PERMITTED)),
        Rule::new().jump(IN_TRANSIT),
        is_new().jump(AUDIT),
    ])
}

/// Returns the chain that evaluates and releases a packet that the kernel forwards to an isolated
/// pod.
fn to_pod() -> Chain {
    Chain::new([Rule::new().jump(FORWARDED), interlock::release_to_pod()])
}

/// Returns the chain that evaluates a packet that the kernel delivers to this host.
fn delivered() -> Chain {
    Chain::new([Rule::new().jump(TO_HOST), is_new().jump(AUDIT)])
}

fn forward_hook() -> Chain {
    let to_pod = goto_if_selected(Daddr, TO_POD).into_iter();
    let rules = to_pod.chain(goto_if_selected(Saddr, FORWARDED));
    Chain::filter(Hook::Forward, priority::FILTER, rules)
}

fn input_hook() -> Chain {
    let rules = goto_if_selected(Saddr, DELIVERED);
    Chain::filter(Hook::Input, priority::FILTER, rules)
}

/// Returns the rules that go to `chain` if a policy selects the pod at one `end` of the packet.
fn goto_if_selected(end: fn(Family) -> Field, chain: &str) -> [Rule; 2] {
    Family::ALL.map(|family| {
        let selected = for_family(SELECTED, family);
        Rule::new().in_set(end(family), selected).goto(chain)
    })
}

/// Returns the rules that run the server's ingress chain, and then the client's egress chain.
fn dispatch(variant: ChainVariant) -> impl Iterator<Item = Rule> {
    let ingress = variant.dispatch(PeerRole::Client).into_iter();
    ingress.chain(variant.dispatch(PeerRole::Server))
}

/// Returns one match for each family and each end of a packet that can be an isolated pod.
fn either_end_is_isolated() -> impl Iterator<Item = Rule> {
    Family::ALL.into_iter().flat_map(|family| {
        [Saddr(family), Daddr(family)]
            .map(|end| Rule::new().in_set(end, for_family(ISOLATED, family)))
    })
}

fn allow_pod_to_itself() -> [Rule; 2] {
    Family::ALL.map(|family| {
        let ends = [CtSaddr(Original, family), CtSaddr(Reply, family)];
        Rule::new()
            .in_set(ends, for_family(SELF_PAIRS, family))
            .return_to_caller()
    })
}

fn allow_icmp_errors() -> Rule {
    Rule::new()
        .is_any_of(L4Proto, [Value::ICMP, Value::ICMPV6])
        .has_flag(CtState, Value::RELATED)
        .return_to_caller()
}

fn is_tcp() -> Rule {
    Rule::new().is(L4Proto, Value::TCP)
}

fn is_new() -> Rule {
    Rule::new().has_flag(CtState, Value::NEW)
}

/// Matches a TCP segment that creates a conntrack entry but does not open a connection.
fn is_midstream() -> Rule {
    is_new().is_not(handshake_flags(), Value::SYN)
}

/// Returns the TCP flags that equal `SYN` only in the first segment of a connection.
fn handshake_flags() -> Expr {
    TcpFlags.masked(Value::FIN | Value::SYN | Value::RST | Value::ACK)
}
