//! Merges the backends of canary Ingresses into the rules of their main Ingresses.

use std::collections::{BTreeMap, BTreeSet};

use viaduct_model::PathRule;

use super::annotations::{AnnotationMeaning, accepted, classify, is_accepted};
use super::nginx::Outcome;
use super::source::IngressSource;
use crate::compile::Compilation;
use crate::table::action::{RuleAction, TrafficSplit, WeightedBackend};
use crate::table::restrictions::DenialScope;

/// A namespace, a host, a path and whether it is exact.
type PathKey<'a> = (&'a str, Option<&'a str>, &'a str, bool);

/// The paths of canary Ingresses that no main Ingress has claimed yet, each with its field.
pub(super) struct Canaries<'a>(BTreeMap<PathKey<'a>, Vec<CanaryPath<'a>>>);

type CanaryPath<'a> = (&'a IngressSource<'a>, String, &'a PathRule);

fn key<'a>(
    source: &'a IngressSource<'_>,
    host: Option<&'a str>,
    path: &'a PathRule,
) -> PathKey<'a> {
    (&source.object.name.namespace, host, &path.path, path.exact)
}

impl<'a> Canaries<'a> {
    pub(super) fn new(sources: &'a [IngressSource<'a>]) -> Self {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for source in sources {
            let default = source.ingress.default.iter();
            let default = default.map(|it| ("spec.defaultBackend".to_owned(), None, it));
            for (field, host, path) in source.paths().chain(default) {
                all.entry(key(source, host, path))
                    .or_default()
                    .push((source, field, path));
            }
        }
        Self(all)
    }
}

impl Compilation<'_> {
    /// Adds the backend of the oldest canary for a path of `main` to the path's action.
    pub(super) fn add_canary<'a>(
        &mut self,
        canaries: &mut Canaries<'a>,
        (main, host, path): (&'a IngressSource<'a>, Option<&'a str>, &'a PathRule),
        action: &mut RuleAction,
    ) {
        let waiting = canaries.0.get_mut(&key(main, host, path));
        let Some((source, field, own)) = waiting.filter(|it| !it.is_empty()).map(|it| it.remove(0))
        else {
            return;
        };
        let (all, of_main) = (&source.ingress.annotations, &main.ingress.annotations);
        let waived: BTreeSet<_> = accepted(all);
        if let Some(key) = all.keys().find(|key| {
            let meaning = classify(key, all);
            matches!(meaning, AnnotationMeaning::Restricts(it) if it != DenialScope::PlainHttpToTlsHosts)
                && !is_accepted(key, &waived)
                && all.get(*key) != of_main.get(*key)
        }) {
            self.output.problems.push(source.problem(
                format!("metadata.annotations[{}]", key.escape_debug()),
                format!("a canary has only the restrictions of its main Ingress, {}", main.name),
                "the canary gets no requests",
                "remove the annotation, or give the main Ingress the same one",
            ));
            return;
        }
        let backend = self.backend(source, &field, own);
        let (Some(canary), Some(backend), Some(first)) = (
            &source.nginx.canary,
            backend,
            action.backends.all().next().cloned(),
        ) else {
            return;
        };
        if backend.is_empty() {
            return;
        }
        let backends = [first, self.adapt(main, backend)]
            .into_iter()
            .zip(canary.weights);
        let choices = backends.map(|(backend, weight)| WeightedBackend {
            weight,
            backend: Some(backend),
            ..WeightedBackend::default()
        });
        action.backends = TrafficSplit::new(choices.collect());
        action.annotated.get_or_insert_default().canary = Some(canary.selector.clone());
    }

    /// Reports the invalid annotations of canaries, and the paths that no main Ingress has claimed.
    pub(super) fn report_canaries(&mut self, sources: &[IngressSource<'_>], left: &Canaries<'_>) {
        for source in sources {
            for (key, outcome) in &source.nginx.outcomes {
                if let Outcome::Ignored(cause) = outcome {
                    self.report_ignored(source, key, cause);
                }
            }
        }
        for (source, field, _) in left.0.values().flatten() {
            self.output.problems.push(source.problem(
                field,
                "no Ingress of the namespace has this host and path, or it has an older canary",
                "the canary gets no requests",
                "give the canary the host, path and pathType of its main Ingress",
            ));
        }
    }
}
