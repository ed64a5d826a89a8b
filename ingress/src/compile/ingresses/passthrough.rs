//! Compiles `ssl-passthrough`. The proxy sees none of the host's requests, so it can enforce no
//! access check and serve no other Ingress there.
//!
//! If another Ingress has rules for the host, this one gives 503. With `extra_annotations`, a newer
//! Ingress in another namespace yields instead.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::annotations::is_host_wide;
use super::host_protections::is_solver;
use super::nginx::Outcome;
use super::paths::text_of;
use super::source::IngressSource;
use crate::compile::Compilation;
use crate::table::restrictions::DenialScope;
use crate::table::{RoutingRule, VirtualHost};

/// Returns the obstacle to passthrough. `users` holds the Ingresses of each host.
fn conflict(source: &IngressSource<'_>, users: &HashMap<String, Vec<Arc<str>>>) -> Option<String> {
    if source.nginx.rule("").is_protected() {
        return Some("passthrough would skip the other protections of the Ingress".to_owned());
    }
    let roots = source
        .paths()
        .filter(|it| text_of(it.2) == "/" && !it.2.exact);
    let roots: HashSet<_> = roots.filter_map(|it| it.1).collect();
    source.hosts().into_iter().find_map(|host| {
        let Some(host) = host.filter(|it| roots.contains(it) && !it.contains('*')) else {
            return Some("passthrough needs exact hosts, each with the prefix /".to_owned());
        };
        let mut names = users.get(&host.to_ascii_lowercase())?.iter();
        let other = names.find(|it| **it != source.name)?;
        Some(format!("passthrough would bypass Ingress {other}"))
    })
}

impl Compilation<'_> {
    /// Denies the requests of each Ingress whose connections cannot be passed through.
    pub(super) fn deny_passthrough_conflicts(
        &mut self,
        sources: &mut [IngressSource<'_>],
        canaries: &[IngressSource<'_>],
    ) {
        if sources.iter().all(|it| it.nginx.passthrough.is_none()) {
            return;
        }
        let users = self.users_by_host(sources.iter().chain(canaries));
        for source in sources
            .iter_mut()
            .filter(|it| it.nginx.passthrough.is_some())
        {
            if let Some(cause) = conflict(source, &users)
                && let Some(key) = source.nginx.passthrough.take()
            {
                source.nginx.outcomes.insert(key, Outcome::Denies(cause));
            }
        }
    }

    /// Returns the Ingresses that have a claim to each host. `sources` starts with the oldest. With
    /// `extra_annotations`, another namespace has no claim to a host that is already passed through.
    fn users_by_host<'s>(
        &mut self,
        sources: impl Iterator<Item = &'s IngressSource<'s>>,
    ) -> HashMap<String, Vec<Arc<str>>> {
        let (mut users, mut oldest) = (HashMap::<_, Vec<_>>::new(), HashMap::new());
        for source in sources {
            if is_solver(source) && !source.ingress.annotations.keys().any(|it| is_host_wide(it)) {
                continue;
            }
            for host in source
                .hosts()
                .into_iter()
                .flatten()
                .map(str::to_ascii_lowercase)
            {
                let owner = *oldest.entry(host.clone()).or_insert(source);
                if self.options.behavior.extra_annotations
                    && owner.nginx.passthrough.is_some()
                    && owner.object.name.namespace != source.object.name.namespace
                {
                    self.output.problems.push(source.problem(
                        "spec.rules",
                        format!("the older Ingress {} passes {host:?} through", owner.name),
                        "this Ingress gets none of the host's TLS connections",
                        "use another host",
                    ));
                } else {
                    users
                        .entry(host)
                        .or_default()
                        .push(Arc::clone(&source.name));
                }
            }
        }
        users
    }

    /// Passes the TLS connections of `site` to the backend of `rule`, if its Ingress asks for that.
    pub(super) fn add_passthrough(
        &mut self,
        source: &IngressSource<'_>,
        rule: &Arc<RoutingRule>,
        site: &mut VirtualHost,
    ) {
        let Some(key) = source.nginx.passthrough.as_ref() else {
            return;
        };
        let mut denials = rule.action.restrictions.denials.iter();
        if &*rule.path != "/"
            || rule.exact
            || denials.any(|it| matches!(it.0, DenialScope::All | DenialScope::Ipv6))
        {
            return;
        }
        if rule
            .action
            .backends
            .all()
            .any(|it| it.external_name.is_some())
        {
            self.output.problems.push(source.problem(
                format!("metadata.annotations[{key}]"),
                "passthrough to an ExternalName Service is not supported",
                "TLS connections are closed",
                "use a Service with an EndpointSlice",
            ));
        }
        site.passthrough = Some(Arc::clone(rule));
    }
}
