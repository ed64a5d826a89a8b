//! Compiles Ingresses into routing rules for the HTTP port and the HTTPS port, which all Ingresses
//! share.

mod annotations;
mod auth_urls;
mod backends;
mod canaries;
mod differences;
mod host_protections;
mod nginx;
mod ownership;
mod passthrough;
mod paths;
mod protections;
mod records;
mod redirects;
mod shared_hosts;
mod source;
mod status;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use viaduct_model::{Cluster, Ingress};

use self::auth_urls::{AuthUrl, auth_urls};
pub(super) use self::nginx::RateLimitStates;
use self::nginx::{NginxAnnotations, ParseContext};
use self::ownership::HostOwners;
use self::paths::Neighbours;
use self::source::{IngressSource, is_wide};
use self::tls::TlsHosts;
use super::claims::ClaimOrder;
use super::policies::BackendTlsCache;
use super::{CONTROLLER, Compilation};
use crate::matching::hosts::HostMap;
use crate::table::{ListenPort, ListenerProtocol, ListenerRoutes};

/// Returns whether an Ingress belongs to an IngressClass that this controller implements.
fn is_ours(cluster: &Cluster, ingress: &Ingress) -> bool {
    let classes = &cluster.web.classes;
    match &ingress.class {
        Some(class) => classes
            .get(class)
            .is_some_and(|it| it.controller == CONTROLLER),
        // The API server fills in the default class, but manifest files may omit it.
        None => (classes.values()).any(|it| it.is_default && it.controller == CONTROLLER),
    }
}

/// Returns the hosts whose requests stay within the namespace of `source`: those of its rules, and
/// those of its `tls` entries, unless only other namespaces have rules for them. A wildcard under
/// `tls` counts only for a default backend.
fn own_hosts<'a>(
    source: &IngressSource<'a>,
    with_rules: &BTreeMap<String, BTreeSet<&Arc<str>>>,
) -> BTreeSet<&'a str> {
    let only_tls = source.ingress.certificates.iter().flat_map(|it| &it.hosts);
    let only_tls = only_tls.map(String::as_str).filter(|it| {
        let namespaces = with_rules.get(&it.to_ascii_lowercase());
        !source.refused.contains(&Some(*it))
            && (!is_wide(it) || source.ingress.default.is_some())
            && namespaces.is_none_or(|all| all.contains(&source.object.name.namespace))
    });
    let named = source.hosts().into_iter().flatten();
    named.chain(only_tls).collect()
}

impl Compilation<'_> {
    /// Adds the HTTP and HTTPS ports that serve Ingresses to the routing table. Returns the
    /// destinations of their authentication requests.
    pub(super) fn ingresses(
        &mut self,
        rate_limits: &mut RateLimitStates,
        tls_configs: &mut BackendTlsCache,
        claims: &mut ClaimOrder,
    ) -> Vec<AuthUrl> {
        let (cluster, options) = (self.cluster, self.options);
        let ours = cluster.web.ingresses.iter();
        let mut ours: Vec<_> = ours.filter(|(_, it)| is_ours(cluster, it)).collect();
        // The first Ingress wins a conflict within a host.
        ours.sort_by_cached_key(|(name, it)| {
            (annotations::is_canary(&it.annotations), it.created, *name)
        });
        rate_limits.retain(|name, _| cluster.web.ingresses.contains_key(name));
        let mut context = ParseContext {
            cluster,
            behavior: &options.behavior,
            has_defaults: nginx::has_defaults(&options.behavior),
            rate_limits,
            tls_configs,
        };
        let sources = ours.into_iter().map(|(name, it)| {
            IngressSource::new(name, it, NginxAnnotations::parse(&mut context, name, it))
        });
        let mut sources: Vec<_> = sources.collect();
        let owners = HostOwners::new(
            cluster,
            &mut sources,
            &options.behavior.shared_hosts,
            claims,
        );
        for source in &mut sources {
            self.refuse_foreign_hosts(source, &owners);
        }
        self.update_ingress_statuses(&sources, &owners);
        let (canaries, mut sources): (Vec<_>, Vec<_>) = sources
            .into_iter()
            .partition(|it| it.nginx.canary.is_some());
        self.deny_passthrough_conflicts(&mut sources, &canaries);
        let mut neighbours = Neighbours::new(&sources, &canaries, &owners);
        let (mut tls, mut listener) = (TlsHosts::default(), ListenerRoutes::default());
        self.add_default_certificate(&mut tls);
        let all = sources.iter().chain(&canaries);
        let (guests, others): (Vec<_>, Vec<_>) = all.partition(|it| owners.is_guest(it));
        for source in others.into_iter().chain(guests) {
            self.add_tls(source, &mut tls);
        }
        self.apply_wide_tls(&owners, &mut tls);
        let mut with_rules = BTreeMap::<_, BTreeSet<_>>::new();
        for source in &sources {
            for host in source.hosts().into_iter().flatten() {
                let namespaces = with_rules.entry(host.to_ascii_lowercase()).or_default();
                namespaces.insert(&source.object.name.namespace);
            }
        }
        let mut all_restrictions = Vec::new();
        for source in &sources {
            let hosts = own_hosts(source, &with_rules);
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
        self.add_www_redirects(&sources, &owners, &mut tls, &mut listener);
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
        sources.iter().flat_map(auth_urls).collect()
    }

    fn add_ingress_ports(
        &mut self,
        listener: ListenerRoutes,
        tls: TlsHosts,
        client_certificate_hosts: &Arc<HostMap<bool>>,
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
