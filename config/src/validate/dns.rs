//! Validates the `[dns]` table.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;

use ipnet::IpNet;
use toml::Spanned;

use super::networks::CheckedNetwork;
use super::prefix::special_use;
use super::values::{UniqueValues, parse_socket_addr, required, required_list};
use crate::model::{DnsConfig, DnsHost, DnsStub};
use crate::raw::{Dns, Text};
use crate::source::ErrorCollector;

/// The DNS port (RFC 1035, section 4.2).
const PORT: u16 = 53;
/// The default listen addresses of the DNS server. The IPv4 address is the one that Kubernetes'
/// NodeLocal DNS cache uses. The IPv6 address is a unique local address (RFC 4193), because a pod
/// cannot reach its node's link-local IPv6 addresses.
const DEFAULT_LISTEN: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 20, 10)),
    IpAddr::V6(Ipv6Addr::new(0xfd56, 0x6961, 0x6475, 0, 0, 0, 0, 0x53)),
];

/// Validates the `[dns]` table, which requires `[kubernetes]`.
pub(super) fn dns(
    raw: Option<&Spanned<Dns>>,
    has_kubernetes: bool,
    networks: &[CheckedNetwork],
    problems: &mut ErrorCollector<'_>,
) -> Option<DnsConfig> {
    let at = raw?.span();
    let raw = raw?.get_ref();
    if !has_kubernetes {
        let message = "[dns] serves the names of a Kubernetes cluster; add [kubernetes]";
        problems.report(&at, message.to_owned());
    }
    let zone = raw.zone.as_ref().map(|text| parse_zone(text, problems));
    let listen = match &raw.listen {
        None => DEFAULT_LISTEN.to_vec(),
        list => {
            let all = required_list(list.as_ref(), &at, "\"169.254.20.10\"", problems);
            let mut seen = UniqueValues::default();
            let all = all.into_iter();
            all.filter_map(|(text, at)| {
                parse_listen_address(text, &at, networks, &mut seen, problems)
            })
            .collect()
        }
    };
    let upstreams = raw.upstreams.as_ref().map_or_else(Vec::new, |_| {
        parse_servers(raw.upstreams.as_ref(), &at, "upstreams", problems)
    });
    let mut seen = UniqueValues::default();
    let stubs = raw.stubs.iter().map(|stub| {
        let at = stub.span();
        let stub = stub.get_ref();
        let _ = required(stub.zone.as_ref(), &at, "zone = \"corp.example\"", problems);
        let named = stub
            .zone
            .as_ref()
            .map(|text| (parse_zone(text, problems), text.span()));
        if let Some((zone, at)) = &named {
            seen.insert_or_report(zone.clone(), zone, at, problems);
        }
        DnsStub {
            zone: named.map_or_else(String::new, |(zone, _)| zone),
            servers: parse_servers(stub.servers.as_ref(), &at, "servers", problems),
        }
    });
    Some(DnsConfig {
        stubs: stubs.collect(),
        zone: zone.unwrap_or_else(|| "cluster.local".to_owned()),
        listen,
        upstreams,
        hosts: parse_hosts(raw, problems),
    })
}

/// Validates the `[[dns.hosts]]` tables.
fn parse_hosts(raw: &Dns, problems: &mut ErrorCollector<'_>) -> Vec<DnsHost> {
    let mut hosts = Vec::new();
    let mut seen_names = UniqueValues::default();
    for host in &raw.hosts {
        let (at, host) = (host.span(), host.get_ref());
        let name = required(host.name.as_ref(), &at, "name = \"db.example\"", problems);
        let name = name.map_or_else(String::new, |(given, at)| {
            let name = normalize(given);
            if name.len() > 253 || !has_valid_labels(&name) || name.parse::<IpAddr>().is_ok() {
                let message = format!(
                    "{given:?} is not a host name: use letters, digits and hyphens in labels \
                     joined by dots, at most 253 bytes, like db.example"
                );
                problems.report(&at, message);
            }
            seen_names.insert_or_report(name.clone(), &name, &at, problems);
            name
        });
        let mut addresses = Vec::new();
        let mut seen = UniqueValues::default();
        let example = "addresses = [\"192.0.2.7\"]";
        for (text, at) in required_list(host.addresses.as_ref(), &at, example, problems) {
            let Ok(address) = text.parse::<IpAddr>() else {
                let message = format!("{text:?} is not an IP address; write it like 192.0.2.7");
                problems.report(&at, message);
                continue;
            };
            seen.insert_or_report(address, &address, &at, problems);
            addresses.push(address);
        }
        hosts.push(DnsHost { name, addresses });
    }
    hosts
}

/// Returns a DNS name in lower case and without a trailing dot.
fn normalize(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

/// Returns whether every label of the DNS name `name` is valid. A valid label is 1 to 63 bytes long
/// (RFC 1035, section 2.3.4), contains only letters, digits, underscores and hyphens, and does not
/// start with a hyphen.
fn has_valid_labels(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    name.split('.').all(|label| {
        (1..=63).contains(&label.len()) && !label.starts_with('-') && label.bytes().all(is_allowed)
    })
}

/// Validates and normalizes a DNS zone.
fn parse_zone(text: &Text, problems: &mut ErrorCollector<'_>) -> String {
    let given = text.get_ref();
    let zone = normalize(given);
    // Leave room for pod and Service names in front of the zone.
    if zone.len() > 120 || !has_valid_labels(&zone) {
        let message = format!(
            "{given:?} is not a DNS zone: use letters, digits and hyphens in labels joined by \
             dots, at most 120 bytes, like cluster.local"
        );
        problems.report(&text.span(), message);
    }
    zone
}

/// Parses a listen address of the DNS server. The address must be reachable from pods, and must lie
/// outside the pod CIDRs.
fn parse_listen_address(
    text: &str,
    at: &Range<usize>,
    networks: &[CheckedNetwork],
    seen: &mut UniqueValues<IpNet>,
    problems: &mut ErrorCollector<'_>,
) -> Option<IpAddr> {
    let Ok(address) = text.parse::<IpAddr>() else {
        let message = format!("{text:?} is not an IP address; write it like 169.254.20.10");
        problems.report(at, message);
        return None;
    };
    // The kernel routes to this address, and it handles only the default network.
    let pods = networks
        .first()
        .map_or(&[][..], |it| &it.network.cluster_prefixes);
    let message = match special_use(IpNet::from(address)) {
        Some("link-local") if address.is_ipv4() => None,
        Some(kind) => Some(format!(
            "{address} is {kind}, so pods cannot reach it; use an address like 169.254.20.10 or \
             fd56:6961:6475::53"
        )),
        None => pods.iter().find(|it| it.contains(&address)).map(|prefix| {
            format!("{address} is in the pod prefix {prefix}; use an address outside it")
        }),
    };
    if let Some(message) = message {
        problems.report(at, message);
        return None;
    }
    seen.insert_or_report(address.into(), &address, at, problems)
        .then_some(address)
}

/// Parses a non-empty list of DNS server addresses, each with an optional port.
fn parse_servers(
    list: Option<&crate::raw::List<String>>,
    at: &Range<usize>,
    key: &str,
    problems: &mut ErrorCollector<'_>,
) -> Vec<SocketAddr> {
    let example = format!("{key} = [\"192.0.2.53\"]");
    let mut found = Vec::new();
    for (text, at) in required_list(list, at, &example, problems) {
        let usable = |it: &SocketAddr| !it.ip().is_unspecified() && !it.ip().is_multicast();
        match parse_socket_addr(text, PORT).filter(usable) {
            Some(server) => found.push(server),
            None => problems.report(
                &at,
                format!(
                    "{text:?} is not a DNS server address; write it like 192.0.2.53 or \
                     [2001:db8::53]:5353"
                ),
            ),
        }
    }
    found
}
