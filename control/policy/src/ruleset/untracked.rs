//! The nftables chains that find the client of a TCP or UDP flow that another program has exempted
//! from conntrack (NOTRACK).
//!
//! A packet is evaluated as a request, and its flow is recorded in a set if it is allowed. A packet
//! is a reply only if it reverses a recorded flow. Policies evaluate replies too, and a missing
//! element can only deny a packet.
//!
//! A recorded flow is charged to a shared pool. If that is full, the flow takes one of its pod's
//! reserved slots, which the client's port selects. So no pod can take all room from the others.

use std::time::Duration;

use viaduct_nftables::Field::{
    CtState, Daddr, Dport, IcmpType, Icmpv6Type, L4Proto, PacketType, Payload, Saddr, Sport,
    TcpFlags,
};
use viaduct_nftables::{Chain, Expr, Family, Field, Rule, Set, Table, Value};

use super::connection_state::{CHECK_STATELESS, handshake_flags, is_syn, ports_show_client};
use super::names::{AUDIT, SELECTED, for_family};
use super::variant::ChainVariant::{self, Reply, Request};
use super::variant::PeerRole::{Client, Server};

/// The start of the names of the shared pools of untracked flows.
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
const OPENED: &str = "untracked_opened";

/// The sets of all recorded flows.
const RECORDED: &str = "untracked_recorded";
/// The sets of the occupied slots.
const SLOTS: &str = "untracked_slots";
/// The sets of the source IP and the ports of recent packets, which an ICMP error may quote. `nft`
/// cannot look up quoted bytes in a set that has typed keys.
const SENT: &str = "untracked_sent";

/// The capacity of a shared pool, and of all pods' slots.
const MAX_FLOWS: u32 = 262_144;
const SLOTS_PER_POD: u16 = 4096;
/// How long a packet admits ICMP errors. IPv6 reports a failed reassembly after 60 seconds.
const ERROR_TIMEOUT: Duration = Duration::from_secs(65);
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

    fn name(self, prefix: &str) -> String {
        let protocol = if self.is_tcp { "tcp" } else { "udp" };
        for_family(&format!("{prefix}_{protocol}"), self.family)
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
        (self.protocol(Value::RST | Value::ACK)).in_set(self.key(packet), self.name(RECORDED))
    }

    /// Returns the match and the slot for a flow of a selected client, and else of such a server.
    fn slots(self, packet: ChainVariant) -> [(Rule, Expr); 2] {
        let [client, server, port, _] = self.key(packet);
        let selected = &*for_family(SELECTED, self.family);
        [
            (Rule::new(), client),
            (Rule::new().not_in_set(client, selected), server),
        ]
        .map(|(rule, pod)| {
            (
                rule.in_set(pod, selected),
                Expr::from(pod).concat(port.masked(SLOTS_PER_POD - 1)),
            )
        })
    }

    /// Adds or refreshes a flow in one set, and matches if there was room.
    fn write(self, prefix: &str, packet: ChainVariant, timeout: Duration) -> Rule {
        Rule::new().update_set(self.name(prefix), self.key(packet), None, timeout)
    }

    /// Returns the alternatives for recording a request's flow. A TCP element starts with the
    /// [`LONG`] timeout, because `nft` cannot restore an element that outlives its first timeout.
    fn insert(self) -> [Rule; 4] {
        let timeout = if self.is_tcp { LONG } else { SHORT };
        let [client, server] = self.slots(Request).map(|(rule, slot)| {
            rule.not_in_set(slot.clone(), self.name(SLOTS)).update_set(
                self.name(SLOTS),
                slot,
                None,
                timeout,
            )
        });
        let known = Rule::new().in_set(self.key(Request), self.name(RECORDED));
        [
            known,
            self.write(UNTRACKED_FLOWS, Request, timeout),
            client,
            server,
        ]
        .map(|room| {
            self.protocol(Value::SYN | Value::ACK)
                .then(&room)
                .then(&self.write(RECORDED, Request, timeout))
        })
    }

    /// Returns the rules that set the timeout of a recorded flow, and of the room that it takes.
    fn update(self, packet: ChainVariant, flags: Value, timeout: Duration) -> [Rule; 3] {
        let (key, pool) = (self.key(packet), &*self.name(UNTRACKED_FLOWS));
        let [client, server] = self.slots(packet).map(|(rule, slot)| {
            rule.not_in_set(key, pool)
                .update_set(self.name(SLOTS), slot, None, timeout)
        });
        let shared = Rule::new()
            .in_set(key, pool)
            .update_set(pool, key, None, timeout);
        [shared, client, server].map(|room| {
            self.protocol(flags)
                .then(&room)
                .then(&self.write(RECORDED, packet, timeout))
        })
    }

    const fn sent_key(self) -> [Field; 2] {
        [Saddr(self.family), Payload { offset: 0, size: 4 }]
    }

    /// Returns the rule that admits the ICMP errors about a packet.
    fn expect_errors(self) -> Rule {
        self.protocol(Value::SYN | Value::ACK).update_set(
            self.name(SENT),
            self.sent_key(),
            None,
            ERROR_TIMEOUT,
        )
    }

    /// Matches an ICMP error to the sender of an allowed packet (RFC 792, RFC 4443).
    fn is_error(self) -> Rule {
        let quoted = |offset: u8, size| Payload {
            offset: 8 + offset,
            size,
        };
        let (error, protocol, ports) = match self.family {
            Family::V4 => {
                // IPv4 options would shift the ports.
                let error = Rule::new().is_any_of(IcmpType, [3_u8, 11, 12]);
                (error.is(quoted(0, 1), 0x45_u8), 9, 20)
            }
            Family::V6 => (Rule::new().is_any_of(Icmpv6Type, 1..=4_u8), 6, 40),
        };
        error
            .is(quoted(protocol, 1), if self.is_tcp { 6_u8 } else { 17 })
            .in_set([Daddr(self.family), quoted(ports, 4)], self.name(SENT))
    }
}

/// Adds the chains and sets to `table`.
pub(super) fn fill(table: &mut Table) {
    for it in FlowSet::all() {
        for (prefix, set, size) in [
            (UNTRACKED_FLOWS, Set::new(it.key(Request)), MAX_FLOWS),
            (SLOTS, Set::new([Saddr(it.family), Sport]), MAX_FLOWS),
            (RECORDED, Set::new(it.key(Request)), 2 * MAX_FLOWS),
            (SENT, Set::new(it.sent_key()), 4 * MAX_FLOWS),
        ] {
            table.add_set(it.name(prefix), set.dynamic(size));
        }
    }
    let open = FlowSet::all().flat_map(FlowSet::insert);
    let audit = first_packets().map(|it| it.jump(AUDIT));
    for (name, chain) in [
        (TO_HOST, to_host()),
        (FROM_HOST, from_host()),
        (ALLOWED, Chain::new(audit.chain([Rule::new().goto(RECORD)]))),
        (RECORD, record()),
        (OPEN, Chain::new(open.map(|it| it.goto(OPENED)))),
        (OPENED, opened()),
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

/// Returns the rules that allow the ICMP errors about recorded flows.
pub(super) fn allow_errors() -> impl Iterator<Item = Rule> {
    FlowSet::all().map(|it| it.is_error().return_to_caller())
}

/// Returns matches for the requests that open a flow.
pub(super) fn first_packets() -> impl Iterator<Item = Rule> {
    FlowSet::all()
        .map(|it| (it.protocol(Value::SYN)).not_in_set(it.key(Request), it.name(RECORDED)))
}

fn to_host() -> Chain {
    let mut rules: Vec<_> = allow_errors().collect();
    rules.push(Rule::new().jump(CHECK_STATELESS));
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

/// Returns the chain that records a request's flow. As in conntrack, the first UDP sender is the
/// client. A TCP connection may be older than its pod's policy, so a segment that looks like a
/// server's is left out. Otherwise a denied client would count as replying.
fn record() -> Chain {
    let opening = [
        is_syn(),
        ports_show_client(Sport, Dport).is(handshake_flags(), Value::ACK),
        Rule::new().is(L4Proto, Value::UDP),
    ];
    let known = FlowSet::all().map(|it| it.contains(Request).goto(REFRESH));
    Chain::new(known.chain(opening.map(|it| it.goto(OPEN))))
}

/// Returns the chain for the packet that has opened a flow.
fn opened() -> Chain {
    let tcp = FlowSet::all().filter(|it| it.is_tcp);
    let short = tcp.flat_map(|it| it.update(Request, Value::SYN | Value::ACK, SHORT));
    Chain::new(short.chain(FlowSet::all().map(FlowSet::expect_errors)))
}

/// Returns a chain that restarts a flow's timeout. A bare ACK does not, because it may follow a FIN.
fn refresh(packet: ChainVariant, after_data: Duration) -> Chain {
    let tcp = FlowSet::all().filter(|it| it.is_tcp);
    let data = tcp.flat_map(|it| it.update(packet, Value::PSH, after_data));
    let ends = FlowSet::all().flat_map(|it| it.update(packet, Value::FIN | Value::RST, SHORT));
    Chain::new(
        data.chain(ends)
            .chain(FlowSet::all().map(FlowSet::expect_errors)),
    )
}
