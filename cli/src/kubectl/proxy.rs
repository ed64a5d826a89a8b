//! Runs commands in many pods through one `kubectl proxy`. A `kubectl exec` for each pod would
//! spend most of its CPU time on starting.
//!
//! Each command is a WebSocket with Kubernetes' subprotocol `v4.channel.k8s.io`, in which the first
//! byte of a message is the number of its stream.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::StreamExt as _;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::timeout;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::{ClientRequestBuilder, Message};

use super::subprocess::{Container, Kubectl, MAX_REPLY_BYTES, ProcessGroup};

/// Runs kubectl until standard input closes, so that the proxy ends even if this process is killed.
const SUPERVISOR: &str = r#"kubectl "$@" & exec >&-; read -r _; kill 0"#;
const SOCKET: &str = "proxy";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const STDOUT: u8 = 1;
const STATUS: u8 = 3;

static HAS_CONNECTED: AtomicBool = AtomicBool::new(false);
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

/// Returns whether all handshakes of this process have failed. A live map then stops trying.
fn is_unusable() -> bool {
    HAS_FAILED.load(Relaxed) && !HAS_CONNECTED.load(Relaxed)
}

/// A `kubectl proxy` on a private Unix socket, which accepts only `exec` requests.
pub(super) struct ExecProxy {
    _process: ProcessGroup,
    directory: TempDir,
}

impl ExecProxy {
    pub(super) async fn start(kubectl: &Kubectl) -> Option<Self> {
        if is_unusable() {
            return None;
        }
        let directory = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .ok()?;
        let child = Command::new("sh")
            .args(["-c", SUPERVISOR, "sh"])
            .args(&kubectl.options)
            .args(["proxy", "--append-server-path", "--reject-paths=^$"])
            .arg("--accept-paths=^/api/v1/namespaces/[^/]+/pods/[^/]+/exec$")
            .arg("--unix-socket")
            .arg(directory.path().join(SOCKET))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn();
        let mut process = ProcessGroup(child.ok()?);
        // The proxy prints one line when it listens.
        let mut lines = BufReader::new(process.0.stdout.as_mut()?).lines();
        let line = timeout(CONNECT_TIMEOUT, lines.next_line()).await;
        matches!(line, Ok(Ok(Some(_)))).then(|| Self {
            _process: process,
            directory,
        })
    }

    /// Returns the standard output of `viaduct` in a container. After `None`, the caller uses
    /// `kubectl exec`, which reports the cause, and also works where WebSocket requests are denied.
    pub(super) async fn exec_viaduct(
        &self,
        container: Container<'_>,
        args: &[&str],
    ) -> Option<Vec<u8>> {
        if is_unusable() {
            return None;
        }
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs([("container", container.name), ("stdout", "true")])
            .extend_pairs(["viaduct"].iter().chain(args).map(|it| ("command", it)))
            .finish();
        let Container { namespace, pod, .. } = container;
        let url = format!("ws://localhost/api/v1/namespaces/{namespace}/pods/{pod}/exec?{query}");
        let request =
            ClientRequestBuilder::new(url.parse().ok()?).with_sub_protocol("v4.channel.k8s.io");
        let socket = UnixStream::connect(self.directory.path().join(SOCKET)).await;
        let handshake = Box::pin(client_async(request, socket.ok()?));
        let Ok(Ok((mut messages, _))) = timeout(CONNECT_TIMEOUT, handshake).await else {
            HAS_FAILED.store(true, Relaxed);
            return None;
        };
        HAS_CONNECTED.store(true, Relaxed);
        let mut stdout = Vec::new();
        while stdout.len() as u64 <= MAX_REPLY_BYTES {
            if let Message::Binary(message) = messages.next().await?.ok()? {
                match &message[..] {
                    [STDOUT, data @ ..] => stdout.extend_from_slice(data),
                    [STATUS, _, ..] => return Some(stdout),
                    _ => {}
                }
            }
        }
        None
    }
}
