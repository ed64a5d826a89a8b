//! Compiles the redirects of whole hosts: rules without paths, and `from-to-www-redirect`.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::sync::Arc;

use super::host_protections::{HostProtections, is_solver};
use super::ownership::HostOwners;
use super::paths::new_action;
use super::source::{IngressSource, www_alias};
use super::tls::TlsHosts;
use crate::annotated::template::Template;
use crate::compile::Compilation;
use crate::table::action::RuleAction;
use crate::table::restrictions::Restrictions;
use crate::table::{ListenerRoutes, RoutingRule};

fn new_rule(source: &IngressSource<'_>, action: RuleAction) -> Arc<RoutingRule> {
    Arc::new(RoutingRule {
        source: Arc::clone(&source.name),
        path: "/".into(),
        action: Arc::new(action),
        ..RoutingRule::default()
    })
}

impl Compilation<'_> {
    /// Applies an Ingress's redirect to its hosts without paths, where no other rule matches.
    pub(super) fn add_host_redirects<'a>(
        &mut self,
        source: &'a IngressSource<'a>,
        restrictions: &Arc<Restrictions>,
        protections: &mut HostProtections<'a>,
        to: &mut ListenerRoutes,
    ) {
        let rules = source.ingress.rules.iter();
        let bare = rules.filter(|it| it.paths.is_empty() && source.nginx.redirect.is_some());
        let hosts = bare.filter_map(|it| it.host.as_deref());
        for host in hosts.filter(|it| !source.refused.contains(&Some(*it))) {
            let mut action = new_action(source, "", restrictions);
            self.protect_for_host(protections, (source, Some(host)), &mut action);
            (to.site(Some(host)).default).get_or_insert_with(|| new_rule(source, action));
        }
    }

    /// Redirects `www.HOST` to `HOST` or the reverse, unless an Ingress serves that name.
    pub(super) fn add_www_redirects(
        &mut self,
        sources: &[IngressSource<'_>],
        owners: &HostOwners<'_>,
        tls: &mut TlsHosts,
        to: &mut ListenerRoutes,
    ) {
        let served = LazyCell::new(|| {
            let all = sources
                .iter()
                .filter(|it| !is_solver(it) || it.paths().next().is_none());
            let hosts = all.flat_map(IngressSource::hosts).flatten();
            hosts.map(str::to_ascii_lowercase).collect::<HashSet<_>>()
        });
        for source in sources.iter().filter(|it| it.nginx.redirects_www) {
            let hosts = source.hosts().into_iter().flatten();
            for host in hosts.map(str::to_ascii_lowercase) {
                if let Some(from) = www_alias(&host)
                    && !served.contains(&from)
                    && let Err(cause) = add_www_redirect(source, (&from, &host), owners, tls, to)
                {
                    let key = "nginx.ingress.kubernetes.io/from-to-www-redirect";
                    self.report_ignored(source, key, &cause);
                }
            }
        }
    }
}

fn add_www_redirect(
    source: &IngressSource<'_>,
    (from, host): (&str, &str),
    owners: &HostOwners<'_>,
    tls: &mut TlsHosts,
    to: &mut ListenerRoutes,
) -> Result<(), String> {
    let namespace = &source.object.name.namespace;
    if !owners.permits(from, namespace) {
        return Err(format!("{from:?} belongs to another namespace"));
    }
    let location = Template::parse(&format!("$scheme://{host}$request_uri"))?;
    let mut action = RuleAction::default();
    action.annotated.get_or_insert_default().redirect = Some((308, location));
    let site = to.site(Some(from));
    site.namespaces.insert(Arc::clone(namespace));
    site.add(new_rule(source, action));
    if let Some(certificate) = tls.certificate(host).cloned()
        && !tls.certified.contains(from)
        && certificate.leaf.as_ref().is_some_and(|it| it.covers(from))
    {
        *tls.certificates.entry(Some(from)) = Some(certificate);
    }
    Ok(())
}
