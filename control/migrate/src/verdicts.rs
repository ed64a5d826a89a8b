//! Collects the findings about each object, and turns them into the report.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use serde_json::Value;
use viaduct_api::finding::{Finding, Verdict};
use viaduct_api::migrate::{MigrationReport, ObjectVerdict};
use viaduct_kubernetes::{Inventory, ListedObject};
use viaduct_model::Problem;

/// The kinds that the agent reads only to interpret others. They get no verdict of their own.
const SUPPORTING: [&str; 5] = ["Node", "Namespace", "EndpointSlice", "Secret", "ConfigMap"];

/// The objects, and the findings so far. An object is identified by its index.
pub(super) struct Verdicts {
    objects: Rc<[ListedObject]>,
    /// The findings about each object, or `None` if the object is left out of the report.
    findings: Vec<Option<Vec<Finding>>>,
    /// Maps `Kind namespace/name` to the accepted definition that counts.
    accepted: HashMap<String, usize>,
    pub(super) report: MigrationReport,
    /// The chart values to print.
    pub(super) values: Value,
}

/// Builds a finding from its field, cause, effect and fix.
pub(super) fn finding(verdict: Verdict, texts: [&str; 4]) -> Finding {
    let [field, text, effect, fix] = texts.map(str::to_owned);
    Finding {
        verdict,
        field,
        cause: text,
        effect,
        fix,
    }
}

/// Returns the items of a JSON array. Any other value has none.
pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the fields of a JSON object. Any other value has none.
pub(super) fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// Returns a value as text. A file may leave it unquoted.
pub(super) fn text(value: &Value) -> String {
    let text = value.as_str().map(str::to_owned);
    text.unwrap_or_else(|| value.to_string())
}

/// Returns whether a space-separated list has `word`.
pub(super) fn lists(words: &str, word: &str) -> bool {
    words.split(' ').any(|it| it == word)
}

/// Returns an object's API group.
pub(super) fn group(object: &ListedObject) -> &str {
    let parts = object.reference.api_version.split_once('/');
    parts.map_or("", |it| it.0)
}

fn of_problem(verdict: Verdict, it: &Problem) -> Finding {
    finding(verdict, [&it.field, &it.cause, &it.effect, &it.fix])
}

impl Verdicts {
    /// Starts with the mistakes that reading the objects has found.
    pub(super) fn new(mut inventory: Inventory) -> Self {
        inventory.objects.retain(|it| match &*it.reference.kind {
            "Pod" => false,
            "Secret" => {
                let has = |key| {
                    ["data", "stringData"]
                        .iter()
                        .any(|at| !it.json[at][key].is_null())
                };
                it.json["type"] == "kubernetes.io/tls"
                    || ["tls.crt", "ca.crt", "auth"].into_iter().any(has)
            }
            _ => true,
        });
        let objects: Rc<[ListedObject]> = inventory.objects.into();
        let mut all = Self {
            objects: Rc::clone(&objects),
            findings: vec![None; objects.len()],
            accepted: HashMap::new(),
            values: Value::Null,
            report: MigrationReport {
                source: inventory.source,
                unread: inventory.unread,
                ..MigrationReport::default()
            },
        };
        for entry in inventory.skipped {
            all.note(format!("skipped {entry}"));
        }
        for (index, object) in objects.iter().enumerate() {
            for problem in &object.refusals {
                all.add(index, of_problem(Verdict::Refused, problem));
            }
            if !object.is_accepted {
                continue;
            }
            let earlier = all.accepted.insert(object.reference.to_string(), index);
            if SUPPORTING.contains(&&*object.reference.kind) {
                continue;
            }
            all.list(index);
            for problem in &object.warnings {
                all.add(index, of_problem(Verdict::Differs, problem));
            }
            if let Some((earlier, location)) = earlier.zip(object.location.as_ref()) {
                let cause = format!("defined again at {location}");
                let effect = "only the last definition is checked";
                let fix = "check the rendered manifests of one cluster";
                let texts = ["", &cause, effect, fix];
                all.add(earlier, finding(Verdict::Differs, texts));
            }
        }
        all
    }

    pub(super) fn objects(&self) -> Rc<[ListedObject]> {
        Rc::clone(&self.objects)
    }

    /// Returns the objects that Viaduct would store, each with its index.
    pub(super) fn accepted(&self) -> impl Iterator<Item = (usize, &ListedObject)> {
        let all = self.objects.iter().enumerate();
        all.filter(|(index, it)| self.accepted.get(&it.reference.to_string()) == Some(index))
    }

    /// Returns the index of the accepted object `Kind namespace/name`.
    pub(super) fn find(&self, object: &str) -> Option<usize> {
        self.accepted.get(object).copied()
    }

    /// Includes an object in the report, even if it has no findings.
    pub(super) fn list(&mut self, index: usize) -> &mut Vec<Finding> {
        self.findings[index].get_or_insert_default()
    }

    /// Leaves an object out of the report.
    pub(super) fn omit(&mut self, index: usize) {
        self.findings[index] = None;
    }

    pub(super) fn add(&mut self, index: usize, finding: Finding) {
        let all = self.list(index);
        if !all.contains(&finding) {
            all.push(finding);
        }
    }

    /// Adds a finding about the accepted object `Kind namespace/name`, if there is one.
    pub(super) fn add_named(&mut self, object: &str, finding: Finding) {
        if let Some(index) = self.find(object) {
            self.add(index, finding);
        }
    }

    pub(super) fn add_problem(&mut self, verdict: Verdict, problem: &Problem) {
        self.add_named(&problem.object.to_string(), of_problem(verdict, problem));
    }

    pub(super) fn note(&mut self, text: impl Into<String>) {
        self.report.notes.push(text.into());
    }

    /// Names the kinds that no check has read, since any of them may be misspelt.
    fn note_unchecked_kinds(&mut self) {
        let all = self.objects.iter().zip(&self.findings);
        let unchecked = all.filter(|(object, findings)| !object.is_accepted && findings.is_none());
        let kinds: BTreeSet<_> = unchecked
            .map(|it| it.0.reference.kind.escape_debug().to_string())
            .collect();
        if !kinds.is_empty() {
            let kinds = Vec::from_iter(kinds).join(", ");
            self.note(format!(
                "skipped objects of unrelated or misspelt kinds: {kinds}"
            ));
        }
    }

    pub(super) fn into_report(mut self) -> MigrationReport {
        self.note_unchecked_kinds();
        let listed = self.objects.iter().zip(self.findings);
        let listed = listed.filter_map(|(object, findings)| {
            let (reference, mut findings) = (&object.reference, findings?);
            findings.sort_by_key(|it| Reverse(it.verdict));
            Some(ObjectVerdict {
                api_version: reference.api_version.clone(),
                kind: reference.kind.clone(),
                namespace: reference.name.namespace.to_string(),
                name: reference.name.name.to_string(),
                location: object.location.clone(),
                verdict: findings.first().map_or(Verdict::Works, |it| it.verdict),
                findings,
            })
        });
        let mut objects: Vec<_> = listed.collect();
        // Policies come first, because a lost policy opens traffic.
        objects.sort_by_cached_key(|it| {
            let name = [&it.kind, &it.namespace, &it.name].map(String::clone);
            (Reverse(it.verdict), !it.kind.ends_with("Policy"), name)
        });
        let is_refused = objects.iter().any(|it| it.verdict == Verdict::Refused);
        MigrationReport {
            ok: !is_refused && self.report.unread.is_empty(),
            objects,
            values: super::values::yaml(&self.values),
            ..self.report
        }
    }
}
