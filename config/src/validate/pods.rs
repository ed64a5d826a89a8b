//! Validates the `[[pods]]` tables, and the pods that commands and CNI add.

use std::collections::HashMap;
use std::net::IpAddr;
use std::ops::Range;

use ipnet::IpNet;
use toml::Spanned;

use super::host::ATTACH;
use super::identity::identity;
use super::memif;
use super::networks::{CheckedNetwork, PodPrefix, resolve};
use super::prefix::{PrefixTable, special_use};
use super::values::{
    UniqueValues, check_interface_name, check_name, check_unicast, choice, mac, number,
    report_empty, required, required_list,
};
use crate::model::{Config, Endpoint, KubernetesConfig, RateConfig, UnderlayConfig};
use crate::raw::{Number, Pod};
use crate::source::{ErrorCollector, ValueOrigin};

const ADDRESSES_EXAMPLE: &str = "addresses = [\"10.244.1.2\"]";

/// The node-wide settings that pods are validated against.
#[derive(Clone, Copy)]
pub(super) struct NodeSettings<'a> {
    pub(super) underlay: &'a UnderlayConfig,
    pub(super) kubernetes: Option<&'a KubernetesConfig>,
}

impl<'a> NodeSettings<'a> {
    fn of(config: &'a Config) -> Self {
        Self {
            underlay: &config.underlay,
            kubernetes: config.kubernetes.as_ref(),
        }
    }
}

/// Maps a network index and a pod address to the configuration line or CLI command that assigned
/// the address.
type AddressOrigins = HashMap<(usize, IpAddr), ValueOrigin>;

/// The names, interfaces and addresses of the pods validated so far, used to detect duplicates.
#[derive(Default)]
struct SeenPods<'a> {
    names: UniqueValues<&'a str>,
    interfaces: UniqueValues<&'a str>,
    owners: AddressOrigins,
}

/// Validates a pod that a CLI command adds. The new pod is checked against the pods that are
/// already in `config`.
pub(super) fn validate_added(
    raw: &Spanned<Pod>,
    config: &Config,
    networks: &[CheckedNetwork],
    problems: &mut ErrorCollector<'_>,
) -> Endpoint {
    let mut seen = existing_pods(config, &raw.span(), problems);
    pod(raw, networks, NodeSettings::of(config), &mut seen, problems)
}

/// Validates the pod described by `endpoint` against the pods that are already in `config`. This
/// function runs the same checks as [`pod`] in the same order, so the two functions report the same
/// messages.
pub(super) fn check_endpoint(
    endpoint: &Endpoint,
    config: &Config,
    networks: &[CheckedNetwork],
    problems: &mut ErrorCollector<'_>,
) {
    // The endpoint has no position in a file.
    let at = 0..0;
    let host = NodeSettings::of(config);
    let mut seen = existing_pods(config, &at, problems);
    let interface = (endpoint.interface.as_str(), at.clone());
    let name = (endpoint.name.as_str(), at.clone());
    check_names(Some(&interface), Some(&name), host, &mut seen, problems);
    let index = endpoint.network;
    let network = networks.get(index).map(|checked| (index, checked));
    if network.is_none() {
        problems.report(&at, format!("there is no network number {index}"));
    }
    if endpoint.addresses.is_empty() {
        report_empty(&at, ADDRESSES_EXAMPLE, problems);
    }
    for &address in &endpoint.addresses {
        check_address(
            address,
            &at,
            endpoint.moved,
            network,
            &mut seen.owners,
            problems,
        );
    }
    if let Some(mac) = endpoint.mac {
        check_unicast(mac, &at, problems);
    }
    let spanned = |bits: u64| Spanned::new(at.clone(), i64::try_from(bits).unwrap_or(i64::MAX));
    for (limit, rate_key, burst_key) in [
        (endpoint.egress, "egress_rate", "egress_burst"),
        (endpoint.ingress, "ingress_rate", "ingress_burst"),
    ] {
        let bits = limit.map(|it| spanned(it.bits_per_second));
        let burst = limit.map(|it| spanned(it.burst_bits));
        rate(
            (bits.as_ref(), rate_key),
            (burst.as_ref(), burst_key),
            problems,
        );
    }
    if let Some(given) = &endpoint.identity {
        let namespace = Spanned::new(at.clone(), given.namespace.clone());
        let labels = Spanned::new(at.clone(), given.labels.clone());
        identity(Some(&namespace), Some(&labels), host.kubernetes, problems);
    }
}

/// Collects the names, interfaces and addresses of the pods in `config`. Reports an error at the
/// span `at` if `config` already has the maximum number of pods.
fn existing_pods<'a>(
    config: &'a Config,
    at: &Range<usize>,
    problems: &mut ErrorCollector<'_>,
) -> SeenPods<'a> {
    let max_pods = config.workers.max_pods;
    if config.pods.len() >= max_pods {
        let message = format!(
            "the workers.max_pods limit of {max_pods} pods is reached; raise max_pods, or \
             remove a pod"
        );
        problems.report(at, message);
    }
    let mut seen = SeenPods::default();
    for pod in &config.pods {
        let origin = ValueOrigin::from_line(pod.line);
        seen.names.insert_validated(&pod.name, origin);
        seen.interfaces.insert_validated(&pod.interface, origin);
        let addresses = pod.addresses.iter().map(|a| ((pod.network, *a), origin));
        seen.owners.extend(addresses);
    }
    seen
}

pub(super) fn pods(
    raw: &[Spanned<Pod>],
    networks: &[CheckedNetwork],
    host: NodeSettings<'_>,
    max_pods: usize,
    problems: &mut ErrorCollector<'_>,
) -> Vec<Endpoint> {
    if let Some(first_too_many) = raw.get(max_pods) {
        let message = format!(
            "{} pods where workers.max_pods allows {max_pods}; raise max_pods, or remove pods from here on",
            raw.len()
        );
        problems.report(&first_too_many.span(), message);
    }
    let mut seen = SeenPods::default();
    let pods = raw.iter();
    pods.map(|entry| pod(entry, networks, host, &mut seen, problems))
        .collect()
}

fn pod<'a>(
    entry: &'a Spanned<Pod>,
    networks: &[CheckedNetwork],
    host: NodeSettings<'_>,
    seen: &mut SeenPods<'a>,
    problems: &mut ErrorCollector<'_>,
) -> Endpoint {
    let at = entry.span();
    let raw = entry.get_ref();
    let device = required(
        raw.interface.as_ref(),
        &at,
        "interface = \"veth-web\"",
        problems,
    );
    let own_name = raw.name.as_ref();
    let own_name = own_name.map(|text| (text.get_ref().as_str(), text.span()));
    check_names(device.as_ref(), own_name.as_ref(), host, seen, problems);
    let name = own_name.or_else(|| device.clone());
    let network = resolve(raw.network.as_ref(), networks, &at, problems);
    let addresses = addresses(raw, &at, network, &mut seen.owners, problems);
    let attach = choice(raw.attach.as_ref(), "attach", &ATTACH, problems);
    Endpoint {
        name: name.map_or("", |(name, _)| name).to_owned(),
        interface: device.as_ref().map_or("", |(device, _)| device).to_string(),
        network: network.map_or(0, |(index, _)| index),
        addresses,
        moved: raw.moved,
        mac: mac(raw.mac.as_ref(), problems),
        egress: rate(
            (raw.egress_rate.as_ref(), "egress_rate"),
            (raw.egress_burst.as_ref(), "egress_burst"),
            problems,
        ),
        ingress: rate(
            (raw.ingress_rate.as_ref(), "ingress_rate"),
            (raw.ingress_burst.as_ref(), "ingress_burst"),
            problems,
        ),
        attach,
        memif_ports: memif::ports(raw, problems),
        netns: memif::netns(raw, problems),
        identity: identity(
            raw.namespace.as_ref(),
            raw.labels.as_ref(),
            host.kubernetes,
            problems,
        ),
        line: problems.line(&device.map_or(at, |(_, at)| at)),
    }
}

/// Validates the name of a pod and the name of the pod's interface. Each name is passed with its
/// span in the file. The pod's name defaults to the interface name.
fn check_names<'a>(
    device: Option<&(&'a str, Range<usize>)>,
    own_name: Option<&(&'a str, Range<usize>)>,
    host: NodeSettings<'_>,
    seen: &mut SeenPods<'a>,
    problems: &mut ErrorCollector<'_>,
) {
    let mut new_interface = false;
    if let Some((device, at)) = device {
        check_interface_name(device, at, problems);
        new_interface = seen.interfaces.insert_or_report(
            *device,
            &format_args!("interface {device:?}"),
            at,
            problems,
        );
        if *device == host.underlay.interface {
            let message = format!(
                "{device:?} is the underlay's interface; give the host's end of the pod's veth"
            );
            problems.report(at, message);
        }
    }
    if let Some((name, at)) = own_name {
        check_name(name, at, problems);
    }
    // Two unnamed pods on one interface get one error, not a second one for the default name.
    if let Some((name, at)) = own_name.or(device.filter(|_| new_interface)) {
        seen.names
            .insert_or_report(*name, &format_args!("pod {name:?}"), at, problems);
    }
}

/// Validates a rate limit and its burst size. Each value is paired with the name of its
/// configuration key, which is used in error messages.
fn rate(
    (rate, rate_key): (Option<&Number>, &str),
    (burst, burst_key): (Option<&Number>, &str),
    problems: &mut ErrorCollector<'_>,
) -> Option<RateConfig> {
    let burst_bits = number(burst, burst_key, &RateConfig::BURSTS, problems);
    if let (None, Some(burst)) = (rate, burst) {
        let message = format!("`{burst_key}` without `{rate_key}` limits nothing; give both");
        problems.report(&burst.span(), message);
    }
    let bits_per_second = number(rate, rate_key, &RateConfig::RATES, problems)?;
    Some(RateConfig::new(bits_per_second, burst_bits))
}

fn addresses(
    raw: &Pod,
    at: &Range<usize>,
    network: Option<(usize, &CheckedNetwork)>,
    owners: &mut AddressOrigins,
    problems: &mut ErrorCollector<'_>,
) -> Vec<IpAddr> {
    let texts = required_list(raw.addresses.as_ref(), at, ADDRESSES_EXAMPLE, problems);
    let mut addresses = Vec::with_capacity(texts.len());
    for (text, at) in texts {
        let Ok(address) = text.parse::<IpAddr>() else {
            let message = format!(
                "{text:?} is not an IP address; write it like 10.244.1.2 or fd00:10:244:1::2"
            );
            problems.report(&at, message);
            continue;
        };
        addresses.push(address);
        check_address(address, &at, raw.moved, network, owners, problems);
    }
    addresses
}

/// Checks that a pod can have `address` in `network`, and records the address in `owners`. `moved`
/// is set if the pod moved here from another node.
fn check_address(
    address: IpAddr,
    at: &Range<usize>,
    moved: bool,
    network: Option<(usize, &CheckedNetwork)>,
    owners: &mut AddressOrigins,
    problems: &mut ErrorCollector<'_>,
) {
    if let Some(kind) = special_use(IpNet::from(address)) {
        problems.report(
            at,
            format!("{address} is {kind}; give a unicast address inside the pod prefixes"),
        );
        return;
    }
    let Some((index, checked)) = network else {
        return;
    };
    let origin = problems.origin_of(at);
    if let Some(before) = owners.insert((index, address), origin) {
        let before = problems.describe(before);
        let message = format!("{address} is already used {before}; give each pod its own address");
        problems.report(at, message);
    }
    let own = checked.pod_prefixes.as_ref();
    let message = if moved {
        let net = IpNet::from(address);
        let cluster = checked.cluster_prefixes.as_ref();
        let inside = own.is_some_and(|own| own.covering(net).is_some());
        let outside = cluster.is_some_and(|cluster| cluster.covering(net).is_none());
        (inside || outside).then(|| {
            format!(
                "with `moved = true`, {address} must be inside cluster_prefixes and outside this \
                 node's pod_prefixes"
            )
        })
    } else {
        own.and_then(|table| unassignable(address, table))
    };
    if let Some(message) = message {
        problems.report(at, message);
    }
}

/// Returns the reason why `address` cannot be assigned to a pod, given this node's pod prefixes in
/// `table`. Returns `None` if the address can be assigned.
fn unassignable(address: IpAddr, table: &PrefixTable<PodPrefix>) -> Option<String> {
    let Some((net, prefix)) = table.covering(IpNet::from(address)) else {
        return Some(format!(
            "{address} is outside the network's pod_prefixes; use an address inside, add its \
             prefix, or set `moved = true` if the pod moved from another node"
        ));
    };
    // Prefixes of one or two addresses have no network or broadcast address (RFC 3021, RFC 6164).
    // The node's overlay address is reserved even there.
    let ordinary = net.max_prefix_len() - net.prefix_len() > 1;
    if address == net.network() && (ordinary || prefix.first) {
        Some(format!(
            "{address} is the first address of {net}, reserved for the node; use another"
        ))
    } else if address.is_ipv4() && ordinary && address == net.broadcast() {
        Some(format!(
            "{address} is the broadcast address of {net}; use another"
        ))
    } else {
        None
    }
}
