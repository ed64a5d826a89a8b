//! Finds the Cilium policies that an external client can pass because a node SNATs it.

use std::collections::BTreeMap;

use viaduct_ir::Protocol;

use crate::cilium::{CiliumPeer, CiliumRule, CiliumRules, Reference};
use crate::cluster::Cluster;
use crate::network_policy::{PortMatch, RulePort};
use crate::object::ObjectName;
use crate::pod::Pod;
use crate::problem::Problem;
use crate::selector::{NAMESPACE_NAME_LABEL, Selector};

/// A Service that SNATs external clients, one of its pods, and that pod's port.
type Backend<'a> = (&'a ObjectName, &'a Pod, (Protocol, u16));

impl Cluster {
    /// Returns a problem for each policy that trusts nodes more than external clients, on a pod's
    /// port that a Service exposes with `externalTrafficPolicy: Cluster`.
    pub fn snat_problems(&self) -> Vec<Problem> {
        let mut backends = None;
        let problems = self.cilium.policies().filter_map(|(name, policy)| {
            let mut specs = policy.specs.iter().filter(|it| {
                it.ingress.deny.iter().any(has_external) || it.ingress.allow.iter().any(has_nodes)
            });
            let service = specs.find_map(|spec| {
                let all: &Vec<_> = backends.get_or_insert_with(|| self.snat_backends());
                let first = all.partition_point(|it| it.0.namespace < name.namespace);
                let mut near = all[first..]
                    .iter()
                    .take_while(|it| name.namespace.is_empty() || it.0.namespace == name.namespace);
                let found = near.find(|(service, pod, port)| {
                    pod.matches(&spec.pods)
                        && self.selects_namespace(&spec.namespaces, &service.namespace)
                        && prefers_nodes(&spec.ingress, pod, *port)
                });
                found.map(|it| it.0)
            })?;
            Some(Problem::new(
                policy.reference(name),
                "",
                format!("nodes may SNAT the external clients of Service {service}"),
                "the ingress rules treat those clients as nodes, and may admit them",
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
                for port in slice.ports.iter().map(|it| (it.protocol, it.port)) {
                    let key = (&name.namespace, port, &pod.labels, &pod.service_account);
                    all.entry(key).or_insert((service, &**pod, port));
                }
            }
        }
        all.into_values().collect()
    }
}

fn has_external(rule: &CiliumRule) -> bool {
    rule.all_peers()
        .any(|it| matches!(it, CiliumPeer::External(_)))
}

fn has_nodes(rule: &CiliumRule) -> bool {
    rule.references.contains(&Reference::ApiServers)
        || rule
            .all_peers()
            .any(|it| matches!(it, CiliumPeer::RemoteNodes(_)))
}

/// Returns whether `rules` may let a node connect to a port of `pod`, but not every external client.
fn prefers_nodes(rules: &CiliumRules, pod: &Pod, (protocol, port): (Protocol, u16)) -> bool {
    let is_port = |it: &RulePort| {
        it.protocol == protocol
            && match &it.which {
                PortMatch::Numbers(first, last) => (*first..=*last).contains(&port),
                PortMatch::Named(name) => pod
                    .ports
                    .iter()
                    .any(|it| it.name == *name && it.port == port),
            }
    };
    let has_port = |it: &&CiliumRule| it.ports.as_ref().is_none_or(|it| it.iter().any(is_port));
    let deny = || rules.deny.iter().filter(has_port);
    let allow = || rules.allow.iter().filter(has_port);
    let covers = |rule: &CiliumRule, peers: &[CiliumPeer]| {
        rule.peers.is_none() || rule.all_peers().any(|it| peers.contains(it))
    };
    !deny().any(|it| covers(it, &[CiliumPeer::RemoteNodes(Selector::default())]))
        && (deny().any(has_external)
            || allow().any(has_nodes) && !allow().any(|it| covers(it, &CiliumPeer::world())))
}
