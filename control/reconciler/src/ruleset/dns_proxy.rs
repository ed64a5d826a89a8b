//! The nftables rules that send some pods' DNS queries through the agent's proxy.
//!
//! **To the proxy.** The queries are DNATed only while the proxy's heartbeat is current. UDP queries
//! then have their own conntrack zone, so a long-lived socket follows each change, as in
//! [`dns`](super::dns). A zone also keeps a query tracked, and so NATed, beside NodeLocal DNSCache:
//! NOTRACK skips a packet that has a conntrack template. TCP gets the default zone for that reason.
//!
//! **To the server.** The proxy marks its queries, and SNAT gives them the pod's address. The
//! server and its policies therefore see the real client.

use std::collections::BTreeSet;

use viaduct_fib::{CONNTRACK_MARK, DNS_CLIENT_MARKS, DNS_PROXY_HEARTBEAT};
use viaduct_ir::DnsProxyPlan;
use viaduct_nftables::Field::{
    CtSaddr, CtStatus, Daddr, Dport, IpFamily, L4Proto, Mark, Oifname, Saddr,
};
use viaduct_nftables::{
    Chain, Direction, Expr, Family, Hook, Key, Rule, RuleDrop, Set, SourcePort, Table, Value,
    priority,
};
use viaduct_policy::ruleset::{CHECK_RELAYED_QUERY, SELECT_QUERIES};

use super::dns_liveness::{add_crash_chains, add_heartbeat, alive_key};
use super::of_family;
use crate::options::NetworkOptions;

const ALIVE: &str = "dns_proxy_alive";
const ZONE: u16 = 0x7665;
const TRACK: &str = "dns_proxy_track";
const REDIRECT: &str = "dns_proxy_redirect";
/// The mark bit that kube-proxy adds to a packet that it DNATs.
const MASQUERADE_BIT: u32 = 1 << 14;
/// The mark bits that all of the proxy's queries have in common.
const RELAYED_MASK: u32 = !(DNS_CLIENT_MARKS.end - DNS_CLIENT_MARKS.start - 1) & !MASQUERADE_BIT;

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
    let crash = plan.listen.iter().map(|proxy| {
        let family = Family::of(proxy.ip());
        let redirected = (Rule::new().has_flag(CtStatus, Value::DNAT))
            .is(CtSaddr(Direction::Reply, family), proxy.ip());
        (family, proxy.port(), redirected)
    });
    add_crash_chains(table, "dns_proxy_crash", ALIVE, crash);
    redirect(table, plan, lacks_zones);
    restore_sources(table, network, plan);
}

fn redirect(table: &mut Table, plan: &DnsProxyPlan, lacks_zones: bool) {
    let mut ports: BTreeSet<_> = plan.frontends.keys().map(|it| (it.port, it.port)).collect();
    ports.extend(plan.clients.iter().flat_map(|it| &it.ports));
    // These ports are only a cheap test before the pods' own rules. A longer list would need an
    // interval set, and queries would pass unfiltered while the kernel loads that.
    if ports.len() > Rule::MAX_COMPARED_RANGES {
        let span = ports.into_iter().reduce(|a, b| (a.0, a.1.max(b.1)));
        ports = span.into_iter().collect();
    }
    let select = Rule::new().jump(SELECT_QUERIES);
    let (mut zone, mut dnat, mut targets) = (Vec::new(), Vec::new(), vec![select.clone()]);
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
                for protocol in client.protocols(|_| true) {
                    let key = Key::new(source).and(protocol);
                    table.insert(&set, key.element());
                    table.insert(&map, key.maps_to(proxy));
                }
            }
        }
        let query = Rule::new()
            .is_any_of(Dport, ports.iter().map(|it| Value::range(it.0, it.1)))
            .in_set(key, set)
            .in_set(alive_key(), ALIVE);
        zone.extend((!lacks_zones).then(|| query.clone().goto(TRACK)));
        dnat.push(query.goto(REDIRECT));
        targets.push(Rule::new().dnat(family, Expr::map(key, map)));
    }
    table.add_chain(REDIRECT, Chain::new(targets));
    if !lacks_zones {
        let [udp, tcp] = [(Value::UDP, ZONE), (Value::TCP, 0)]
            .map(|(protocol, zone)| Rule::new().is(L4Proto, protocol).set_original_zone(zone));
        table.add_chain(TRACK, Chain::new([select, udp, tcp]));
    }
    let zone = Chain::filter(Hook::Prerouting, priority::RAW - 1, zone);
    table.add_chain("dns_proxy_zone", zone);
    let dnat = Chain::nat(Hook::Prerouting, priority::DSTNAT - 6, dnat);
    table.add_chain("dns_proxy_dnat", dnat);
}

/// Matches the proxy's queries for any pod.
pub(super) fn is_relayed() -> Rule {
    Rule::new().is(Mark.masked(RELAYED_MASK), DNS_CLIENT_MARKS.start)
}

/// Matches the proxy's queries for the pod with this `mark`.
pub(super) fn is_relayed_for(mark: u32) -> Rule {
    Rule::new().is(Mark.masked(!MASQUERADE_BIT), mark)
}

fn restore_sources(table: &mut Table, network: &NetworkOptions, plan: &DnsProxyPlan) {
    let unmarked = Rule::new().is_not(Mark.masked(RELAYED_MASK), DNS_CLIENT_MARKS.start);
    let mut snat = vec![unmarked.accept()];
    let mut check = snat.clone();
    // A server outside the pod network has no route back to the pod.
    let outside = Family::ALL.map(|family| {
        Rule::new().is_none_of(Daddr(family), of_family(&network.cluster_prefixes, family))
    });
    let on_node = Rule::new().is(Oifname, Value::interface("lo"));
    for server in outside.into_iter().chain([on_node]) {
        snat.push(server.clone().accept());
        // The query has the node's address, with which it must not pass for a tunnel packet.
        check.push(
            server
                .is_not(Dport, network.udp_port)
                .goto(CHECK_RELAYED_QUERY),
        );
    }
    for client in &plan.clients {
        for &source in &client.addresses {
            let marked = is_relayed_for(client.mark).is(IpFamily, Family::of(source));
            snat.push(marked.clone().snat(source, SourcePort::Preserved));
            let translated = marked.is(Saddr(Family::of(source)), source);
            check.push(translated.clone().jump(CHECK_RELAYED_QUERY));
            // This mark makes the eBPF programs pass the response to the kernel, not to the pod.
            check.push(translated.set(Mark, CONNTRACK_MARK).accept());
        }
    }
    // The query has matched the conntrack entry of an earlier socket. The proxy opens another.
    check.push(Rule::new().drop(RuleDrop::DnsPortInUse));
    let snat = Chain::nat(Hook::Postrouting, priority::SRCNAT - 6, snat);
    table.add_chain("dns_proxy_snat", snat);
    let check = Chain::filter(Hook::Postrouting, priority::SRCNAT + 5, check);
    table.add_chain("dns_proxy_sent", check);
}

#[cfg(test)]
mod tests {
    use viaduct_ir::DnsClient;

    use super::*;

    #[test]
    fn many_port_ranges_are_tested_as_one() {
        let client = DnsClient {
            ports: (1..=9).map(|it| (100 * it, 100 * it + 9)).collect(),
            ..DnsClient::default()
        };
        let plan = DnsProxyPlan {
            listen: vec!["10.42.1.0:5353".parse().unwrap()],
            clients: vec![client.into()],
            ..DnsProxyPlan::default()
        };
        let mut table = Table::default();
        redirect(&mut table, &plan, false);
        let text = table.script();
        assert_eq!(
            text.matches("th dport 100-909 ip saddr").count(),
            2,
            "{text}"
        );
    }
}
