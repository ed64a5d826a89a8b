//! What a container's interface is called and how it is wanted, from what the runtime says.

use std::net::IpAddr;

use viaduct_cni::protocol::{Id, Refusal, Wanted, code};
use viaduct_config::{Config, PodEntry};
use viaduct_control::container::ContainerInterface;
use viaduct_encap::MacAddr;

use crate::commands::checksum;

/// With what the host's ends of containers' veth pairs begin.
const PREFIX: &str = "vd";
/// The longest alias of an interface: `IFALIASZ`, less the final zero.
const LONGEST_ALIAS: usize = 255;

/// The network of this name; the first if none is named.
pub(super) fn network(config: &Config, name: Option<&str>) -> Result<usize, Refusal> {
    let Some(name) = name else { return Ok(0) };
    let mut all = config.networks.iter();
    all.position(|network| network.name == name).ok_or_else(|| {
        let known: Vec<_> = config.networks.iter().map(|it| &*it.name).collect();
        let known = known.join(", ");
        let text = format!("this node has no network {name:?}; it has: {known}");
        Refusal::new(code::INVALID_CONFIGURATION, text)
    })
}

/// The pod as `viaduct port add` would give it.
pub(super) fn pod_entry(
    config: &Config,
    network: usize,
    interface: &ContainerInterface,
    wanted: &Wanted,
) -> PodEntry {
    let bandwidth = wanted.bandwidth.unwrap_or_default();
    // API servers know better.
    let labels = Some(&wanted.labels).filter(|it| !it.is_empty() && !config.has_api_servers());
    let pod = wanted.pod.as_ref().filter(|_| labels.is_some());
    let network = &config.networks[network];
    // Whoever asks for an address of another node's brings the container that had it.
    let own = |address: &IpAddr| network.pod_prefixes.iter().any(|it| it.contains(address));
    let rate = |rate: i64| (rate > 0).then_some(rate);
    // Kubernetes says so when it has nothing to say: then no rate would be noticed for minutes.
    let burst = |of: i64, burst: i64| {
        (of > 0 && (1..i64::from(i32::MAX)).contains(&burst)).then_some(burst)
    };
    PodEntry {
        name: None,
        interface: Some(interface.host.clone()),
        network: Some(network.name.clone()),
        addresses: Some(
            interface
                .addresses
                .iter()
                .map(ToString::to_string)
                .collect(),
        ),
        mac: Some(interface.mac.to_string()),
        moved: !interface.addresses.iter().any(own),
        egress_rate: rate(bandwidth.egress_rate),
        egress_burst: burst(bandwidth.egress_rate, bandwidth.egress_burst),
        ingress_rate: rate(bandwidth.ingress_rate),
        ingress_burst: burst(bandwidth.ingress_rate, bandwidth.ingress_burst),
        attach: None,
        namespace: pod.map(|it| it.namespace.clone()),
        labels: labels.cloned(),
    }
}

/// The host's end of a container's veth pair: always the same one, so that it is found also if nobody
/// has written it down.
pub(super) fn host_interface(id: &Id) -> String {
    let hash = checksum(id.to_string().as_bytes());
    format!("{PREFIX}{:012x}", hash >> 16)
}

/// Whether a name is one of [`host_interface`].
pub(super) fn is_host_interface(name: &str) -> bool {
    let digits = name.strip_prefix(PREFIX);
    digits.is_some_and(|it| it.len() == 12 && it.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// What `ip link` shows of it.
pub(super) fn alias(config: &Config, wanted: &Wanted, id: &Id) -> String {
    let pod = wanted.pod.as_ref().map(ToString::to_string);
    let name = pod.or_else(|| wanted.name.clone());
    let name = name.map(|name| format!("{name}, "));
    let node = &config.node.name;
    let alias = format!("viaduct {node}: {}{id}", name.unwrap_or_default());
    let printed = alias.chars().filter(|c| matches!(c, ' '..='~'));
    printed.take(LONGEST_ALIAS).collect()
}

/// A MAC that nobody else has: neither multicast nor a vendor's.
pub(super) fn mac_of(id: &Id, end: &str) -> MacAddr {
    let hash = checksum(format!("{id} {end}").as_bytes());
    let [a, b, c, d, e, f, ..] = hash.to_be_bytes();
    MacAddr([a & 0xfc | 0x02, b, c, d, e, f])
}

pub(super) fn parse_mac(text: &str) -> Result<MacAddr, Refusal> {
    text.parse().map_err(|_| {
        let text = format!("{text:?} is no MAC, like 02:00:00:00:00:07");
        Refusal::new(code::INVALID_CONFIGURATION, text)
    })
}
