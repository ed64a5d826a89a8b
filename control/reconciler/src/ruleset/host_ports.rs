//! DNAT rules for pods' `hostPort` mappings. Each mapping is a map element that is added and
//! removed with its pod.
//!
//! Replies must return through the kernel, which reverses the DNAT. Replies to external clients do
//! so anyway. For clients that are pods, the `translated` chain ensures it.

use std::net::{IpAddr, SocketAddr};

use viaduct_nftables::Field::{Daddr, DaddrType, Dport, IpFamily, L4Proto};
use viaduct_nftables::{Chain, Expr, Family, Hook, Key, Rule, Set, Table, Value, priority};

use crate::options::{AgentOptions, HostPort};

/// The priority of the nftables chains for `hostPort` mappings. These chains run after Service DNAT
/// (kube-proxy uses -100), so that no `hostPort` mapping can take over a Service's port.
const PRIORITY: i32 = priority::DSTNAT + 5;
/// The chain that looks up the mappings.
const LOOKUP: &str = "host_ports";

/// Returns the name of the map for mappings that specify a host IP.
fn one_address_map(family: Family) -> String {
    format!("host_ports_on{}", family.suffix())
}

/// Returns the name of the map for mappings that apply to all host IPs.
fn any_address_map(family: Family) -> String {
    format!("host_ports{}", family.suffix())
}

/// Adds the `hostPort` chains and mappings to `table`. A mapping that specifies a host IP takes
/// precedence over a mapping that applies to all host IPs.
pub(super) fn fill(table: &mut Table, options: &AgentOptions) {
    let mut rules = Vec::new();
    for family in Family::ALL {
        for (map, key) in [
            (
                one_address_map(family),
                &[Daddr(family), L4Proto, Dport][..],
            ),
            (any_address_map(family), &[L4Proto, Dport][..]),
        ] {
            table.add_set(&*map, Set::map(key, [Daddr(family), Dport]));
            rules.push(
                Rule::new()
                    .is(IpFamily, family)
                    .dnat(family, Expr::map(key, map)),
            );
        }
    }
    for pod in options.interfaces.iter().filter(|pod| pod.network == 0) {
        for mapping in &pod.host_ports {
            for address in &pod.addresses {
                add_mapping(table, mapping, *address);
            }
        }
    }
    table.add_chain(LOOKUP, Chain::new(rules));
    // The route lookup would slow down every new flow. The chains stay, as adding one takes a rewrite.
    let is_used = options
        .interfaces
        .iter()
        .any(|pod| !pod.host_ports.is_empty());
    for (name, hook) in [
        ("host_ports_in", Hook::Prerouting),
        ("host_ports_out", Hook::Output),
    ] {
        let to_host = Rule::new().is(DaddrType, Value::LOCAL).jump(LOOKUP);
        table.add_chain(name, Chain::nat(hook, PRIORITY, is_used.then_some(to_host)));
    }
}

/// Adds the element that maps a host port to the IP `pod`, unless the mapping's host IP is of the
/// other family.
fn add_mapping(table: &mut Table, mapping: &HostPort, pod: IpAddr) {
    let family = Family::of(pod);
    let (map, key) = match mapping.host {
        None => (any_address_map(family), Key::new(mapping.protocol)),
        Some(host) if Family::of(host) == family => (
            one_address_map(family),
            Key::new(host).and(mapping.protocol),
        ),
        Some(_) => return,
    };
    let target = SocketAddr::new(pod, mapping.to);
    table.insert(&map, key.and(mapping.port).maps_to(target));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;
    use viaduct_ir::Protocol;

    #[test]
    fn a_mapping_is_an_element_of_each_family() {
        let mut options = testing::options();
        let mapping = |host: Option<&str>, port| HostPort {
            protocol: Protocol::Udp,
            host: host.map(|host| host.parse().expect("an address")),
            port,
            to: 53,
        };
        let here = [mapping(None, 8053), mapping(Some("192.0.2.1"), 8054)];
        options.interfaces[0].host_ports = here.into();
        let mut table = Table::new("node x".into());
        fill(&mut table, &options);
        for (set, element) in [
            ("host_ports", "udp . 8053 : 10.42.1.10 . 53"),
            ("host_ports6", "udp . 8053 : fd00:42:1::10 . 53"),
            ("host_ports_on", "192.0.2.1 . udp . 8054 : 10.42.1.10 . 53"),
        ] {
            assert!(table.has(set, element), "{element} in {}", table.script());
        }
        assert!(!table.script().contains("8054 : fd00"));
    }
}
