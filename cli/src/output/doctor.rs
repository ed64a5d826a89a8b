//! Renders `viaduct doctor`.

use std::collections::BTreeSet;
use std::fmt::Write;

use viaduct_api::doctor::{Diagnosis, PathReport, PathState};
use viaduct_kubernetes::is_warning_effect;

use super::table::{Column, cell, optional, table, write_labeled};

const COLUMNS: [Column<'static, PathReport>; 5] = [
    ("NODE", |path| cell(&path.node)),
    ("ADDRESS", |path| optional(path.tunnel.map(|it| it.address))),
    ("RTT", |path| optional(path.round_trip_us.map(milliseconds))),
    ("BYTES", |path| {
        optional(path.tunnel.and_then(|it| it.bytes))
    }),
    ("", |path| cell(&path.text)),
];

pub(crate) fn doctor_text(report: &Diagnosis) -> String {
    let mut out = summary(report);
    if !report.paths.is_empty() {
        out.push('\n');
        out += &table(&report.paths, &COLUMNS);
    }
    write_path_fixes(&mut out, report.paths.iter());
    for problem in &report.problems {
        out.push('\n');
        let is_warning = problem.effect.as_deref().is_some_and(is_warning_effect);
        let title = if is_warning { "warning" } else { "problem" };
        write_labeled(&mut out, title, &problem.text);
        if let Some(fix) = &problem.fix {
            write_labeled(&mut out, "to fix it", fix);
        }
    }
    for note in &report.notes {
        out.push('\n');
        write_labeled(&mut out, "note", note);
    }
    out
}

/// Appends each fix once, even if it applies to several nodes.
pub(super) fn write_path_fixes<'a>(out: &mut String, paths: impl Iterator<Item = &'a PathReport>) {
    let fixes: BTreeSet<&str> = paths.filter_map(|it| it.fix.as_deref()).collect();
    if !fixes.is_empty() {
        out.push('\n');
    }
    for fix in fixes {
        write_labeled(out, "to fix it", fix);
    }
}

/// Renders the overall result, and which paths and datapaths were tested.
fn summary(report: &Diagnosis) -> String {
    let paths = &report.paths;
    let good = paths.iter().filter(|it| it.state == PathState::Ok).count();
    let mut out = String::new();
    let health = if report.healthy {
        "healthy"
    } else {
        "UNHEALTHY"
    };
    let (node, tested, total) = (&report.node, paths.len(), report.known_paths);
    let _ = match report.ready {
        Some(ready) => writeln!(
            out,
            "{health}: node {node} is {}; {good} of {tested} paths to other nodes work",
            if ready { "ready" } else { "not ready" },
        ),
        None => writeln!(
            out,
            "{health}: no agent was queried; {good} of {tested} configured nodes respond"
        ),
    };
    if total > tested {
        let _ = writeln!(
            out,
            "Only {tested} of {total} paths were tested; --nodes N tests more."
        );
    }
    if paths.is_empty() && total == 0 && report.ready.is_some() {
        out += "No path was tested: there are no other nodes, or the kernel fallback is disabled \
             (kernel_fallback.enabled = false).\n";
    }
    if report.unresolved_routes > 0 {
        let count = report.unresolved_routes;
        let _ = writeln!(
            out,
            "{count} routes are unusable: `viaduct routes` shows why."
        );
    }
    if let Some(pod) = &report.source_pod {
        let _ = writeln!(
            out,
            "Tested from this host, and as pod {pod} through the fast path and workers."
        );
    } else if let Some(why) = &report.skip_reason
        && !paths.is_empty()
    {
        let _ = writeln!(
            out,
            "Tested from this host only, not through the fast path and workers: {why}."
        );
    }
    out
}

fn milliseconds(micros: u64) -> String {
    format!("{}.{:02} ms", micros / 1000, micros % 1000 / 10)
}
