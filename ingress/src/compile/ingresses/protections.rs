//! Converts the annotations of an Ingress into access restrictions and problem reports.
//!
//! An unenforceable restriction gives 503 on all paths of the Ingress and on its default backend.
//! For a regular expression such as `/admin(/|$)`, that covers every path that starts with
//! `/admin`. Another controller's allowlist with `0.0.0.0/0` but not `::/0` blocks only IPv6
//! clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use viaduct_model::Problem;

use super::annotations::{ACCEPT, AnnotationMeaning, accepted, classify, is_accepted};
use super::differences::is_ignored_by_nginx;
use super::nginx::{OLD_PREFIX, Outcome};
use super::source::IngressSource;
use super::tls::TlsHosts;
use crate::compile::Compilation;
use crate::table::restrictions::{DenialScope, HostTls, Restrictions};

impl Compilation<'_> {
    /// Returns the access restrictions of an Ingress, and reports each of its annotations that
    /// Viaduct does not implement.
    pub(super) fn restrictions(
        &mut self,
        source: &IngressSource<'_>,
        tls: &TlsHosts,
    ) -> Restrictions {
        let annotations = &source.ingress.annotations;
        let accepted = accepted(annotations);
        let mut restrictions = Restrictions {
            denials: Vec::new(),
            tls_for_any_host: source.wants_tls_for_any_host()
                || source.nginx.https_redirect == Some(true),
            keeps_plain_http: source.nginx.https_redirect == Some(false),
        };
        let is_listed = |host: Option<&str>| {
            let host = host.unwrap_or_default().to_ascii_lowercase();
            tls.is_listed(&host)
        };
        let listed: BTreeSet<bool> = source.hosts().into_iter().map(is_listed).collect();
        let redirect = self.options.redirect;
        let mut denials = BTreeMap::<DenialScope, Arc<str>>::new();
        for key in annotations.keys() {
            let shown = key.escape_debug();
            let problem = |cause: &str, effect: &str, fix: &str| -> Problem {
                source.problem(format!("metadata.annotations[{shown}]"), cause, effect, fix)
            };
            match source.nginx.outcomes.get(key) {
                None => {}
                Some(Outcome::Implemented) => continue,
                Some(Outcome::Ignored(cause)) => {
                    self.report_ignored(source, key, cause);
                    continue;
                }
                Some(Outcome::Denies(cause)) => {
                    denials
                        .entry(DenialScope::All)
                        .or_insert_with(|| key.as_str().into());
                    let fix = format!(
                        "correct the annotation; or accept the risk by listing it in the annotation {ACCEPT}"
                    );
                    (self.output.problems).push(problem(cause, "the Ingress returns 503", &fix));
                    continue;
                }
            }
            let scope = match classify(key, annotations) {
                AnnotationMeaning::Irrelevant => continue,
                AnnotationMeaning::Ignored
                    if self.compares_with_nginx && is_ignored_by_nginx(source, key) =>
                {
                    continue;
                }
                AnnotationMeaning::Ignored => {
                    let cause = if key.starts_with(OLD_PREFIX)
                        && !self.options.behavior.old_annotation_prefix
                    {
                        "`old_annotation_prefix` is off in [ingress]"
                    } else {
                        "Viaduct does not implement this annotation"
                    };
                    self.report_ignored(source, key, cause);
                    continue;
                }
                AnnotationMeaning::Restricts(_)
                    if self.options.behavior.old_annotation_prefix
                        && key.strip_prefix(OLD_PREFIX) == Some("ssl-redirect") =>
                {
                    DenialScope::PlainHttpToTlsHosts
                }
                AnnotationMeaning::Restricts(scope) => scope,
            };
            let (cause, effect, fix) = wording(scope);
            let is_accepted = is_accepted(key, &accepted);
            if !is_accepted {
                denials.entry(scope).or_insert_with(|| key.as_str().into());
            }
            let mut hosts = listed.iter().map(|&is_listed| HostTls {
                is_listed,
                redirect,
            });
            if scope != DenialScope::Ipv6
                && !hosts.any(|it| restrictions.denies_plain_http(scope, it))
            {
                // The redirect already has the annotation's effect.
                continue;
            }
            if is_accepted {
                let effect = format!("the Ingress is served without it, as {ACCEPT} allows");
                self.output.warnings.push(problem(cause, &effect, fix));
            } else {
                let fix =
                    format!("{fix}; or accept the risk by listing it in the annotation {ACCEPT}");
                self.output.problems.push(problem(cause, effect, &fix));
            }
        }
        restrictions.denials.extend(denials);
        restrictions
    }

    /// Warns that the annotation `key` has no effect.
    pub(super) fn report_ignored(&mut self, source: &IngressSource<'_>, key: &str, cause: &str) {
        self.output.warnings.push(source.problem(
            format!("metadata.annotations[{}]", key.escape_debug()),
            cause,
            "it is ignored",
            "correct or remove it; docs/ingress-nginx.md lists the supported annotations",
        ));
    }
}

/// Returns three texts for the problem report about denied requests: the cause, the effect and the
/// suggested fix. `scope` specifies which requests are denied.
fn wording(scope: DenialScope) -> (&'static str, &'static str, &'static str) {
    match scope {
        DenialScope::All => (
            "this annotation can restrict access, and Viaduct does not enforce it",
            "the Ingress returns 503",
            "enforce the restriction in the backend, and remove the annotation",
        ),
        DenialScope::Ipv6 => (
            "this annotation restricts IPv6 clients, and Viaduct does not enforce source ranges",
            "the Ingress returns 503 to all IPv6 clients",
            "add ::/0 to the ranges",
        ),
        DenialScope::PlainHttp | DenialScope::PlainHttpToTlsHosts => (
            "this annotation requires HTTPS, but not every host is redirected",
            "the Ingress returns 503 over plain HTTP",
            "list the hosts under spec.tls, and keep `redirect = true` in [ingress]",
        ),
    }
}
