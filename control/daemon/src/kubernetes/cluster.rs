//! Starts watching the Kubernetes cluster. Also converts its Node objects to a form that can be
//! merged with the other sources of routes.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use viaduct_cni::startup::StartupNote;
use viaduct_config::{Config, KubernetesConfig, Mac, RuntimeConfig};
use viaduct_encap::{MacAddr, VtepMacs};
use viaduct_kubernetes::{
    ApiCounters, ApiServerConfig, ClusterState, DesiredStatus, ManifestDirectory, ObjectSource,
    RefusalVotes, WatchOptions, read_cluster_cache, watch,
};
use viaduct_model::{Cluster, Node, ObjectName, Objects, Pod, Vtep};
use viaduct_netlink::{Kernel, VxlanDevice};
use viaduct_reconciler::sources::{ClusterNode, ClusterVtep, RejectedEntry, Source};

use super::{cluster_cidrs, node_ip};

/// How long startup waits for the network policies to sync.
const POLICY_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// How long startup waits for this node's Node object before it logs a warning.
const NODE_GRACE: Duration = Duration::from_secs(5);
/// The fix for a Node without a podCIDR.
const NO_POD_CIDR: &str = "start kube-controller-manager with --allocate-node-cidrs and a \
    --cluster-cidr that has a free prefix (kubeadm init --pod-network-cidr); the chart value \
    clusterCIDRs, if set, must match it";
/// The fix for a missing Node.
const NO_NODE: &str = "`name` in [node], or NODE_NAME, must be the Node's name";

/// The channels for receiving the cluster's state and publishing this node's status.
pub(crate) struct ClusterWatch {
    pub(crate) states: watch::Receiver<ClusterState>,
    pub(crate) node_status: watch::Sender<DesiredStatus>,
    pub(crate) peer_votes: watch::Sender<Option<RefusalVotes>>,
    /// The state of the connection to the API servers. `None` if the objects come from manifest
    /// files.
    pub(crate) contact: Option<Arc<ApiCounters>>,
    /// Whether this node's pod prefixes come from its Node object instead of the configuration.
    pub(crate) assigns_pod_cidrs: bool,
}

/// Returns the cache directory for Kubernetes objects that come from manifest files. The cache
/// holds the objects that were last read successfully.
pub(crate) fn manifest_cache(runtime: &RuntimeConfig, node: &str) -> PathBuf {
    runtime.directory.join(format!("{node}.manifests"))
}

/// Builds the options for watching the cluster, without any optional API. Returns `None` if the
/// configuration has no `[kubernetes]` section.
pub(crate) fn options(config: &Config) -> Option<WatchOptions> {
    let node = config.node.name.clone();
    let origin = match config.kubernetes.as_ref()? {
        KubernetesConfig::Manifests(path) => ObjectSource::Manifests(ManifestDirectory {
            path: path.clone(),
            service_prefixes: config.service_prefixes.clone(),
            cache: Some(manifest_cache(&config.runtime, &node)),
            refusals: Some(crate::util::files::state_path(config, "refused-objects")),
        }),
        KubernetesConfig::Servers {
            urls,
            kubeconfig,
            state,
            flannel: _,
        } => ObjectSource::Servers {
            servers: ApiServerConfig {
                urls: urls.clone(),
                kubeconfig: kubeconfig.clone(),
            },
            cache_file: Some(state.join(format!("{node}.cluster"))),
        },
    };
    Some(WatchOptions {
        node,
        source: origin,
        services: config.watches_services(),
        // Their hostPorts need encryption.
        all_pods: config.requires_encryption(),
        policies: config.policies,
        apis: Vec::new(),
        web: None,
        counters: Arc::default(),
        peer_votes: watch::Sender::default(),
    })
}

/// Starts watching the cluster's objects. Returns `None` without `options`.
pub(crate) fn start(
    config: &Config,
    options: Option<WatchOptions>,
) -> anyhow::Result<Option<ClusterWatch>> {
    let Some(options) = options else {
        return Ok(None);
    };
    let (own, status_receiver) = watch::channel(DesiredStatus::default());
    let contact = Arc::clone(&options.counters);
    let uses_api_servers = matches!(options.source, ObjectSource::Servers { .. });
    let peer_votes = options.peer_votes.clone();
    let said = watch(options, status_receiver)?;
    Ok(Some(ClusterWatch {
        states: said,
        node_status: own,
        peer_votes,
        contact: uses_api_servers.then_some(contact),
        assigns_pod_cidrs: config.lacks_pod_prefixes(),
    }))
}

impl ClusterWatch {
    /// Returns a copy of the configuration, with the parts that come from the cluster filled in:
    /// the pod prefixes, the cluster prefixes and the underlay interface.
    ///
    /// Waits for these without a timeout, and briefly for the network policies. The previous
    /// agent's state stays in effect meanwhile.
    pub(crate) async fn complete_config(
        &mut self,
        config: &Config,
        note: &StartupNote,
    ) -> anyhow::Result<Config> {
        let mut whole = config.clone();
        let mut own = Vec::new();
        if self.assigns_pod_cidrs {
            let known = |state: &ClusterState| !pod_cidrs(state, config).is_empty();
            let state = self.await_node(config, note, "podCIDRs", known).await?;
            own = pod_cidrs(&state, config).to_vec();
        }
        if node_ip::selects_underlay(config) {
            let name = &config.node.name;
            let known = |it: &ClusterState| it.synced || it.cluster.nodes.contains_key(name);
            let state = self.await_node(config, note, "addresses", known).await?;
            node_ip::select_underlay(&mut whole, &state.cluster)?;
        }
        if config.lacks_cluster_prefixes() {
            whole = Box::pin(cluster_cidrs::complete(&whole, &own, &self.states, note)).await?;
        }
        if self.assigns_pod_cidrs {
            whole = whole.with_pod_prefixes(&own)?;
        }
        if config.policies && !self.states.borrow().synced {
            let known = self.states.wait_for(|it| it.synced);
            if timeout(POLICY_SYNC_TIMEOUT, known).await.is_err() {
                tracing::warn!(
                    "the cluster's network policies are not known yet: this node's pods are \
                     isolated until they are"
                );
            }
        }
        Ok(whole)
    }

    /// Waits for a state in which `known` holds, and reports why the Node's `fields` are missing.
    async fn await_node(
        &mut self,
        config: &Config,
        note: &StartupNote,
        fields: &str,
        known: impl Fn(&ClusterState) -> bool,
    ) -> anyhow::Result<ClusterState> {
        let mut last_logged = String::new();
        let warn_at = Instant::now() + NODE_GRACE;
        loop {
            let why = {
                let state = self.states.borrow_and_update();
                if known(&state) {
                    return Ok(state.clone());
                }
                let name = &config.node.name;
                let refused = state.object_problems.iter();
                let mut refused = refused.filter(|it| it.object.kind == "Node");
                let problem = state
                    .problems
                    .first()
                    .map(|it| with_bootstrap_hint(config, it));
                match problem.or_else(|| refused.next().map(ToString::to_string)) {
                    Some(problem) => problem,
                    None if !state.synced => "the cluster has not responded yet".to_owned(),
                    None => {
                        let exists = state.cluster.nodes.contains_key(name);
                        let fix = if exists { NO_POD_CIDR } else { NO_NODE };
                        format!("the cluster has no Node object {name} with {fields}; {fix}")
                    }
                }
            };
            note.set(&format!("it waits for this node's {fields}: {why}"));
            if Instant::now() < warn_at {
                tracing::debug!("this node's {fields} are not known yet: {why}");
                if let Ok(changed) = timeout_at(warn_at, self.states.changed()).await {
                    changed.context("the cluster is not being watched")?;
                }
                continue;
            }
            if why != last_logged {
                tracing::warn!("this node's {fields} are not known yet: {why}");
                last_logged = why;
            }
            self.states
                .changed()
                .await
                .context("the cluster is not being watched")?;
        }
    }
}

/// Adds advice to a problem with the API servers if they are unreachable. The agent may know only
/// their ClusterIP, which it has to implement itself.
pub(crate) fn with_bootstrap_hint(config: &Config, problem: &str) -> String {
    let in_cluster = matches!(
        &config.kubernetes,
        Some(KubernetesConfig::Servers { urls, kubeconfig: None, .. }) if urls.is_empty()
    );
    if !problem.contains(" is unreachable: ") {
        return problem.to_owned();
    }
    let servers = "set `servers` in [kubernetes] (chart value apiServers) to an address that this \
                   node reaches";
    match (in_cluster, config.services) {
        (true, true) => format!(
            "{problem}; without kube-proxy, the agent needs the address of an API server: mount \
             the kubelet's kubeconfig at /run/kubelet.conf (chart value kubeletKubeconfig), or \
             {servers}"
        ),
        (true, false) => format!(
            "{problem}; if the cluster has no kube-proxy, set `services = true` in [kubernetes] \
             (chart value services.enabled); otherwise {servers}"
        ),
        (false, _) => format!("{problem}; {servers}"),
    }
}

/// Fills in the underlay interface and the cluster prefixes as the last agent did, without
/// contacting an API server. Leaves them unchanged if that agent cached nothing.
pub(crate) fn complete_from_cache(config: &mut Config) -> anyhow::Result<()> {
    if node_ip::selects_underlay(config)
        && let Some(ObjectSource::Servers { cache_file, .. }) = options(config).map(|it| it.source)
        && let Some((cluster, _)) = cache_file.as_deref().and_then(read_cluster_cache)
    {
        node_ip::select_underlay(config, &cluster)?;
    }
    if config.lacks_cluster_prefixes()
        && let Some(whole) = cluster_cidrs::complete_from_cache(config)
    {
        *config = whole;
    }
    Ok(())
}

/// Adopts the MACs of flannel's VXLAN devices, so that this node keeps the VTEP MACs that other
/// nodes already use.
///
/// # Errors
/// When the kernel does not list its interfaces.
pub(crate) async fn adopt_vtep_macs(config: &mut Config) -> anyhow::Result<()> {
    let Some(network) = config.networks.first() else {
        return Ok(());
    };
    let (_, devices) = Kernel::open()?.links().await?;
    let same = |device: &&VxlanDevice| {
        let settings = &device.settings;
        !device.is_ours() && settings.vni.get() == network.vni && settings.port == network.port
    };
    let mut macs = [None; 2];
    for device in devices.iter().filter(same) {
        let v6 = device.settings.local.is_some_and(|local| local.is_ipv6());
        macs[usize::from(v6)] = device.link.mac.map(|mac| Mac(mac.0));
    }
    config.adopt_vtep_macs(macs[0], macs[1]);
    Ok(())
}

/// Returns this node's podCIDRs, or an empty slice if it has no Node object.
pub(crate) fn pod_cidrs<'a>(state: &'a ClusterState, config: &Config) -> &'a [ipnet::IpNet] {
    let node = state.cluster.nodes.get(&config.node.name);
    node.map_or(&[], |node| &node.prefixes)
}

/// Builds this node's VTEP on the default network. Returns `None` if the underlay has no address.
pub(crate) fn vtep(
    config: &Config,
    addresses: &[IpAddr],
    encryption: Option<crate::advertisement::Advertisement>,
    egress_claims: Vec<String>,
) -> Option<Vtep> {
    let network = config.networks.first()?;
    (!addresses.is_empty()).then(|| Vtep {
        addresses: addresses.to_vec(),
        vni: network.vni,
        port: Some(network.port),
        mac: network.vtep_mac.0,
        mac6: network.vtep_mac6.0,
        wireguard_key: encryption.as_ref().map(|it| it.key.to_string()),
        host_ports: encryption.map(|it| it.host_ports).unwrap_or_default(),
        snat_to_gateway: config.cilium_policies,
        snat_grants_to_last: config.cilium_policies,
        egress_claims,
    })
}

/// Returns the IP addresses of all pods, except `hostNetwork` pods.
pub(crate) fn pod_addresses(pods: &Objects<ObjectName, Pod>) -> impl Iterator<Item = IpAddr> {
    let pods = pods.values().filter(|pod| !pod.host_network);
    pods.flat_map(|pod| pod.addresses.iter().copied())
}

/// Converts the Node objects to a form that can be merged with the other sources of routes. `me` is
/// this node's name.
pub(crate) fn nodes(cluster: &Cluster, me: &str) -> Vec<ClusterNode> {
    let own = cluster.nodes.get(me).is_some_and(|own| own.flannel);
    let nodes = cluster.nodes.iter();
    nodes
        .map(|(name, node)| cluster_node(name, node, own))
        .collect()
}

/// Converts one Node object to a source of routes. `local_is_flannel` is set if the local node has
/// flannel's annotations. The annotations help decide whether the tunnel to `node` follows
/// flannel's conventions. The nodes at both ends of the tunnel reach the same decision, because
/// they see the same Node objects.
fn cluster_node(name: &str, node: &Node, local_is_flannel: bool) -> ClusterNode {
    // A later claim counts as younger than any Node.
    let delay = u64::from(node.has_copied_prefix) << 40;
    ClusterNode {
        name: name.to_owned(),
        since: node.created.saturating_add(delay),
        ready: node.ready,
        has_copied_address: node.has_copied_address,
        has_copied_mac: node.has_copied_mac,
        prefixes: node.prefixes.clone(),
        addresses: node.addresses.clone(),
        external_addresses: node.external_addresses.clone(),
        vtep: node.vtep.as_ref().map(|vtep| ClusterVtep {
            addresses: vtep.addresses.clone(),
            vni: vtep.vni,
            port: vtep.port,
            // A node with both sets of annotations may be running flannel or Viaduct. It accepts
            // the packets of either.
            by_family: node.flannel && (local_is_flannel || vtep.port.is_none()),
            has_key: vtep.wireguard_key.is_some(),
            macs: VtepMacs {
                v4: MacAddr(vtep.mac),
                v6: MacAddr(vtep.mac6),
            },
        }),
    }
}

/// Returns the fields of Node and ClusterNetworkPolicy objects that the agent ignores.
/// `viaduct peers` lists these fields.
pub(crate) fn ignored_fields(cluster: &Cluster) -> impl Iterator<Item = RejectedEntry> {
    let nodes = cluster
        .nodes
        .iter()
        .map(|(name, it)| ("node", name, &it.mistakes));
    let policies = cluster.cluster_policies.iter();
    let policies = policies.map(|(name, it)| ("clusternetworkpolicy", name, &it.mistakes));
    nodes.chain(policies).flat_map(|(kind, name, mistakes)| {
        mistakes.iter().map(move |mistake| RejectedEntry {
            node: name.clone(),
            what: mistake.what.clone(),
            why: mistake.why.clone(),
            source: Source::Kubernetes,
            mend: Some(format!("kubectl edit {kind} {name}")),
            notice: false,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_annotation_advertises_snat_only_with_ciliums_policies() {
        for is_on in [false, true] {
            let text = format!(
                "node.name = 'a'\nunderlay.interface = 'eth0'\n[kubernetes]\npolicies = true\n\
                 cilium_policies = {is_on}\n[[networks]]\nname = 'default'\nvni = 1\n"
            );
            let config = Config::parse(&text, "test").expect("valid");
            let encryption = Some(crate::advertisement::Advertisement {
                key: viaduct_wireguard::PublicKey([1; 32]),
                host_ports: vec!["tcp-80-81".to_owned()],
            });
            let vtep =
                vtep(&config, &[[192, 0, 2, 1].into()], encryption, Vec::new()).expect("a VTEP");
            assert!(
                vtep.to_annotation()
                    .contains(r#""host_ports":["tcp-80-81"]"#)
            );
            for flag in ["snat_to_gateway", "snat_grants_to_last"] {
                assert_eq!(vtep.to_annotation().contains(flag), is_on);
            }
        }
    }

    #[test]
    fn bootstrap_hint_needs_services_and_no_known_server() {
        for (keys, hint) in [
            ("services = true", true),
            ("", false),
            ("services = true\nservers = ['https://192.0.2.1']", false),
        ] {
            let text = format!(
                "node.name = 'a'\nunderlay.interface = 'eth0'\n[kubernetes]\n{keys}\n\
                 [[networks]]\nname = 'default'\nvni = 1\n"
            );
            let config = Config::parse(&text, "test").expect("valid");
            let text = with_bootstrap_hint(&config, "https://10.96.0.1/ is unreachable: timeout");
            assert_eq!(text.contains("/run/kubelet.conf"), hint, "{keys}");
        }
    }
}
