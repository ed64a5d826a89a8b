//! Sends readiness, status and watchdog notifications to systemd (sd_notify(3)), and queries it.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use viaduct_router::WorkerLiveness;

use crate::control_socket::handlers::ControlHandler;
use crate::report::not_ready;

/// The longest interval between status notifications.
const MAX_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest interval between status notifications.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// How long `systemctl` may take.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a notification, if the process has a supervisor.
pub(crate) fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!("cannot notify systemd: {error}");
    }
}

fn is_supervised() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Returns whether systemd supervises the agent, and is shutting the host down.
pub(crate) async fn is_host_stopping() -> bool {
    reports(&["is-system-running"], "stopping").await
}

/// Returns whether systemd supervises the agent, and is restarting it.
pub(crate) async fn is_restarting() -> bool {
    reports(&["list-jobs", "viaduct.service"], "restart").await
}

/// Returns whether `systemctl` prints `word` when it runs with `arguments`.
async fn reports(arguments: &[&str], word: &str) -> bool {
    if !is_supervised() {
        return false;
    }
    let mut query = Command::new("systemctl");
    query.args(arguments).env_remove("NOTIFY_SOCKET");
    let Ok(Ok(output)) = timeout(QUERY_TIMEOUT, query.kill_on_drop(true).output()).await else {
        return false;
    };
    let text = String::from_utf8_lossy(&output.stdout);
    text.split_whitespace().any(|it| it == word)
}

/// Periodically sends the status, and pings the watchdog unless the control thread or a worker is
/// stalled.
pub(crate) async fn report_status(handler: &ControlHandler) -> Infallible {
    if !is_supervised() {
        return pending().await;
    }
    let interval = sd_notify::watchdog_enabled().map_or(MAX_INTERVAL, |it| it / 3);
    let interval = interval.clamp(MIN_INTERVAL, MAX_INTERVAL);
    loop {
        let trouble = not_ready(&handler.troubles().await);
        let status = trouble.map_or("ready".to_owned(), |why| format!("not ready: {why}"));
        let status = status.replace('\n', " ");
        let mut message = vec![NotifyState::Status(&status)];
        let workers = handler.router.lock().workers.health();
        let workers_run = workers.iter().all(|it| it.state == WorkerLiveness::Alive);
        if workers_run && handler.heartbeat.problem().is_none() {
            message.push(NotifyState::Watchdog);
        }
        notify(&message);
        sleep(interval).await;
    }
}
