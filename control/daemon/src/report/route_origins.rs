//! Adds each route's origin to the reply to `viaduct routes`. Also adds the competing claims to the
//! same prefixes that were rejected.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Instant;

use anyhow::Context;
use ipnet::IpNet;
use viaduct_api::routes::{LocalPrefix, Route, Routes};
use viaduct_config::Config;
use viaduct_gossip::GossipStatus;

use super::routes::{rejection, source};
use crate::state::merge::MergeResult;

/// Parses an IP prefix. A bare address is parsed as a host prefix (/32 or /128).
pub(crate) fn parse_prefix(text: &str) -> anyhow::Result<IpNet> {
    let address = |text: &str| text.parse::<IpAddr>().ok().map(IpNet::from);
    let prefix = text.parse::<IpNet>().ok().or_else(|| address(text));
    let prefix = prefix.with_context(|| {
        format!("{text:?} is neither a prefix nor an address, like 10.244.2.0/24 or 10.244.2.7")
    })?;
    Ok(prefix.trunc())
}

/// Adds three details to each route in `routes`: where the route was learned from, which node it
/// points to, and how long that node has been known.
pub(crate) fn annotate(
    routes: &mut Routes,
    config: &Config,
    merged: &MergeResult,
    status: Option<&GossipStatus>,
) {
    let now = Instant::now();
    let ages: HashMap<&str, u64> = (status.into_iter())
        .flat_map(|status| status.nodes.values())
        .map(|node| {
            let age = now.saturating_duration_since(node.since).as_secs();
            (&node.record.name[..], age)
        })
        .collect();
    let mut origins = HashMap::new();
    for (route, origin) in merged.wanted.routes.iter().zip(&merged.wanted.origins) {
        let Some(network) = config.networks.get(route.network) else {
            continue;
        };
        for prefix in &route.prefixes {
            origins.insert((&network.name[..], prefix.to_string()), origin);
        }
    }
    for route in &mut routes.routes {
        let origin = origins
            .get(&(&route.network[..], route.prefix.clone()))
            .copied();
        let node = origin.and_then(|origin| origin.node.as_deref());
        route.source = origin.map(|origin| source(origin.source));
        route.node = node.map(str::to_owned);
        route.age_s = node.and_then(|node| ages.get(node)).copied();
    }
}

/// Keeps only the routes that overlap the prefix `query`, with the most specific route first. Also
/// adds this node's own prefixes and the prefixes of rejected routes, if they overlap `query`.
pub(crate) fn select(routes: &mut Routes, query: IpNet, config: &Config, merged: &MergeResult) {
    let overlaps = |prefix: &IpNet| prefix.contains(&query) || query.contains(prefix);
    let prefix_of = |route: &Route| route.prefix.parse::<IpNet>().ok();
    let all = &mut routes.routes;
    all.retain(|route| prefix_of(route).as_ref().is_some_and(overlaps));
    all.sort_by_key(|route| prefix_of(route).map(|p| u8::MAX - p.prefix_len()));
    let rejected = merged.refused.iter().filter(|entry| {
        let prefix = parse_prefix(&entry.what).ok();
        prefix.as_ref().is_some_and(overlaps)
    });
    routes.rejected = Some(rejected.map(rejection).collect());
    let own = config.networks.iter().flat_map(|network| {
        let prefixes = network
            .pod_prefixes
            .iter()
            .filter(|prefix| overlaps(prefix));
        prefixes.map(|prefix| LocalPrefix {
            network: network.name.clone(),
            prefix: prefix.to_string(),
        })
    });
    routes.local = Some(own.collect());
}

#[cfg(test)]
mod tests {
    use super::*;
    use viaduct_reconciler::sources::{RejectedEntry, Source};

    #[test]
    fn parses_addresses_and_prefixes() {
        for (text, prefix) in [
            ("10.244.2.7", "10.244.2.7/32"),
            ("10.244.2.7/24", "10.244.2.0/24"),
            ("fd00::1", "fd00::1/128"),
        ] {
            assert_eq!(parse_prefix(text).expect("one").to_string(), prefix);
        }
        for bad in ["", "x", "10.244.2", "10.244.2.0/33"] {
            assert!(parse_prefix(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn selects_overlapping_routes_most_specific_first() {
        let text = "[node]\nname = 'node-b'\n[underlay]\ninterface = 'eth0'\n\
            [[networks]]\nname = 'default'\nvni = 1\npod_prefixes = ['10.244.2.0/24']\n\
            cluster_prefixes = ['10.244.0.0/16']\n";
        let config = Config::parse(text, "test").expect("sound");
        let merged = MergeResult {
            refused: vec![RejectedEntry {
                node: "c".into(),
                what: "10.244.1.0/25".into(),
                why: "x".into(),
                source: Source::Gossip,
                mend: None,
                notice: false,
            }],
            ..MergeResult::default()
        };
        let all = ["10.244.1.0/24", "10.244.1.7/32", "10.244.3.0/24"];
        let query = |prefix: &str| {
            let routes = all.map(|prefix| Route {
                prefix: prefix.to_owned(),
                ..Route::default()
            });
            let mut reply = Routes {
                routes: routes.to_vec(),
                ..Routes::default()
            };
            select(
                &mut reply,
                parse_prefix(prefix).expect("one"),
                &config,
                &merged,
            );
            let prefixes: Vec<_> = reply.routes.into_iter().map(|it| it.prefix).collect();
            let rejected = reply.rejected.expect("a list").len();
            (
                prefixes.join(" "),
                rejected,
                reply.local.expect("a list").len(),
            )
        };
        let both = "10.244.1.7/32 10.244.1.0/24".to_owned();
        assert_eq!(query("10.244.1.7"), (both, 1, 0));
        assert_eq!(query("10.244.1.200"), ("10.244.1.0/24".to_owned(), 0, 0));
        assert_eq!(query("10.244.2.7"), (String::new(), 0, 1));
        assert_eq!(query("10.244.0.0/16").1, 1);
    }
}
