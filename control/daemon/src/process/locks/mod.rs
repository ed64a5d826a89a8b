//! The locks that allow one agent per node name, and one per network namespace.
//!
//! The node's lock is flock(2) on a file that only its owner can open. The namespace's lock is an
//! abstract Unix socket name, because these are per network namespace (unix(7)). Both end with the
//! process. An unprivileged user can hold neither against an agent.

mod abstract_names;

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixStream};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use viaduct_config::RuntimeConfig;
use viaduct_gossip::random;

/// The abstract Unix socket name that an agent binds in order to lock its network namespace. Every
/// Viaduct release uses this same name.
const ROUTER: &str = "viaduct/router";
/// The prefix of the abstract Unix socket name that an agent binds to mark its network namespace as
/// in use. The prefix is followed by `RANDOM/NODE`. The random part prevents other users from
/// binding the name first, so the agent can mark the namespace even while another user has bound
/// [`ROUTER`].
const AGENT: &str = "viaduct/agent/";

/// How long a lock can stay held after its agent was killed. A child process that the agent has
/// just forked holds the lock's file descriptors until the child calls execve(2).
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two attempts to take a lock.
const PAUSE: Duration = Duration::from_millis(10);

/// Opens and locks the lock file of the agent for `node`.
pub(crate) fn lock(runtime: &RuntimeConfig, node: &str) -> anyhow::Result<File> {
    let path = runtime.lock_path(node);
    let shown = path.display();
    fs::create_dir_all(&runtime.directory)
        .with_context(|| format!("cannot create {}", runtime.directory.display()))?;
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    let since = Instant::now();
    loop {
        let file = options.open(&path);
        let file = file.with_context(|| format!("cannot open {shown}"))?;
        let metadata = file.metadata()?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) if since.elapsed() < TIMEOUT => {
                sleep(PAUSE);
                continue;
            }
            Err(TryLockError::WouldBlock) => {
                bail!("an agent for node {node} is running (it holds {shown}); stop it first")
            }
            Err(TryLockError::Error(e)) => {
                return Err(e).with_context(|| format!("cannot lock {shown}"));
            }
        }
        // An agent that exits unlinks the file, and a lock on an unlinked file has no effect.
        if fs::metadata(&path).is_ok_and(|it| it.ino() == metadata.ino()) {
            return Ok(file);
        }
    }
}

/// Removes the agent's control socket and lock file.
pub(crate) fn remove_runtime_files(runtime: &RuntimeConfig, node: &str) {
    let _ = fs::remove_file(runtime.socket_path(node));
    let _ = fs::remove_file(runtime.lock_path(node));
    let _ = fs::remove_file(viaduct_cni::startup::path(&runtime.directory, node));
}

/// Checks whether this node's agent accepts connections on its control socket.
pub(crate) fn is_running(runtime: &RuntimeConfig, node: &str) -> bool {
    UnixStream::connect(runtime.socket_path(node)).is_ok()
}

/// A lock that reserves the thread's network namespace for this agent. Dropping the lock releases
/// the namespace.
#[derive(Debug)]
pub(crate) struct NamespaceLock(#[expect(dead_code, reason = "held")] [Option<UnixDatagram>; 2]);

impl NamespaceLock {
    /// Locks the thread's network namespace for the agent of the node named `node`.
    ///
    /// # Errors
    /// When another agent has it.
    pub(crate) fn take(node: &str) -> anyhow::Result<Self> {
        let doing = "cannot lock the network namespace";
        let mut shared = bind(ROUTER).context(doing)?;
        if shared.is_none() {
            if let Some(other) = lasting_holder() {
                bail!(namespace_taken_message(&other));
            }
            shared = bind(ROUTER).context(doing)?;
        }
        if shared.is_none() {
            tracing::warn!("a process that is not an agent has bound @{ROUTER} (ss -xap)");
        }
        let name = format!("{AGENT}{:016x}/{node}", u64::from_ne_bytes(random()?));
        let own = bind(&name).context(doing)?;
        let other = lasting(|| {
            let mut names = abstract_names::trusted();
            names.retain(|it| *it != name && (it != ROUTER || shared.is_none()));
            holder_in(&names)
        });
        if let Some(other) = other {
            bail!(namespace_taken_message(&other));
        }
        Ok(Self([shared, own]))
    }
}

/// Binds a socket to an abstract Unix socket name. Returns `None` if the name is in use.
fn bind(name: &str) -> io::Result<Option<UnixDatagram>> {
    match UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
        bound => bound.map(Some),
    }
}

/// Formats the error for a network namespace in which the agent of node `other` is running.
pub(crate) fn namespace_taken_message(other: &str) -> String {
    let whose = match other {
        "" => "another node's".to_owned(),
        other => format!("node {other}'s"),
    };
    format!(
        "{whose} agent is running in this network namespace, which can have only one; stop it, or \
         use one namespace per agent"
    )
}

/// Returns the name of the node whose agent runs in this network namespace, or `None` if no agent
/// does. Returns an empty string if an agent runs but its node name is unknown.
pub(crate) fn namespace_holder() -> Option<String> {
    holder_in(&abstract_names::trusted())
}

/// Like [`namespace_holder`], but first waits briefly for the namespace lock to be released. The
/// wait is needed because a child process of a killed agent can still hold the lock for a moment.
pub(crate) fn lasting_holder() -> Option<String> {
    lasting(namespace_holder)
}

fn lasting(holder: impl Fn() -> Option<String>) -> Option<String> {
    let since = Instant::now();
    loop {
        let holder = holder()?;
        if since.elapsed() >= TIMEOUT {
            return Some(holder);
        }
        sleep(PAUSE);
    }
}

fn holder_in(names: &[String]) -> Option<String> {
    let agent = names.iter().find_map(|name| name.strip_prefix(AGENT));
    let node = match agent.and_then(|rest| rest.split_once('/')) {
        Some((_, node)) => node,
        None if names.iter().any(|name| name == ROUTER) => "",
        None => return None,
    };
    Some(node.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_holder_is_found_by_name() {
        for (names, holder) in [
            ("viaduct/other", None),
            ("viaduct/router", Some("")),
            ("viaduct/agent/0123/node-b", Some("node-b")),
        ] {
            let names: Vec<_> = names.split(' ').map(str::to_owned).collect();
            assert_eq!(holder_in(&names).as_deref(), holder, "{names:?}");
        }
        assert!(namespace_taken_message("node-a").contains("node node-a's agent"));
    }
}
