//! Renders `kubectl viaduct connectivity`.

use std::fmt::Write;

use super::table::{cell, optional, table, write_labeled};
use crate::kubectl::connectivity::report::ConnectivityReport;
use crate::kubectl::report::ClusterReport;

/// Maximum number of failures shown for each kind of check.
const MAX_SHOWN_FAILURES: usize = 10;

/// Renders a connectivity report: the overall result, then the failures with their nodes and likely
/// cause.
pub(crate) fn connectivity_text(report: &ClusterReport<ConnectivityReport>) -> String {
    let ConnectivityReport {
        nodes,
        checks,
        not_started,
        ..
    } = &report.merged;
    let tried: usize = checks.iter().map(|it| it.attempted).sum();
    let failed: usize = checks.iter().map(|it| it.failed).sum();
    let mut out = String::new();
    let nodes = nodes.len();
    let _ = if report.healthy {
        writeln!(
            out,
            "healthy: all {tried} connections on {nodes} nodes behave as expected"
        )
    } else {
        writeln!(
            out,
            "UNHEALTHY: {failed} of {tried} connections on {nodes} nodes do not behave as expected"
        )
    };
    out.push('\n');
    out += &table(
        checks,
        &[
            ("CONNECTIONS", |check| cell(&check.description)),
            ("TRIED", |check| cell(check.attempted)),
            ("FAILED", |check| cell(check.failed)),
        ],
    );
    for check in checks.iter().filter(|it| it.failed > 0) {
        let _ = writeln!(out, "\nFailed: {}", check.description);
        for it in check.failures.iter().take(MAX_SHOWN_FAILURES) {
            let to = it.to.as_ref().map(|node| format!(" to {node}"));
            let text = format!(
                "{}{}, {} {} port {}: {}",
                it.from,
                to.unwrap_or_default(),
                it.protocol,
                it.address,
                it.port,
                it.text,
            );
            write_labeled(&mut out, "from", &text);
        }
        if check.failures.len() > MAX_SHOWN_FAILURES {
            write_labeled(&mut out, "", "... (-o json has more)");
        }
        if let Some(cause) = &check.likely_cause {
            write_labeled(&mut out, "probably", cause);
        }
    }
    if !not_started.is_empty() {
        out += "\nThese test pods have not started:\n";
        out += &table(
            not_started,
            &[
                ("NODE", |it| optional(it.node.as_ref())),
                ("POD", |it| cell(&it.pod)),
                ("REASON", |it| cell(&it.text)),
            ],
        );
    }
    out
}
