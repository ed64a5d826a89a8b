//! The nftables rules that track whether the agent's DNS server or proxy is alive.
//!
//! The agent sends itself marked packets, which refresh the one element of a set. The element
//! expires if the agent hangs. After a crash, the first refused UDP query deletes it.

use std::net::IpAddr;
use std::time::Duration;

use viaduct_fib::HeartbeatMarks;
use viaduct_nftables::Field::{
    CtDirection, CtMark, IcmpType, Icmpv6Type, L4Proto, Mark, Payload, Sport, TcpFlags, UdpDport,
};
use viaduct_nftables::{
    Chain, Element, Expr, Family, Hook, Rule, RuleDrop, Set, Table, Value, priority,
};

/// How long a server counts as alive after a heartbeat.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The conntrack mark bit of a query that has passed the host's firewall, until its response. A
/// firewall's `reject` sends the same ICMP error as a closed port.
const DELIVERED_BIT: u32 = 0x0100_0000;
const AFTER_FIREWALLS: i32 = 1 << 30;
const UDP: u8 = 17;
const ICMPV6_UNREACHABLE: u8 = 1;
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;

/// Returns the lookup key for a heartbeat set, which is 0 for every packet. It is not a literal 0
/// because `nft` cannot list a rule with a constant key.
pub(super) fn alive_key() -> Expr {
    Mark.masked(0_u32)
}

/// Adds a heartbeat `set`, and returns the rules for the agent's marked packets: a heartbeat
/// refreshes the set's element, and a stopping server deletes it.
pub(super) fn add_heartbeat(table: &mut Table, set: &str, marks: HeartbeatMarks) -> [Rule; 2] {
    let declared = Set::new([Mark]).dynamic(16).with_timeout(ALIVE_TIMEOUT);
    table.add_set(set, declared);
    // A table is written by a running agent, so a rewrite must not wait for the next heartbeat.
    table.insert(set, Element::new(0_u32));
    let marked = |mark: u32| Rule::new().is(Mark, mark);
    [
        marked(marks.alive).update_set(set, alive_key(), None, ALIVE_TIMEOUT),
        marked(marks.stopping).delete_from_set(set, alive_key(), None),
    ]
    .map(|rule| rule.notrack().accept())
}

/// Adds the chains for the kernel's refusals at a server's closed port. Each of the `servers` is a
/// family, a port, and a match for the conntrack entries of its queries.
///
/// An ICMP error empties the heartbeat `set`, so the client's retry reaches another server. A TCP
/// reset proves nothing, because any pod can cause one. It is dropped, after conntrack has deleted
/// the entry. The client retransmits its SYN after a second, when the heartbeat has expired.
pub(super) fn add_crash_chains(
    table: &mut Table,
    name: &str,
    set: &str,
    servers: impl IntoIterator<Item = (Family, u16, Rule)>,
) {
    let (mut input, mut output) = (Vec::new(), Vec::new());
    for (family, port, to_server) in servers {
        let query = Rule::new().is(UdpDport, port).then(&to_server);
        input.push(query.set(CtMark, CtMark.with_bits(DELIVERED_BIT)));
        let response = Rule::new().is(L4Proto, Value::UDP).is(Sport, port);
        output.extend([
            response
                .then(&to_server)
                .set(CtMark, CtMark.masked(!DELIVERED_BIT)),
            udp_refusal(family, port)
                .then(&to_server)
                .is_not(CtMark.masked(DELIVERED_BIT), 0_u32)
                .delete_from_set(set, alive_key(), None),
            tcp_refusal(port).then(&to_server).drop(RuleDrop::DnsDown),
        ]);
    }
    let input = Chain::filter(Hook::Input, AFTER_FIREWALLS, input);
    table.add_chain(format!("{name}_in"), input);
    // This runs after conntrack, and before reverse NAT and the host's rules that read marks.
    table.add_chain(
        name,
        Chain::filter(Hook::Output, priority::MANGLE - 1, output),
    );
}

fn udp_refusal(family: Family, port: u16) -> Rule {
    // The ICMP error quotes the query's headers. IPv4 options would shift its port.
    let quoted = |offset: u8, size| Payload {
        offset: 8 + offset,
        size,
    };
    let unreachable = match family {
        Family::V4 => (Rule::new().is(IcmpType, Value::DESTINATION_UNREACHABLE))
            .is(quoted(0, 1), IPV4_WITHOUT_OPTIONS)
            .is(quoted(9, 1), UDP)
            .is(quoted(22, 2), port),
        Family::V6 => (Rule::new().is(Icmpv6Type, ICMPV6_UNREACHABLE))
            .is(quoted(6, 1), UDP)
            .is(quoted(42, 2), port),
    };
    // An error about a response, which a client can cause, has the other direction.
    unreachable.is(CtDirection, Value::REPLY)
}

fn tcp_refusal(port: u16) -> Rule {
    // Unlike the reset of an open connection, a refusal has sequence number 0 (RFC 9293, 3.10.7.1).
    let (sequence, zero) = (Payload { offset: 4, size: 4 }, IpAddr::from([0; 4]));
    Rule::new()
        .has_flag(TcpFlags, Value::RST)
        .is(Sport, port)
        .is(sequence, zero)
}
