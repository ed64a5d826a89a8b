//! Reports where the settings of `[ingress]` make an Ingress differ from ingress-nginx. Only
//! `viaduct check --migrate` shows these warnings.

use http::{HeaderMap, Method};

use super::nginx::{OLD_PREFIX, Outcome};
use super::paths::{Neighbours, text_of};
use super::source::IngressSource;
use crate::compile::Compilation;
use crate::matching::request::normalize_path;
use crate::table::{ListenerRoutes, RequestView};

/// The annotations that send requests elsewhere, or weaken the redirect to HTTPS.
const ROUTING: [&str; 5] = [
    "app-root",
    "permanent-redirect",
    "rewrite-target",
    "ssl-redirect",
    "temporal-redirect",
];

/// Returns whether an annotation has no effect in ingress-nginx either.
pub(super) fn is_ignored_by_nginx(source: &IngressSource<'_>, key: &str) -> bool {
    key.strip_prefix("nginx.ingress.kubernetes.io/")
        .is_some_and(|name| {
            // Its rate limits are called `limit-*`.
            name.starts_with("rate-limit")
                || (name.starts_with("cors-") && source.nginx.cors.is_none())
        })
}

impl Compilation<'_> {
    pub(super) fn report_differences<'a>(
        &mut self,
        source: &IngressSource<'a>,
        neighbours: &Neighbours<'a>,
        listener: &ListenerRoutes,
    ) {
        if !self.compares_with_nginx || source.nginx.passthrough.is_some() {
            return;
        }
        self.report_old_prefix(source);
        self.report_error_pages(source);
        self.report_yielding_paths(source, listener);
        let behavior = &self.options.behavior;
        let mut report = |field: &str, cause: &str, effect: &str, key: &str| {
            let fix = format!(
                "set the chart value ingress.compatibility=ingress-nginx, or `{key}` in [ingress]"
            );
            (self.output.warnings).push(source.problem(field, cause, effect, fix));
        };
        if behavior.hsts.is_empty() && !source.ingress.certificates.is_empty() {
            let effect = "HTTPS responses lack ingress-nginx's Strict-Transport-Security";
            report("spec.tls", "HSTS is off", effect, "hsts");
        }
        let mut keys = source.nginx.outcomes.keys();
        let has_own = keys.any(|it| it.ends_with("/proxy-request-buffering"));
        if !behavior.request_buffering && !has_own && source.nginx.redirect.is_none() {
            let effect = "a chunked request reaches the backend without Content-Length";
            report("", "request buffering is off", effect, "request_buffering");
        }
        for (field, host, path) in source.paths().filter(|_| !behavior.nginx_paths) {
            let text = text_of(path);
            if path.exact || text == "/" || neighbours.has_regexes(host) {
                continue;
            }
            let field = format!("{field}.path");
            if let Some(bare) = text.strip_suffix('/') {
                let cause = format!("ingress-nginx redirects {bare:?} to {text:?}");
                report(&field, &cause, "the request is forwarded", "nginx_paths");
            } else if path.implementation_specific {
                let cause = format!("the ImplementationSpecific path {text:?} counts as Prefix");
                let effect = format!("it can miss paths such as {:?}", format!("{text}-x"));
                report(&field, &cause, &effect, "nginx_paths");
            }
        }
    }

    /// Reports each path that `nginx_paths` does not widen, because of a protected rule.
    fn report_yielding_paths(&mut self, source: &IngressSource<'_>, listener: &ListenerRoutes) {
        for (field, host, path) in source.paths().filter(|_| self.options.behavior.nginx_paths) {
            let text = normalize_path(text_of(path).as_bytes()).unwrap_or("/".into());
            if !path.implementation_specific || text.ends_with('/') || source.nginx.is_regex(&text)
            {
                continue;
            }
            let example = format!("{text}-x");
            let found = listener.find(&RequestView {
                host: &host.unwrap_or_default().to_ascii_lowercase(),
                path: &example,
                query: b"",
                method: &Method::GET,
                headers: &HeaderMap::new(),
            });
            if let Some((_, rule)) = found
                && rule.is_protected()
                && !rule.path.starts_with(&*text)
            {
                self.output.warnings.push(source.problem(
                    format!("{field}.path"),
                    format!("Ingress {} protects paths such as {example:?}", rule.source),
                    format!("unlike in ingress-nginx, {text:?} does not match them"),
                    "add a path for each one that this Ingress must serve",
                ));
            }
        }
    }

    fn report_error_pages(&mut self, source: &IngressSource<'_>) {
        let rule = source.nginx.rule("");
        let codes = &rule.settings.error_codes;
        let (effect, fix) = if !codes.is_empty() && source.nginx.default_backend.is_none() {
            (
                "these errors get an empty body",
                "name a Service in default-backend",
            )
        } else if rule.checks_clients() && codes.iter().any(|it| matches!(it, 401 | 403)) {
            (
                "clients that the proxy refuses get plain text",
                "remove 401 and 403",
            )
        } else {
            return;
        };
        let field = "metadata.annotations[nginx.ingress.kubernetes.io/custom-http-errors]";
        let cause = "only default-backend supplies error pages, and only to admitted clients";
        (self.output.warnings).push(source.problem(field, cause, effect, fix));
    }

    fn report_old_prefix(&mut self, source: &IngressSource<'_>) {
        let outcomes = &source.nginx.outcomes;
        for key in ROUTING.map(|it| [OLD_PREFIX, it].concat()) {
            let is_idle = key.ends_with("/rewrite-target")
                && source
                    .paths()
                    .all(|it| !source.nginx.is_regex(text_of(it.2)))
                || key.ends_with("/ssl-redirect") && source.ingress.certificates.is_empty();
            if outcomes.get(&key) == Some(&Outcome::Implemented)
                && !outcomes.contains_key(&format!("nginx.{key}"))
                && !is_idle
            {
                self.output.warnings.push(source.problem(
                    format!("metadata.annotations[{key}]"),
                    "ingress-nginx ignores this prefix, unless --annotations-prefix names it",
                    "the annotation takes effect",
                    "if that is not wanted, turn `old_annotation_prefix` off in [ingress]",
                ));
            }
        }
    }
}
