//! Reports the sessions and their problems.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_api::bgp::{BfdSession, BgpSession, LISTED_PREFIXES};
use viaduct_bgp::{Routes, SessionError, SessionStatus, bfd};

use super::Sessions;
use super::plan::PlannedSession;

/// The state of this node's BGP sessions.
pub(crate) struct BgpStatus {
    pub(crate) sessions: Vec<BgpSession>,
    /// The problems, each with its fix. None makes the node not ready: pods work without BGP.
    pub(crate) problems: Vec<(String, Option<&'static str>)>,
    /// The wanted routes and the state of each session.
    routes: Vec<(Arc<Routes>, SessionStatus)>,
}

impl BgpStatus {
    /// Returns a function that explains why no session announces an IP, if none does.
    pub(crate) fn obstacles(&self) -> impl Fn(IpAddr) -> Option<&'static str> {
        let sent: BTreeSet<IpNet> = self
            .routes
            .iter()
            .flat_map(|it| it.1.announced())
            .copied()
            .collect();
        move |address| {
            let host = IpNet::from(address);
            let covering = || std::iter::successors(Some(host), IpNet::supernet);
            let mut wanted = (self.routes.iter())
                .filter(|(routes, _)| covering().any(|it| routes.contains_key(&it)))
                .peekable();
            if covering().any(|it| sent.contains(&it)) {
                None
            } else if wanted.peek().is_none() {
                Some("no BGP advertisement and peer apply on this node")
            } else if wanted.any(|(_, it)| it.established.is_some() && it.next_hops.covers(&host)) {
                Some("the node is not ready")
            } else {
                Some("no BGP session is up for this IP family")
            }
        }
    }
}

pub(super) fn of(state: &Sessions) -> BgpStatus {
    let cause = if state.synced {
        "this node is not ready"
    } else {
        "the agent waits for the cluster's objects"
    };
    let waiting = || SessionStatus::down(cause);
    let all = state.wanted.sessions.iter().map(|planned| {
        let status = state
            .speaker
            .as_ref()
            .and_then(|it| it.status(planned.peer.address));
        (planned, status.unwrap_or_else(waiting))
    });
    let all: Vec<_> = all.collect();
    let mut problems = Vec::from_iter(state.fault.clone().map(|it| (it, None)));
    for (planned, status) in &all {
        if let (None, Some(why)) = (status.established, &status.last_error) {
            let text = format!("the BGP session with {} is down: {why}", planned.name);
            let fix = "compare [[bgp.peers]] with the router's settings; the agent keeps retrying";
            problems.push((text, Some(fix)));
        }
        let bfd = planned.peer.bfd.and(status.bfd.as_ref());
        if let Some(why) = bfd.and_then(|it| it.error.as_ref()) {
            let text = format!("the BFD session with {} is down: {why}", planned.name);
            let fix = "enable single-hop BFD on the router, allow UDP port 3784, and stop any \
                       other BFD daemon on this node";
            problems.push((text, Some(fix)));
        }
        let is_ipv4 = planned.peer.address.is_ipv4();
        if let Some(link) = &status.unaddressed_link
            && let Some(prefix) = status.announced().find(|it| it.addr().is_ipv4() != is_ipv4)
        {
            let text = format!(
                "the BGP peer {} may reject {prefix}: {link} has no address in that IP family, so \
                 the next hop is on another link",
                planned.name
            );
            problems.push((
                text,
                Some("give the interface a global address in that family"),
            ));
        }
        let wants_restart = planned.peer.restart_time.is_some();
        if status.established.is_some() && wants_restart && !status.graceful_restart {
            let text = format!(
                "the BGP peer {} lacks graceful restart: restarting the agent removes the routes",
                planned.name
            );
            let fix = "enable graceful restart on the router, or set `graceful_restart = false`";
            problems.push((text, Some(fix)));
        }
    }
    if state.wanted.lacks_node {
        let text = "nothing is announced by BGP: this node has no Node object";
        problems.push((text.to_owned(), Some("register the node again")));
    }
    for name in &state.wanted.duplicates {
        let text = format!("the BGP peer {name} is skipped: an earlier peer has the same address");
        problems.push((
            text,
            Some("give the two peers `node_selectors` that do not overlap"),
        ));
    }
    if let Some(prefix) = without_family(&all) {
        let text = format!("{prefix} is not announced: no BGP session has its IP family");
        let fix = "enable the family on the router, and give this node an address in it";
        problems.push((text, Some(fix)));
    }
    let sessions = all
        .iter()
        .map(|(planned, status)| describe(planned, status));
    BgpStatus {
        sessions: sessions.collect(),
        routes: all
            .iter()
            .map(|(it, status)| (Arc::clone(&it.routes), status.clone()))
            .collect(),
        problems,
    }
}

/// Returns a prefix in a family that no session has negotiated, once all are established.
fn without_family<'a>(all: &[(&'a PlannedSession, SessionStatus)]) -> Option<&'a IpNet> {
    // IPv4 sorts before IPv6.
    let ends = all
        .iter()
        .flat_map(|(it, _)| [it.routes.keys().next(), it.routes.keys().next_back()]);
    ends.flatten().find(|prefix| {
        all.iter()
            .all(|(_, it)| it.established.is_some() && !it.next_hops.covers(prefix))
    })
}

fn describe(planned: &PlannedSession, status: &SessionStatus) -> BgpSession {
    let failures = |reason| status.failures.get(reason).copied().unwrap_or(0);
    BgpSession {
        name: planned.name.clone(),
        address: planned.peer.address.to_string(),
        my_asn: planned.peer.local_asn,
        peer_asn: planned.peer.remote_asn,
        established: status.established.is_some(),
        uptime_seconds: status.established.map_or(0, |it| it.elapsed().as_secs()),
        graceful_restart: status.graceful_restart,
        last_error: status.last_error.clone(),
        failures: SessionError::REASONS
            .map(|it| (it.to_owned(), failures(it)))
            .into(),
        updates: status.updates,
        prefixes: status.announced().count(),
        announced: status
            .announced()
            .take(LISTED_PREFIXES)
            .map(IpNet::to_string)
            .collect(),
        bfd: planned
            .peer
            .bfd
            .map(|_| describe_bfd(status.bfd.clone().unwrap_or_default())),
    }
}

fn describe_bfd(status: bfd::Status) -> BfdSession {
    let detection_time = status.detection_time.unwrap_or_default();
    BfdSession {
        up: status.detection_time.is_some(),
        detection_time_ms: detection_time.as_millis().try_into().unwrap_or(u64::MAX),
        failures: status.failures,
        error: status.error,
    }
}
