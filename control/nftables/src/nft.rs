//! Runs the `nft` command. Each call is one transaction, and the JSON output is stable
//! (libnftables-json(5)).

use std::collections::VecDeque;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use crate::table::TABLE;

/// The time after which a command that is still running is killed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of a command's output, in bytes. The limit protects against very large
/// rulesets. For example, the listing of 50,000 rules is 12 MB even without set elements, and
/// analyzing it would take several hundred MB of memory.
const MAX_OUTPUT: u64 = 8 << 20;
/// The maximum size of the `nft` listing of Viaduct's own table, in bytes. A listing with 100,000
/// set elements takes 7 MB.
const MAX_TABLE_OUTPUT: u64 = 64 << 20;
/// The number of PIDs of recent `nft` processes that are remembered, so that Viaduct can recognize
/// its own transactions.
const MAX_TRACKED_PIDS: usize = 16;

/// An error from running `nft` or `iptables-legacy-save`, or from an nftables transaction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NftError {
    /// `nft` is not installed.
    #[error("the nft command is missing: install nftables")]
    Missing,
    /// The named command, such as `iptables-legacy-save`, is not installed.
    #[error("the command {0} is missing")]
    NoCommand(&'static str),
    /// The command could not be run.
    #[error("the command cannot be run: {0}")]
    Failed(String),
    /// The command or the kernel rejected the request.
    #[error("the command failed: {0}")]
    Refused(String),
    /// The command was killed by this signal.
    #[error(
        "the command was killed by signal {0}; if that happens again, install another release of \
         nftables"
    )]
    Killed(i32),
    /// The command timed out.
    #[error("the command timed out after {} seconds", COMMAND_TIMEOUT.as_secs())]
    Slow,
    /// The output exceeds this many bytes.
    #[error("the command's output exceeds {} MB", .0 >> 20)]
    Long(u64),
}

/// Runs `nft` in the calling thread's network namespace. It records the PID of each `nft` process
/// that changes the ruleset, so that the resulting notifications can be recognized as Viaduct's
/// own.
#[derive(Clone, Debug, Default)]
pub struct Nft(Arc<Mutex<VecDeque<u32>>>);

impl Nft {
    /// Returns whether a netlink port ID belongs to an `nft` process that Viaduct started. A match
    /// removes the process's recorded PID, so each process matches only once.
    ///
    /// The port ID of a process's first socket is its PID in its own PID namespace
    /// (`netlink_autobind`), so this also works in containers.
    pub(crate) fn is_ours(&self, port_id: u32) -> bool {
        let mut ours = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let index = ours.iter().position(|it| *it == port_id);
        // Forget the PID, because another process may reuse it.
        index.is_some_and(|at| ours.remove(at).is_some())
    }

    fn remember(&self, process: u32) {
        let mut ours = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        ours.push_back(process);
        if ours.len() > MAX_TRACKED_PIDS {
            ours.pop_front();
        }
    }

    /// Applies an `nft` script as one transaction.
    ///
    /// # Errors
    ///
    /// If the command is missing, fails or times out.
    pub async fn apply(&self, script: &str) -> Result<(), NftError> {
        let call = self.run("nft", &["-f", "-"], script, MAX_OUTPUT, true);
        let call = tokio::time::timeout(COMMAND_TIMEOUT, call).await;
        let done = call.unwrap_or(Err(NftError::Slow)).map(drop);
        if done.is_err() {
            // The failed call causes no notification, and another process may reuse its PID.
            self.0
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clear();
        }
        done
    }

    /// Returns whether the kernel rejects `rule` as unsupported. The test does not install the
    /// rule. If the test fails for any other reason, the result is `false`.
    pub async fn is_unsupported(&self, rule: &str) -> bool {
        let script =
            format!("table inet {TABLE}_probe {{\n  chain probe {{\n    {rule}\n  }}\n}}\n");
        let checked = self.call(&["-c", "-f", "-"], &script).await;
        matches!(checked, Err(NftError::Refused(why)) if why.to_lowercase().contains("not supported"))
    }

    /// Lists Viaduct's table with its set elements and without counter values. Returns `None` if
    /// the table does not exist.
    ///
    /// # Errors
    ///
    /// If the command is missing, fails or times out.
    pub async fn list_table(&self) -> Result<Option<String>, NftError> {
        let words = ["-s", "list", "table", "inet", TABLE];
        match self
            .run_with_timeout("nft", &words, "", MAX_TABLE_OUTPUT)
            .await
        {
            Ok(listing) => Ok(Some(listing)),
            Err(NftError::Refused(message)) if message.contains("No such file") => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Lists our table without set elements. Returns `None` if it does not exist.
    ///
    /// This lists the whole `inet` ruleset, because `nft` fetches all elements from the kernel when
    /// it lists a single table.
    ///
    /// # Errors
    ///
    /// If the command is missing, fails or times out.
    pub async fn list_outline(&self) -> Result<Option<String>, NftError> {
        let listing = self
            .call(&["-s", "-t", "list", "ruleset", "inet"], "")
            .await?;
        Ok(table_of(&listing).map(str::to_owned))
    }

    /// Lists all tables as JSON, without set elements.
    ///
    /// # Errors
    ///
    /// If the command is missing, fails or times out.
    pub async fn ruleset(&self) -> Result<String, NftError> {
        self.call(&["-j", "-t", "list", "ruleset"], "").await
    }

    /// Lists the tables of one family as JSON, without set elements.
    ///
    /// # Errors
    ///
    /// If the command is missing, fails or times out.
    pub async fn ruleset_of(&self, family: &str) -> Result<String, NftError> {
        self.call(&["-j", "-t", "list", "ruleset", family], "")
            .await
    }

    /// Lists one map of our table as JSON.
    ///
    /// # Errors
    ///
    /// If the command is missing, fails or times out.
    pub async fn map(&self, name: &str) -> Result<String, NftError> {
        self.call(&["-j", "list", "map", "inet", TABLE, name], "")
            .await
    }

    /// Dumps the IPv4 or IPv6 tables of iptables-legacy in iptables-save(8) format. Returns `None`
    /// if this network namespace has none.
    ///
    /// # Errors
    ///
    /// If the command is missing, fails or times out.
    pub async fn iptables_legacy_rules(&self, v4: bool) -> Result<Option<String>, NftError> {
        let (names, command) = if v4 {
            ("ip_tables_names", "iptables-legacy-save")
        } else {
            ("ip6_tables_names", "ip6tables-legacy-save")
        };
        let names = format!("/proc/thread-self/net/{names}");
        if std::fs::read_to_string(names)
            .unwrap_or_default()
            .is_empty()
        {
            return Ok(None);
        }
        let listed = self.run_with_timeout(command, &[], "", MAX_OUTPUT).await;
        listed.map(Some).map_err(|error| match error {
            NftError::Missing => NftError::NoCommand(command),
            error => error,
        })
    }

    async fn call(&self, arguments: &[&str], input: &str) -> Result<String, NftError> {
        self.run_with_timeout("nft", arguments, input, MAX_OUTPUT)
            .await
    }

    async fn run_with_timeout(
        &self,
        command: &str,
        arguments: &[&str],
        input: &str,
        max_output: u64,
    ) -> Result<String, NftError> {
        let call = self.run(command, arguments, input, max_output, false);
        let call = tokio::time::timeout(COMMAND_TIMEOUT, call);
        call.await.unwrap_or(Err(NftError::Slow))
    }

    async fn run(
        &self,
        command: &str,
        arguments: &[&str],
        input: &str,
        max_output: u64,
        is_write: bool,
    ) -> Result<String, NftError> {
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => NftError::Missing,
            _ => NftError::Failed(error.to_string()),
        };
        let mut child = Command::new(command)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        // Record the PID before the process gets its script, and so before any notification.
        if let Some(process) = child.id().filter(|_| is_write) {
            self.remember(process);
        }
        let (stdin, stdout) = (child.stdin.take(), child.stdout.take());
        let stderr = child.stderr.take();
        let write_input = async {
            if let Some(mut stdin) = stdin {
                // If the command exits early, its stderr explains more than the write error.
                let _ = stdin.write_all(input.as_bytes()).await;
            }
        };
        let read_output = async {
            let mut output = Vec::new();
            if let Some(stdout) = stdout {
                let mut limited = stdout.take(max_output + 1);
                limited.read_to_end(&mut output).await.map_err(failed)?;
            }
            Ok(output)
        };
        let read_stderr = async {
            let mut text = Vec::new();
            if let Some(stderr) = stderr {
                let _ = stderr.take(MAX_OUTPUT).read_to_end(&mut text).await;
            }
            text
        };
        let ((), output, stderr) = tokio::join!(write_input, read_output, read_stderr);
        let output = output?;
        if u64::try_from(output.len()).is_ok_and(|length| length > max_output) {
            return Err(NftError::Long(max_output));
        }
        let status = child.wait().await.map_err(failed)?;
        if status.success() {
            return Ok(String::from_utf8_lossy(&output).into_owned());
        }
        if let Some(signal) = status.signal() {
            return Err(NftError::Killed(signal));
        }
        let stderr = String::from_utf8_lossy(&stderr);
        let first = stderr.lines().find(|line| !line.trim().is_empty());
        let message = first.map_or_else(|| status.to_string(), |line| line.trim().to_owned());
        Err(NftError::Refused(message))
    }
}

/// Extracts our table from a listing of several tables.
fn table_of(listing: &str) -> Option<&str> {
    let first = format!("table inet {TABLE} {{\n");
    let begin = if listing.starts_with(&first) {
        0
    } else {
        listing.find(&format!("\n{first}"))? + 1
    };
    let rest = &listing[begin..];
    let end = rest.find("\n}\n")? + 3;
    Some(&rest[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_table_is_found_among_others() {
        let ours = "table inet viaduct {\n\tchain c {\n\t}\n}\n";
        let other = "table inet viaduct2 {\n\tchain c {\n\t}\n}\n";
        for (listing, found) in [
            (ours.to_owned(), Some(ours)),
            (format!("{other}{ours}{other}"), Some(ours)),
            (other.to_owned(), None),
            (String::new(), None),
            ("table inet viaduct {\n".to_owned(), None),
        ] {
            assert_eq!(table_of(&listing), found, "{listing}");
        }
    }
}
