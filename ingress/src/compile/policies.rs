//! Compiles `BackendTLSPolicy` objects and computes their statuses.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;
use viaduct_kubernetes::GatewayWriteTarget;
use viaduct_model::{
    AncestorStatus, BackendTlsPolicy, Cluster, GATEWAY_API, ObjectName, ParentReference, Problem,
};

use super::conditions::ConditionsBuilder;
use super::references::Rejection;
use super::{Compilation, GATEWAY_CONTROLLER, gateway_object};
use crate::tls::backend_tls::{BackendTls, CertificateRequirements, SubjectName, TlsOptions};

/// The maximum number of ancestors (Gateways) in a policy's status.
const MAX_ANCESTORS: usize = 16;

/// A cache of TLS client configurations. Pooled backend connections are tied to one configuration,
/// so configurations must be reused when the routing table is rebuilt.
#[derive(Debug, Default)]
pub(super) struct BackendTlsCache(HashMap<CertificateRequirements, Arc<BackendTls>>);

impl BackendTlsCache {
    /// Removes the configurations that no routing table uses.
    pub(super) fn prune(&mut self) {
        self.0.retain(|_, it| Arc::strong_count(it) > 1);
    }

    pub(super) fn get_or_create(
        &mut self,
        validation: CertificateRequirements,
    ) -> Result<Arc<BackendTls>, String> {
        if let Some(known) = self.0.get(&validation) {
            return Ok(Arc::clone(known));
        }
        let new = Arc::new(BackendTls::new(validation.clone())?);
        self.0.insert(validation, Arc::clone(&new));
        Ok(new)
    }
}

/// A validated `BackendTLSPolicy`.
struct TlsPolicyState<'a> {
    name: &'a ObjectName,
    policy: &'a BackendTlsPolicy,
    /// The reason why the policy is not accepted, if any. A policy is not accepted if it is invalid
    /// or conflicts with another policy.
    refused: Option<Rejection>,
    /// The error for the first CA reference that cannot be resolved.
    unresolved: Option<Rejection>,
    /// The TLS configuration, or `None` if the `BackendTLSPolicy` is unusable. The proxy does not
    /// connect to the Services that an unusable policy targets.
    tls: Option<Arc<BackendTls>>,
    /// The Gateways that route to the policy's Services.
    gateways: BTreeSet<ObjectName>,
}

/// All `BackendTLSPolicy` objects, indexed by target.
#[derive(Default)]
pub(super) struct BackendTlsPolicies<'a> {
    /// The policies, oldest first.
    all: Vec<TlsPolicyState<'a>>,
    /// Maps each pair of Service and port name to the `BackendTLSPolicy` that takes precedence for
    /// that port. The policy is given as an index into `all`. A port name of `None` stands for all
    /// ports of the Service.
    targets: HashMap<(ObjectName, Option<&'a str>), usize>,
    services: HashMap<ObjectName, Vec<usize>>,
}

impl<'a> BackendTlsPolicies<'a> {
    pub(super) fn from_cluster(cluster: &'a Cluster, tls_configs: &mut BackendTlsCache) -> Self {
        let mut all: Vec<_> = cluster.web.gateways.policies.iter().collect();
        all.sort_by_key(|(name, it)| (it.created, *name));
        let mut policies = Self::default();
        for (name, policy) in all {
            policies.add(validate_policy(cluster, name, policy, tls_configs));
        }
        policies
    }

    /// Adds a policy. Policies must be added oldest first.
    fn add(&mut self, mut new: TlsPolicyState<'a>) {
        let index = self.all.len();
        for target in &new.policy.spec.target_refs {
            if !target.group.is_empty() || target.kind != "Service" {
                let text = format!("its target {:?} is not a Service", target.name);
                new.refused = Some(Rejection::new("Invalid", text));
                continue;
            }
            let service = ObjectName {
                namespace: Arc::clone(&new.name.namespace),
                name: target.name.as_str().into(),
            };
            self.services
                .entry(service.clone())
                .or_default()
                .push(index);
            let section = target.section_name.as_deref().filter(|it| !it.is_empty());
            let first = *self.targets.entry((service, section)).or_insert(index);
            if let Some(older) = self.all.get(first) {
                let text = format!("the older policy {} has the same target", older.name);
                new.refused = Some(Rejection::new("Conflicted", text));
            }
        }
        self.all.push(new);
    }

    /// Returns the TLS configuration for a Service port, or `None` if no `BackendTLSPolicy` targets
    /// the port. `Err` means that the policy is unusable, so the Service's endpoints must not be
    /// contacted.
    pub(super) fn for_port(
        &self,
        service: &ObjectName,
        port: &str,
    ) -> Option<Result<Arc<BackendTls>, ()>> {
        if !self.services.contains_key(service) {
            return None;
        }
        let of = |section| self.targets.get(&(service.clone(), section));
        let policy = &self.all[*of(Some(port)).or_else(|| of(None))?];
        Some(policy.tls.clone().ok_or(()))
    }

    /// Records `gateway` as an ancestor of the policies that target `service`.
    pub(super) fn add_ancestor(&mut self, service: &ObjectName, gateway: &ObjectName) {
        for index in self.services.get(service).into_iter().flatten() {
            self.all[*index].gateways.insert(gateway.clone());
        }
    }
}

fn validate_policy<'a>(
    cluster: &Cluster,
    name: &'a ObjectName,
    policy: &'a BackendTlsPolicy,
    tls_configs: &mut BackendTlsCache,
) -> TlsPolicyState<'a> {
    let spec = &policy.spec.validation;
    let mut unresolved = None;
    let authorities = match spec.well_known_ca_certificates.as_deref() {
        _ if !spec.ca_certificate_refs.is_empty() => {
            let mut all = Vec::new();
            for it in &spec.ca_certificate_refs {
                match load_ca_certificates(cluster, name, (&it.group, &it.kind, &it.name)) {
                    Ok(more) => all.extend(more),
                    Err(why) => unresolved = unresolved.or(Some(why)),
                }
            }
            let text = "none of its CA certificates (caCertificateRefs) is usable";
            let none = Rejection::new("NoValidCACertificate", text);
            if all.is_empty() {
                Err(none)
            } else {
                Ok(Some(all))
            }
        }
        Some("System") => Ok(None),
        other => {
            let other = other.unwrap_or_default();
            let text = format!("wellKnownCACertificates {other:?} is not supported");
            Err(Rejection::new("Invalid", text))
        }
    };
    let names = spec.subject_alt_names.iter();
    let names = names.map(|it| match (&it.r#type[..], &it.hostname, &it.uri) {
        ("Hostname", Some(host), _) => Ok(SubjectName::Host(host.clone())),
        ("URI", _, Some(uri)) => Ok(SubjectName::Uri(uri.clone())),
        (other, ..) => {
            let text = format!("subjectAltName type {other:?} is not supported");
            Err(Rejection::new("Invalid", text))
        }
    });
    let names = names.collect::<Result<Vec<_>, _>>();
    let tls = authorities.and_then(|authorities| {
        let wanted = CertificateRequirements {
            host: spec.hostname.clone(),
            authorities,
            names: names?,
            options: TlsOptions::default(),
        };
        tls_configs
            .get_or_create(wanted)
            .map_err(|why| Rejection::new("Invalid", why))
    });
    TlsPolicyState {
        name,
        policy,
        refused: tls.as_ref().err().cloned(),
        unresolved,
        tls: tls.ok(),
        gateways: BTreeSet::new(),
    }
}

/// Reads the CA certificates from a ConfigMap in the policy's namespace.
fn load_ca_certificates(
    cluster: &Cluster,
    policy: &ObjectName,
    (group, kind, name): (&str, &str, &str),
) -> Result<Vec<CertificateDer<'static>>, Rejection> {
    if !group.is_empty() || kind != "ConfigMap" {
        let text = format!("{kind} {name:?} in group {group:?} is not a ConfigMap");
        return Err(Rejection::new("InvalidKind", text));
    }
    let object = ObjectName {
        namespace: Arc::clone(&policy.namespace),
        name: name.into(),
    };
    let wrong = |why: &str| {
        let text = format!("ConfigMap {name:?} is not used: {why}");
        Rejection::new("InvalidCACertificateRef", text)
    };
    let known = cluster.web.authorities.get(&object);
    let known = known.ok_or_else(|| wrong("it does not exist"))?;
    let read = CertificateDer::pem_slice_iter(known.pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    match read {
        Ok(all) if !all.is_empty() => Ok(all),
        Ok(_) => Err(wrong("it has no certificate (ca.crt)")),
        Err(error) => Err(wrong(&format!("ca.crt cannot be read: {error}"))),
    }
}

impl Compilation<'_> {
    /// Reports the problems of each `BackendTLSPolicy`, and updates the policy's status. The status
    /// has one entry for every Gateway that routes to one of the policy's target Services.
    pub(super) fn update_policy_statuses(&mut self) {
        for it in std::mem::take(&mut self.backends.policies).all {
            let problems = it.refused.iter().chain(&it.unresolved);
            for problem in problems {
                self.output.problems.push(Problem::new(
                    gateway_object("BackendTLSPolicy", it.name, &it.policy.uid),
                    "spec",
                    &problem.text,
                    if it.tls.is_some() {
                        "that part of the policy is not used"
                    } else {
                        "requests to the Services that it targets fail"
                    },
                    "correct the policy, or create the object that it refers to",
                ));
            }
            let current = &it.policy.status.ancestors;
            let is_ours = |it: &&AncestorStatus| it.controller_name == GATEWAY_CONTROLLER;
            let others: Vec<_> = current.iter().filter(|it| !is_ours(it)).cloned().collect();
            let room = MAX_ANCESTORS.saturating_sub(others.len());
            let ours = it.gateways.iter().take(room).map(|gateway| {
                let ancestor_ref = ParentReference {
                    group: Some(GATEWAY_API.to_owned()),
                    kind: Some("Gateway".to_owned()),
                    namespace: Some(gateway.namespace.to_string()),
                    name: gateway.name.to_string(),
                    ..ParentReference::default()
                };
                let mut known = current.iter().filter(is_ours);
                let known = known.find(|it| it.ancestor_ref == ancestor_ref);
                let known = known.map_or(&[][..], |it| &it.conditions);
                let conditions =
                    ConditionsBuilder::new(known, it.policy.generation, self.rewrites_wording)
                        .true_unless("Accepted", it.refused.as_ref())
                        .true_unless("ResolvedRefs", it.unresolved.as_ref());
                AncestorStatus {
                    ancestor_ref,
                    controller_name: GATEWAY_CONTROLLER.to_owned(),
                    conditions: conditions.build(),
                }
            });
            let ours: Vec<_> = ours.collect();
            if !current.iter().filter(is_ours).eq(&ours) {
                let all: Vec<_> = others.into_iter().chain(ours).collect();
                let status = json!({ "ancestors": all });
                self.queue_status(GatewayWriteTarget::BackendTlsPolicy, it.name, status);
            }
        }
    }
}
