//! Sends readiness, status and watchdog notifications to a supervisor such as systemd
//! (sd_notify(3)).

use std::convert::Infallible;
use std::env::var;
use std::ffi::OsString;
use std::future::pending;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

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

/// Sends sd_notify(3) messages. Does nothing if the process has no supervisor.
pub(crate) struct SystemdNotifier(Option<NotifySocket>);

/// A socket for sending to the supervisor's `NOTIFY_SOCKET`.
struct NotifySocket {
    socket: UnixDatagram,
    address: SocketAddr,
    /// The watchdog timeout. `None` if the watchdog is disabled.
    watchdog_timeout: Option<Duration>,
}

impl SystemdNotifier {
    /// Creates a notifier from the `NOTIFY_SOCKET` environment variable.
    pub(crate) fn from_env() -> Self {
        let listener = std::env::var_os("NOTIFY_SOCKET").map(NotifySocket::open);
        Self(listener.and_then(|it| match it {
            Ok(listener) => Some(listener),
            Err(error) => {
                tracing::warn!("systemd notifications are disabled: NOTIFY_SOCKET: {error}");
                None
            }
        }))
    }

    /// Sends a notification, made of lines such as `READY=1`.
    pub(crate) fn notify(&self, message: &str) {
        if let Some(listener) = &self.0 {
            listener.send(message);
        }
    }

    /// Returns whether systemd supervises the agent, and is shutting the host down.
    pub(crate) async fn is_host_stopping(&self) -> bool {
        self.reports(&["is-system-running"], "stopping").await
    }

    /// Returns whether systemd supervises the agent, and is restarting it.
    pub(crate) async fn is_restarting(&self) -> bool {
        self.reports(&["list-jobs", "viaduct.service"], "restart")
            .await
    }

    /// Returns whether `systemctl` prints `word` when it runs with `arguments`.
    async fn reports(&self, arguments: &[&str], word: &str) -> bool {
        if self.0.is_none() {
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

    /// Periodically sends the `STATUS=` and `WATCHDOG=1` notifications to systemd. `WATCHDOG=1` is
    /// not sent while the control thread or any worker is stalled.
    pub(crate) async fn run(&self, handler: &ControlHandler) -> Infallible {
        let Some(listener) = &self.0 else {
            return pending().await;
        };
        let interval = listener.watchdog_timeout.map_or(MAX_INTERVAL, |it| it / 3);
        let interval = interval.clamp(MIN_INTERVAL, MAX_INTERVAL);
        loop {
            let trouble = not_ready(&handler.troubles().await);
            let state = trouble.map_or("ready".to_owned(), |why| format!("not ready: {why}"));
            let mut message = format!("STATUS={}", state.replace('\n', " "));
            let workers = handler.router.lock().workers.health();
            let workers_run = workers.iter().all(|it| it.state == WorkerLiveness::Alive);
            if workers_run && handler.heartbeat.problem().is_none() {
                message += "\nWATCHDOG=1";
            }
            listener.send(&message);
            sleep(interval).await;
        }
    }
}

impl NotifySocket {
    fn open(name: OsString) -> io::Result<Self> {
        let address = match name.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(name)?,
        };
        let socket = UnixDatagram::unbound()?;
        // Never block on a supervisor that does not read.
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket,
            address,
            watchdog_timeout: parse_watchdog(var("WATCHDOG_USEC").ok(), var("WATCHDOG_PID").ok()),
        })
    }

    fn send(&self, message: &str) {
        if let Err(error) = self.socket.send_to_addr(message.as_bytes(), &self.address) {
            tracing::debug!("cannot notify systemd: {error}");
        }
    }
}

/// Parses `WATCHDOG_USEC` and `WATCHDOG_PID`. Returns `None` if the watchdog is disabled or meant
/// for another process.
fn parse_watchdog(microseconds: Option<String>, process: Option<String>) -> Option<Duration> {
    let own = std::process::id().to_string();
    let is_meant = process.is_none_or(|it| it == own);
    let time = microseconds?.parse().ok().filter(|it| *it > 0);
    time.filter(|_| is_meant).map(Duration::from_micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watchdog_applies_only_to_the_named_pid() {
        let parse = |time: &str, process: Option<&str>| {
            parse_watchdog(Some(time.to_owned()), process.map(str::to_owned))
        };
        let own = std::process::id().to_string();
        assert_eq!(parse("3000000", Some(&own)), Some(Duration::from_secs(3)));
        assert_eq!(parse("3000000", None), Some(Duration::from_secs(3)));
        assert_eq!(parse("3000000", Some("1")), None);
        assert_eq!(parse("0", None), None);
        assert_eq!(parse("-1", None), None);
        assert_eq!(parse_watchdog(None, None), None);
    }

    #[test]
    fn sockets_may_have_a_path_or_an_abstract_name() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("notify");
        let name = format!("viaduct-test-{}", std::process::id());
        let abstract_name = SocketAddr::from_abstract_name(&name).expect("a name");
        for (heard, named) in [
            (UnixDatagram::bind(&path), path.into_os_string()),
            (
                UnixDatagram::bind_addr(&abstract_name),
                format!("@{name}").into(),
            ),
        ] {
            NotifySocket::open(named).expect("a socket").send("READY=1");
            let mut said = [0; 20];
            let length = heard.expect("a socket").recv(&mut said).expect("news");
            assert_eq!(&said[..length], b"READY=1");
        }
        assert!(NotifySocket::open("x".repeat(200).into()).is_err());
    }
}
