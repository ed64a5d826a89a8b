//! Finds the Cilium policies that deny external clients only because SNAT hides their addresses.

use std::collections::BTreeMap;

use crate::cilium::CiliumRule;
use crate::cluster::Cluster;
use crate::object::ObjectName;
use crate::pod::Pod;
use crate::problem::Problem;
use crate::selector::{NAMESPACE_NAME_LABEL, Selector};

/// A Service that SNATs external clients, and one of its pods.
type Backend<'a> = (&'a ObjectName, &'a Pod);

impl Cluster {
    /// Returns a problem for each policy that denies some external clients of a pod that a Service
    /// exposes with `externalTrafficPolicy: Cluster`.
    pub fn snat_problems(&self) -> Vec<Problem> {
        let mut backends = None;
        let problems = self.cilium.policies().filter_map(|(name, policy)| {
            let mut specs = policy
                .specs
                .iter()
                .filter(|it| it.ingress.deny.iter().any(CiliumRule::needs_client_ip));
            let service = specs.find_map(|spec| {
                let all: &Vec<_> = backends.get_or_insert_with(|| self.snat_backends());
                let first = all.partition_point(|it| it.0.namespace < name.namespace);
                let mut near = all[first..]
                    .iter()
                    .take_while(|it| name.namespace.is_empty() || it.0.namespace == name.namespace);
                let found = near.find(|(service, pod)| {
                    pod.matches(&spec.pods)
                        && self.selects_namespace(&spec.namespaces, &service.namespace)
                });
                found.map(|it| it.0)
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

    /// Returns the backends that selectors can tell apart, sorted by namespace.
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
            for pod in pods.filter(|it| !it.host_network) {
                let key = (&name.namespace, &pod.labels, &pod.service_account);
                all.entry(key).or_insert((service, &**pod));
            }
        }
        all.into_values().collect()
    }
}
