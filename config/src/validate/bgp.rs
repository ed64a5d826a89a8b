//! Validates the `[bgp]` table.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::path::PathBuf;

use ipnet::IpNet;
use toml::Spanned;

use super::values::{UniqueValues, check_name, number, report_missing, required, underlay_address};
use crate::hint::did_you_mean;
use crate::model::{
    BfdProfileConfig, BgpAdvertisementConfig, BgpConfig, BgpPeerConfig, Config, PoolConfig,
};
use crate::raw::{BfdProfile, Bgp, BgpAdvertisement, BgpPeer, Number, Text};
use crate::selector::{self, LabelSelectors};
use crate::source::ErrorCollector;

/// A route can have the communities of all advertisements, and they must fit in one UPDATE.
const MAX_COMMUNITIES: usize = 100;

/// Validates `[bgp]` against the rest of the configuration.
pub(super) fn bgp(
    raw: Option<&Spanned<Bgp>>,
    config: &Config,
    problems: &mut ErrorCollector<'_>,
) -> Option<BgpConfig> {
    let (at, raw) = (raw?.span(), raw?.get_ref());
    if raw.peers.is_empty() {
        let message =
            "there is no [[bgp.peers]] table; add one with my_asn, peer_address and peer_asn";
        problems.report(&at, message.to_owned());
    }
    let bfd_profiles = bfd_profiles(&raw.bfd_profiles, problems);
    let mut names = UniqueValues::default();
    let mut peers = Vec::new();
    for raw in &raw.peers {
        let peer = peer(raw, &bfd_profiles, config, problems);
        if !peer.name.is_empty() {
            let what = format!("the peer name {:?}", peer.name);
            names.insert_or_report(peer.name.clone(), &what, &raw.span(), problems);
        }
        peers.push(peer);
    }
    let default = Spanned::new(at.clone(), BgpAdvertisement::default());
    let all = raw.advertisements.iter();
    let all = all.chain(raw.advertisements.is_empty().then_some(&default));
    let advertisements = all
        .map(|it| advertisement(it, &peers, config, problems))
        .collect();
    let communities = raw
        .advertisements
        .iter()
        .flat_map(|it| &it.get_ref().communities);
    if communities.collect::<BTreeSet<_>>().len() > MAX_COMMUNITIES {
        let message = format!("there are more than {MAX_COMMUNITIES} communities; remove some");
        problems.report(&at, message);
    }
    Some(BgpConfig {
        peers,
        advertisements,
        bfd_profiles,
    })
}

fn bfd_profiles(
    raw: &[Spanned<BfdProfile>],
    problems: &mut ErrorCollector<'_>,
) -> Vec<BfdProfileConfig> {
    let mut names = UniqueValues::default();
    let all = raw.iter().filter_map(|raw| {
        let (at, raw) = (raw.span(), raw.get_ref());
        let [receive_interval_ms, transmit_interval_ms] = [
            (&raw.receive_interval_ms, "receive_interval_ms"),
            (&raw.transmit_interval_ms, "transmit_interval_ms"),
        ]
        .map(|(value, key)| number(value.as_ref(), key, &(10..=60_000), problems).unwrap_or(300));
        let multiplier = raw.detect_multiplier.as_ref();
        let multiplier = number(multiplier, "detect_multiplier", &(2..=255), problems);
        let (name, at) = required(raw.name.as_ref(), &at, "name = \"fast\"", problems)?;
        check_name(name, &at, problems);
        let what = format!("the BFD profile name {name:?}");
        names.insert_or_report(name.to_owned(), &what, &at, problems);
        Some(BfdProfileConfig {
            name: name.to_owned(),
            receive_interval_ms,
            transmit_interval_ms,
            detect_multiplier: multiplier.unwrap_or(3),
            passive_mode: raw.passive_mode,
        })
    });
    all.collect()
}

fn peer(
    raw: &Spanned<BgpPeer>,
    profiles: &[BfdProfileConfig],
    config: &Config,
    problems: &mut ErrorCollector<'_>,
) -> BgpPeerConfig {
    let (at, raw) = (raw.span(), raw.get_ref());
    let address = required(
        raw.peer_address.as_ref(),
        &at,
        "peer_address = \"192.0.2.254\"",
        problems,
    )
    .and_then(|(text, at)| underlay_address(text, &at, problems));
    let port = number(
        raw.peer_port.as_ref(),
        "peer_port",
        &(1..=u16::MAX),
        problems,
    );
    let source_address = raw.source_address.as_ref().and_then(|text| {
        let same_family = |it: &IpAddr| address.is_none_or(|peer| peer.is_ipv4() == it.is_ipv4());
        let source = underlay_address(text.get_ref(), &text.span(), problems)?;
        let expected = "in the IP family of `peer_address`";
        or_report(Some(source).filter(same_family), text, expected, problems)
    });
    let router_id = raw.router_id.as_ref().and_then(|text| {
        let id = text
            .get_ref()
            .parse()
            .ok()
            .filter(|it| *it != Ipv4Addr::UNSPECIFIED);
        or_report(id, text, "a router ID; write it like 192.0.2.1", problems)
    });
    let password_file = raw.password_file.as_ref().map(|text| {
        // The message omits the value, which may be the password itself.
        if !text.get_ref().starts_with('/') {
            let message = "`password_file` must be the absolute path of a file with the password";
            problems.report(&text.span(), message.to_owned());
        }
        PathBuf::from(text.get_ref())
    });
    let hold_time = number(
        raw.hold_time_s.as_ref(),
        "hold_time_s",
        &(3..=u16::MAX),
        problems,
    )
    .unwrap_or(90);
    let keepalive = raw.keepalive_time_s.as_ref();
    let restart_time = number(
        raw.restart_time_s.as_ref(),
        "restart_time_s",
        &(1..=4095),
        problems,
    )
    .unwrap_or(120);
    let name = raw.name.as_ref().map(|text| {
        check_name(text.get_ref(), &text.span(), problems);
        text.get_ref().clone()
    });
    let known: Vec<_> = profiles.iter().map(|it| &*it.name).collect();
    let bfd = references(raw.bfd_profile.as_slice(), "BFD profile", &known, problems);
    BgpPeerConfig {
        name: name
            .or(address.map(|it| it.to_string()))
            .unwrap_or_default(),
        my_asn: asn(raw.my_asn.as_ref(), "my_asn", &at, problems),
        peer_asn: asn(raw.peer_asn.as_ref(), "peer_asn", &at, problems),
        address: SocketAddr::new(
            address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            port.unwrap_or(179),
        ),
        source_address,
        router_id,
        hold_time,
        keepalive_time: number(keepalive, "keepalive_time_s", &(1..=hold_time), problems),
        restart_time: raw.graceful_restart.unwrap_or(true).then_some(restart_time),
        ebgp_multihop: raw.ebgp_multihop,
        bfd: profiles.iter().find(|it| bfd.contains(&it.name)).cloned(),
        password_file,
        node_selectors: selectors(&raw.node_selectors, config, problems),
    }
}

/// Returns `parsed`. If it is `None`, reports that `text` is not `expected`.
fn or_report<T>(
    parsed: Option<T>,
    text: &Text,
    expected: &str,
    problems: &mut ErrorCollector<'_>,
) -> Option<T> {
    if parsed.is_none() {
        problems.report(
            &text.span(),
            format!("{:?} is not {expected}", text.get_ref()),
        );
    }
    parsed
}

/// Validates a required AS number. RFC 7607 and RFC 7300 reserve the first and the last.
fn asn(
    value: Option<&Number>,
    key: &str,
    at: &Range<usize>,
    problems: &mut ErrorCollector<'_>,
) -> u32 {
    if value.is_none() {
        report_missing(at, &format!("{key} = 65000"), problems);
    }
    number(value, key, &(1..=u32::MAX - 1), problems).unwrap_or(0)
}

fn selectors(raw: &[Text], config: &Config, problems: &mut ErrorCollector<'_>) -> LabelSelectors {
    if let (Some(first), None) = (raw.first(), &config.kubernetes) {
        let message = "a selector needs the labels of Kubernetes objects; add [kubernetes]";
        problems.report(&first.span(), message.to_owned());
    }
    let expected = "a label selector; write it like \"rack=a,zone in (b,c),!spot\"";
    let parse = |it: &Text| or_report(selector::parse(it.get_ref()), it, expected, problems);
    LabelSelectors(raw.iter().filter_map(parse).collect())
}

fn advertisement(
    raw: &Spanned<BgpAdvertisement>,
    peers: &[BgpPeerConfig],
    config: &Config,
    problems: &mut ErrorCollector<'_>,
) -> BgpAdvertisementConfig {
    let (at, raw) = (raw.span(), raw.get_ref());
    let pools = config
        .load_balancer
        .as_ref()
        .map_or(&[][..], |it| &it.pools);
    let pool_names: Vec<_> = pools.iter().map(|it| &*it.name).collect();
    let peer_names: Vec<_> = peers.iter().map(|it| &*it.name).collect();
    let lengths = [
        (&raw.aggregation_length, "aggregation_length", 32),
        (&raw.aggregation_length_v6, "aggregation_length_v6", 128),
    ];
    let mut checked = BgpAdvertisementConfig {
        pod_cidrs: raw.pod_cidrs,
        ip_address_pools: references(&raw.ip_address_pools, "pool", &pool_names, problems),
        peers: references(&raw.peers, "peer", &peer_names, problems),
        node_selectors: selectors(&raw.node_selectors, config, problems),
        service_selectors: selectors(&raw.service_selectors, config, problems),
        communities: BTreeSet::new(),
        large_communities: BTreeSet::new(),
        local_pref: number(
            raw.local_pref.as_ref(),
            "local_pref",
            &(0..=u32::MAX),
            problems,
        )
        .unwrap_or(100),
        aggregation_lengths: lengths.map(|(value, key, max)| {
            number(value.as_ref(), key, &(1..=max), problems).unwrap_or(max)
        }),
    };
    for text in &raw.communities {
        let expected = "a community; write it like 65000:100, large:65000:1:2 or no-export";
        or_report(
            add_community(&mut checked, text.get_ref()),
            text,
            expected,
            problems,
        );
    }
    let selects_services = !raw.ip_address_pools.is_empty()
        || !raw.service_selectors.is_empty()
        || checked.aggregation_lengths != [32, 128];
    let conflict = if raw.pod_cidrs {
        let message = "`pod_cidrs` excludes pools, Service selectors and aggregation; move those to another advertisement";
        selects_services.then(|| message.to_owned())
    } else if config.load_balancer.is_none() {
        let message = "there are no load-balancer IPs to announce; add [load_balancer], or advertise only `pod_cidrs`";
        Some(message.to_owned())
    } else {
        let mut selected = pools.iter().filter(|it| checked.has_pool(&it.name));
        selected.find_map(|it| oversized_aggregate(it, checked.aggregation_lengths))
    };
    if let Some(message) = conflict {
        problems.report(&at, message);
    }
    checked
}

/// Validates a list of names, each of which must be `known`.
fn references(
    raw: &[Text],
    kind: &str,
    known: &[&str],
    problems: &mut ErrorCollector<'_>,
) -> Vec<String> {
    for text in raw
        .iter()
        .filter(|it| !known.contains(&it.get_ref().as_str()))
    {
        let hint = did_you_mean(text.get_ref(), known.iter().copied());
        problems.report(
            &text.span(),
            format!("no {kind} is named {:?}{hint}", text.get_ref()),
        );
    }
    raw.iter().map(|it| it.get_ref().clone()).collect()
}

/// Parses a community and adds it. Returns `None` if `text` is invalid.
fn add_community(to: &mut BgpAdvertisementConfig, text: &str) -> Option<bool> {
    let half = |text: &str| text.parse::<u16>().ok().map(u32::from);
    Some(match text.split(':').collect::<Vec<_>>()[..] {
        ["no-export"] => to.communities.insert(0xffff_ff01),
        ["no-advertise"] => to.communities.insert(0xffff_ff02),
        [high, low] => to.communities.insert(half(high)? << 16 | half(low)?),
        ["large", a, b, c] => {
            to.large_communities
                .insert([a.parse().ok()?, b.parse().ok()?, c.parse().ok()?])
        }
        _ => return None,
    })
}

/// Describes an aggregate that would attract traffic for addresses outside `pool`, if there is one.
fn oversized_aggregate(pool: &PoolConfig, lengths: [u8; 2]) -> Option<String> {
    let aggregate = pool.addresses.iter().find_map(|&(first, last)| {
        let length = lengths[usize::from(first.is_ipv6())];
        let mut ends = [first, last]
            .into_iter()
            .flat_map(|it| IpNet::new(it, length));
        ends.find(|it| it.network() < first || it.broadcast() > last)
    })?;
    Some(format!(
        "the aggregate {} has addresses outside the pool {:?}; raise the aggregation length",
        aggregate.trunc(),
        pool.name
    ))
}
