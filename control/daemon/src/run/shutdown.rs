//! Detects fatal failures. At shutdown, leaves the host in the state that the `on_exit` setting
//! specifies.

use std::time::Duration;

use anyhow::{Context, bail};
use tokio::time::timeout;
use viaduct_config::{Config, OnExit};
use viaduct_model::Pod;
use viaduct_netlink::Kernel;
use viaduct_process::signals::ShutdownSignals;
use viaduct_reconciler::{Leftovers, has_fallback};
use viaduct_router::WorkerLiveness;

use crate::bgp::BgpManager;
use crate::control_socket::handlers::ControlHandler;
use crate::datapath::options::current_netns;
use crate::datapath::shared_router::SharedRouter;
use crate::encryption::EncryptionManager;
use crate::health::systemd;
use crate::load_balancer::attraction::{Departure, is_drained};
use crate::orchestrator::StateSnapshot;
use crate::process::panics;
use crate::state::checkpoint::Checkpoint;

/// The timeout for cleaning up after an interrupted startup.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// How much later than the kubelet the agent may see the deletion of its pod.
const DELETION_TIMEOUT: Duration = Duration::from_millis(500);

/// The interval between checks for threads that have panicked.
const THREAD_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Announces the exit, and stops the features. Unless the agent only restarts, they move their
/// traffic to other nodes.
pub(super) async fn announce_exit(handler: &ControlHandler, has_failed: bool) {
    systemd::notify(&[sd_notify::NotifyState::Stopping]);
    let state = handler.orchestrator.state();
    let config = state.desired.config();
    let announces = config.load_balancer.is_some() || config.bgp.is_some();
    let node = (state.cluster.as_ref()).and_then(|it| it.cluster.nodes.get(&config.node.name));
    let departure = if config.kernel_fallback.on_exit == OnExit::Remove
        || node.is_some_and(|it| it.shutting_down)
        || (announces && systemd::is_host_stopping().await)
    {
        Some(Departure::Certain)
    } else if let Some(node) = node.filter(|it| announces && !has_failed && is_drained(it)) {
        // An autoscaler deletes the agent's pod before it removes the node.
        let restarts =
            !node.leaving && (systemd::is_restarting().await || is_pod_replaced(handler).await);
        (!restarts).then_some(Departure::Possible)
    } else {
        None
    };
    handler.features.stop(config, departure).await;
}

/// Returns whether the agent's pod is being deleted, as in a rolling update. A shutdown stops the
/// pod without deleting it.
async fn is_pod_replaced(handler: &ControlHandler) -> bool {
    let mut states = handler.orchestrator.states();
    let has_pod = own_pods(&states.borrow()).next().is_some();
    let deleted = states.wait_for(|state| own_pods(state).all(|it| it.deleting));
    has_pod
        && timeout(DELETION_TIMEOUT, deleted)
            .await
            .is_ok_and(|it| it.is_ok())
}

/// Returns this node's pods of the agent's DaemonSet.
fn own_pods(state: &StateSnapshot) -> impl Iterator<Item = &Pod> {
    let node = &state.desired.config().node.name;
    let pods = state.cluster.iter().flat_map(|it| &it.cluster.pods);
    pods.filter_map(move |(name, pod)| {
        let label = pod.labels.get("app.kubernetes.io/name")?;
        (&*name.namespace == "viaduct" && label == "viaduct" && pod.is_on(node)).then_some(&**pod)
    })
}

/// Prepares the BGP sessions for an exit during startup.
pub(super) async fn end_resumed_sessions(config: &Config, bgp: &BgpManager) {
    let stops = config.bgp.is_some() && systemd::is_host_stopping().await;
    bgp.prepare_exit(config, stops.then_some(Departure::Certain))
        .await;
}

/// Waits until a panic has ended a worker or another essential thread, and returns a description of
/// the failure.
async fn failed_thread(router: &SharedRouter) -> String {
    loop {
        tokio::time::sleep(THREAD_CHECK_INTERVAL).await;
        if let Some(why) = panics::lost_thread() {
            return why;
        }
        let health = router.lock().workers.health();
        let mut workers = health.iter().enumerate();
        if let Some((worker, it)) = workers.find(|(_, it)| it.state == WorkerLiveness::Exited) {
            let text = it.panic.as_deref().unwrap_or("no panic message");
            return format!("worker {worker} has panicked: {text}");
        }
    }
}

/// Returns the agent's exit result. If the agent is shutting down because of a failure, `failure`
/// holds the reason and the result is an error.
pub(super) fn exit_result(failure: Option<String>) -> anyhow::Result<()> {
    match failure {
        Some(why) => bail!(
            "{why}; the agent exits so that its supervisor restarts it: until then the kernel \
             forwards what it can"
        ),
        None => Ok(()),
    }
}

/// Removes the eBPF programs, or leaves them running without the agent, depending on the `on_exit`
/// setting in the configuration.
pub(super) async fn apply_exit_policy(config: &Config, kernel: &Kernel, handler: &ControlHandler) {
    let (router, encryption) = (&handler.router, &handler.encryption);
    encryption.hand_over();
    router.lock().revoke_native_paths();
    match config.kernel_fallback.on_exit {
        OnExit::Remove => {
            Checkpoint::new(&config.runtime, &config.node.name).remove_mirror();
            router.lock().programs.detach_all();
            handler.services.remove();
            handler.features.remove(kernel).await;
            // A VXLAN device that could not be removed must not send plaintext.
            if has_fallback(kernel).await.is_ok_and(|it| !it) {
                encryption.remove();
            }
        }
        OnExit::Kernel | OnExit::FailClosed => router.lock().leave_attached(),
    }
}

/// Cleans up after a startup that failed with `error`, or that a shutdown signal interrupted. The
/// cleanup removes the kernel fallback and the encryption, unless `had_fallback` shows that a
/// previous agent's traffic depends on them.
pub(super) async fn abort_startup(
    config: &Config,
    kernel: &Kernel,
    router: SharedRouter,
    encryption: &EncryptionManager,
    had_fallback: bool,
    error: Option<anyhow::Error>,
) -> anyhow::Result<()> {
    drop(router);
    encryption.hand_over();
    // A reconciler that fails to start removes its own changes.
    if !had_fallback && error.is_none() {
        let saved = config.runtime.sysctls_path(&config.node.name);
        let doing = "cannot remove the partly configured kernel fallback";
        let removed = async {
            let node = &config.node.name;
            let made = Leftovers::find(kernel, node, &saved, current_netns()).await?;
            made.remove(kernel).await
        };
        let removed = timeout(CLEANUP_TIMEOUT, removed).await;
        removed.context(doing)?.context(doing)?;
    }
    if !had_fallback {
        encryption.remove();
    }
    error.map_or(Ok(()), Err)
}

/// Runs a step of the startup. Returns `None` if a shutdown signal interrupts it.
pub(super) async fn unless_stopped<T>(
    stop: &mut ShutdownSignals,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<Option<T>> {
    tokio::select! {
        biased;
        () = stop.wait() => Ok(None),
        result = work => result.map(Some),
    }
}

/// Waits for a shutdown signal, or for a failure that needs a restart. Returns the failure.
pub(super) async fn await_exit(
    stop: &mut ShutdownSignals,
    router: &SharedRouter,
    node_status: impl Future<Output = String>,
    encryption: impl Future<Output = String>,
    copied_state: impl Future<Output = String>,
) -> Option<String> {
    tokio::select! {
        () = stop.wait() => None,
        why = failed_thread(router) => Some(why),
        why = node_status => Some(why),
        why = encryption => Some(why),
        why = copied_state => Some(why),
    }
}
