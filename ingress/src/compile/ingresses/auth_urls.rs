//! Reports each `auth-url` whose requests the proxy will not send.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use http::uri::Authority;
use viaduct_model::{AUTH_CLIENTS_ANNOTATION, ObjectName, ObjectRef, Problem, ServiceDnsTarget};

use super::source::IngressSource;
use crate::backend::auth_reach::AuthReach;
use crate::backend::external_name::{auth_fault_key, is_local};
use crate::compile::Compilation;

/// A destination of an Ingress's authentication requests.
pub(in crate::compile) struct AuthUrl {
    object: ObjectRef,
    host: String,
    port: u16,
}

/// Returns the destinations of an Ingress. With `$host`, each of its hosts has one.
pub(super) fn auth_urls(source: &IngressSource<'_>) -> Vec<AuthUrl> {
    let Some(auth) = source.nginx.external_auth() else {
        return Vec::new();
    };
    let hosts = source.hosts().into_iter();
    let mut all: Vec<_> = hosts
        .map(|it| auth.authority.replace("$host", it.unwrap_or_default()))
        .collect();
    all.dedup();
    let all = all.into_iter().filter_map(|it| {
        let authority: Authority = it.to_ascii_lowercase().parse().ok()?;
        Some(AuthUrl {
            object: source.object.clone(),
            host: authority.host().to_owned(),
            port: (authority.port_u16()).unwrap_or(if auth.is_https { 443 } else { 80 }),
        })
    });
    all.collect()
}

impl Compilation<'_> {
    /// Adds the limits of authentication requests to the table, which must have all its ports.
    pub(in crate::compile) fn limit_auth_urls(&mut self, urls: Vec<AuthUrl>) {
        if urls.is_empty() {
            return;
        }
        let ports: Vec<_> = self.output.table.ports.keys().copied().collect();
        let owners = &self.backends.owners;
        self.output.table.auth_reach = AuthReach::new(self.cluster, self.options, owners, &ports);
        for url in urls {
            if let Some([cause, effect, fix]) = self.auth_refusal(&url) {
                let field = "metadata.annotations[nginx.ingress.kubernetes.io/auth-url]";
                let problem = Problem::new(url.object, field, cause, effect, fix);
                self.output.problems.push(problem);
            }
        }
    }

    /// Returns the cause, the effect and the fix, if `url` is known to be out of reach.
    fn auth_refusal(&mut self, url: &AuthUrl) -> Option<[String; 3]> {
        let (namespace, host) = (&url.object.name.namespace, &url.host);
        let mut effect = "its requests get 500";
        let mut fix = format!(
            "list {namespace} in the annotation {AUTH_CLIENTS_ANNOTATION} of the target's Service, \
             or the Service or the address in `auth_services` of [ingress] (chart value \
             ingress.authServices)"
        );
        let literal = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
        let literal = literal.or((host == "localhost").then_some(Ipv4Addr::LOCALHOST.into()));
        let reach = &self.output.table.auth_reach;
        let cause = if let Some(address) = literal.filter(|it| is_local(*it)) {
            "name a Service, or an address that is not local to the proxy".clone_into(&mut fix);
            format!("{address} is a loopback, link-local or metadata address")
        } else if let Some(address) = literal {
            if reach.permits(namespace, SocketAddr::new(address, url.port)) {
                return None;
            }
            self.output.grants.auth_services.insert(address.to_string());
            format!("{host}:{} belongs to another namespace or a node", url.port)
        } else if let Some((service, addresses)) = self.service_of(host) {
            let is_open = |it: &IpAddr| reach.permits(namespace, SocketAddr::new(*it, url.port));
            if reach.permits_service(namespace, &service) || addresses.iter().any(is_open) {
                return None;
            }
            let cause = format!("Service {service} does not admit this namespace");
            self.output.grants.auth_services.insert(service);
            cause
        } else {
            let name = format!("{host}:{}", url.port);
            let fault = self.name_faults.get(&auth_fault_key(namespace, &name));
            let users = self.output.table.auth_names.entry(name).or_default();
            users.insert(Arc::clone(namespace));
            let [why, result] = *fault?;
            effect = result;
            format!("{host:?} {why}")
        };
        Some([cause, effect.to_owned(), fix])
    }

    /// Returns the name and the ClusterIPs of the Service that has the DNS name `host`.
    fn service_of(&self, host: &str) -> Option<(String, Vec<IpAddr>)> {
        let mut labels = host.split('.');
        let name = ObjectName {
            name: labels.next()?.into(),
            namespace: labels.next()?.into(),
        };
        let service = self.cluster.services.get(&name)?;
        let is_alias = matches!(service.target, ServiceDnsTarget::Name(_));
        (!is_alias && labels.next().is_none_or(|it| it == "svc"))
            .then(|| (name.to_string(), service.addresses.clone()))
    }
}
