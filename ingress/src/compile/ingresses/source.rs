//! An Ingress that is being compiled, and the names of its hosts.

use std::collections::BTreeSet;
use std::sync::Arc;

use viaduct_model::{Ingress, IngressTls, ObjectName, ObjectRef, PathRule, Problem};

use super::nginx::NginxAnnotations;

/// Returns a host in lowercase. The name of "any host" is empty.
pub(super) fn name_of(host: Option<&str>) -> String {
    host.unwrap_or_default().to_ascii_lowercase()
}

/// Returns whether `name` stands for more than one host.
pub(super) fn is_wide(name: &str) -> bool {
    name.is_empty() || name.starts_with("*.")
}

/// Returns the wildcard that matches an exact host.
pub(super) fn wildcard_of(name: &str) -> Option<String> {
    let (_, parent) = name.split_once('.').filter(|_| !is_wide(name))?;
    Some(format!("*.{parent}"))
}

/// Returns the name that `from-to-www-redirect` redirects to an exact host.
pub(super) fn www_alias(name: &str) -> Option<String> {
    let bare = name.strip_prefix("www.");
    (!is_wide(name)).then(|| bare.map_or_else(|| format!("www.{name}"), str::to_owned))
}

/// An Ingress that is being compiled.
pub(super) struct IngressSource<'a> {
    pub(super) object: ObjectRef,
    /// The Ingress's name, in the form `namespace/name`.
    pub(super) name: Arc<str>,
    pub(super) ingress: &'a Ingress,
    pub(super) nginx: NginxAnnotations<'a>,
    /// The names that the Ingress claims.
    pub(super) claims: Vec<Arc<str>>,
    /// The hosts that belong to other namespaces. The methods leave them out.
    pub(super) refused: BTreeSet<Option<&'a str>>,
}

impl<'a> IngressSource<'a> {
    pub(super) fn new(
        name: &ObjectName,
        ingress: &'a Ingress,
        nginx: NginxAnnotations<'a>,
    ) -> Self {
        let object = ObjectRef::new("networking.k8s.io/v1", "Ingress", name.clone());
        Self {
            object: object.with_uid(ingress.uid.clone()),
            name: name.to_string().into(),
            ingress,
            nginx,
            claims: Vec::new(),
            refused: BTreeSet::new(),
        }
    }

    pub(super) fn problem(
        &self,
        field: impl Into<String>,
        cause: impl Into<String>,
        effect: impl Into<String>,
        fix: impl Into<String>,
    ) -> Problem {
        Problem::new(self.object.clone(), field, cause, effect, fix)
    }

    /// Returns the hosts of the Ingress's rules. `None` stands for any host, and is the only item
    /// if the Ingress has no rules.
    pub(super) fn hosts(&self) -> BTreeSet<Option<&'a str>> {
        let mut hosts = self.all_hosts();
        hosts.retain(|it| !self.refused.contains(it));
        hosts
    }

    fn all_hosts(&self) -> BTreeSet<Option<&'a str>> {
        let rules = self.ingress.rules.iter();
        let mut hosts: BTreeSet<_> = rules.map(|it| it.host.as_deref()).collect();
        if hosts.is_empty() {
            hosts.insert(None);
        }
        hosts
    }

    /// Returns the paths of the Ingress's rules, each after its field and its host.
    pub(super) fn paths(&self) -> impl Iterator<Item = (String, Option<&'a str>, &'a PathRule)> {
        let rules = self.ingress.rules.iter().enumerate();
        let rules = rules.filter(|(_, it)| !self.refused.contains(&it.host.as_deref()));
        rules.flat_map(|(i, rule)| {
            rule.paths.iter().enumerate().map(move |(j, path)| {
                (
                    format!("spec.rules[{i}].http.paths[{j}]"),
                    rule.host.as_deref(),
                    path,
                )
            })
        })
    }

    /// Returns the hosts of a `tls` entry. If the entry lists none, returns the hosts of the
    /// Ingress's rules. Wildcards are never left out, because they also serve the namespace's own
    /// hosts.
    pub(super) fn hosts_of(&self, entry: &'a IngressTls) -> BTreeSet<Option<&'a str>> {
        let mut hosts = if entry.hosts.is_empty() {
            self.all_hosts()
        } else {
            entry.hosts.iter().map(|it| Some(it.as_str())).collect()
        };
        hosts.retain(|it| it.is_none_or(is_wide) || !self.refused.contains(it));
        hosts
    }

    pub(super) fn wants_tls_for_any_host(&self) -> bool {
        let mut entries = self.ingress.certificates.iter();
        entries.any(|it| it.hosts.is_empty()) && self.hosts().contains(&None)
    }
}
