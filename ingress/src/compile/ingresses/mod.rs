//! Compiles Ingresses into routing rules for the HTTP port and the HTTPS port, which all Ingresses
//! share.

mod annotations;
mod backends;
mod canaries;
mod differences;
mod host_protections;
mod nginx;
mod passthrough;
mod paths;
mod protections;
mod redirects;
mod shared_hosts;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use viaduct_model::{Cluster, Ingress, IngressTls, ObjectName, ObjectRef, PathRule, Problem};

pub(super) use self::nginx::RateLimitStates;
use self::nginx::{NginxAnnotations, ParseContext};
use self::paths::Neighbours;
use super::policies::BackendTlsCache;
use super::{CONTROLLER, Compilation};
use crate::matching::hosts::HostMap;
use crate::table::{ListenPort, ListenerProtocol, ListenerRoutes, ServerCertificate};

/// Returns whether an Ingress belongs to an IngressClass that this controller implements.
pub(crate) fn is_ours(cluster: &Cluster, ingress: &Ingress) -> bool {
    let classes = &cluster.web.classes;
    match &ingress.class {
        Some(class) => classes
            .get(class)
            .is_some_and(|it| it.controller == CONTROLLER),
        // The API server fills in the default class, but manifest files may omit it.
        None => (classes.values()).any(|it| it.is_default && it.controller == CONTROLLER),
    }
}

/// An Ingress that is being compiled.
struct IngressSource<'a> {
    object: ObjectRef,
    /// The Ingress's name, in the form `namespace/name`.
    name: Arc<str>,
    ingress: &'a Ingress,
    nginx: NginxAnnotations<'a>,
}

/// The TLS configuration of all Ingresses.
#[derive(Default)]
struct TlsHosts {
    /// The hosts that Ingresses list under `tls`, including the hosts that have no certificate.
    hosts: HostMap<()>,
    certificates: HostMap<Option<ServerCertificate>>,
    /// The `default_certificate` of `[ingress]`.
    default: Option<ServerCertificate>,
    /// For each host, the namespaces whose Ingresses list that host under `tls` without a usable
    /// Secret.
    without_certificate: HostMap<BTreeSet<Arc<str>>>,
}

impl<'a> IngressSource<'a> {
    fn new(name: &ObjectName, ingress: &'a Ingress, nginx: NginxAnnotations<'a>) -> Self {
        let object = ObjectRef::new("networking.k8s.io/v1", "Ingress", name.clone());
        Self {
            object: object.with_uid(ingress.uid.clone()),
            name: name.to_string().into(),
            ingress,
            nginx,
        }
    }

    fn problem(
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
    fn hosts(&self) -> BTreeSet<Option<&'a str>> {
        let rules = self.ingress.rules.iter();
        let mut hosts: BTreeSet<_> = rules.map(|it| it.host.as_deref()).collect();
        if hosts.is_empty() {
            hosts.insert(None);
        }
        hosts
    }

    /// Returns the paths of the Ingress's rules, each after its field and its host.
    fn paths(&self) -> impl Iterator<Item = (String, Option<&'a str>, &'a PathRule)> + use<'a> {
        self.ingress.rules.iter().enumerate().flat_map(|(i, rule)| {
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
    /// Ingress's rules.
    fn hosts_of(&self, entry: &'a IngressTls) -> BTreeSet<Option<&'a str>> {
        if entry.hosts.is_empty() {
            return self.hosts();
        }
        entry.hosts.iter().map(|it| Some(it.as_str())).collect()
    }

    fn wants_tls_for_any_host(&self) -> bool {
        let mut entries = self.ingress.certificates.iter();
        entries.any(|it| it.hosts.is_empty()) && self.hosts().contains(&None)
    }
}

impl Compilation<'_> {
    /// Adds the HTTP and HTTPS ports that serve Ingresses to the routing table.
    pub(super) fn ingresses(
        &mut self,
        rate_limits: &mut RateLimitStates,
        tls_configs: &mut BackendTlsCache,
    ) {
        let cluster = self.cluster;
        let ours = cluster.web.ingresses.iter();
        let mut ours: Vec<_> = ours.filter(|(_, it)| is_ours(cluster, it)).collect();
        // The first Ingress wins a conflict.
        ours.sort_by_cached_key(|(name, it)| {
            (annotations::is_canary(&it.annotations), it.created, *name)
        });
        rate_limits.retain(|name, _| cluster.web.ingresses.contains_key(name));
        let mut context = ParseContext {
            cluster,
            behavior: &self.options.behavior,
            rate_limits,
            tls_configs,
        };
        let sources = ours.into_iter().map(|(name, it)| {
            IngressSource::new(name, it, NginxAnnotations::parse(&mut context, name, it))
        });
        let (canaries, mut sources): (Vec<_>, Vec<_>) =
            sources.partition(|it| it.nginx.canary.is_some());
        self.deny_passthrough_conflicts(&mut sources, &canaries);
        let mut neighbours = Neighbours::new(&sources, &canaries);
        let (mut tls, mut listener) = (TlsHosts::default(), ListenerRoutes::default());
        self.add_default_certificate(&mut tls);
        for source in sources.iter().chain(&canaries) {
            self.add_tls(source, &mut tls);
        }
        let mut with_rules = BTreeMap::<_, BTreeSet<_>>::new();
        for source in &sources {
            for host in source.hosts().into_iter().flatten() {
                let namespaces = with_rules.entry(host.to_ascii_lowercase()).or_default();
                namespaces.insert(&source.object.name.namespace);
            }
        }
        let mut all_restrictions = Vec::new();
        for source in &sources {
            // An Ingress also owns the hosts of its `tls` entries, unless only other namespaces
            // have rules for them.
            let only_tls = source.ingress.certificates.iter().flat_map(|it| &it.hosts);
            let only_tls = only_tls.filter(|it| {
                let namespaces = with_rules.get(&it.to_ascii_lowercase());
                namespaces.is_none_or(|all| all.contains(&source.object.name.namespace))
            });
            let named = source.hosts().into_iter().flatten();
            let hosts: BTreeSet<_> = named.chain(only_tls.map(String::as_str)).collect();
            for host in &hosts {
                let namespace = Arc::clone(&source.object.name.namespace);
                listener.site(Some(host)).namespaces.insert(namespace);
            }
            let restrictions = Arc::new(self.restrictions(source, &tls));
            self.add_paths(source, &restrictions, &mut neighbours, &mut listener);
            self.add_default(
                source,
                &restrictions,
                (&hosts, &mut neighbours),
                &mut listener,
            );
            all_restrictions.push(restrictions);
            self.output.served.push(Arc::clone(&source.name));
        }
        for (source, restrictions) in sources.iter().zip(&all_restrictions) {
            self.add_host_redirects(
                source,
                restrictions,
                &mut neighbours.protections,
                &mut listener,
            );
        }
        self.add_www_redirects(&sources, &mut tls, &mut listener);
        let client_certificate_hosts = Arc::new(neighbours.protections.isolate(&mut listener));
        for source in &sources {
            self.report_differences(source, &neighbours, &listener);
            self.report_foreign_redirects(source, &tls);
            self.report_hidden_wildcards(source, &listener);
        }
        self.report_foreign_protections(&sources, &neighbours.protections);
        self.report_canaries(&canaries, &neighbours.canaries);
        (self.output.served).extend(canaries.iter().map(|it| Arc::clone(&it.name)));
        self.add_ingress_ports(listener, tls, &client_certificate_hosts);
    }

    fn add_ingress_ports(
        &mut self,
        listener: ListenerRoutes,
        tls: TlsHosts,
        client_certificate_hosts: &Arc<HostMap<()>>,
    ) {
        let has_streams = listener.sites.values().any(|it| it.passthrough.is_some());
        let mut listeners = HostMap::default();
        *listeners.entry(None) = listener;
        let listeners = Arc::new(listeners);
        let (tls_hosts, certificates) = (Arc::new(tls.hosts), Arc::new(tls.certificates));
        let ports = [
            (self.options.http, 80, ListenerProtocol::Http),
            (self.options.https, 443, ListenerProtocol::Https),
        ];
        for (at, number, speaks) in ports {
            let port = ListenPort {
                gateway: Arc::default(),
                number,
                protocol: speaks,
                has_streams: has_streams && speaks == ListenerProtocol::Https,
                redirect: self.options.redirect,
                tls_hosts: Arc::clone(&tls_hosts),
                client_certificate_hosts: Arc::clone(client_certificate_hosts),
                client_certificates: None,
                listeners: Arc::clone(&listeners),
                certificates: Arc::clone(&certificates),
            };
            self.output.table.ports.insert(at, Arc::new(port));
        }
    }
}
