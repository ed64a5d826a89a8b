//! Renders the report of `viaduct check --migrate`.

use viaduct_api::finding::Verdict;
use viaduct_api::migrate::{MigrationReport, ObjectVerdict};

/// Lists each object with its findings, then the assumptions and the totals.
pub(crate) fn migration_text(report: &MigrationReport) -> String {
    let mut lines = Vec::new();
    lines.extend(report.unread.iter().map(|it| format!("unread   {it}")));
    for object in &report.objects {
        lines.push(format!("{:<8} {}", word(object.verdict), title(object)));
        for it in &object.findings {
            let colon = if it.field.is_empty() { "" } else { ": " };
            let (field, cause, effect) = (&it.field, &it.cause, &it.effect);
            lines.push(format!("           {field}{colon}{cause}; {effect}"));
            lines.push(format!("             fix: {}", it.fix));
        }
    }
    if !report.configuration.is_empty() {
        lines.push("\n# MetalLB's pools, for viaduct.toml:".to_owned());
        lines.extend_from_slice(&report.configuration);
    }
    if !report.values.is_empty() {
        lines.push(
            "\n# Chart values. Those under `config` are also tables of viaduct.toml:".to_owned(),
        );
        lines.extend_from_slice(&report.values);
    }
    lines.push(String::new());
    lines.extend(report.notes.iter().map(|it| format!("note: {it}")));
    let totals = [Verdict::Works, Verdict::Differs, Verdict::Refused].map(|verdict| {
        let objects = report.objects.iter().filter(|it| it.verdict == verdict);
        format!("{} {}", word(verdict), objects.count())
    });
    let (source, unread) = (&report.source, report.unread.len());
    lines.push(format!("{source}: {}, unread {unread}", totals.join(", ")));
    lines.join("\n") + "\n"
}

fn word(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Works => "works",
        Verdict::Differs => "differs",
        Verdict::Refused => "refused",
    }
}

/// Names an object. Another project's kind includes its group, because kinds are not unique.
fn title(object: &ObjectVerdict) -> String {
    let group = object.api_version.split_once('/').map(|it| it.0);
    let group = group.filter(|it| !it.ends_with(".k8s.io"));
    let group = group.map(|it| format!(".{it}")).unwrap_or_default();
    let slash = if object.namespace.is_empty() { "" } else { "/" };
    let location = object.location.as_ref().map(|it| format!(" ({it})"));
    let (kind, namespace, name) = (&object.kind, &object.namespace, &object.name);
    let location = location.unwrap_or_default();
    format!("{kind}{group} {namespace}{slash}{name}{location}")
}
