//! The nftables rules for the node-local DNS server.
//!
//! **Fallback.** The agent sends itself marked packets, which refresh the one element of the set
//! `dns_alive`. The element expires if the agent crashes or hangs. Queries are then DNATed to other
//! servers. They are also tracked in another conntrack zone, so a long-lived UDP socket gets a new
//! NAT decision when the server stops, and its old one when the server returns.
//!
//! **External clients.** Traffic that enters the overlay from outside is masqueraded, so another
//! node would mistake it for this node's own. A query to another node's failover address is
//! therefore DNATed to the local server, which sees its real source. A query that a Service sends
//! there is dropped.

use std::fmt::Write as _;

use viaduct_fib::{DNS_ALIVE_MARK, DNS_STOPPING_MARK, DnsFallbacks};
use viaduct_nftables::Table;

use super::node_sets::NodeSets;
use crate::fallback::plan;
use crate::options::NetworkOptions;

/// The expression that is used as the lookup key for the nftables set `dns_alive`. The expression
/// evaluates to 0 for every packet. It is used instead of a literal 0 because `nft` cannot list a
/// rule with a constant key.
const ALIVE_KEY: &str = "meta mark & 0x0";
/// How long the DNS server counts as alive after a heartbeat.
const ALIVE_TIMEOUT: &str = "1s";
/// The conntrack zone that is assigned to UDP DNS queries while this node's DNS server is down.
/// Replies use the default zone.
const FALLBACK_ZONE: u16 = 0x7664;
/// An nftables rule for probing whether the kernel supports conntrack zones
/// (`CONFIG_NF_CONNTRACK_ZONES`).
pub(in crate::fallback) const ZONE_PROBE: &str = "ct original zone set 1";
/// The number of nftables map elements for each DNS frontend (an address, protocol and port). The
/// fallback DNS servers are repeated to fill the elements. With up to four servers, each server
/// gets an equal share.
const SLOTS: usize = 12;

/// Adds the nftables rules that stop clients outside the cluster from reaching other nodes' DNS
/// servers. Also adds the nftables sets that those rules use, which hold the overlay addresses of
/// the other nodes' failover DNS servers.
pub(super) fn fill(table: &mut Table, network: &NetworkOptions, nodes: &NodeSets) {
    let (mut redirect, mut relay) = (String::new(), String::new());
    for own in plan::own_addresses(network) {
        let v6 = own.is_ipv6();
        let (ip, kind) = if v6 { ("ip6", "ipv6") } else { ("ip", "ipv4") };
        let set = format!("dns_failover_{ip}");
        table.set(&*set, &format!("type {kind}_addr"));
        table.set_elements(&set, nodes.overlay[usize::from(v6)].elements());
        let cluster = super::prefix_set(&network.cluster_prefixes, !v6);
        let query = format!(
            "{ip} daddr @{set} {ip} saddr != {cluster} meta l4proto {{ tcp, udp }} th dport 53"
        );
        let _ = writeln!(redirect, "    {query} dnat {ip} to {own}");
        let _ = writeln!(relay, "    {query} counter drop");
    }
    table.add_chains(&format!(
        "  chain dns_redirect {{\n    type nat hook prerouting priority dstnat - 5; policy accept;\n{redirect}  }}\n  \
         chain dns_relay {{\n    type filter hook forward priority filter; policy accept;\n{relay}  }}\n"
    ));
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
    table.set("dns_alive", "type mark; size 16; flags dynamic,timeout");
    // A table is written by a running agent, so a rewrite must not wait for the next heartbeat.
    table.put("dns_alive", &format!("0 timeout {ALIVE_TIMEOUT}"));
    let is_down = format!("{ALIVE_KEY} != @dns_alive");
    let mut zone_out = format!(
        "    meta mark {DNS_ALIVE_MARK:#x} update @dns_alive {{ {ALIVE_KEY} timeout {ALIVE_TIMEOUT} }} notrack accept\n    \
         meta mark {DNS_STOPPING_MARK:#x} delete @dns_alive {{ {ALIVE_KEY} }} notrack accept\n"
    );
    let (mut zone_in, mut nat_in, mut nat_out) = (String::new(), String::new(), String::new());
    for own in plan::own_addresses(network) {
        let v6 = own.is_ipv6();
        let (ip, kind) = if v6 { ("ip6", "ipv6") } else { ("ip", "ipv4") };
        let (frontends, backends) = (format!("dns_frontends_{ip}"), format!("dns_backends_{ip}"));
        let frontend = format!("{ip} daddr . meta l4proto . th dport");
        table.set(
            &*frontends,
            &format!("type {kind}_addr . inet_proto . inet_service"),
        );
        let slots = format!("typeof {frontend} . numgen random mod 2 : {ip} daddr . th dport");
        table.map(&*backends, &slots);
        let all = fallbacks.into_iter().flatten();
        for (at, servers) in all.filter(|(at, _)| at.address.is_ipv6() == v6) {
            let key = format!("{} . {} . {}", at.address, at.protocol, at.port);
            table.put(&frontends, &key);
            for (slot, server) in servers.iter().cycle().take(SLOTS).enumerate() {
                let element = format!("{key} . {slot} : {} . {}", server.ip(), server.port());
                table.put(&backends, &element);
            }
        }
        let cluster = super::prefix_set(&network.cluster_prefixes, !v6);
        let query = format!("{frontend} @{frontends} {is_down}");
        let zone = format!("ct original zone set {FALLBACK_ZONE}");
        let dnat = format!("dnat {ip} to {frontend} . numgen random mod {SLOTS} map @{backends}");
        if !lacks_zones {
            let _ = writeln!(zone_out, "    udp dport 53 {query} {zone}");
            let _ = writeln!(
                zone_in,
                "    udp dport 53 {ip} saddr {cluster} {query} {zone}"
            );
        }
        let _ = writeln!(nat_out, "    {query} {dnat}");
        let _ = writeln!(nat_in, "    {ip} saddr {cluster} {query} {dnat}");
    }
    // The NAT chains run before those of Services, at -100.
    for (name, hook, rules) in [
        (
            "dns_zone_in",
            "filter hook prerouting priority raw",
            zone_in,
        ),
        ("dns_zone_out", "filter hook output priority raw", zone_out),
        (
            "dns_fallback_in",
            "nat hook prerouting priority -104",
            nat_in,
        ),
        ("dns_fallback_out", "nat hook output priority -104", nat_out),
    ] {
        table.add_chains(&format!(
            "  chain {name} {{\n    type {hook}; policy accept;\n{rules}  }}\n"
        ));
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
            assert!(table.has("dns_alive", "0 timeout 1s"));
            let text = table.script();
            assert_eq!(text.contains("zone set"), !lacks_zones, "{text}");
            assert!(text.contains("dnat ip to"), "{text}");
        }
    }
}
