//! Validates the `[load_balancer]` table.

use std::net::IpAddr;
use std::ops::Range;

use ipnet::IpNet;
use toml::Spanned;

use super::networks::CheckedNetwork;
use super::prefix::{self, special_use};
use super::values::{UniqueValues, check_name, choice, number, required, required_list};
use crate::model::{LoadBalancerConfig, OnCordon, PoolConfig, RouteConfig, UnderlayConfig};
use crate::raw::{Kubernetes, LoadBalancer, Pool};
use crate::source::ErrorCollector;

/// The parts of the configuration whose addresses a LoadBalancer pool must not overlap.
#[derive(Clone, Copy)]
pub(super) struct ReservedAddresses<'a> {
    pub(super) networks: &'a [CheckedNetwork],
    pub(super) underlay: &'a UnderlayConfig,
    pub(super) routes: &'a [RouteConfig],
}

/// An inclusive range of IP addresses.
type PoolRange = (IpAddr, IpAddr);

pub(super) fn load_balancer(
    raw: Option<&Spanned<LoadBalancer>>,
    kubernetes: Option<&Spanned<Kubernetes>>,
    reserved: ReservedAddresses<'_>,
    problems: &mut ErrorCollector<'_>,
) -> Option<LoadBalancerConfig> {
    let (at, raw) = (raw?.span(), raw?.get_ref());
    require_kubernetes(&at, kubernetes, problems);
    if raw.pools.is_empty() {
        let message = "there is no [[load_balancer.pools]] table; add one with name and addresses";
        problems.report(&at, message.to_owned());
    }
    let mut names = UniqueValues::default();
    let mut taken = Vec::new();
    let pools = raw.pools.iter();
    let pools = pools.map(|raw| pool(raw, &mut names, &mut taken, reserved, problems));
    let pools = pools.collect();
    // The kernel reserves tables 0 and 253 to 255 (`rt_class_t` in rtnetlink.h).
    let table = raw.route_table.as_ref();
    let route_table = number(table, "route_table", &(1..=u32::MAX), problems);
    if let (Some(253..=255), Some(table)) = (route_table, table) {
        let message = "tables 253 to 255 are reserved by the kernel; use another, like 118";
        problems.report(&table.span(), message.to_owned());
    }
    let choices = [
        ("keep", OnCordon::Keep),
        ("move-bgp", OnCordon::MoveBgp),
        ("move", OnCordon::Move),
    ];
    Some(LoadBalancerConfig {
        layer2: raw.layer2.unwrap_or(true),
        ignore_exclude_label: raw.ignore_exclude_label.unwrap_or(false),
        on_cordon: choice(raw.on_cordon.as_ref(), "on_cordon", &choices, problems),
        route_table,
        pools,
    })
}

/// Checks that the `[kubernetes]` table is present. If Kubernetes objects are read from manifest
/// files instead of an API server, also checks that the `services` key is enabled, because no
/// kube-proxy runs in that case.
fn require_kubernetes(
    at: &Range<usize>,
    kubernetes: Option<&Spanned<Kubernetes>>,
    problems: &mut ErrorCollector<'_>,
) {
    let message = match kubernetes.map(Spanned::get_ref) {
        None => {
            "[load_balancer] assigns addresses to Kubernetes Services; add [kubernetes], or \
             remove this table"
        }
        Some(raw) => {
            let services = raw.services.as_ref().is_some_and(|it| *it.get_ref());
            if raw.manifests.is_none() || services {
                return;
            }
            "nothing load-balances the Services in `manifests`; add services = true to \
             [kubernetes]"
        }
    };
    problems.report(at, message.to_owned());
}

fn pool<'a>(
    raw: &'a Spanned<Pool>,
    names: &mut UniqueValues<&'a str>,
    taken: &mut Vec<(PoolRange, usize)>,
    reserved: ReservedAddresses<'_>,
    problems: &mut ErrorCollector<'_>,
) -> PoolConfig {
    let (at, raw) = (raw.span(), raw.get_ref());
    let name = required(raw.name.as_ref(), &at, "name = \"public\"", problems);
    if let Some((name, at)) = &name
        && check_name(name, at, problems)
    {
        names.insert_or_report(*name, &format_args!("pool {name:?}"), at, problems);
    }
    let example = "addresses = [\"192.0.2.10-192.0.2.20\"]";
    let mut addresses = Vec::new();
    for (text, at) in required_list(raw.addresses.as_ref(), &at, example, problems) {
        let Some(range) = parse_range(text, &at, problems) else {
            continue;
        };
        let line = problems.line(&at);
        let overlapping = taken.iter().find(|(other, _)| overlap(*other, range));
        let why = match overlapping {
            Some((other, line)) => Some(format!(
                "{text} overlaps {} of line {line}; remove or narrow one of the two",
                format_range(*other)
            )),
            None => reserved
                .find_conflict(range)
                .map(|why| format!("{text} {why}")),
        };
        match why {
            Some(why) => problems.report(&at, why),
            None => taken.push((range, line)),
        }
        addresses.push(range);
    }
    let mut once = UniqueValues::default();
    let mut namespaces = Vec::new();
    for text in raw.namespaces.iter().flat_map(Spanned::get_ref) {
        let (name, at) = (text.get_ref(), text.span());
        if check_name(name, &at, problems) {
            once.insert_or_report(
                name.as_str(),
                &format_args!("namespace {name:?}"),
                &at,
                problems,
            );
        }
        namespaces.push(name.clone());
    }
    if let Some(list) = raw.namespaces.as_ref().filter(|_| namespaces.is_empty()) {
        let message = "this list is empty, so no Service could get an address; name a namespace, or remove \
             the key to allow all";
        problems.report(&list.span(), message.to_owned());
    }
    PoolConfig {
        name: name.map_or("", |(name, _)| name).to_owned(),
        addresses,
        namespaces,
        labels: raw.labels.clone(),
        auto: raw.auto.unwrap_or(true),
    }
}

/// Parses a prefix, a range `FIRST-LAST`, or a single address.
fn parse_range(
    text: &str,
    at: &Range<usize>,
    problems: &mut ErrorCollector<'_>,
) -> Option<PoolRange> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return reject_special_use((address, address), text, at, problems);
    }
    let Some((first, last)) = text.split_once('-') else {
        let net = prefix::parse(text, at, problems)?;
        return Some((net.network(), net.broadcast()));
    };
    let message = match (first.trim().parse(), last.trim().parse()) {
        (Ok(IpAddr::V4(_)), Ok(IpAddr::V6(_))) | (Ok(IpAddr::V6(_)), Ok(IpAddr::V4(_))) => {
            format!("{text:?} mixes IPv4 and IPv6; give a range for each")
        }
        (Ok(first), Ok(last)) if first > last => {
            format!("{text:?} ends before it begins; write {last}-{first}")
        }
        (Ok(first), Ok(last)) => return reject_special_use((first, last), text, at, problems),
        _ => format!(
            "{text:?} is not an address range; write it like 192.0.2.10-192.0.2.20, or give a \
             prefix"
        ),
    };
    problems.report(at, message);
    None
}

/// Returns the range, or reports an error if it contains special-use addresses.
fn reject_special_use(
    range: PoolRange,
    text: &str,
    at: &Range<usize>,
    problems: &mut ErrorCollector<'_>,
) -> Option<PoolRange> {
    let kind = prefixes(range).find_map(special_use);
    if let Some(kind) = kind {
        let message =
            format!("{text} contains {kind} addresses, which Services cannot use; give others");
        problems.report(at, message);
    }
    kind.is_none().then_some(range)
}

/// Splits a range into the fewest prefixes that cover it.
fn prefixes((first, last): PoolRange) -> Box<dyn Iterator<Item = IpNet>> {
    match (first, last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            Box::new(ipnet::Ipv4Subnets::new(first, last, 0).map(IpNet::V4))
        }
        (IpAddr::V6(first), IpAddr::V6(last)) => {
            Box::new(ipnet::Ipv6Subnets::new(first, last, 0).map(IpNet::V6))
        }
        _ => Box::new(std::iter::empty()),
    }
}

/// Returns whether two ranges overlap. Ranges of different families never do, because IPv4 sorts
/// before IPv6.
fn overlap(one: PoolRange, other: PoolRange) -> bool {
    one.0 <= other.1 && other.0 <= one.1
}

fn format_range((first, last): PoolRange) -> String {
    if first == last {
        first.to_string()
    } else {
        format!("{first}-{last}")
    }
}

impl ReservedAddresses<'_> {
    /// Returns a description of the first pod prefix or node address that overlaps `range`, or
    /// `None` if there is no overlap.
    fn find_conflict(self, range: PoolRange) -> Option<String> {
        let networks = self.networks.iter().map(|it| &it.network);
        let mut prefixes = networks.flat_map(|it| &it.cluster_prefixes);
        let within = |net: &&IpNet| overlap((net.network(), net.broadcast()), range);
        if let Some(net) = prefixes.find(within) {
            return Some(format!(
                "overlaps {net} in cluster_prefixes, which is for pods; use addresses from the \
                 node network"
            ));
        }
        let has = |address: &IpAddr| overlap((*address, *address), range);
        if let Some(own) = self.underlay.configured_addresses().find(has) {
            return Some(format!(
                "contains {own}, this node's own address; give unused addresses"
            ));
        }
        let of_route = |route: &RouteConfig| {
            let mut all = route.addresses.iter().copied().chain([route.vtep]);
            all.find(has)
        };
        let other = self.routes.iter().find_map(of_route)?;
        Some(format!(
            "contains {other}, another node's address; give unused addresses"
        ))
    }
}
