//! The nftables chains that find the client of a TCP or UDP flow that another program has exempted
//! from conntrack (NOTRACK).
//!
//! A packet is evaluated as a request, and its flow is recorded in a set if it is allowed. A packet
//! is a reply only if it reverses a recorded flow. Policies evaluate replies too, and a missing
//! element can only deny a packet.

use std::time::Duration;

use viaduct_fib::FIRST_CLIENT_PORT;
use viaduct_nftables::Field::{CtState, Dport, L4Proto, PacketType, Sport, TcpFlags};
use viaduct_nftables::{Chain, Family, Field, Rule, Set, Table, Value};

use super::connection_state::{CHECK_STATELESS, handshake_flags, is_syn, ports_show_client};
use super::names::{AUDIT, for_family};
use super::variant::ChainVariant::{self, Reply, Request};
use super::variant::PeerRole::{Client, Server};

/// The start of the names of the sets of untracked flows.
pub const UNTRACKED_FLOWS: &str = "untracked_flows";
/// The chain that evaluates a pod's packet to this host.
pub(super) const TO_HOST: &str = "untracked_to_host";
/// The chain that records this host's requests to a pod.
pub(super) const FROM_HOST: &str = "untracked_from_host";
/// The chain that audits and records an allowed request.
pub(super) const ALLOWED: &str = "untracked_allowed";
/// The chain that extends the timeout of an allowed reply's flow.
pub(super) const REFRESH_REPLY: &str = "untracked_refresh_reply";
const REFRESH: &str = "untracked_refresh";
const RECORD: &str = "untracked_record";
const OPEN: &str = "untracked_open";

/// The capacity of each set.
const MAX_FLOWS: u32 = 262_144;
/// The timeout of a UDP flow, and of a TCP connection before its first data and after its end.
const SHORT: Duration = Duration::from_secs(120);
/// The timeout of a TCP connection after data from the client, which may have no server.
const UNANSWERED: Duration = Duration::from_secs(3600);
/// The timeout of a TCP connection after data from the server, as in conntrack.
const LONG: Duration = Duration::from_secs(432_000);
/// Queries to a node-local cache are not recorded. They are many, and the host's responses are
/// always allowed.
const DNS_PORT: u16 = 53;

/// The flows of one family and protocol. `nft` 1.0.6 cannot list a key with a fifth field.
#[derive(Clone, Copy)]
struct FlowSet {
    family: Family,
    is_tcp: bool,
}

impl FlowSet {
    fn all() -> impl Iterator<Item = Self> {
        let families = Family::ALL.into_iter();
        families.flat_map(|family| [false, true].map(|is_tcp| Self { family, is_tcp }))
    }

    fn name(self) -> String {
        let protocol = if self.is_tcp { "tcp" } else { "udp" };
        for_family(&format!("{UNTRACKED_FLOWS}_{protocol}"), self.family)
    }

    fn key(self, packet: ChainVariant) -> [Field; 4] {
        let [client, server] = [Client, Server].map(|it| packet.address(it, self.family));
        [client, server, packet.port(Client), packet.port(Server)]
    }

    /// Matches the set's protocol. A TCP segment also needs one of `flags`.
    fn protocol(self, flags: Value) -> Rule {
        if self.is_tcp {
            Rule::new().has_flag(TcpFlags, flags)
        } else {
            Rule::new().is(L4Proto, Value::UDP)
        }
    }

    /// Matches a packet that continues a recorded flow. A bare SYN never does.
    fn contains(self, packet: ChainVariant) -> Rule {
        (self.protocol(Value::RST | Value::ACK)).in_set(self.key(packet), self.name())
    }

    fn update(self, packet: ChainVariant, flags: Value, timeout: Duration) -> Rule {
        (self.protocol(flags)).update_set(self.name(), self.key(packet), None, timeout)
    }
}

/// Adds the chains and sets to `table`.
pub(super) fn fill(table: &mut Table) {
    for set in FlowSet::all() {
        table.add_set(set.name(), Set::new(set.key(Request)).dynamic(MAX_FLOWS));
    }
    let audit = first_packets().map(|it| it.jump(AUDIT));
    for (name, chain) in [
        (TO_HOST, to_host()),
        (FROM_HOST, from_host()),
        (ALLOWED, Chain::new(audit.chain([Rule::new().goto(RECORD)]))),
        (RECORD, record()),
        (OPEN, open()),
        (REFRESH, refresh(Request, UNANSWERED)),
        (REFRESH_REPLY, refresh(Reply, LONG)),
    ] {
        table.add_chain(name, chain);
    }
}

pub(super) fn is_untracked() -> Rule {
    Rule::new().has_flag(CtState, Value::UNTRACKED)
}

/// Returns matches for the replies of recorded flows.
pub(super) fn replies() -> impl Iterator<Item = Rule> {
    FlowSet::all().map(|it| it.contains(Reply))
}

/// Returns matches for the requests that open a flow.
pub(super) fn first_packets() -> impl Iterator<Item = Rule> {
    FlowSet::all().map(|it| (it.protocol(Value::SYN)).not_in_set(it.key(Request), it.name()))
}

fn to_host() -> Chain {
    let mut rules = vec![Rule::new().jump(CHECK_STATELESS)];
    rules.extend(replies().map(|it| it.goto(REFRESH_REPLY)));
    rules.extend(Request.dispatch_opposite(Server));
    rules.extend([
        Rule::new().is_not(Dport, DNS_PORT).goto(ALLOWED),
        // The `input` hook evaluates an interlocked packet again.
        Rule::new().is_not(PacketType, Value::BROADCAST).goto(AUDIT),
    ]);
    Chain::new(rules)
}

fn from_host() -> Chain {
    let replies = replies().map(|it| it.goto(REFRESH_REPLY));
    Chain::new(replies.chain([Rule::new().is_not(Sport, DNS_PORT).goto(RECORD)]))
}

/// Returns the chain that records a request's flow. The flow may be older than its pod's policy, so
/// a packet that looks like a server's is left out. Otherwise a denied client would count as replying.
fn record() -> Chain {
    let udp = || Rule::new().is(L4Proto, Value::UDP);
    let opening = [
        is_syn(),
        ports_show_client(Sport, Dport).is(handshake_flags(), Value::ACK),
        udp().is_at_least(Sport, FIRST_CLIENT_PORT),
        udp().is_below(Dport, FIRST_CLIENT_PORT),
    ];
    let known = FlowSet::all().map(|it| it.contains(Request).goto(REFRESH));
    Chain::new(known.chain(opening.map(|it| it.goto(OPEN))))
}

/// Returns the chain that adds a flow with the [`SHORT`] timeout. A TCP element gets the [`LONG`] one
/// first, because `nft` cannot restore an element that outlives its first timeout.
fn open() -> Chain {
    let flags = Value::SYN | Value::ACK;
    let tcp = FlowSet::all().filter(|it| it.is_tcp);
    let short = FlowSet::all().map(|it| it.update(Request, flags, SHORT));
    Chain::new(tcp.map(|it| it.update(Request, flags, LONG)).chain(short))
}

/// Returns a chain that restarts a flow's timeout. A bare ACK does not, because it may follow a FIN.
fn refresh(packet: ChainVariant, after_data: Duration) -> Chain {
    let tcp = FlowSet::all().filter(|it| it.is_tcp);
    let data = tcp.map(|it| it.update(packet, Value::PSH, after_data));
    let ends = Value::FIN | Value::RST;
    Chain::new(data.chain(FlowSet::all().map(|it| it.update(packet, ends, SHORT))))
}
