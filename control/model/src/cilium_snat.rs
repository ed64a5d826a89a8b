//! Finds the Cilium policies that deny external clients only because SNAT hides their addresses.

use std::collections::{BTreeMap, BTreeSet};

use viaduct_ir::Protocol;

use crate::cilium::CiliumRule;
use crate::cluster::Cluster;
use crate::network_policy::PortMatch;
use crate::object::ObjectName;
use crate::pod::Pod;
use crate::problem::Problem;
use crate::selector::{NAMESPACE_NAME_LABEL, Selector};

/// A pod behind Services that SNAT external clients.
struct Backend<'a> {
    namespace: &'a str,
    pod: &'a Pod,
    /// A Service for each target port.
    services: BTreeMap<(Protocol, u16), &'a ObjectName>,
}

impl<'a> Backend<'a> {
    /// Returns a Service with a target port that `rule` matches.
    fn service_for(&self, rule: &CiliumRule) -> Option<&'a ObjectName> {
        let Some(ports) = &rule.ports else {
            return self.services.values().next().copied();
        };
        ports.iter().find_map(|port| {
            let (first, last) = match &port.which {
                PortMatch::Numbers(first, last) => (*first, *last),
                PortMatch::Named(name) => {
                    let mut all = self.pod.ports.iter();
                    let named = all.find(|it| it.name == *name && it.protocol == port.protocol)?;
                    (named.port, named.port)
                }
            };
            let (found, service) = self.services.range((port.protocol, first)..).next()?;
            (*found <= (port.protocol, last)).then_some(*service)
        })
    }
}

impl Cluster {
    /// Returns a problem for each policy that denies some external clients of a pod that a Service
    /// exposes with `externalTrafficPolicy: Cluster`.
    pub fn snat_problems(&self) -> Vec<Problem> {
        let mut backends = None;
        let problems = self.cilium.policies().filter_map(|(name, policy)| {
            let service = policy.specs.iter().find_map(|spec| {
                let rules = spec.ingress.deny.iter();
                let rules: Vec<_> = rules.filter(|it| it.needs_client_ip()).collect();
                if rules.is_empty() {
                    return None;
                }
                let all: &Vec<_> = backends.get_or_insert_with(|| self.snat_backends());
                let first = all.partition_point(|it| *it.namespace < *name.namespace);
                let near = all[first..]
                    .iter()
                    .take_while(|it| name.namespace.is_empty() || *it.namespace == *name.namespace);
                let mut selected = near.filter(|it| {
                    it.pod.matches(&spec.pods)
                        && self.selects_namespace(&spec.namespaces, it.namespace)
                });
                selected.find_map(|it| rules.iter().find_map(|rule| it.service_for(rule)))
            })?;
            Some(Problem::new(
                policy.reference(name),
                "",
                format!("nodes may SNAT the external clients of Service {service}"),
                "the CIDRs in ingressDeny match all those clients, on the ports of their rule",
                "set `externalTrafficPolicy: Local` on the Service",
            ))
        });
        problems.collect()
    }

    fn selects_namespace(&self, selector: &Selector, name: &str) -> bool {
        let label = |key: &str| match key {
            NAMESPACE_NAME_LABEL => Some(name),
            _ => self
                .namespaces
                .get(name)?
                .labels
                .get(key)
                .map(String::as_str),
        };
        selector.selects_by(label, false)
    }

    /// Returns the backends that rules can tell apart, sorted by namespace.
    fn snat_backends(&self) -> Vec<Backend<'_>> {
        let mut all = BTreeMap::new();
        for (name, slice) in &self.slices {
            let named = |it: &str| ObjectName {
                name: it.into(),
                ..name.clone()
            };
            let Some((service, spec)) = self.services.get_key_value(&named(&slice.service)) else {
                continue;
            };
            let is_exposed = !spec.balanced.is_empty()
                || !spec.external.is_empty()
                || spec.ports.iter().any(|it| it.node_port.is_some());
            if !is_exposed || spec.local_outside || spec.refusal.is_some() {
                continue;
            }
            let pods = slice
                .endpoints
                .iter()
                .filter_map(|it| self.pods.get(&named(it.pod.as_ref()?)));
            let (namespace, mut seen) = (&*name.namespace, BTreeSet::new());
            for pod in pods.filter(|it| !it.host_network) {
                let key = (namespace, &pod.labels, &pod.service_account, &pod.ports);
                if seen.insert(key) {
                    let backend = all.entry(key).or_insert_with(|| Backend {
                        namespace,
                        pod,
                        services: BTreeMap::new(),
                    });
                    let ports = slice.ports.iter().map(|it| (it.protocol, it.port));
                    backend.services.extend(ports.map(|it| (it, service)));
                }
            }
        }
        all.into_values().collect()
    }
}
