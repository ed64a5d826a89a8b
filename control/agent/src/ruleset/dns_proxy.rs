//! The nftables rules that send some pods' DNS queries through the agent's proxy.
//!
//! **To the proxy.** The queries are DNATed only while the proxy's heartbeat is current. UDP queries
//! then have their own conntrack zone, so a long-lived socket follows each change, as in
//! [`dns`](super::dns).
//!
//! **To the server.** The proxy marks its queries, and SNAT gives them the pod's address. The
//! server and its policies therefore see the real client.

use viaduct_fib::{CONNTRACK_MARK, DNS_CLIENT_MARKS, DNS_PROXY_HEARTBEAT};
use viaduct_ir::DnsProxyPlan;
use viaduct_nftables::Field::{
    CtSaddr, CtStatus, Daddr, Dport, IpFamily, L4Proto, Mark, Saddr, UdpDport,
};
use viaduct_nftables::{
    Chain, Direction, Expr, Family, Hook, Key, Rule, Set, SourcePort, Table, Value, priority,
};

use super::dns::DNS_PORT;
use super::dns_liveness::{add_crash_chains, add_heartbeat, alive_key};
use super::of_family;
use crate::options::NetworkOptions;

const ALIVE: &str = "dns_proxy_alive";
const ZONE: u16 = 0x7665;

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
