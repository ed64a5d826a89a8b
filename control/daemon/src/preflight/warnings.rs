//! Warnings about network policies that this node would not enforce, about manifest files, and
//! about NodePorts that cannot open.

use std::collections::BTreeSet;
use std::net::IpAddr;

use viaduct_config::Config;
use viaduct_kubernetes::{
    ClusterState, DesiredStatus, ObjectSource, WatchOptions, list_policies, policy_warnings, watch,
};
use viaduct_model::{Cluster, NotEnforced, Problem};

use crate::features::{watch_options, with_settings};
use crate::kubernetes::{datapath_annotation, memif_annotation};
use crate::process::runtime;

/// Returns warnings about the network policies that this node would not enforce. The cluster's
/// policies are read only if enforcement is disabled.
///
/// # Errors
/// When a thread cannot be started.
pub(crate) fn unenforced_policies(config: &Config) -> anyhow::Result<Vec<String>> {
    let (false, Some(options)) = (config.policies, watch_options(config)) else {
        return Ok(Vec::new());
    };
    let off = NotEnforced::turned_off();
    let summary = format!(
        "network policies are not enforced: {}. To fix it: {}",
        off.cause, off.fix
    );
    let (cluster, mut problems) = match &options.source {
        ObjectSource::Manifests(_) => {
            let state = read(options.clone())?;
            (
                Cluster::clone(&state.cluster),
                state.object_problems.to_vec(),
            )
        }
        ObjectSource::Servers { servers, .. } => {
            match runtime()?.block_on(list_policies(servers)) {
                Ok(cluster) => (cluster, Vec::new()),
                Err(why) => return Ok(vec![format!("{summary}. They cannot be listed: {why}")]),
            }
        }
    };
    // Files may also have policies that are refused, or of an unsupported kind.
    problems.retain(|it| it.effect == NotEnforced::EFFECT);
    problems.extend(cluster.policy_problems(false));
    Ok(policy_warnings(&problems))
}

/// Returns the problems that follow from the objects alone. `status` and `check` share this list.
pub(crate) fn cluster_problems(config: &Config, state: &ClusterState) -> Vec<Problem> {
    let mut all = state.object_problems.to_vec();
    let cluster = with_settings(config, &state.cluster);
    all.extend(cluster.policy_problems(config.policies));
    all.extend(cluster.host_problems(&config.node.name));
    all.extend(state.cluster.snat_problems());
    if config.cilium_policies {
        let name = &config.cilium_cluster_name;
        all.extend(state.cluster.cilium_selector_problems(name));
    }
    if config.watches_services() {
        all.extend(state.cluster.refused_services());
    }
    all
}

/// Returns a warning and its fix if this node has no address for some Services' NodePorts. `extra`
/// holds the addresses that `node_port_addresses` selects.
pub(crate) fn closed_node_ports(
    config: &Config,
    state: &ClusterState,
    extra: impl Iterator<Item = IpAddr>,
) -> Option<(String, String)> {
    if !config.services || !state.synced {
        return None;
    }
    let name = &config.node.name;
    let node = state.cluster.nodes.get(name);
    let primary = node.into_iter().flat_map(|it| it.ips().primary).copied();
    let families: BTreeSet<_> = primary.chain(extra).map(|it| it.is_ipv4()).collect();
    let mut closed = state.cluster.services.iter().filter(|(_, service)| {
        let ips = &service.addresses;
        let serves = |v4: &bool| ips.is_empty() || ips.iter().any(|it| it.is_ipv4() == *v4);
        !service.other_proxy
            && !families.iter().any(serves)
            && service.ports.iter().any(|it| it.node_port.is_some())
    });
    let (first, _) = closed.next()?;
    let more = match closed.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let cause = match node {
        Some(_) => format!("the Node {name} has no address in the Service's IP family"),
        None => format!("there is no Node object {name}"),
    };
    let text = format!("the NodePorts of the Service {first}{more} are closed: {cause}");
    let fix = "select a host address with `node_port_addresses` in [kubernetes], or list it as an \
               InternalIP in the Node object";
    Some((text, fix.to_owned()))
}

/// Returns the warnings of an agent that starts on the manifests directory without a cache.
/// `node_port_addresses` holds the addresses that the key of that name selects.
///
/// # Errors
/// When a thread cannot be started.
pub(crate) fn manifest_warnings(
    config: &Config,
    node_port_addresses: &[IpAddr],
) -> anyhow::Result<Vec<String>> {
    let Some(options) = watch_options(config).filter(|_| config.uses_manifests()) else {
        return Ok(Vec::new());
    };
    let state = read(options)?;
    let cluster = &state.cluster;
    let mut problems = cluster_problems(config, &state);
    // `unenforced_policies` summarizes these.
    problems.retain(|it| config.policies || it.effect != NotEnforced::EFFECT);
    let pods = (cluster.pods.iter())
        .filter(|(_, pod)| datapath_annotation::is_annotated(config, pod))
        .filter_map(|(name, pod)| datapath_annotation::problem(config, name, pod, None));
    let pods = pods.chain(cluster.pods.iter().filter_map(|(name, pod)| {
        let refusal = memif_annotation::check(config, name, pod)?.err()?;
        Some(refusal.of_pod(name, Some(&**pod)))
    }));
    let problems = problems.into_iter().chain(pods);
    let node_ports = closed_node_ports(config, &state, node_port_addresses.iter().copied());
    let problems = problems
        .map(|it| (it.to_string(), it.fix))
        .chain(node_ports);
    let problems = problems.map(|(text, fix)| format!("{text}. To fix it: {fix}"));
    Ok(state.problems.iter().cloned().chain(problems).collect())
}

/// Reads the Kubernetes objects from a directory of manifest files. No cache is used, so nothing is
/// written to disk.
fn read(mut options: WatchOptions) -> anyhow::Result<ClusterState> {
    if let ObjectSource::Manifests(directory) = &mut options.source {
        directory.cache = None;
        directory.refusals = None;
    }
    let (_, own) = tokio::sync::watch::channel(DesiredStatus::default());
    Ok(watch(options, own)?.borrow().clone())
}
