//! The nftables rules that send some pods' DNS queries through the agent's proxy.
//!
//! **To the proxy.** The queries are DNATed only while the proxy's heartbeat is current. UDP queries
//! then have their own conntrack zone, so a long-lived socket follows each change, as in
//! [`dns`](super::dns).
//!
//! **To the server.** The proxy marks its queries, and SNAT gives them the pod's address. The
//! server and its policies therefore see the real client.

use std::net::{IpAddr, SocketAddr};

use viaduct_fib::{CONNTRACK_MARK, DNS_CLIENT_MARKS, DNS_PROXY_HEARTBEAT};
use viaduct_ir::DnsProxyPlan;
use viaduct_nftables::Field::{
    CtSaddr, CtStatus, Daddr, Dport, IcmpType, Icmpv6Type, IpFamily, L4Proto, Mark, Payload, Saddr,
    Sport, TcpFlags, UdpDport,
};
use viaduct_nftables::{
    Chain, Direction, Expr, Family, Hook, Key, Rule, Set, SourcePort, Table, Value, priority,
};

use super::dns::{DNS_PORT, add_heartbeat, alive_key};
use super::of_family;
use crate::options::NetworkOptions;

const ALIVE: &str = "dns_proxy_alive";
const ZONE: u16 = 0x7665;
const UDP: u8 = 17;
const ICMPV6_UNREACHABLE: u8 = 1;
const IPV4_WITHOUT_OPTIONS: u8 = 0x45;

/// Adds the chains, which run before those of the DNS server, of Services and of source NAT. If the
/// kernel `lacks_zones`, an active UDP flow keeps its path.
pub(super) fn fill(
    table: &mut Table,
    network: &NetworkOptions,
    plan: &DnsProxyPlan,
    lacks_zones: bool,
) {
    let heartbeat = add_heartbeat(table, ALIVE, DNS_PROXY_HEARTBEAT);
    let heartbeat = Chain::filter(Hook::Output, priority::RAW, heartbeat);
    table.add_chain("dns_proxy_heartbeat", heartbeat);
    // This priority is after conntrack and before reverse NAT.
    let crash = (plan.listen.iter()).flat_map(|&it| [detect_crash(it), drop_tcp_refusal(it)]);
    let crash = Chain::filter(Hook::Output, priority::MANGLE, crash);
    table.add_chain("dns_proxy_crash", crash);
    redirect(table, plan, lacks_zones);
    restore_sources(table, network, plan);
}

/// Returns the rule that ends the redirection once the kernel refuses a query because the proxy's
/// socket is closed. The client's retry then reaches a server. A TCP reset proves nothing, because
/// any pod can cause one.
fn detect_crash(proxy: SocketAddr) -> Rule {
    let family = Family::of(proxy.ip());
    // The ICMP error quotes the query's headers. IPv4 options would shift its port.
    let quoted = |offset: u8, size| Payload {
        offset: 8 + offset,
        size,
    };
    let refused = match family {
        Family::V4 => (Rule::new().is(IcmpType, Value::DESTINATION_UNREACHABLE))
            .is(quoted(0, 1), IPV4_WITHOUT_OPTIONS)
            .is(quoted(9, 1), UDP)
            .is(quoted(22, 2), proxy.port()),
        Family::V6 => (Rule::new().is(Icmpv6Type, ICMPV6_UNREACHABLE))
            .is(quoted(6, 1), UDP)
            .is(quoted(42, 2), proxy.port()),
    };
    refused
        .has_flag(CtStatus, Value::DNAT)
        .is(CtSaddr(Direction::Reply, family), proxy.ip())
        .delete_from_set(ALIVE, alive_key(), None)
}

/// Returns the rule that drops the reset with which the kernel refuses a redirected SYN. Conntrack
/// has deleted the entry by then. The client retransmits after a second, when the heartbeat has
/// expired, and so reaches a server.
fn drop_tcp_refusal(proxy: SocketAddr) -> Rule {
    // Unlike the reset of an open connection, a refusal has sequence number 0 (RFC 9293, 3.10.7.1).
    let (sequence, zero) = (Payload { offset: 4, size: 4 }, IpAddr::from([0; 4]));
    Rule::new()
        .is(Saddr(Family::of(proxy.ip())), proxy.ip())
        .has_flag(TcpFlags, Value::RST)
        .is(Sport, proxy.port())
        .is(sequence, zero)
        .has_flag(CtStatus, Value::DNAT)
        .counter()
        .drop()
}

fn redirect(table: &mut Table, plan: &DnsProxyPlan, lacks_zones: bool) {
    let (mut zone, mut dnat) = (Vec::new(), Vec::new());
    for &proxy in &plan.listen {
        let family = Family::of(proxy.ip());
        let key = [Saddr(family), L4Proto];
        let [set, map] =
            ["clients", "targets"].map(|it| format!("dns_proxy_{it}{}", family.suffix()));
        table.add_set(&*set, Set::new(key));
        table.add_set(&*map, Set::map(key, [Daddr(family), Dport]));
        for client in &plan.clients {
            for &source in client
                .addresses
                .iter()
                .filter(|it| Family::of(**it) == family)
            {
                for server in &client.servers {
                    let key = Key::new(source).and(server.protocol);
                    table.insert(&set, key.element());
                    table.insert(&map, key.maps_to(proxy));
                }
            }
        }
        let frontends = plan.frontends.iter().copied();
        let query = Rule::new()
            .is_any_of(
                Daddr(family),
                frontends.filter(|it| Family::of(*it) == family),
            )
            .in_set(key, set)
            .in_set(alive_key(), ALIVE);
        let over_udp = Rule::new().is(UdpDport, DNS_PORT).then(&query);
        zone.extend((!lacks_zones).then(|| over_udp.set_original_zone(ZONE)));
        let query = Rule::new().is(Dport, DNS_PORT).then(&query);
        dnat.push(query.dnat(family, Expr::map(key, map)));
    }
    let zone = Chain::filter(Hook::Prerouting, priority::RAW - 1, zone);
    table.add_chain("dns_proxy_zone", zone);
    let dnat = Chain::nat(Hook::Prerouting, priority::DSTNAT - 6, dnat);
    table.add_chain("dns_proxy_dnat", dnat);
}

fn restore_sources(table: &mut Table, network: &NetworkOptions, plan: &DnsProxyPlan) {
    let mask = !(DNS_CLIENT_MARKS.end - DNS_CLIENT_MARKS.start - 1);
    let unmarked = Rule::new().is_not(Mark.masked(mask), DNS_CLIENT_MARKS.start);
    let mut snat = vec![unmarked.accept()];
    // A server outside the pod network has no route back to the pod.
    snat.extend(Family::ALL.map(|family| {
        let pods = of_family(&network.cluster_prefixes, family);
        Rule::new().is_none_of(Daddr(family), pods).accept()
    }));
    let mut check = snat.clone();
    for client in &plan.clients {
        for &source in &client.addresses {
            let marked = (Rule::new().is(Mark, client.mark)).is(IpFamily, Family::of(source));
            snat.push(marked.clone().snat(source, SourcePort::Preserved));
            // This mark makes the eBPF programs pass the response to the kernel, not to the pod.
            let translated = marked.is(Saddr(Family::of(source)), source);
            check.push(translated.set(Mark, CONNTRACK_MARK).accept());
        }
    }
    // The query has matched the conntrack entry of an earlier socket. The proxy opens another.
    check.push(Rule::new().counter().drop());
    let snat = Chain::nat(Hook::Postrouting, priority::SRCNAT - 6, snat);
    table.add_chain("dns_proxy_snat", snat);
    let check = Chain::filter(Hook::Postrouting, priority::SRCNAT + 5, check);
    table.add_chain("dns_proxy_sent", check);
}
