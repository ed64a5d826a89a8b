//! Compiles a Gateway's `spec.tls.frontend`: the validation of client certificates.
//!
//! A listener without a usable CA is not served. Listeners with `protocol: TLS` do not verify
//! clients, so a `ListenerSet` cannot add one to a port that does. With `AllowValidOnly`, sessions
//! are not resumed. If a CA change invalidates a connected client's certificate, its requests get
//! 421.

use std::collections::HashMap;
use std::sync::Arc;

use viaduct_model::{Cluster, FrontendTls, FrontendValidation, Gateway, ObjectName};

use super::references::{ReferenceGrants, Rejection};
use crate::annotated::client_certificates::{ClientCertificatePolicy, Requirement, verifier};

/// The policy, if any CA is usable, and the error for the first reference that is not.
type Resolved = (Option<Arc<ClientCertificatePolicy>>, Option<Rejection>);

/// The client certificate policies of one Gateway. They also cover its `ListenerSet`s.
pub(super) struct FrontendPolicies<'a> {
    cluster: &'a Cluster,
    grants: &'a ReferenceGrants<'a>,
    name: &'a ObjectName,
    spec: Option<&'a FrontendTls>,
    /// The policies that listeners have used, by port. `None` stands for the default.
    resolved: HashMap<Option<u16>, Resolved>,
}

fn frontend(gateway: &Gateway) -> Option<&FrontendTls> {
    gateway.spec.tls.as_ref()?.frontend.as_ref()
}

/// Returns whether a Gateway has the mode `AllowInsecureFallback` anywhere.
pub(super) fn has_insecure_fallback(gateway: &Gateway) -> bool {
    frontend(gateway).is_some_and(|spec| {
        let all = spec
            .per_port
            .iter()
            .map(|it| &it.tls)
            .chain([&spec.default]);
        all.filter_map(|it| it.validation.as_ref())
            .any(FrontendValidation::is_insecure)
    })
}

impl<'a> FrontendPolicies<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        (name, gateway): (&'a ObjectName, &'a Gateway),
        grants: &'a ReferenceGrants<'a>,
    ) -> Self {
        Self {
            cluster,
            grants,
            name,
            spec: frontend(gateway),
            resolved: HashMap::new(),
        }
    }

    /// Returns the policy for the HTTPS listeners on `port`, or `None` if they validate no clients.
    pub(super) fn for_port(&mut self, port: u16) -> Option<Resolved> {
        let spec = self.spec?;
        let own = spec.per_port.iter().find(|it| it.port == port);
        let validation = own
            .map_or(&spec.default, |it| &it.tls)
            .validation
            .as_ref()?;
        let resolved = (self.resolved.entry(own.map(|it| it.port)))
            .or_insert_with(|| resolve(self.cluster, self.grants, self.name, validation));
        Some(resolved.clone())
    }
}

fn resolve(
    cluster: &Cluster,
    grants: &ReferenceGrants<'_>,
    gateway: &ObjectName,
    validation: &FrontendValidation,
) -> Resolved {
    let (mut bundles, mut unresolved) = (Vec::new(), None);
    for it in &validation.ca_certificate_refs {
        let from = ("Gateway", &gateway.namespace);
        let name = grants.resolve(from, "ConfigMap", it, "InvalidCACertificateKind");
        match name.and_then(|it| read_bundle(cluster, &it)) {
            Ok(pem) => bundles.push(pem),
            Err(why) => unresolved = unresolved.or(Some(why)),
        }
    }
    let policy = verifier(bundles.join("\n").as_bytes())
        .ok()
        .map(|verifier| {
            Arc::new(ClientCertificatePolicy {
                verifier,
                requirement: if validation.is_insecure() {
                    Requirement::Nothing
                } else {
                    Requirement::Valid
                },
                depth: usize::MAX,
                subject: None,
                passes_certificate: true,
                error_page: None,
            })
        });
    (policy, unresolved)
}

/// Returns the `ca.crt` of a ConfigMap, if it has a usable certificate.
fn read_bundle<'a>(cluster: &'a Cluster, name: &ObjectName) -> Result<&'a str, Rejection> {
    let invalid = |why: &str| {
        let text = format!("ConfigMap {name} is not used: {why}");
        Rejection::new("InvalidCACertificateRef", text)
    };
    let bundle = cluster.web.authorities.get(name);
    let pem = &bundle.ok_or_else(|| invalid("it does not exist"))?.pem;
    verifier(pem.as_bytes()).map_err(|why| invalid(&why))?;
    Ok(pem)
}
