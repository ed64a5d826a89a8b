//! Handles the effects of one Ingress on others that serve the same host.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::annotations::{
    ACCEPT, AnnotationMeaning, accepted, classify, is_accepted, is_host_wide,
};
use super::nginx::Outcome;
use super::{IngressSource, TlsHosts};
use crate::compile::Compilation;
use crate::hosts::HostMap;
use crate::restrictions::{CHALLENGES, DenialScope};
use crate::table::ListenerRoutes;

/// The annotations that restrict access to a whole host but that Viaduct does not enforce. The map
/// goes from `(namespace, host)` to `(Ingress name, annotation name)`. An annotation affects only
/// Ingresses in its own namespace, so that one namespace cannot cause another namespace's requests
/// to be denied.
pub(super) struct HostWideDenials<'a>(BTreeMap<(&'a str, &'a str), (&'a str, &'a str)>);

impl<'a> HostWideDenials<'a> {
    pub(super) fn from_sources(sources: &'a [IngressSource<'a>]) -> Self {
        let mut found = BTreeMap::new();
        for source in sources {
            let all = &source.ingress.annotations;
            let accepted = accepted(all);
            let Some(key) = all.keys().find(|key| {
                is_host_wide(key)
                    && source.nginx.outcomes.get(*key) != Some(&Outcome::Implemented)
                    && classify(key, all) == AnnotationMeaning::Restricts(DenialScope::All)
                    && !is_accepted(key, &accepted)
            }) else {
                continue;
            };
            for host in source.hosts().into_iter().flatten() {
                let entry = found.entry((&*source.object.name.namespace, host));
                entry.or_insert((&*source.name, key.as_str()));
            }
        }
        Self(found)
    }
}

impl Compilation<'_> {
    /// Returns the hosts of this Ingress whose requests are denied because of another Ingress. That
    /// happens if the other Ingress has an annotation that restricts the whole host and that
    /// Viaduct does not enforce. Also reports a problem for each such host.
    pub(super) fn denied_hosts(
        &mut self,
        source: &IngressSource<'_>,
        host_wide: &HostWideDenials<'_>,
    ) -> HostMap<Arc<str>> {
        let mut denied = HostMap::<Arc<str>>::default();
        let mut paths = source.ingress.rules.iter().flat_map(|it| &it.paths);
        let is_solver = paths.all(|it| it.path.starts_with(CHALLENGES));
        if is_solver && source.ingress.default.is_none() {
            return denied;
        }
        for host in source.hosts().into_iter().flatten() {
            let found = host_wide.0.get(&(&*source.object.name.namespace, host));
            let Some(&(other, key)) = found.filter(|it| it.0 != &*source.name) else {
                continue;
            };
            *denied.entry(Some(host)) = key.into();
            self.output.problems.push(source.problem(
                "spec.rules",
                format!(
                    "Ingress {other} protects all of {host:?} with {key:?}, which is not enforced"
                ),
                "the Ingress returns 503 for that host",
                format!(
                    "remove that annotation from Ingress {other}, or list it there in {ACCEPT}"
                ),
            ));
        }
        denied
    }

    /// Reports each host of this Ingress that another namespace causes to be redirected to HTTPS.
    /// That happens when an Ingress in the other namespace lists the host under `tls` without a
    /// usable certificate.
    pub(super) fn report_foreign_redirects(&mut self, source: &IngressSource<'_>, tls: &TlsHosts) {
        let namespace = &source.object.name.namespace;
        for host in source.hosts().into_iter().flatten() {
            let mut listing = tls.without_certificate.matching(host);
            let is_own = listing.any(|it| it.contains(namespace));
            if is_own || !self.options.redirect || tls.certificates.matching(host).next().is_some()
            {
                continue;
            }
            if let Some(other) = tls.without_certificate.matching(host).flatten().next() {
                self.output.problems.push(source.problem(
                    "spec.rules",
                    format!("namespace {other} lists {host:?} under tls, without a certificate"),
                    "plain HTTP is redirected, and HTTPS fails",
                    "provide a certificate for the host, or remove that tls entry",
                ));
            }
        }
    }

    /// Reports each host that this Ingress lists under `tls` without defining rules for it, if
    /// another namespace has a wildcard rule that matches the host. The `tls` entry prevents the
    /// host's requests from reaching that wildcard rule.
    pub(super) fn report_hidden_wildcards(
        &mut self,
        source: &IngressSource<'_>,
        listener: &ListenerRoutes,
    ) {
        let namespace = &source.object.name.namespace;
        for host in source.ingress.certificates.iter().flat_map(|it| &it.hosts) {
            let mut sites = listener.sites.matching(host);
            let (Some(site), Some(wider)) = (sites.next(), sites.next()) else {
                continue;
            };
            let mut hidden = wider.namespaces.difference(&site.namespaces);
            if site.namespaces.contains(namespace)
                && !site.has_paths()
                && wider.has_paths()
                && let Some(other) = hidden.next()
            {
                self.output.problems.push(source.problem(
                    "spec.tls",
                    format!("{host:?} has no rule, except a wildcard of namespace {other}"),
                    "its requests do not reach that namespace",
                    "add a rule for the host in the namespace that serves it",
                ));
            }
        }
    }
}
