//! Validates the `[gossip]` table.

use std::net::{IpAddr, Ipv6Addr};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use data_encoding::HEXLOWER_PERMISSIVE;
use ipnet::IpNet;
use toml::Spanned;

use super::host::absolute_path;
use super::prefix;
use super::values::{UniqueValues, check_node_name, choice, number, report_missing, required};
use crate::model::{
    DEFAULT_GOSSIP_PORT, FailureDetectionConfig, GossipConfig, GossipNode, GossipTrust,
};
use crate::raw::{Gossip, List, Number, Text};
use crate::source::ErrorCollector;

/// The default probe interval, as in memberlist's LAN profile.
const DEFAULT_PROBE_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The values of the `trust` key, from which a [`GossipTrust`] is built.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum TrustKeyword {
    #[default]
    Tofu,
    Configured,
    Ca,
}

pub(super) fn gossip(
    raw: Option<&Spanned<Gossip>>,
    node: &str,
    problems: &mut ErrorCollector<'_>,
) -> Option<GossipConfig> {
    let raw = raw?;
    let (at, raw) = (raw.span(), raw.get_ref());
    let cluster = required(
        raw.cluster.as_ref(),
        &at,
        "cluster = \"production\"",
        problems,
    );
    let cluster = cluster.filter(|(name, at)| check_node_name(name, at, problems));
    required(
        raw.key_file.as_ref(),
        &at,
        "key_file = \"/etc/viaduct/gossip.key\"",
        problems,
    );
    let peers = raw.peers.iter().flat_map(Spanned::get_ref);
    let port = number(raw.port.as_ref(), "port", &(1..=u16::MAX), problems);
    let mut found = Vec::new();
    for text in peers {
        found.extend(parse_peer(text.get_ref(), &text.span(), problems));
    }
    let state = absolute_path(raw.state.as_ref(), "/var/lib/viaduct".into(), problems);
    let trust = trust(raw, &at, (node, &state), problems);
    Some(GossipConfig {
        nodes: nodes(&raw.nodes, trust == GossipTrust::Configured, problems),
        trust,
        allowed_prefixes: prefixes(raw.allowed_prefixes.as_ref(), problems),
        allowed_addresses: addresses(raw.allowed_addresses.as_ref(), problems).unwrap_or_default(),
        detection: detection(raw, problems),
        cluster: cluster.map_or_else(String::new, |(name, _)| name.to_owned()),
        key_file: absolute_path(raw.key_file.as_ref(), PathBuf::from("/"), problems),
        peers: found,
        port: port.unwrap_or(DEFAULT_GOSSIP_PORT),
        state,
    })
}

fn trust(
    raw: &Gossip,
    at: &Range<usize>,
    (node, state): (&str, &Path),
    problems: &mut ErrorCollector<'_>,
) -> GossipTrust {
    let words = [
        ("ca", TrustKeyword::Ca),
        ("configured", TrustKeyword::Configured),
        ("tofu", TrustKeyword::Tofu),
    ];
    if raw.trust.is_none() {
        // There is no default, so that the weakest mode is always an explicit choice.
        let example = "trust = \"ca\" (or \"configured\"; or \"tofu\", which trusts the first \
             node to claim a name)";
        report_missing(at, example, problems);
    }
    let word = choice(raw.trust.as_ref(), "trust", &words, problems);
    if word != TrustKeyword::Ca {
        let needless = [&raw.ca_public_key, &raw.ca_key_file, &raw.certificate];
        for text in needless.into_iter().flatten() {
            let message = "this is for trust = \"ca\" only; remove it, or change `trust`";
            problems.report(&text.span(), message.to_owned());
        }
    }
    match word {
        TrustKeyword::Tofu => GossipTrust::Tofu,
        TrustKeyword::Configured => GossipTrust::Configured,
        TrustKeyword::Ca if raw.ca_key_file.is_some() => {
            for text in [&raw.ca_public_key, &raw.certificate].into_iter().flatten() {
                let message = "a node with `ca_key_file` signs its own certificate; remove this, or \
                     `ca_key_file`";
                problems.report(&text.span(), message.to_owned());
            }
            GossipTrust::SharedCa {
                key_file: absolute_path(raw.ca_key_file.as_ref(), PathBuf::from("/"), problems),
            }
        }
        TrustKeyword::Ca => {
            if raw.ca_public_key.is_none() {
                let example = "ca_public_key = \"<64 hexadecimal digits>\" (or ca_key_file = \"<file>\", so \
                     each node signs its own certificate)";
                report_missing(at, example, problems);
            }
            let usual = state.join(format!("{node}.cert"));
            GossipTrust::Ca {
                key: parse_public_key(raw.ca_public_key.as_ref(), problems).unwrap_or_default(),
                certificate: absolute_path(raw.certificate.as_ref(), usual, problems),
            }
        }
    }
}

/// Parses an Ed25519 public key from hexadecimal.
fn parse_public_key(text: Option<&Text>, problems: &mut ErrorCollector<'_>) -> Option<[u8; 32]> {
    let text = text?;
    let bytes = HEXLOWER_PERMISSIVE.decode(text.get_ref().as_bytes());
    let key = bytes.ok().and_then(|bytes| bytes.try_into().ok());
    if key.is_none() {
        let message = format!(
            "{:?} is not a public key: use the 64 hexadecimal digits that `viaduct identity` or \
             `viaduct ca new` prints",
            text.get_ref()
        );
        problems.report(&text.span(), message);
    }
    key
}

fn prefixes(list: Option<&List<String>>, problems: &mut ErrorCollector<'_>) -> Option<Vec<IpNet>> {
    let texts = list?.get_ref().iter();
    let found = texts.filter_map(|text| prefix::parse(text.get_ref(), &text.span(), problems));
    Some(found.collect())
}

/// Parses a list of IP addresses or prefixes.
fn addresses(list: Option<&List<String>>, problems: &mut ErrorCollector<'_>) -> Option<Vec<IpNet>> {
    let texts = list?.get_ref().iter();
    let found = texts.filter_map(|text| match text.get_ref().parse::<IpAddr>() {
        Ok(address) => Some(IpNet::from(address)),
        Err(_) => prefix::parse(text.get_ref(), &text.span(), problems),
    });
    Some(found.collect())
}

fn nodes(
    raw: &[Spanned<crate::raw::GossipNode>],
    with_keys: bool,
    problems: &mut ErrorCollector<'_>,
) -> Vec<GossipNode> {
    let mut names = UniqueValues::default();
    let mut nodes = Vec::with_capacity(raw.len());
    for entry in raw {
        let (at, raw) = (entry.span(), entry.get_ref());
        let name = required(raw.name.as_ref(), &at, "name = \"node-b\"", problems);
        if let Some((name, at)) = &name
            && check_node_name(name, at, problems)
        {
            names.insert_or_report(*name, &format_args!("node {name:?}"), at, problems);
        }
        if with_keys && raw.key.is_none() {
            report_missing(&at, "key = \"<64 hexadecimal digits>\"", problems);
        }
        nodes.push(GossipNode {
            name: name.map_or("", |(name, _)| name).to_owned(),
            key: parse_public_key(raw.key.as_ref(), problems),
            allowed_prefixes: prefixes(raw.allowed_prefixes.as_ref(), problems),
            allowed_addresses: addresses(raw.allowed_addresses.as_ref(), problems),
        });
    }
    nodes
}

fn detection(raw: &Gossip, problems: &mut ErrorCollector<'_>) -> FailureDetectionConfig {
    let mut time = |value: Option<&Number>, name: &str, max: u64| {
        let millis = number(value, name, &(50..=max), problems);
        millis.map(Duration::from_millis)
    };
    let detection = FailureDetectionConfig {
        probe_interval: time(raw.probe_interval_ms.as_ref(), "probe_interval_ms", 60_000),
        probe_timeout: time(raw.probe_timeout_ms.as_ref(), "probe_timeout_ms", 30_000),
        suspicion: time(raw.suspicion_ms.as_ref(), "suspicion_ms", 600_000),
    };
    // Indirect probes need the rest of the interval.
    let interval = detection.probe_interval.unwrap_or(DEFAULT_PROBE_INTERVAL);
    let usual = DEFAULT_PROBE_TIMEOUT.min(interval / 2);
    let timeout = detection.probe_timeout.unwrap_or(usual);
    if timeout > interval / 2
        && let Some(value) = &raw.probe_timeout_ms
    {
        let message = format!(
            "the probe timeout of {} ms is more than half the probe interval of {} ms; change one",
            timeout.as_millis(),
            interval.as_millis()
        );
        problems.report(&value.span(), message);
    }
    detection
}

/// Parses `host:port`, `address:port` or `[address]:port`. The port is optional.
fn parse_peer(
    text: &str,
    at: &Range<usize>,
    problems: &mut ErrorCollector<'_>,
) -> Option<(String, u16)> {
    let bare_v6 = text.parse::<Ipv6Addr>().is_ok();
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !bare_v6 => (host, port.parse::<u16>().ok()),
        _ => (text, Some(DEFAULT_GOSSIP_PORT)),
    };
    let bracketed = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
    let host = bracketed.unwrap_or(host);
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'.';
    let named = !host.is_empty() && host.len() <= 253 && host.bytes().all(is_allowed);
    let valid = if bracketed.is_some() {
        host.parse::<Ipv6Addr>().is_ok()
    } else {
        named || host.parse::<IpAddr>().is_ok()
    };
    let port = port.filter(|port| *port != 0);
    if let (true, Some(port)) = (valid, port) {
        return Some((host.to_owned(), port));
    }
    let message = format!(
        "{text:?} is not a peer address; write it like \"10.0.0.2:7950\", \"[2001:db8::2]:7950\" \
         or \"node-b.example:7950\""
    );
    problems.report(at, message);
    None
}
