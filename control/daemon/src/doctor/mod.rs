//! Implements `viaduct doctor`, which tests the tunnels to other nodes with full-size packets and
//! on each datapath, and reports problems on and between nodes. It changes nothing.
//!
//! The host pings other nodes' overlay addresses. Both the request and the reply pass through the
//! kernel's VXLAN device, so one full-size echo tests both directions. A second request has DF set
//! in its outer header, like the packets of pods.

mod bisect;
mod checksum_offload;
mod datapaths;
mod device;
mod kernel_tables;
mod offline;
mod packet_socket;
mod paths;
mod probes;
mod tunnel;

use std::thread;

use viaduct_api::doctor::{Diagnosis, PathReport, PathState};
use viaduct_api::finding::Finding;
use viaduct_api::interfaces::Interfaces;
use viaduct_api::peers::{PeerState, Peers};
use viaduct_api::problem::Problem;
use viaduct_api::routes::Routes;
use viaduct_api::status::Status;
use viaduct_encap::Vni;
use viaduct_fib::FibReaderFactory;
use viaduct_kubernetes::is_warning_effect;

pub use self::bisect::largest_delivered;
use self::datapaths::DatapathReachability;
use self::kernel_tables::NeighbourOverflows;
pub use self::offline::diagnose_offline;
pub use self::paths::sample_evenly;
use self::paths::{OverlayPath, overlay_paths};
use self::probes::{NodeProbeResult, path_report, probe_node};
use self::tunnel::LocalVtep;
use crate::datapath::shared_router::SharedRouter;
use crate::problem::{NodeProblem, Subject};

/// The maximum number of nodes that `viaduct doctor` probes. All nodes are probed concurrently,
/// because the command waits only 30 seconds for the agent's reply.
const MAX_PROBED_NODES: usize = 256;
/// The largest tolerated clock skew between nodes. A larger skew makes it unclear which node
/// claimed a prefix first (docs/internals/gossip-protocol.md).
const MAX_CLOCK_SKEW_MS: u64 = 10_000;
/// The maximum number of nodes that a message lists by name. Any further nodes are only counted.
const MAX_NAMED: usize = 5;

/// This node's replies to the `status`, `interfaces`, `routes` and `peers` commands.
pub(crate) struct NodeReports {
    pub(crate) status: Status,
    pub(crate) interfaces: Interfaces,
    pub(crate) routes: Routes,
    /// The reply to the `peers` command. It is empty if this node does not use gossip.
    pub(crate) peers: Peers,
}

/// Diagnoses a node whose agent is running. `findings` are the results of the host's preflight
/// checks. Probes at most `max_nodes` other nodes.
pub(crate) fn diagnose(
    reports: &NodeReports,
    router: &SharedRouter,
    tables: &FibReaderFactory,
    findings: &[Finding],
    max_nodes: usize,
) -> Diagnosis {
    let before = NeighbourOverflows::read();
    let status = &reports.status;
    let (mut paths, unresolved_routes) = overlay_paths(&reports.routes);
    // Without the kernel fallback, the host's packets would not go through the tunnel.
    let fallback = status.kernel_fallback.as_ref();
    if fallback.is_none_or(|it| it.device.is_none()) {
        paths.clear();
    }
    let known_paths = paths.len();
    let sampled: Vec<OverlayPath> = sample_evenly(paths, max_nodes.min(MAX_PROBED_NODES));
    let local_vtep = local_vtep_from_status(status);
    let (results, datapath_results) = thread::scope(|scope| {
        let probes: Vec<_> = sampled
            .iter()
            .map(|path| scope.spawn(|| probe_node(path, &local_vtep)))
            .collect();
        let datapath_results = datapaths::probe_all(reports, router, tables, &sampled);
        let results = probes.into_iter().map(thread::ScopedJoinHandle::join);
        (results.collect::<Vec<_>>(), datapath_results)
    });
    let probed = datapath_results.as_ref().ok();
    let pod = probed.map_or("", |it| &*it.pod);
    let paths = sampled.iter().zip(results).enumerate();
    let paths = paths.map(|(index, (path, result))| {
        let result = result.unwrap_or_else(|_| NodeProbeResult::failed());
        let datapaths = probed.map_or(DatapathReachability::default(), |it| it.paths[index]);
        path_report(path, &result, datapaths, pod, &local_vtep)
    });
    let paths: Vec<PathReport> = paths.collect();
    let mut problems = status.problems.clone();
    problems.extend(findings.iter().map(host_problem));
    problems.extend(clock_skew_problem(&paths));
    problems.extend(gossip_blocked_problem(&paths, &reports.peers));
    problems.extend(kernel_tables::findings(&before));
    // Policies may be off on purpose, so an unenforced one is only a warning.
    let only_warnings = problems
        .iter()
        .all(|it| it.effect.as_deref().is_some_and(is_warning_effect));
    let paths_work = paths.iter().all(|it| it.state == PathState::Ok);
    Diagnosis {
        node: status.node.clone(),
        ready: Some(status.ready),
        healthy: status.ready && only_warnings && paths_work && unresolved_routes == 0,
        problems,
        notes: notes(status, router),
        paths,
        known_paths,
        unresolved_routes,
        source_pod: probed.map(|it| it.pod.clone()),
        skip_reason: datapath_results.err(),
    }
}

/// Converts a preflight finding, as `viaduct check` reports it, to a problem.
fn host_problem(finding: &Finding) -> Problem {
    Problem {
        subject: "host".to_owned(),
        text: finding.cause.clone(),
        not_ready: finding.is_error(),
        ..Problem::default()
    }
}

fn local_vtep_from_status(status: &Status) -> LocalVtep {
    let network = status.networks.first();
    let vni = network.and_then(|it| Vni::new(it.vni));
    LocalVtep {
        vni: vni.unwrap_or(Vni::from_bytes([0; 3])),
        port: network.map_or(0, |it| it.port),
        wireguard_port: status.encryption.as_ref().map(|it| it.port),
        interface: status.underlay.interface.clone(),
        addresses: status.underlay.addresses.clone(),
    }
}

/// Collects informational notes that are not problems.
fn notes(status: &Status, router: &SharedRouter) -> Vec<String> {
    let fallback = status.kernel_fallback.as_ref();
    let mut notes = fallback.map(|it| it.notes.clone()).unwrap_or_default();
    if status
        .encryption
        .as_ref()
        .is_some_and(|it| !it.survives_agent)
    {
        let note = "the kernel has no WireGuard, so traffic between nodes stops with the agent";
        notes.push(note.to_owned());
    }
    let sessions = status.bgp.iter().flatten();
    notes.extend(sessions.map(|it| format!("the BGP session with {it}")));
    notes.extend(device::describe_attached(router));
    if let Some(device) = &status.underlay.device {
        let name = &device.interface;
        let others = router
            .lock()
            .programs
            .foreign_programs(name, device.ifindex);
        if !others.is_empty() {
            notes.push(format!(
                "other programs see packets on {name} before Viaduct, and may drop or redirect \
                 them: {}",
                others.join(", ")
            ));
        }
    }
    notes
}

/// Reports the nodes whose clock skew exceeds [`MAX_CLOCK_SKEW_MS`].
fn clock_skew_problem(paths: &[PathReport]) -> Option<Problem> {
    let skewed = abbreviated_list(paths.iter().filter_map(|path| {
        let ahead = path.tunnel?.clock_ahead_ms?;
        let seconds = ahead.unsigned_abs() / 1000;
        let direction = if ahead > 0 { "ahead" } else { "behind" };
        (ahead.unsigned_abs() > MAX_CLOCK_SKEW_MS)
            .then(|| format!("{} is {seconds} s {direction}", path.node))
    }))?;
    let fix = "synchronize all nodes with the same NTP servers (timedatectl shows whether a node \
               is synchronized)";
    let text = format!("other nodes' clocks differ from this one's: {skewed}");
    Some(NodeProblem::minor(Subject::Kernel, text, Some(fix.to_owned())).into())
}

/// Reports the nodes that are reachable through the tunnel but do not respond to gossip.
fn gossip_blocked_problem(paths: &[PathReport], peers: &Peers) -> Option<Problem> {
    let unresponsive: Vec<_> = (peers.peers.iter())
        .filter(|it| it.state == PeerState::Unresponsive)
        .collect();
    let address = unresponsive.first()?.address.as_deref();
    let port = address.and_then(|it| it.rsplit(':').next());
    let port = port.unwrap_or("7950");
    let has_tunnel = |node: &str| {
        let mut paths = paths.iter().filter(|it| it.node == node);
        paths.any(|path| path.tunnel.is_some_and(|it| it.bytes.is_some()))
    };
    let blocked = unresponsive.iter().filter(|it| has_tunnel(&it.node));
    let blocked = abbreviated_list(blocked.map(|it| it.node.clone()))?;
    let text = format!("these nodes respond through the tunnel, but not to gossip: {blocked}");
    let fix = format!("allow UDP port {port} between the nodes, in both directions");
    Some(NodeProblem::minor(Subject::Gossip, text, Some(fix)).into())
}

/// Joins the first [`MAX_NAMED`] items and counts the rest. Returns `None` if there are no items.
fn abbreviated_list(all: impl Iterator<Item = String>) -> Option<String> {
    let mut all: Vec<String> = all.collect();
    all.dedup();
    let more = all.len().saturating_sub(MAX_NAMED);
    all.truncate(MAX_NAMED);
    let rest = match more {
        0 => String::new(),
        _ => format!(" and {more} more"),
    };
    (!all.is_empty()).then(|| all.join(", ") + &rest)
}
