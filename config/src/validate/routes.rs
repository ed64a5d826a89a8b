//! Validates the `[[routes]]` tables.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;

use ipnet::IpNet;
use toml::Spanned;

use super::networks::{CheckedNetwork, PodPrefix, resolve};
use super::prefix;
use super::values::{
    UniqueValues, check_node_name, mac, required, required_list, udp_checksum6, underlay_address,
};
use crate::mac::{Mac, derive_vtep_mac};
use crate::model::{Config, RouteConfig, UnderlayConfig};
use crate::raw::{Route, Text};
use crate::source::{ErrorCollector, ValueOrigin};

/// The prefixes, VTEPs and MACs of the routes validated so far, used to detect conflicts.
#[derive(Default)]
struct SeenRoutes {
    prefixes: UniqueValues<(usize, IpNet)>,
    /// Maps a network index and a VTEP address to the VTEP's MAC, and to the configuration line or
    /// CLI command that set the MAC.
    vteps: HashMap<(usize, IpAddr), (Mac, ValueOrigin)>,
    /// Maps a VTEP MAC to the VTEP address that uses it, and to the configuration line or CLI
    /// command that set the MAC. Each map key holds the network index, a flag that is `true` for an
    /// IPv4 VTEP, and the MAC.
    macs: HashMap<(usize, bool, Mac), (IpAddr, ValueOrigin)>,
}

/// Validates a route that a CLI command adds. The new route is checked against the routes that are
/// already in `config`.
pub(super) fn validate_added(
    raw: &Spanned<Route>,
    config: &Config,
    networks: &[CheckedNetwork],
    problems: &mut ErrorCollector<'_>,
) -> RouteConfig {
    let mut seen = SeenRoutes::default();
    for route in &config.routes {
        let origin = ValueOrigin::from_line(route.line);
        for prefix in &route.prefixes {
            seen.prefixes
                .insert_validated((route.network, *prefix), origin);
        }
        let (vtep, mac) = (route.vtep, route.vtep_mac);
        seen.vteps.insert((route.network, vtep), (mac, origin));
        let key = (route.network, vtep.is_ipv4(), mac);
        seen.macs.insert(key, (vtep, origin));
    }
    let (node, underlay) = (&config.node.name, &config.underlay);
    route(raw, networks, node, underlay, &mut seen, problems)
}

/// A route's network and its index, or `None` if the `network` key is invalid.
type ResolvedNetwork<'a> = Option<(usize, &'a CheckedNetwork)>;

pub(super) fn routes(
    raw: &[Spanned<Route>],
    networks: &[CheckedNetwork],
    own_node: &str,
    own: &UnderlayConfig,
    problems: &mut ErrorCollector<'_>,
) -> Vec<RouteConfig> {
    let mut seen = SeenRoutes::default();
    let routes = raw.iter();
    routes
        .map(|entry| route(entry, networks, own_node, own, &mut seen, problems))
        .collect()
}

fn route(
    entry: &Spanned<Route>,
    networks: &[CheckedNetwork],
    own_node: &str,
    own: &UnderlayConfig,
    seen: &mut SeenRoutes,
    problems: &mut ErrorCollector<'_>,
) -> RouteConfig {
    let at = entry.span();
    let raw = entry.get_ref();
    let network = resolve(raw.network.as_ref(), networks, &at, problems);
    let prefixes = prefixes(raw, &at, network, seen, problems);
    let vtep_text = required(raw.vtep.as_ref(), &at, "vtep = \"192.0.2.2\"", problems);
    let vtep = vtep_text
        .as_ref()
        .and_then(|(text, at)| vtep(text, at, networks, own, problems));
    let vtep_mac = vtep_mac(raw, &at, network, own_node, problems);
    if let (Some((index, checked)), Some((mac, at))) = (network, vtep_mac.as_ref()) {
        let key = vtep.map(|vtep| (index, vtep));
        let own = match vtep {
            Some(IpAddr::V6(_)) => checked.network.vtep_mac6,
            _ => checked.network.vtep_mac,
        };
        check_vtep_mac(key, *mac, at, own, seen, problems);
    }
    RouteConfig {
        network: network.map_or(0, |(index, _)| index),
        prefixes,
        addresses: addresses(raw, network, problems),
        udp_checksum6: udp_checksum6(raw.udp_checksum6.as_ref(), problems)
            .unwrap_or(network.is_some_and(|(_, checked)| checked.network.udp_checksum6)),
        vtep: vtep.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
        vtep_mac: vtep_mac.map_or(Mac([0; 6]), |(mac, _)| mac),
        node: raw.node.as_ref().map(|text| text.get_ref().clone()),
        line: problems.line(&vtep_text.map_or(at, |(_, at)| at)),
    }
}

fn prefixes(
    raw: &Route,
    at: &Range<usize>,
    network: ResolvedNetwork<'_>,
    seen: &mut SeenRoutes,
    problems: &mut ErrorCollector<'_>,
) -> Vec<IpNet> {
    let mut prefixes = Vec::new();
    for (text, at) in required_list(
        raw.prefixes.as_ref(),
        at,
        "prefixes = [\"10.244.2.0/24\"]",
        problems,
    ) {
        let Some(net) = prefix::parse(text, &at, problems) else {
            continue;
        };
        prefixes.push(net);
        let Some((index, checked)) = network else {
            continue;
        };
        seen.prefixes
            .insert_or_report((index, net), &net, &at, problems);
        if checked
            .cluster_prefixes
            .as_ref()
            .is_some_and(|cluster| cluster.covering(net).is_none())
        {
            let message = format!(
                "{net} is outside the network's cluster_prefixes; add it there, or correct it"
            );
            problems.report(&at, message);
        }
        let own = checked
            .pod_prefixes
            .as_ref()
            .and_then(|own| own.overlapping(net).next());
        if let Some((own, PodPrefix { line, .. })) = own {
            let of = match line {
                0 => String::new(),
                line => format!(" of line {line}"),
            };
            let message = format!(
                "{net} overlaps this node's pod prefix {own}{of}; route only other nodes' prefixes"
            );
            problems.report(&at, message);
        }
    }
    prefixes
}

/// Validates a route's optional `addresses` key, which lists additional host addresses of the node
/// that the route points to.
fn addresses(
    raw: &Route,
    network: ResolvedNetwork<'_>,
    problems: &mut ErrorCollector<'_>,
) -> Vec<IpAddr> {
    let list = raw.addresses.iter().flat_map(Spanned::get_ref);
    let mut addresses = Vec::new();
    for entry in list {
        let (text, at) = (entry.get_ref(), entry.span());
        let Ok(address) = text.parse::<IpAddr>() else {
            let message = format!("{text:?} is not an IP address; write it like 192.0.2.2");
            problems.report(&at, message);
            continue;
        };
        let net = IpNet::from(address);
        if let Some(kind) = prefix::special_use(net) {
            problems.report(&at, format!("{address} is {kind}; give a unicast address"));
        }
        let clusters = network.and_then(|(_, checked)| checked.cluster_prefixes.as_ref());
        if clusters.is_some_and(|clusters| clusters.covering(net).is_some()) {
            let message = format!(
                "{address} is inside the network's cluster_prefixes; give it in `prefixes`, or leave it out"
            );
            problems.report(&at, message);
        }
        addresses.push(address);
    }
    addresses
}

fn vtep(
    text: &str,
    at: &Range<usize>,
    networks: &[CheckedNetwork],
    own: &UnderlayConfig,
    problems: &mut ErrorCollector<'_>,
) -> Option<IpAddr> {
    let vtep = underlay_address(text, at, problems)?;
    if own.configured_addresses().any(|own| own == vtep) {
        problems.report(
            at,
            format!("{vtep} is this node's own underlay address; give the other node's"),
        );
        return None;
    }
    let address = IpNet::from(vtep);
    let covering =
        |checked: &CheckedNetwork| Some(checked.cluster_prefixes.as_ref()?.covering(address)?.0);
    if let Some(net) = networks.iter().find_map(covering) {
        let message = format!(
            "{vtep} is inside the cluster prefix {net}, so it would be routed through the \
             overlay; give the node's underlay address"
        );
        problems.report(at, message);
        return None;
    }
    Some(vtep)
}

/// Returns a route's VTEP MAC and its span in the file. The MAC is the value of the `vtep_mac` key,
/// or is derived from the `node` key.
fn vtep_mac(
    raw: &Route,
    at: &Range<usize>,
    network: ResolvedNetwork<'_>,
    own_node: &str,
    problems: &mut ErrorCollector<'_>,
) -> Option<(Mac, Range<usize>)> {
    match (&raw.node, &raw.vtep_mac) {
        (None, Some(text)) => Some((mac(Some(text), problems)?, text.span())),
        (Some(text), None) => Some((node_mac(text, network, own_node, problems)?, text.span())),
        (Some(_), Some(text)) => {
            let message = "`node` and `vtep_mac` both set the VTEP's MAC; remove one of them";
            problems.report(&text.span(), message.into());
            None
        }
        (None, None) => {
            let message = "the VTEP's MAC is missing here; add node = \"node-b\" for a node that runs Viaduct, else \
                           vtep_mac = \"02:...\" (in `route add`: --peer or --vtep-mac)";
            problems.report(at, message.into());
            None
        }
    }
}

fn node_mac(
    text: &Text,
    network: ResolvedNetwork<'_>,
    own_node: &str,
    problems: &mut ErrorCollector<'_>,
) -> Option<Mac> {
    let name = text.get_ref();
    if !check_node_name(name, &text.span(), problems) {
        return None;
    }
    if name == own_node {
        problems.report(
            &text.span(),
            format!("{name:?} is this node; give the other node's name"),
        );
        return None;
    }
    Some(derive_vtep_mac(name, network?.1.network.vni))
}

/// Checks that VTEP addresses and MACs map one-to-one within a network, and that `mac` differs from
/// this node's `own_mac`. `key` holds the network index and the VTEP address, or is `None` if the
/// VTEP is invalid.
fn check_vtep_mac(
    key: Option<(usize, IpAddr)>,
    mac: Mac,
    at: &Range<usize>,
    own_mac: Mac,
    seen: &mut SeenRoutes,
    problems: &mut ErrorCollector<'_>,
) {
    if mac == own_mac {
        problems.report(
            at,
            format!("{mac} is this node's own VTEP MAC; give the other node's"),
        );
    }
    let Some(key) = key else { return };
    let origin = problems.origin_of(at);
    let (network, vtep) = key;
    let (known, before) = *seen.vteps.entry(key).or_insert((mac, origin));
    if known != mac {
        let before = problems.describe(before);
        let message = format!(
            "VTEP {vtep} has MAC {mac} here and {known} {before}; a VTEP has one MAC per network: \
             correct one"
        );
        problems.report(at, message);
        return;
    }
    // The kernel has one VXLAN device per underlay family, so a MAC must be unique only within a
    // family.
    let key = (network, vtep.is_ipv4(), mac);
    let (other, before) = *seen.macs.entry(key).or_insert((vtep, origin));
    if other != vtep {
        let before = problems.describe(before);
        let message = format!(
            "MAC {mac} is assigned to VTEP {other} {before}; in a network a MAC belongs to one \
             VTEP: correct one"
        );
        problems.report(at, message);
    }
}
