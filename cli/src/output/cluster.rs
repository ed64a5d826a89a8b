//! Renders the merged replies of all nodes for `kubectl viaduct`.

use std::fmt::Write;

use viaduct_api::flows::{FlowRecord, Flows};

use super::doctor::write_path_fixes;
use super::flows::flows_text;
use super::table::{Column, cell, optional, table, write_labeled};
use crate::kubectl::report::{
    ClusterDiagnosis, ClusterDrops, ClusterFlows, ClusterPeers, ClusterProblem, ClusterReport,
    ClusterStatus, NodeStatus, UnresponsiveNode,
};

/// Maximum number of node names in a list. The rest are only counted.
const MAX_LISTED_NODES: usize = 5;
/// Maximum number of unresponsive nodes to list with their errors.
const MAX_LISTED_UNRESPONSIVE: usize = 20;

/// Joins node names with commas, abbreviating a long list of `total` nodes with "and N more".
fn node_list(nodes: &[String], total: usize) -> String {
    let names = nodes[..nodes.len().min(MAX_LISTED_NODES)].join(", ");
    match total.saturating_sub(MAX_LISTED_NODES) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

impl<T> ClusterReport<T> {
    /// Returns the report's summary line. It starts with `good` if all nodes are healthy.
    /// Otherwise it starts with `bad`, and gives the numbers of unhealthy and unresponsive nodes.
    fn summary_line(&self, replied: usize, unhealthy: usize, good: &str, bad: &str) -> String {
        let unresponsive = self.unresponsive.len();
        let total = replied + unresponsive;
        let parts = [
            (unhealthy > 0).then(|| format!("{unhealthy} of {total} nodes")),
            (unresponsive > 0).then(|| format!("no response from {unresponsive} of {total} nodes")),
        ];
        let parts: Vec<_> = parts.into_iter().flatten().collect();
        if parts.is_empty() {
            format!("{good}: all {total} nodes\n")
        } else {
            format!("{bad}: {}\n", parts.join("; "))
        }
    }
}

/// Appends each problem with the affected nodes and the suggested fix.
fn write_problems(problems: &[ClusterProblem], out: &mut String) {
    for ClusterProblem { problem, nodes } in problems {
        out.push('\n');
        write_labeled(out, "problem", &problem.text);
        write_labeled(out, "on", &node_list(nodes, nodes.len()));
        if let Some(fix) = &problem.fix {
            write_labeled(out, "to fix it", fix);
        }
    }
}

/// Renders the nodes that did not respond, each with its error.
pub(crate) fn unresponsive_nodes_text(nodes: &[UnresponsiveNode]) -> String {
    let mut out = String::new();
    if !nodes.is_empty() {
        out.push('\n');
    }
    for it in nodes.iter().take(MAX_LISTED_UNRESPONSIVE) {
        let text = format!("from {}: {}", it.node, it.failure);
        write_labeled(&mut out, "no reply", &text);
    }
    if nodes.len() > MAX_LISTED_UNRESPONSIVE {
        let more = nodes.len() - MAX_LISTED_UNRESPONSIVE;
        write_labeled(&mut out, "", &format!("and from {more} more nodes"));
    }
    out
}

pub(crate) fn cluster_status_text(report: &ClusterReport<ClusterStatus>) -> String {
    let ClusterStatus { nodes, problems } = &report.merged;
    let columns: [Column<'_, NodeStatus>; 8] = [
        ("NODE", |row| cell(&row.node)),
        ("READY", |row| cell(if row.ready { "yes" } else { "NO" })),
        ("VERSION", |row| {
            cell(viaduct_process::version::describe(
                &row.version,
                row.commit.as_deref(),
            ))
        }),
        ("PODS", |row| cell(row.pods)),
        ("PEERS", |row| cell(row.peers)),
        ("PACKETS/S", |row| optional(row.packets_per_s)),
        ("DROPS", |row| optional(row.drops)),
        ("PROBLEM", |row| optional(row.problem.as_ref())),
    ];
    let unhealthy = nodes.iter().filter(|it| !it.ready).count();
    let mut out = report.summary_line(nodes.len(), unhealthy, "ready", "NOT READY");
    out.push('\n');
    out += &table(nodes, &columns);
    write_problems(problems, &mut out);
    out
}

pub(crate) fn cluster_drops_text(report: &ClusterReport<ClusterDrops>) -> String {
    if report.merged.drops.is_empty() {
        return "nothing was dropped\n".to_owned();
    }
    table(
        &report.merged.drops,
        &[
            ("POD", |row| {
                cell(row.first.pod.as_ref().unwrap_or(&row.first.interface))
            }),
            ("NODE", |row| cell(node_list(&row.nodes, row.nodes.len()))),
            ("PACKETS", |row| cell(row.packets)),
            ("VERDICT", |row| cell(row.first.verdict)),
            ("REASON", |row| cell(&row.first.reason)),
            ("MEANING", |row| cell(&row.first.description)),
        ],
    )
}

pub(crate) fn cluster_flows_text(report: &ClusterReport<ClusterFlows>) -> String {
    let flows = report.merged.flows.iter().map(|it| FlowRecord {
        node: Some(it.node.clone()),
        ..FlowRecord::clone(&it.flow)
    });
    flows_text(&Flows {
        flows: flows.collect(),
        unknown: report.merged.unknown.clone(),
        ..Flows::default()
    })
}

pub(crate) fn cluster_peers_text(report: &ClusterReport<ClusterPeers>) -> String {
    let ClusterPeers { nodes, unreachable } = &report.merged;
    let (good, bad) = ("all see each other", "NOT SEEN BY ALL");
    let mut out = report.summary_line(nodes.len(), unreachable.len(), good, bad);
    out.push('\n');
    out += &table(
        nodes,
        &[
            ("NODE", |row| cell(&row.node)),
            ("SEES", |row| {
                cell(format!("{} of {}", row.reaches, row.others))
            }),
            ("SEEN BY", |row| cell(row.reached_by)),
        ],
    );
    if !unreachable.is_empty() {
        out.push('\n');
    }
    for it in unreachable {
        let observers = it.observers.iter();
        let observers = observers.map(|by| format!("{} ({})", by.node, by.reason));
        let observers: Vec<_> = observers.collect();
        let text = node_list(&observers, it.not_reached_by);
        let others = match it.reached_by {
            0 => "no node sees it".to_owned(),
            1 => "1 other sees it".to_owned(),
            others => format!("{others} others see it"),
        };
        let _ = writeln!(out, "{} is not seen by {text}; {others}", it.node);
    }
    out
}

pub(crate) fn cluster_doctor_text(report: &ClusterReport<ClusterDiagnosis>) -> String {
    let ClusterDiagnosis {
        nodes,
        working_paths,
        failed_paths,
        problems,
    } = &report.merged;
    let unhealthy = nodes.iter().filter(|it| !it.healthy).count();
    let mut out = report.summary_line(nodes.len(), unhealthy, "healthy", "UNHEALTHY");
    let all = working_paths + failed_paths.len();
    let _ = writeln!(out, "{working_paths} of {all} paths between nodes work.");
    if !failed_paths.is_empty() {
        out.push('\n');
        out += &table(
            failed_paths,
            &[
                ("FROM", |row| cell(&row.from)),
                ("TO", |row| cell(&row.path.node)),
                ("ADDRESS", |row| {
                    optional(row.path.tunnel.map(|it| it.address))
                }),
                ("BYTES", |row| {
                    optional(row.path.tunnel.and_then(|it| it.bytes))
                }),
                ("", |row| cell(&row.path.text)),
            ],
        );
    }
    write_path_fixes(&mut out, failed_paths.iter().map(|it| &*it.path));
    for it in nodes.iter().filter(|it| it.unresolved_routes > 0) {
        let text = format!(
            "{} routes on {} are unusable: run `viaduct routes` there for the reason",
            it.unresolved_routes, it.node
        );
        write_labeled(&mut out, "problem", &text);
    }
    write_problems(problems, &mut out);
    out
}
