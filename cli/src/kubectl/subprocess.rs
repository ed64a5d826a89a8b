//! Runs `kubectl` as a subprocess, so that the user's contexts, certificates and credential plugins
//! apply.

use std::fmt;
use std::io::{self, ErrorKind};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::process::{Child, Command};
use tokio::time::timeout;
use viaduct_process::escape;

/// Maximum size of one node's reply, in bytes.
pub(super) const MAX_REPLY_BYTES: u64 = 16 << 20;
/// The maximum size of `kubectl get` output, in bytes. For comparison, a list of 5,000 DaemonSet
/// pods takes 50 MB.
const MAX_LIST_BYTES: u64 = 256 << 20;
/// Maximum number of bytes kept from standard error.
const MAX_STDERR_BYTES: u64 = 64 << 10;
/// The start of the line that `kubectl exec` prints when the remote command fails. That line is
/// skipped, so that the remote command's own error is reported instead.
const EXIT_CODE_PREFIX: &str = "command terminated with exit code";

/// Prefixes that identify error lines on standard error.
const ERROR_PREFIXES: [&str; 3] = ["viaduct: ", "error: ", "Error from server"];

/// The target of `kubectl exec`.
#[derive(Clone, Copy)]
pub(super) struct Container<'a> {
    pub(super) namespace: &'a str,
    pub(super) pod: &'a str,
    pub(super) name: &'a str,
}

/// A runner for `kubectl` commands, with shared options and a timeout.
#[derive(Clone, Debug)]
pub(crate) struct Kubectl {
    /// Options passed to every call, such as `--context`.
    pub(crate) options: Vec<String>,
    /// Timeout for one call.
    pub(crate) timeout: Duration,
}

/// The error of a failed `kubectl` call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KubectlError {
    pub(crate) reason: KubectlErrorKind,
    pub(crate) text: String,
}

/// The category of a [`KubectlError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum KubectlErrorKind {
    /// The agent's container is not running.
    NotRunning,
    /// The API server denied access.
    Forbidden,
    Timeout,
    /// `viaduct` ran in the container and reported an error.
    Refused,
    Failed,
}

impl KubectlError {
    pub(crate) fn new(reason: KubectlErrorKind, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { reason, text }
    }

    pub(super) fn failed(text: impl Into<String>) -> Self {
        Self::new(KubectlErrorKind::Failed, text)
    }

    /// Returns the error for a reply that is valid JSON, but not of the expected type.
    pub(super) fn undecodable(error: &serde_json::Error) -> Self {
        // The error can quote a string from the reply.
        let error = escape::line(&error.to_string());
        let text = format!("cannot decode its response ({error}): does it run another version?");
        Self::failed(text)
    }

    /// Classifies a failed call by its standard error.
    fn from_stderr(stderr: &str, status: ExitStatus) -> Self {
        let lines = stderr.lines().map(str::trim);
        let lines = lines.filter(|it| !it.is_empty() && !it.starts_with(EXIT_CODE_PREFIX));
        let lines: Vec<_> = lines.collect();
        // Prefer the last error line: warnings precede it, and usage hints follow it.
        let is_error = |it: &&&str| ERROR_PREFIXES.iter().any(|mark| it.starts_with(mark));
        let Some(text) = lines.iter().rfind(is_error).or(lines.last()) else {
            return Self::failed(format!("kubectl failed: {status}"));
        };
        let lower = text.to_ascii_lowercase();
        let reason = if let Some(text) = text.strip_prefix("viaduct: ") {
            return Self::new(KubectlErrorKind::Refused, escape::line(text));
        } else if lower.contains("forbidden") || lower.contains("unauthorized") {
            KubectlErrorKind::Forbidden
        } else {
            KubectlErrorKind::Failed
        };
        Self::new(reason, escape::line(text))
    }
}

impl fmt::Display for KubectlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for KubectlError {}

/// The standard output of a `kubectl` call, and its error if it failed.
pub(crate) struct KubectlOutput {
    pub(crate) stdout: Vec<u8>,
    pub(crate) failure: Option<KubectlError>,
}

impl KubectlOutput {
    /// Returns the standard output if the call succeeded, or else its error.
    pub(crate) fn into_result(self) -> Result<Vec<u8>, KubectlError> {
        self.failure.map_or(Ok(self.stdout), Err)
    }
}

/// A child process that leads a process group. If this value is dropped before the child is reaped,
/// the whole group is killed.
pub(super) struct ProcessGroup(pub(super) Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // `id` returns `None` once the child has been reaped.
        let pid = self.0.id().and_then(|it| i32::try_from(it).ok());
        if let Some(pid) = pid {
            let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

impl Kubectl {
    /// Runs `kubectl` with `args`, and writes `input` to its standard input. Returns the output
    /// even if the exit code is nonzero, because a failing command can still print a valid reply.
    ///
    /// # Errors
    /// Fails if `kubectl` cannot be started, times out or prints too much.
    pub(crate) async fn call(
        &self,
        args: &[&str],
        input: &str,
    ) -> Result<KubectlOutput, KubectlError> {
        self.call_with_limit(args, input, MAX_REPLY_BYTES).await
    }

    /// Runs `kubectl get` with `args`, and returns the listed objects that decode as `T`.
    ///
    /// # Errors
    /// Fails if `kubectl` fails or its output is not a JSON list of objects.
    pub(crate) async fn list<T: DeserializeOwned>(
        &self,
        args: &[&str],
    ) -> Result<Vec<T>, KubectlError> {
        let args = [&["get"][..], args, &["--output=json"]].concat();
        let stdout = self
            .call_with_limit(&args, "", MAX_LIST_BYTES)
            .await?
            .into_result()?;
        decode_items(&stdout)
            .map_err(|error| KubectlError::failed(format!("kubectl printed invalid JSON: {error}")))
    }

    async fn call_with_limit(
        &self,
        args: &[&str],
        input: &str,
        max_bytes: u64,
    ) -> Result<KubectlOutput, KubectlError> {
        let mut command = Command::new("kubectl");
        command
            .args(&self.options)
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Use a separate process group, so that Ctrl-C reaches only this process, which then
            // kills its children.
            .process_group(0)
            .kill_on_drop(true);
        let mut group = ProcessGroup(command.spawn().map_err(|error| spawn_error(&error))?);
        self.with_timeout(communicate(&mut group.0, input, max_bytes))
            .await?
    }

    /// Limits `work` to the time of one call.
    pub(super) async fn with_timeout<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, KubectlError> {
        timeout(self.timeout, work).await.map_err(|_| {
            let text = format!("no response within {} s", self.timeout.as_secs());
            KubectlError::new(KubectlErrorKind::Timeout, text)
        })
    }
}

/// Decodes the items of a Kubernetes `List`. A malformed item is skipped, so that it cannot hide
/// the others.
pub(super) fn decode_items<T: DeserializeOwned>(list: &[u8]) -> serde_json::Result<Vec<T>> {
    #[derive(Deserialize)]
    struct List {
        #[serde(default)]
        items: Vec<Value>,
    }
    let List { items } = serde_json::from_slice(list)?;
    Ok(items
        .into_iter()
        .flat_map(serde_json::from_value::<T>)
        .collect())
}

fn spawn_error(error: &io::Error) -> KubectlError {
    let text = match error.kind() {
        ErrorKind::NotFound => "kubectl not found in PATH".to_owned(),
        _ => format!("cannot run kubectl: {error}"),
    };
    KubectlError::failed(text)
}

/// Writes `input` to the child process, collects its output, and then reaps the child. Reaping
/// comes last, because reaping frees the PID for reuse.
async fn communicate(
    child: &mut Child,
    input: &str,
    max_bytes: u64,
) -> Result<KubectlOutput, KubectlError> {
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let write_input = async {
        if let Some(mut stdin) = stdin {
            // Ignore write errors: a child that fails reports the reason on standard error.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
        Ok(())
    };
    let read_stderr = async {
        let mut stderr = stderr?;
        let complaint = read_limited(&mut stderr, MAX_STDERR_BYTES).await;
        // Drain the rest, so that the child does not block on a full pipe.
        let _ = copy(&mut stderr, &mut sink()).await;
        complaint.ok()
    };
    let read_stdout = async {
        let Some(mut stdout) = stdout else {
            return Ok(Vec::new());
        };
        let text = read_limited(&mut stdout, max_bytes + 1).await;
        let text = text.map_err(|error| KubectlError::failed(error.to_string()))?;
        if u64::try_from(text.len()).is_ok_and(|length| length > max_bytes) {
            let text = format!("the response exceeds {} MB", max_bytes >> 20);
            return Err(KubectlError::failed(text));
        }
        Ok(text)
    };
    let ((), complaint, text) =
        tokio::try_join!(write_input, async { Ok(read_stderr.await) }, read_stdout)?;
    let status = child.wait().await;
    let status = status.map_err(|error| KubectlError::failed(error.to_string()))?;
    let complaint = String::from_utf8_lossy(&complaint.unwrap_or_default()).into_owned();
    let failure = (!status.success()).then(|| KubectlError::from_stderr(&complaint, status));
    Ok(KubectlOutput {
        stdout: text,
        failure,
    })
}

async fn read_limited(
    reader: &mut (impl AsyncRead + Unpin),
    max_bytes: u64,
) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    reader.take(max_bytes).read_to_end(&mut text).await?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn errors_are_classified_by_stderr() {
        let of = |complaint: &str| {
            let failure = KubectlError::from_stderr(complaint, ExitStatus::from_raw(256));
            (failure.reason, failure.text)
        };
        let forbidden = "Error from server (Forbidden): pods \"a\" is forbidden: User \"x\" cannot create resource \"pods/exec\"";
        assert_eq!(
            of(forbidden),
            (KubectlErrorKind::Forbidden, forbidden.to_owned())
        );
        let refused = "Warning: x\nviaduct: no\u{1b}[2J\ncommand terminated with exit code 1\n";
        assert_eq!(
            of(refused),
            (KubectlErrorKind::Refused, "no\\u{1b}[2J".to_owned())
        );
        let usage =
            "error: no command 'x'\n\nUsage: viaduct\n\nFor more information, try '--help'.\n";
        assert_eq!(
            of(usage),
            (KubectlErrorKind::Failed, "error: no command 'x'".to_owned())
        );
        assert!(of("").1.contains("exit status: 1"));
    }
}
