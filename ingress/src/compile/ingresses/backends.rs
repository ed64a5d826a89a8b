//! Resolves the backends of Ingresses, and applies their annotations to them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use viaduct_model::{ObjectName, PathRule, Protocol, Service, ServiceDnsTarget, ServicePortRef};

use super::source::IngressSource;
use crate::backend::{BackendProtocol, ServiceBackend};
use crate::compile::{Compilation, RequiredProtocol};
use crate::table::action::{RuleAction, TrafficSplit};

impl Compilation<'_> {
    /// Sets the backend of a path's action. Returns `false` if the path is ignored, in which case
    /// its requests fall through to other rules.
    pub(super) fn set_backend(
        &mut self,
        source: &IngressSource<'_>,
        field: &str,
        path: &PathRule,
        action: &mut RuleAction,
    ) -> bool {
        let Some(backend) = self.backend(source, field, path) else {
            return action.is_protected();
        };
        let mut backend = self.adapt(source, backend);
        if backend.external_name.is_some() {
            // Only annotated rules resolve names.
            action.annotated.get_or_insert_default();
        }
        if let Some((service, port)) = &source.nginx.default_backend {
            let (fallback, _) = self.backends.resolve(service, port, RequiredProtocol::Tcp);
            if backend.is_empty() && !fallback.is_empty() {
                backend = self.adapt(source, Arc::clone(&fallback));
            }
            action.annotated.get_or_insert_default().error_backend = Some(fallback);
        }
        action.backends = TrafficSplit::single(backend);
        true
    }

    /// Applies the annotations of `source` to a backend.
    pub(super) fn adapt(
        &mut self,
        source: &IngressSource<'_>,
        backend: Arc<ServiceBackend>,
    ) -> Arc<ServiceBackend> {
        if backend.tls.is_some() && source.nginx.backend_tls.is_some() {
            self.output.problems.push(source.problem(
                "metadata.annotations",
                format!(
                    "{} has both a BackendTLSPolicy and proxy-ssl-*",
                    backend.name
                ),
                "its requests get 503",
                "remove one of the two",
            ));
            return Arc::default();
        }
        source.nginx.adapt(backend)
    }

    /// Resolves the backend of a path. Returns `None` if it is not a Service port.
    pub(super) fn backend(
        &mut self,
        source: &IngressSource<'_>,
        field: &str,
        path: &PathRule,
    ) -> Option<Arc<ServiceBackend>> {
        let Some(target) = &path.to else {
            self.output.problems.push(source.problem(
                field,
                "the backend is not a Service port",
                "it is ignored",
                "set service.name and service.port",
            ));
            return None;
        };
        let service = ObjectName {
            namespace: Arc::clone(&source.object.name.namespace),
            name: target.service.as_str().into(),
        };
        let (backend, missing) =
            self.backends
                .resolve(&service, &target.port, RequiredProtocol::Tcp);
        let mut missing = missing.map(|it| (it, "create the Service port, or correct the backend"));
        if missing.is_some()
            && let Some(spec) = self.cluster.services.get(&service)
            && let ServiceDnsTarget::Name(host) = &spec.target
        {
            match self.external_backend((&service, spec), host, &target.port) {
                Ok(external) => {
                    let name = external.external_name.clone().unwrap_or_default();
                    if let Some([why, effect]) = self.name_faults.get(&name) {
                        let cause = format!("the ExternalName Service {:?} {why}", service.name);
                        let fix = "name a host outside the cluster";
                        (self.output.problems).push(source.problem(field, cause, *effect, fix));
                    }
                    self.output.table.external_names.insert(name);
                    return Some(Arc::new(external));
                }
                Err((why, fix)) => {
                    let cause = format!("the ExternalName Service {:?} {why}", service.name);
                    missing = Some((cause, fix));
                }
            }
        }
        if let Some((cause, fix)) = missing.filter(|_| source.nginx.redirect.is_none()) {
            let problem = source.problem(field, cause, "its requests get 503", fix);
            self.output.problems.push(problem);
        }
        Some(backend)
    }

    /// Returns the backend for an `ExternalName` Service, or the cause and the fix of its problem.
    fn external_backend(
        &self,
        (name, service): (&ObjectName, &Service),
        host: &str,
        port: &ServicePortRef,
    ) -> Result<ServiceBackend, (&'static str, &'static str)> {
        let address = host.parse::<IpAddr>().ok();
        let is_internal = address.is_some_and(|it| self.output.table.internal.forbids(it))
            || [".svc", ".cluster.local", ".localhost"]
                .iter()
                .any(|it| format!(".{host}").trim_end_matches('.').ends_with(it));
        if is_internal {
            let fix = "put an Ingress for this path into the namespace of the target";
            return Err(("points into the cluster", fix));
        }
        if !self.options.behavior.external_names {
            return Err(("is not allowed", "set `external_names = true` in [ingress]"));
        }
        let ports = service.external_name_ports.iter();
        let listed = ports
            .filter(|it| it.protocol == Protocol::Tcp)
            .find(|it| match port {
                ServicePortRef::Name(name) => it.name == *name,
                ServicePortRef::Number(number) => it.port == *number,
            });
        let number = match (listed, port) {
            (Some(it), _) => it.target.filter(|it| *it != 0).unwrap_or(it.port),
            (None, ServicePortRef::Number(number)) => *number,
            (None, ServicePortRef::Name(_)) => return Err(("lacks the port", "add the port")),
        };
        let tls = (self.backends.policies).for_port(name, listed.map_or("", |it| &it.name));
        let unusable = |()| ("has an unusable BackendTLSPolicy", "correct the policy");
        let literal = address.map(|it| SocketAddr::new(it, number).to_string());
        Ok(ServiceBackend {
            name: format!("{name}:{number}"),
            protocol: BackendProtocol::from_app_protocol(
                listed.and_then(|it| it.application.as_deref()),
            ),
            tls: tls.transpose().map_err(unusable)?,
            external_name: literal.or_else(|| Some(format!("{host}:{number}"))),
            ..ServiceBackend::default()
        })
    }
}
