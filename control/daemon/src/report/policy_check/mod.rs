//! Implements `viaduct policy check`, which previews the effect of applying the network policies in
//! a file. It evaluates either the possible connections between all pods, or the recorded
//! connections.

mod domains;
mod hosts;
mod recorded;

use std::sync::Arc;

use anyhow::ensure;
use viaduct_api::history::History;
use viaduct_api::policy::{PodGroup, PolicyCheck, PortDifference, TrafficCheck};
use viaduct_model::{Admission, Cluster, ObjectName, Objects};
use viaduct_policy::{EquivalentPods, differences, policies_without_pods};

use self::domains::{domain_differences, egress_rules};
use super::age::age;
use crate::flows::FlowPolicyVerdict;
use crate::policy::PolicyView;

/// The warning of an agent that does not watch Services, as is usual beside kube-proxy.
const NO_SERVICES: &str = "this agent knows no Services, so it checked only container ports that \
    have a name. To check other ports, use --against-traffic";
const CILIUM_OFF: &str = "Cilium's policies are not enforced, and this result assumes that those in \
    the file are. Set the chart value `policies.cilium`, or `cilium_policies` in [kubernetes]";
const AUDIT_IN_FILE: &str = "the file has policies in audit mode, and this result assumes that they \
    are enforced. As written they deny nothing, even if they replace enforced policies";
const AUDIT_IN_CLUSTER: &str = "this result ignores the cluster's other policies in audit mode. To \
    include them, add them to the file";

/// Returns the connections between pods whose verdict would change if the policies in `text` were
/// applied. The text is YAML or JSON, and its policies replace existing ones of the same name.
///
/// # Errors
/// Fails if the text cannot be parsed or contains no policy.
pub fn check_policies(cluster: &Cluster, text: &str) -> anyhow::Result<PolicyCheck> {
    let (then, count, mut warnings) = with_policies(cluster, text)?;
    let changes = differences(cluster, &then)?;
    let changes = changes.iter().map(|it| PortDifference {
        to: pod_group(&it.to),
        protocol: it.protocol.to_string(),
        port: it.port,
        last_port: None,
        denied: it.denied.iter().map(pod_group).collect(),
        allowed: it.allowed.iter().map(pod_group).collect(),
    });
    // An agent that does not watch Services still has the API servers' EndpointSlice.
    if !cluster.has_services() {
        warnings.push(NO_SERVICES.to_owned());
    }
    Ok(PolicyCheck {
        policies: count,
        differences: changes
            .chain(hosts::differences([cluster, &then]))
            .collect(),
        domains: domain_differences([cluster, &then], &mut warnings),
        warnings,
    })
}

/// Returns a warning for each NetworkPolicy in `cluster` that exceeds a size limit.
fn size_warnings(cluster: &Cluster) -> Vec<String> {
    let refused = cluster.refused_policies();
    refused
        .map(|it| format!("{it}. To fix it: {}", it.fix))
        .collect()
}

fn pod_group(group: &EquivalentPods) -> PodGroup {
    PodGroup {
        name: Some(group.name.to_string()),
        pod: group.pod.to_string(),
        pods: group.count,
    }
}

/// Returns the cluster with the policies in `text` enforced, their number, and warnings.
fn with_policies(cluster: &Cluster, text: &str) -> anyhow::Result<(Cluster, usize, Vec<String>)> {
    let mut new = viaduct_kubernetes::decode_manifest(text)
        .map_err(|why| anyhow::anyhow!("the file{why}"))?;
    let count = new.policy_count();
    ensure!(
        count > 0,
        "the file has no NetworkPolicy, ClusterNetworkPolicy or Cilium policy"
    );
    let mut then = cluster.clone();
    then.cilium.cidr_groups.extend(new.cilium.cidr_groups);
    new.cilium.cidr_groups = then.cilium.cidr_groups.clone();
    new.cilium.hosts.clone_from(&cluster.cilium.hosts);
    let mut warnings: Vec<_> = new
        .cilium
        .problems()
        .iter()
        .map(ToString::to_string)
        .collect();
    if cluster.cilium.is_off && new.cilium.policies().next().is_some() {
        warnings.push(CILIUM_OFF.to_owned());
    }
    if new.has_audit_policies() {
        warnings.push(AUDIT_IN_FILE.to_owned());
    }
    then.policies = edited(&new.policies, |it| it.audit = false);
    then.cluster_policies = edited(&new.cluster_policies, |it| it.audit = false);
    then.cilium.namespaced = edited(&new.cilium.namespaced, |it| it.audit = false);
    then.cilium.clusterwide = edited(&new.cilium.clusterwide, |it| it.audit = false);
    warnings.extend(policies_without_pods(&then).iter().map(|policy| {
        format!("{policy} selects no running pod. Check its namespace and its selector")
    }));
    warnings.extend(hosts::warnings(&then));
    add_missing(&mut then.policies, &cluster.policies);
    add_missing(&mut then.cluster_policies, &cluster.cluster_policies);
    add_missing(&mut then.cilium.namespaced, &cluster.cilium.namespaced);
    add_missing(&mut then.cilium.clusterwide, &cluster.cilium.clusterwide);
    if then.has_audit_policies() {
        warnings.push(AUDIT_IN_CLUSTER.to_owned());
    }
    Admission::default().apply(&mut then);
    warnings.extend(size_warnings(&then));
    Ok((then, count, warnings))
}

/// Returns a copy of `all` with `edit` applied to each object.
fn edited<K: Ord + Clone, V: Clone>(all: &Objects<K, V>, edit: fn(&mut V)) -> Objects<K, V> {
    let copies = all.iter().map(|(name, object)| {
        let mut copy = V::clone(object);
        edit(&mut copy);
        (name.clone(), Arc::new(copy))
    });
    copies.collect()
}

fn add_missing<K: Ord + Clone, V>(all: &mut Objects<K, V>, others: &Objects<K, V>) {
    for (name, object) in others {
        all.entry(name.clone()).or_insert(Arc::clone(object));
    }
}

/// Returns a warning if the history may lack connections of the last day.
fn coverage_warning(history: &History) -> Option<String> {
    let coverage = history.coverage;
    let recorded_s = history.now.saturating_sub(coverage.since);
    let gap = if coverage.lost > 0 && coverage.lost_at >= coverage.since {
        "some connections did not fit in the history".to_owned()
    } else if coverage.outage.is_some_and(|it| it.1 >= coverage.since) {
        "the agent was down for part of the time".to_owned()
    } else if recorded_s < 24 * 3600 {
        format!("the history covers only {}", age(recorded_s))
    } else {
        return None;
    };
    Some(format!("{gap}, so the policies may deny more than this"))
}

/// Returns the recorded connections that the policies in `text` would newly deny or allow.
///
/// # Errors
/// Fails if the text cannot be parsed or contains no policy.
pub(crate) fn check_policies_against_history(
    view: &PolicyView,
    text: &str,
    history: &History,
) -> anyhow::Result<TrafficCheck> {
    let PolicyView { cluster, nodes } = view;
    let (then, count, mut warnings) = with_policies(cluster, text)?;
    let (now, then) = (
        cluster.with_enforced_policies(),
        then.with_enforced_policies(),
    );
    let (mut denied, mut allowed) = (Vec::new(), Vec::new());
    let mut unnamed = Vec::new();
    let records = recorded::distinct(history);
    for record in &records {
        let [(before, _), (after, connection)] = [&now, &then].map(|cluster| {
            let (cluster, connection) = recorded::connection(record, cluster);
            let ends = nodes.evaluate(&cluster, &connection);
            (FlowPolicyVerdict::combine(ends.iter()), connection)
        });
        if after.denied && connection.names.is_empty() && connection.to.pod.is_none() {
            unnamed.extend(connection.from.pod);
        }
        let to_row = || recorded::to_reply(record, history.now, after.policies.clone());
        match (before.denied, after.denied) {
            (false, true) => denied.push(to_row()),
            (true, false) => allowed.push(to_row()),
            _ => {}
        }
    }
    warnings.extend(unnamed_warning(&then, &unnamed));
    warnings.extend(coverage_warning(history));
    Ok(TrafficCheck {
        policies: count,
        evaluated: records.len(),
        denied,
        allowed,
        warnings,
    })
}

/// Returns a warning if a domain rule might allow some of the denied connections without a name.
/// `clients` has the client of each such connection.
fn unnamed_warning(cluster: &Cluster, clients: &[ObjectName]) -> Option<String> {
    let rules = (!clients.is_empty()).then(|| egress_rules(cluster))?;
    let mut clients = (clients.iter()).filter(|pod| {
        rules
            .get(pod)
            .is_some_and(|it| it.domains().next().is_some())
    });
    let example = clients.next()?;
    Some(format!(
        "no domain name is known for {} of the connections that count as denied, such as one from \
         {example}. The agent sees a pod's lookups only while a domain rule selects it: apply the \
         policy in audit mode, and check again later",
        1 + clients.count()
    ))
}
