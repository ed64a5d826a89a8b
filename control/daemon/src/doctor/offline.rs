//! Runs `viaduct doctor` on a host without a running agent: reports the preflight findings, and
//! pings the configured nodes.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::thread;
use std::time::Duration;

use viaduct_api::doctor::{Diagnosis, PathReport, PathState};
use viaduct_api::finding::Finding;
use viaduct_api::problem::Problem;
use viaduct_config::Config;
use viaduct_model::NotEnforced;

use super::kernel_tables::{self, NeighbourOverflows};
use super::paths::SMALL_PACKET_LEN;
use super::probes::ping_with_retries;
use super::{MAX_PROBED_NODES, device, host_problem, sample_evenly};
use crate::preflight::warnings::unenforced_policies;

/// Diagnoses a host without a running agent. `findings` are the results of the preflight checks,
/// and `notes` are informational messages. Pings at most `max_nodes` other nodes.
pub fn diagnose_offline(
    config: &Config,
    findings: &[Finding],
    mut notes: Vec<String>,
    max_nodes: usize,
) -> Diagnosis {
    let overflows = NeighbourOverflows::read();
    let (others, mut problems) = configured_nodes(config);
    let known_paths = others.len();
    let others = sample_evenly(
        others.into_iter().collect(),
        max_nodes.min(MAX_PROBED_NODES),
    );
    let paths: Vec<PathReport> = thread::scope(|scope| {
        let ping = |address| scope.spawn(move || ping_with_retries(address, SMALL_PACKET_LEN));
        let probes: Vec<_> = others.iter().map(|(address, _)| ping(*address)).collect();
        let paths = others.iter().zip(probes).map(|((address, name), probe)| {
            let round_trip = probe.join().ok().and_then(Result::ok).flatten();
            underlay_report(name, *address, round_trip)
        });
        paths.collect()
    });
    problems.extend(findings.iter().map(host_problem));
    problems.extend(kernel_tables::findings(&overflows));
    notes.extend(device::describe(&config.underlay.interface));
    let healthy = problems.is_empty() && paths.iter().all(|it| it.state == PathState::Ok);
    let warnings = unenforced_policies(config).unwrap_or_else(|error| vec![format!("{error:#}")]);
    problems.extend(warnings.into_iter().map(|text| Problem {
        subject: "object".to_owned(),
        text,
        effect: Some(NotEnforced::EFFECT.to_owned()),
        ..Problem::default()
    }));
    Diagnosis {
        node: config.node.name.clone(),
        healthy,
        problems,
        notes,
        paths,
        known_paths,
        ..Diagnosis::default()
    }
}

/// Reports the result of pinging a node's underlay address. `round_trip` is `None` if there was no
/// reply.
fn underlay_report(node: &str, address: IpAddr, round_trip: Option<Duration>) -> PathReport {
    let (state, text, fix) = match round_trip {
        Some(_) => (PathState::Ok, "responds on the underlay".to_owned(), None),
        None => (
            PathState::Unreachable,
            format!("no response from {address}"),
            Some("check that the node is running and reachable from this one".to_owned()),
        ),
    };
    PathReport {
        node: node.to_owned(),
        vtep: address.to_string(),
        state,
        round_trip_us: round_trip.map(|it| u64::try_from(it.as_micros()).unwrap_or(u64::MAX)),
        text,
        fix,
        tunnel: None,
    }
}

/// Returns the remote nodes that the configuration lists as VTEPs or gossip peers, keyed by
/// address. Also returns a problem for each host name that does not resolve.
fn configured_nodes(config: &Config) -> (BTreeMap<IpAddr, String>, Vec<Problem>) {
    let (mut others, mut unknown) = (BTreeMap::new(), Vec::new());
    for route in &config.routes {
        let name = route.node.clone();
        others.insert(route.vtep, name.unwrap_or_else(|| route.vtep.to_string()));
    }
    for (host, port) in config.gossip.iter().flat_map(|it| &it.peers) {
        match (&**host, *port).to_socket_addrs() {
            Ok(addresses) => {
                for address in addresses {
                    others.entry(address.ip()).or_insert_with(|| host.clone());
                }
            }
            Err(error) => unknown.push(Problem {
                subject: "gossip".to_owned(),
                text: format!("cannot resolve the peer {host}: {error}"),
                fix: Some("correct `peers` in [gossip], or the host's resolver".to_owned()),
                ..Problem::default()
            }),
        }
    }
    (others, unknown)
}
