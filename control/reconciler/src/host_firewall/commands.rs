//! Runs `nft` and `iptables-legacy-save` to list the host's firewall rules. Only the diagnostic
//! scan uses these programs: Viaduct writes its own table over netlink.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

/// The time after which a command that is still running is killed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of a command's output, in bytes. The listing of 50,000 rules is 12 MB even
/// without set elements, and analyzing it would take several hundred MB of memory.
const MAX_OUTPUT: u64 = 8 << 20;

/// The reason why a command did not list the host's firewall rules.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CommandError {
    /// The named program is not in `PATH`.
    #[error("the command {0} is missing")]
    Missing(&'static str),
    /// The command could not be started, or its output could not be read.
    #[error("the command cannot be run: {0}")]
    Io(String),
    /// The command exited with this error message.
    #[error("the command failed: {0}")]
    Failed(String),
    /// The command was killed by this signal. `nft` 1.0.6 crashes on sets that release 1.1.3 or
    /// later has written.
    #[error("the command was killed by signal {0}")]
    Killed(i32),
    /// The command ran for longer than [`COMMAND_TIMEOUT`].
    #[error("the command timed out after {} seconds", COMMAND_TIMEOUT.as_secs())]
    TimedOut,
    /// The output exceeds [`MAX_OUTPUT`].
    #[error("the command's output exceeds {} MB", MAX_OUTPUT >> 20)]
    TooLarge,
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        Self::Io(error.to_string())
    }
}

/// Lists all nftables tables as JSON (libnftables-json(5)), without set elements.
pub(super) async fn nft_ruleset() -> Result<String, CommandError> {
    run("nft", &["-j", "-t", "list", "ruleset"]).await
}

/// Returns whether this network namespace has IPv4, or IPv6, tables of iptables-legacy.
pub(super) fn has_legacy_tables(v4: bool) -> bool {
    let family = if v4 { "ip" } else { "ip6" };
    let tables = std::fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names"));
    tables.is_ok_and(|names| !names.is_empty())
}

/// Dumps the IPv4 or IPv6 tables of iptables-legacy in iptables-save(8) format. Returns `None` if
/// this network namespace has none.
pub(super) async fn iptables_legacy_rules(v4: bool) -> Result<Option<String>, CommandError> {
    if !has_legacy_tables(v4) {
        return Ok(None);
    }
    let program = if v4 {
        "iptables-legacy-save"
    } else {
        "ip6tables-legacy-save"
    };
    run(program, &[]).await.map(Some)
}

/// Runs `program` in the calling thread's network namespace, and returns its standard output.
async fn run(program: &'static str, arguments: &[&str]) -> Result<String, CommandError> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => CommandError::Missing(program),
            _ => error.into(),
        })?;
    let finish = async {
        let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
        let (stdout, stderr) = tokio::try_join!(read_limited(stdout), read_limited(stderr))?;
        Ok::<_, CommandError>((child.wait().await?, stdout, stderr))
    };
    let finished = tokio::time::timeout(COMMAND_TIMEOUT, finish).await;
    let (status, stdout, stderr) = finished.unwrap_or(Err(CommandError::TimedOut))?;
    if status.success() {
        return Ok(stdout);
    }
    if let Some(signal) = status.signal() {
        return Err(CommandError::Killed(signal));
    }
    let first_line = stderr.lines().map(str::trim).find(|line| !line.is_empty());
    let message = first_line.map_or_else(|| status.to_string(), str::to_owned);
    Err(CommandError::Failed(message))
}

/// Reads a pipe to its end. Fails as soon as it has yielded more than [`MAX_OUTPUT`] bytes.
async fn read_limited(pipe: Option<impl AsyncRead + Unpin>) -> Result<String, CommandError> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        let mut limited = pipe.take(MAX_OUTPUT + 1);
        limited.read_to_end(&mut bytes).await?;
        if limited.limit() == 0 {
            return Err(CommandError::TooLarge);
        }
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
