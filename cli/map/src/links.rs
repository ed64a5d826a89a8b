//! Converts merged traffic to the boxes and arrows of the map.

use std::collections::BTreeSet;

use viaduct_api::history::protocol_name;

use crate::graph::{Graph, Link, Peer, Verdict};
use crate::policies::rules::RuleWriter;
use crate::traffic::directory::Endpoint;
use crate::traffic::{Connections, Edge, Traffic};

/// A denial leaves the map once connections have succeeded for this many seconds after it.
const DENIAL_LINGER_S: u64 = 60;

/// Returns the map of the workloads that have connections.
pub fn to_graph(traffic: &Traffic<'_>) -> Graph {
    let mut rules = RuleWriter::new(&traffic.directory);
    let (mut links, mut endpoints) = (Vec::new(), BTreeSet::new());
    for (&(edge, answered), connections) in &traffic.connections {
        let link = link(edge, answered, connections, &mut rules);
        let linger = if link.verdict == Verdict::Denied {
            DENIAL_LINGER_S
        } else {
            0
        };
        let successes = traffic.connections.get(&(edge, true));
        let is_superseded = successes.is_some_and(|it| {
            let is_duplicate = link.verdict == Verdict::Audited && !it.verdict().0.is_empty();
            is_duplicate || link.idle_s >= it.idle_s().saturating_add(linger)
        });
        if answered || !is_superseded {
            endpoints.extend([edge.from, edge.to]);
            links.push(link);
        }
    }
    let mut peers: Vec<_> = endpoints.into_iter().map(peer).collect();
    peers.sort_by(|a, b| a.id.cmp(&b.id));
    peers.dedup();
    links.sort_by_cached_key(|it| {
        (
            it.from.clone(),
            it.to.clone(),
            it.protocol.clone(),
            it.port,
            it.verdict,
        )
    });
    Graph {
        peers,
        links,
        period: traffic.observations.period(),
        warnings: traffic.observations.gaps(),
    }
}

fn peer(endpoint: Endpoint<'_>) -> Peer {
    let (kind, namespace, name) = endpoint.parts();
    Peer {
        id: format!("{kind}/{endpoint}"),
        kind: kind.to_owned(),
        namespace: namespace.map(str::to_owned),
        name,
    }
}

fn link<'a>(
    edge: Edge<'a>,
    answered: bool,
    connections: &Connections<'a>,
    rules: &mut RuleWriter<'a>,
) -> Link {
    let verdict = connections.verdict();
    let audit = connections.one_way_audit().filter(|_| verdict.0.is_empty());
    let is_delivered = answered || audit.is_some();
    let (denials, policies) = audit.unwrap_or(verdict);
    let counted = connections.counted().iter();
    let [connections_per_s, bytes_per_s] = [0, 1].map(|n| {
        let rate: f64 = counted
            .clone()
            .map(|it| it.record.counters.rates_at(it.now)[n])
            .sum();
        (rate * 1000.0).round() / 1000.0
    });
    let mut round_trips = connections
        .records()
        .filter_map(|it| it.counters.round_trip_us)
        .collect::<Vec<_>>();
    round_trips.sort_unstable();
    Link {
        from: peer(edge.from).id,
        to: peer(edge.to).id,
        protocol: protocol_name(edge.protocol),
        port: edge.port,
        verdict: match (is_delivered, denials.is_empty()) {
            (true, true) => Verdict::Allowed,
            (true, false) => Verdict::Audited,
            (false, true) => Verdict::Unanswered,
            (false, false) => Verdict::Denied,
        },
        connections: counted
            .map(|it| it.record.counters.connections)
            .fold(0, u64::saturating_add)
            .max(1),
        connections_per_s,
        bytes_per_s,
        round_trip_us: round_trips.get(round_trips.len() / 2).copied(),
        idle_s: connections.idle_s(),
        policies: policies.into_iter().map(str::to_owned).collect(),
        allow_rule: (!denials.is_empty()).then(|| rules.advice(edge, connections, &denials)),
    }
}
