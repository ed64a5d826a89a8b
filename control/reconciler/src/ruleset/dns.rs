//! The nftables rules for the node-local DNS server.
//!
//! **Fallback.** While the server is not [alive](super::dns_liveness), queries are DNATed to other
//! servers. They are also tracked in another conntrack zone, so a long-lived UDP socket gets a new
//! NAT decision when the server stops, and its old one when the server returns.
//!
//! **External clients.** Traffic that enters the overlay from outside is masqueraded, so another
//! node would mistake it for this node's own. A query to another node's failover address is
//! therefore DNATed to the local server, which sees its real source. A query that a Service sends
//! there is dropped.
//!
//! The fallback uses up to three other nodes. Open UDP sockets switch servers only if the kernel
//! has `CONFIG_NF_CONNTRACK_ZONES`.

use viaduct_fib::DNS_HEARTBEAT;
use viaduct_ir::{DnsFallbacks, Frontend, Protocol};
use viaduct_nftables::Field::{CtSaddr, Daddr, Dport, L4Proto, Random, Saddr, UdpDport};
use viaduct_nftables::{
    Chain, Direction, Element, Expr, Family, Field, Hook, Key, Rule, RuleDrop, Set, Table, Value,
    priority,
};

use super::dns_liveness::{add_crash_chains, add_heartbeat, alive_key};
use super::node_sets::NodeSets;
use super::of_family;
use crate::options::NetworkOptions;

const DNS_PORT: u16 = 53;
/// The set that has an element while this node's DNS server is alive.
const ALIVE: &str = "dns_alive";
/// The conntrack zone that is assigned to UDP DNS queries while this node's DNS server is down.
/// Replies use the default zone.
const FALLBACK_ZONE: u16 = 0x7664;
/// The priority of the fallback's NAT chains, which run before those of Services.
const FALLBACK_PRIORITY: i32 = priority::DSTNAT - 4;
/// The number of nftables map elements for each DNS frontend (an address, protocol and port). The
/// fallback DNS servers are repeated to fill the elements. With up to four servers, each server
/// gets an equal share.
const SLOTS: u32 = 12;

/// Returns a table for probing whether the kernel supports conntrack zones
/// (`CONFIG_NF_CONNTRACK_ZONES`).
pub(crate) fn zone_probe() -> Table {
    let mut table = Table::default();
    table.add_chain("probe", Chain::new([Rule::new().set_original_zone(1)]));
    table
}

/// Adds the nftables rules that stop clients outside the cluster from reaching other nodes' DNS
/// servers. Also adds the nftables sets that those rules use, which hold the overlay addresses of
/// the other nodes' failover DNS servers.
pub(super) fn fill(table: &mut Table, network: &NetworkOptions, nodes: &NodeSets) {
    let (mut redirect, mut relay) = (Vec::new(), Vec::new());
    for own in network.own_addresses() {
        let family = Family::of(own);
        let failover = format!("dns_failover_ip{}", family.suffix());
        table.add_set(&*failover, nodes.overlay_addresses(family));
        let external_query = Rule::new()
            .in_set(Daddr(family), failover)
            .is_none_of(Saddr(family), of_family(&network.cluster_prefixes, family))
            .is_any_of(L4Proto, [Value::TCP, Value::UDP])
            .is(Dport, DNS_PORT);
        redirect.push(external_query.clone().dnat(family, own));
        relay.push(external_query.drop(RuleDrop::DnsRelay));
    }
    table.add_chain(
        "dns_redirect",
        Chain::nat(Hook::Prerouting, priority::DSTNAT - 5, redirect),
    );
    table.add_chain(
        "dns_relay",
        Chain::filter(Hook::Forward, priority::FILTER, relay),
    );
}

/// Adds the nftables rules that redirect DNS queries to the servers in `fallbacks` while this
/// node's DNS server is down. The rules apply to queries from pods and from the host. A change to
/// `fallbacks` affects only set elements, not the rules.
///
/// If the kernel `lacks_zones`, an active UDP flow keeps the server that it has.
pub(super) fn fill_fallback(
    table: &mut Table,
    network: &NetworkOptions,
    fallbacks: Option<&DnsFallbacks>,
    lacks_zones: bool,
) {
    let heartbeat = add_heartbeat(table, ALIVE, DNS_HEARTBEAT);
    let (mut zone_in, mut zone_out) = (Vec::new(), Vec::from(heartbeat));
    let (mut nat_in, mut nat_out) = (Vec::new(), Vec::new());
    let mut crash = Vec::new();
    for family in network.own_addresses().map(Family::of) {
        add_servers(table, family, fallbacks);
        let to_server = Rule::new().in_set(CtSaddr(Direction::Reply, family), address_set(family));
        crash.push((family, DNS_PORT, to_server));
        let from_pod =
            Rule::new().is_any_of(Saddr(family), of_family(&network.cluster_prefixes, family));
        let query_while_down = Rule::new()
            .in_set([Daddr(family), L4Proto, Dport], frontend_set(family))
            .not_in_set(alive_key(), ALIVE);
        if !lacks_zones {
            let udp = || Rule::new().is(UdpDport, DNS_PORT);
            let set_zone = query_while_down.clone().set_original_zone(FALLBACK_ZONE);
            zone_in.push(udp().then(&from_pod).then(&set_zone));
            zone_out.push(udp().then(&set_zone));
        }
        let slot = [Daddr(family), L4Proto, Dport, Random(SLOTS)];
        let dnat = query_while_down.dnat(family, Expr::map(slot, backend_map(family)));
        nat_in.push(from_pod.then(&dnat));
        nat_out.push(dnat);
    }
    add_crash_chains(table, "dns_crash", ALIVE, crash);
    table.add_chain(
        "dns_zone_in",
        Chain::filter(Hook::Prerouting, priority::RAW, zone_in),
    );
    table.add_chain(
        "dns_zone_out",
        Chain::filter(Hook::Output, priority::RAW, zone_out),
    );
    table.add_chain(
        "dns_fallback_in",
        Chain::nat(Hook::Prerouting, FALLBACK_PRIORITY, nat_in),
    );
    table.add_chain(
        "dns_fallback_out",
        Chain::nat(Hook::Output, FALLBACK_PRIORITY, nat_out),
    );
}

/// Returns the name of the set of DNS frontends that have a fallback.
fn frontend_set(family: Family) -> String {
    format!("dns_frontends_ip{}", family.suffix())
}

/// Returns the name of the set of addresses that have a fallback for both UDP and TCP.
fn address_set(family: Family) -> String {
    format!("dns_addresses_ip{}", family.suffix())
}

/// Returns the name of the map from a DNS frontend and a slot to a fallback server.
fn backend_map(family: Family) -> String {
    format!("dns_backends_ip{}", family.suffix())
}

/// Adds the set of frontends and the map of their fallback servers for one family.
fn add_servers(table: &mut Table, family: Family, fallbacks: Option<&DnsFallbacks>) {
    let (frontends, backends) = (frontend_set(family), backend_map(family));
    table.add_set(&*frontends, Set::new([Daddr(family), L4Proto, Dport]));
    table.add_set(address_set(family), Set::new([Daddr(family)]));
    let slot_key = [Daddr(family), L4Proto, Dport, Field::INDEX];
    table.add_set(&*backends, Set::map(slot_key, [Daddr(family), Dport]));
    let all = fallbacks.into_iter().flatten();
    for (frontend, servers) in all.filter(|(it, _)| Family::of(it.address) == family) {
        let key = Key::from(*frontend);
        table.insert(&frontends, key.element());
        // A ClusterIP refuses a protocol that its Service lacks, which proves no crash.
        let has_fallback = |protocol| {
            fallbacks.is_some_and(|it| {
                it.contains_key(&Frontend {
                    protocol,
                    ..*frontend
                })
            })
        };
        if frontend.protocol == Protocol::Udp && has_fallback(Protocol::Tcp) {
            table.insert(&address_set(family), Element::new(frontend.address));
        }
        for (slot, server) in (0..SLOTS).zip(servers.iter().cycle()) {
            table.insert(&backends, key.and(slot).maps_to(*server));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn fallback_needs_no_conntrack_zones_and_starts_alive() {
        let options = testing::options();
        for lacks_zones in [false, true] {
            let mut table = Table::default();
            fill_fallback(&mut table, &options.networks[0], None, lacks_zones);
            assert!(table.contains(ALIVE, &Element::new(0_u32)));
            let text = table.script();
            assert!(text.contains("dynamic,timeout; timeout 1s;"), "{text}");
            assert_eq!(text.contains("zone set"), !lacks_zones, "{text}");
            assert!(text.contains("dnat ip to"), "{text}");
        }
    }
}
