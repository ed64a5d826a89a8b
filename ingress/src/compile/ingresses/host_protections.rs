//! Applies the annotations that protect a whole host to the rules of all Ingresses for that host.
//!
//! An annotation protects only the rules of its own namespace, so that it cannot deny the requests
//! for another namespace's paths of that host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::annotations::{
    ACCEPT, AnnotationMeaning, accepted, classify, is_accepted, is_host_wide,
};
use super::nginx::Outcome;
use super::source::{IngressSource, wildcard_of};
use crate::annotated::client_certificates::ClientCertificatePolicy;
use crate::annotated::headers::HeaderEdits;
use crate::compile::Compilation;
use crate::matching::hosts::HostMap;
use crate::table::ListenerRoutes;
use crate::table::action::RuleAction;
use crate::table::restrictions::{CHALLENGES, DenialScope};

/// The protected hosts, by namespace and lowercase host. The host `None` stands for any host.
#[derive(Default)]
pub(super) struct HostProtections<'a>(BTreeMap<(&'a str, Option<String>), HostProtection<'a>>);

struct HostProtection<'a> {
    /// The oldest Ingress that protects the host.
    owner: &'a IngressSource<'a>,
    client_certificates: Option<&'a Arc<ClientCertificatePolicy>>,
    headers: Option<&'a Arc<HeaderEdits>>,
    /// An annotation that Viaduct cannot enforce, after the name of its Ingress.
    unenforced: Option<(&'a str, &'a str)>,
    /// The other Ingresses whose denial has been reported.
    reported: BTreeSet<&'a str>,
}

impl HostProtection<'_> {
    /// Returns whether the protection does more than change headers.
    fn restricts(&self) -> bool {
        self.client_certificates.is_some() || self.unenforced.is_some()
    }
}

fn lowercase(host: Option<&str>) -> Option<String> {
    host.map(str::to_ascii_lowercase)
}

/// Returns an annotation that restricts whole hosts and that Viaduct cannot enforce.
fn unenforced_annotation<'a>(source: &IngressSource<'a>) -> Option<&'a str> {
    let all = &source.ingress.annotations;
    let accepted = accepted(all);
    all.keys().map(String::as_str).find(|key| {
        is_host_wide(key)
            && source.nginx.outcomes.get(*key) != Some(&Outcome::Implemented)
            && classify(key, all) == AnnotationMeaning::Restricts(DenialScope::All)
            && !is_accepted(key, &accepted)
    })
}

/// Returns whether the Ingress serves only ACME challenges, as cert-manager's solver does.
pub(super) fn is_solver(source: &IngressSource<'_>) -> bool {
    let mut paths = source.ingress.rules.iter().flat_map(|it| &it.paths);
    source.ingress.default.is_none() && paths.all(|it| it.path.starts_with(CHALLENGES))
}

impl<'a> HostProtections<'a> {
    pub(super) fn new(sources: &'a [IngressSource<'a>]) -> Self {
        let mut all = Self::default();
        for source in sources {
            let policy = source.nginx.client_certificates.as_ref();
            let unenforced = unenforced_annotation(source).map(|key| (&*source.name, key));
            let headers = source.nginx.host_headers.as_ref();
            if policy.is_none() && headers.is_none() && unenforced.is_none() {
                continue;
            }
            for host in source.hosts() {
                let key = (&*source.object.name.namespace, lowercase(host));
                let protection = all.0.entry(key).or_insert(HostProtection {
                    owner: source,
                    client_certificates: None,
                    headers: None,
                    unenforced: None,
                    reported: BTreeSet::new(),
                });
                protection.client_certificates = protection.client_certificates.or(policy);
                protection.headers = protection.headers.or(headers);
                protection.unenforced = protection.unenforced.or(unenforced);
            }
        }
        all
    }

    /// Keeps the rules of wider host patterns away from the protected hosts. Returns the hosts
    /// whose clients are asked for a certificate.
    pub(super) fn isolate(&self, listener: &mut ListenerRoutes) -> HostMap<bool> {
        let mut with_certificates = HostMap::default();
        for ((_, host), protection) in &self.0 {
            listener.site(host.as_deref()).is_isolated = true;
            if protection.client_certificates.is_some() {
                *with_certificates.entry(host.as_deref()) = true;
            }
        }
        if with_certificates.values().next().is_none() {
            return with_certificates;
        }
        // A wider pattern must not make browsers ask for a certificate at another namespace's host.
        for site in listener
            .sites
            .values()
            .filter(|it| !it.namespaces.is_empty())
        {
            let host = lowercase(site.host.as_deref());
            let patterns = [host.as_deref().and_then(wildcard_of), host, None];
            *with_certificates.entry(site.host.as_deref()) = patterns.iter().any(|pattern| {
                let namespaces = site.namespaces.iter();
                let mut all = namespaces.filter_map(|it| self.0.get(&(&**it, pattern.clone())));
                all.any(|it| it.client_certificates.is_some())
            });
        }
        with_certificates
    }
}

impl Compilation<'_> {
    /// Adds the protections of `host` to an action that serves it. If the action already has a
    /// client certificate policy, it keeps that one.
    pub(super) fn protect_for_host<'a>(
        &mut self,
        protections: &mut HostProtections<'a>,
        (source, host): (&'a IngressSource<'a>, Option<&str>),
        action: &mut RuleAction,
    ) {
        let key = (&*source.object.name.namespace, lowercase(host));
        let Some(protection) = protections.0.get_mut(&key) else {
            return;
        };
        if let Some(policy) = protection.client_certificates {
            let rule = action.annotated.get_or_insert_default();
            (rule.client_certificates).get_or_insert_with(|| Arc::clone(policy));
        }
        if let Some(headers) = protection.headers {
            action.annotated.get_or_insert_default().host_headers = Some(Arc::clone(headers));
        }
        let Some((other, annotation)) = protection.unenforced else {
            return;
        };
        if other == &*source.name || is_solver(source) {
            return;
        }
        let denials = &mut Arc::make_mut(&mut action.restrictions).denials;
        denials.push((DenialScope::All, annotation.into()));
        denials.sort_by_key(|(scope, _)| *scope);
        if protection.reported.insert(&source.name) {
            let host = host.unwrap_or("*");
            self.output.problems.push(source.problem(
                "spec.rules",
                format!(
                    "Ingress {other} protects all of {host:?} with {annotation:?}, which is not \
                     enforced"
                ),
                "the Ingress returns 503 for that host",
                format!(
                    "remove that annotation from Ingress {other}, or list it there in {ACCEPT}"
                ),
            ));
        }
    }

    /// Warns about each Ingress that ingress-nginx would protect with an annotation from another
    /// namespace.
    pub(super) fn report_foreign_protections(
        &mut self,
        sources: &[IngressSource<'_>],
        protections: &HostProtections<'_>,
    ) {
        let mut all: Vec<_> = protections.0.iter().collect();
        all.sort_by_key(|(_, it)| it.restricts());
        let owners: BTreeMap<_, _> = all.into_iter().map(|((_, host), it)| (host, it)).collect();
        if owners.is_empty() {
            return;
        }
        for source in sources.iter().filter(|it| !is_solver(it)) {
            for host in source.hosts() {
                let key = (&*source.object.name.namespace, lowercase(host));
                if let Some(other) = owners.get(&key.1)
                    && (protections.0.get(&key))
                        .is_none_or(|it| other.restricts() && !it.restricts())
                {
                    let (owner, host) = (&other.owner.name, host.unwrap_or("*"));
                    self.output.warnings.push(source.problem(
                        "spec.rules",
                        format!("Ingress {owner} protects {host:?} only in its own namespace"),
                        "this Ingress is served without that protection",
                        "give this Ingress the same annotations",
                    ));
                }
            }
        }
    }
}
