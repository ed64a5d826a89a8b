//! Chooses a short label selector that matches one workload's pods, also after a new release.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use viaduct_api::history::HistoryPod;
use viaduct_model::workload::{APP_LABELS, JOB_NAME_LABEL, is_stable_label};

use super::yaml::{list, scalar};
use crate::traffic::directory::{Directory, Workload};

/// The last words of the label keys whose values usually change with a release.
const RELEASE_WORDS: [&str; 10] = [
    "version",
    "chart",
    "revision",
    "generation",
    "commit",
    "sha",
    "hash",
    "checksum",
    "build",
    "uid",
];

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Selector<'a> {
    pub(super) labels: BTreeMap<&'a str, &'a str>,
    /// The keys that must exist, or must not.
    exists: BTreeMap<&'a str, bool>,
}

/// Returns the stable labels that all `pods` share, the most telling first.
pub(super) fn stable_labels<'a>(pods: &[&'a HistoryPod]) -> Vec<(&'a str, &'a str)> {
    let shared = pods
        .iter()
        .take(1)
        .flat_map(|it| &it.labels)
        .filter(|(key, value)| {
            let last_word = key.rsplit(['/', '.', '-', '_']).next().unwrap_or_default();
            is_stable_label(key)
                && !RELEASE_WORDS
                    .iter()
                    .any(|it| it.eq_ignore_ascii_case(last_word))
                && pods.iter().all(|it| it.labels.get(*key) == Some(value))
        });
    let mut labels: Vec<_> = shared.map(|(key, value)| (&**key, &**value)).collect();
    let preferred =
        APP_LABELS
            .into_iter()
            .chain(["app.kubernetes.io/instance", "name", "run", "component"]);
    labels.sort_by_key(|(key, _)| preferred.clone().take_while(|it| it != key).count());
    labels
}

impl<'a> Selector<'a> {
    /// Returns a workload's selector, and the other workloads that it cannot exclude.
    pub(super) fn of(
        workload: Workload<'a>,
        directory: &Directory<'a>,
    ) -> (Self, BTreeSet<Workload<'a>>) {
        let pods = &directory.workloads[&workload];
        let mut others = directory
            .in_namespace(workload.namespace)
            .filter(|it| *it.0 != workload)
            .collect::<Vec<_>>();
        let mut selector = Self::default();
        for (key, value) in stable_labels(pods) {
            let before = others.len();
            selector.labels.insert(key, value);
            others.retain(|it| selector.matches_any(it.1));
            if others.len() == before && selector.labels.len() > 1 {
                selector.labels.remove(key);
            }
        }
        let is_job =
            |pods: &[&HistoryPod]| pods.iter().all(|it| it.labels.contains_key(JOB_NAME_LABEL));
        if is_job(pods) && (selector.labels.is_empty() || others.iter().any(|it| !is_job(it.1))) {
            selector.exists.insert(JOB_NAME_LABEL, true);
        }
        // A canary or a Job often has the labels of another workload, and one more.
        for (_, other) in &others {
            if selector.matches_any(other) {
                let keys = stable_labels(other).into_iter().map(|it| it.0);
                let mut keys = keys.chain(is_job(other).then_some(JOB_NAME_LABEL));
                let key = keys.find(|key| pods.iter().all(|it| !it.labels.contains_key(*key)));
                selector.exists.extend(key.map(|it| (it, false)));
            }
        }
        others.retain(|it| selector.matches_any(it.1));
        (selector, others.into_iter().map(|it| *it.0).collect())
    }

    fn matches_any(&self, pods: &[&HistoryPod]) -> bool {
        pods.iter().any(|pod| {
            self.labels
                .iter()
                .all(|(key, value)| pod.labels.get(*key).is_some_and(|it| it == value))
                && self
                    .exists
                    .iter()
                    .all(|(key, exists)| pod.labels.contains_key(*key) == *exists)
        })
    }
}

impl fmt::Display for Selector<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = Vec::new();
        if !self.labels.is_empty() {
            let labels = self
                .labels
                .iter()
                .map(|(key, value)| format!("{}: {}", scalar(key), scalar(value)));
            fields.push(format!("matchLabels: {{{}}}", list(labels)));
        }
        if !self.exists.is_empty() {
            let terms = self.exists.iter().map(|(key, exists)| {
                let operator = if *exists { "Exists" } else { "DoesNotExist" };
                format!("{{key: {}, operator: {operator}}}", scalar(key))
            });
            fields.push(format!("matchExpressions: [{}]", list(terms)));
        }
        write!(f, "podSelector: {{{}}}", list(fields))
    }
}
