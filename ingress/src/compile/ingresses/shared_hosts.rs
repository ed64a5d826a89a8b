//! Reports the `tls` entries that affect the Ingresses of another namespace.

use super::source::IngressSource;
use super::tls::TlsHosts;
use crate::compile::Compilation;
use crate::table::ListenerRoutes;

impl Compilation<'_> {
    /// Reports each host of this Ingress that another namespace causes to be redirected to HTTPS.
    /// That happens when an Ingress in the other namespace lists the host under `tls` without a
    /// usable certificate.
    pub(super) fn report_foreign_redirects(&mut self, source: &IngressSource<'_>, tls: &TlsHosts) {
        let namespace = &source.object.name.namespace;
        for host in source.hosts().into_iter().flatten() {
            let mut listing = tls.without_certificate.matching(host);
            let is_own = listing.any(|it| it.contains(namespace));
            let is_broken = tls.is_listed(host) && tls.certificate(host).is_none();
            if is_own || !self.options.redirect || !is_broken {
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
