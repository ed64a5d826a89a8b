//! Publishes this node's status to Kubernetes, installs the CNI plugin once the node is ready, and
//! detects podCIDR changes, which need a restart.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use viaduct_config::{Config, KubernetesConfig, RuntimeConfig};
use viaduct_kubernetes::{ClusterState, DesiredStatus};

use crate::cni_install::{CniInstaller, CniPluginOptions};
use crate::control_socket::handlers::ControlHandler;
use crate::kubernetes::cluster::{ClusterWatch, pod_cidrs};
use crate::report::not_ready;

/// The interval between status updates, and between attempts to install the CNI plugin.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the node must have been unready before the agent reports the `NetworkUnavailable`
/// condition. That condition stops pods from being scheduled to the node.
const UNAVAILABLE_DELAY: Duration = Duration::from_secs(15);

/// Publishes this node's status, and installs the CNI plugin if `install_cni` is set. This function
/// returns only when the agent must restart, and its return value is the reason for the restart.
pub(crate) async fn report_node_status(
    cluster: Option<ClusterWatch>,
    config: &Config,
    handler: ControlHandler,
    install_cni: bool,
) -> String {
    let plugin = async {
        if install_cni {
            install(config, &handler).await;
        }
        pending::<Infallible>().await
    };
    let cluster = async {
        let Some(cluster) = cluster else {
            return pending().await;
        };
        let kubernetes = config.kubernetes.as_ref();
        let flannel = matches!(
            kubernetes,
            Some(KubernetesConfig::Servers { flannel: true, .. })
        );
        tokio::select! {
            never = publish_status(&handler, cluster.node_status, flannel) => match never {},
            why = wait_for_pod_cidr_change(cluster.states, config), if cluster.assigns_pod_cidrs => why,
        }
    };
    tokio::select! {
        never = plugin => match never {},
        why = cluster => why,
    }
}

/// Installs the CNI plugin as soon as the agent is ready, retrying on failure.
async fn install(config: &Config, handler: &ControlHandler) {
    let directory = &config.runtime.directory;
    let is_default = *directory == RuntimeConfig::default().directory;
    let mut last_error = String::new();
    loop {
        if not_ready(&handler.troubles().await).is_none() {
            let directory = (!is_default).then(|| directory.display().to_string());
            let options = CniPluginOptions {
                directory,
                ..CniPluginOptions::default()
            };
            let install = move || CniInstaller::default().install(None, options);
            match spawn_blocking(install).await.map_err(Into::into).flatten() {
                Ok(installed) => return tracing::info!("{installed}"),
                Err(error) => {
                    let error = format!("{error:#}");
                    if error != last_error {
                        tracing::error!("cannot install the CNI plugin: {error}");
                        last_error = error;
                    }
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until this node's podCIDRs differ from the podCIDRs that the agent started with. Returns a
/// message that describes the change.
async fn wait_for_pod_cidr_change(
    mut states: watch::Receiver<ClusterState>,
    config: &Config,
) -> String {
    let had = config
        .networks
        .first()
        .map(|network| &network.pod_prefixes[..]);
    loop {
        {
            let state = states.borrow_and_update();
            let has = pod_cidrs(&state, config);
            if !has.is_empty() && Some(has) != had {
                return format!("this node's podCIDRs have changed to {has:?}");
            }
        }
        if states.changed().await.is_err() {
            return pending().await;
        }
    }
}

/// Periodically sends this node's VTEP, readiness, problems and load-balancer IPs to another task,
/// which writes them to the API server.
async fn publish_status(
    handler: &ControlHandler,
    own: watch::Sender<DesiredStatus>,
    flannel: bool,
) -> Infallible {
    let mut since = None;
    // With manifest files there is no writer, and the channel is closed.
    while !own.is_closed() {
        let troubles = handler.troubles().await;
        let trouble = not_ready(&troubles);
        since = trouble.as_ref().map(|_| since.unwrap_or_else(Instant::now));
        let network = match (trouble, since) {
            (None, _) => Some(Ok(())),
            (Some(why), Some(since)) if since.elapsed() >= UNAVAILABLE_DELAY => Some(Err(why)),
            // The problem may be transient.
            _ => None,
        };
        let vtep = handler.vtep();
        let balanced = handler.features.balancing.borrow().balanced.clone();
        let state = handler.orchestrator.state();
        let node = &state.desired.config().node.name;
        let encryption = handler.encryption.status();
        let keys = encryption.map_or_else(Vec::new, |it| it.copied_keys.clone());
        let synced = state.cluster.as_ref().filter(|it| it.synced);
        let refusals = synced.map(|it| {
            it.cluster
                .refusals_to_publish(node, &keys, &state.assigned.lost)
        });
        let is_own_node = state.has_node() && state.merged.other_machine.is_none();
        // The snapshot must not outlive the pause.
        drop(state);
        own.send_if_modified(|current| {
            // The ingress proxy, a separate process, sets some fields.
            let mut new = DesiredStatus {
                problems: troubles,
                ..DesiredStatus::default()
            };
            if is_own_node {
                new.vtep = vtep.or_else(|| current.vtep.clone());
                new.flannel = flannel;
                new.network = network.or_else(|| current.network.clone());
                new.refusals = refusals;
                new.services = balanced;
            }
            let changed = *current != new;
            *current = new;
            changed
        });
        sleep(POLL_INTERVAL).await;
    }
    pending().await
}
