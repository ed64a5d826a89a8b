//! The client for the agent's control socket.

use std::fmt::{self, Display};
use std::fs;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use viaduct_api::change::{Change, Changed, ErrorReply};
use viaduct_api::request::Request;
use viaduct_daemon::run::describe_startup;

use crate::output::json::FormatArgs;
use crate::output::print::{escaped, escaped_json, write_json, write_stdout};

/// The timeout for the agent's reply. It allows for a request that changes state, which might have
/// to wait for earlier changes and for the kernel.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The default directory of control sockets.
const DEFAULT_DIRECTORY: &str = "/run/viaduct";

/// The flags that select an agent.
#[derive(Clone, clap::Args)]
pub(crate) struct AgentTarget {
    /// Node to query, if there is more than one
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Directory of the control socket, as in `runtime.directory`
    #[arg(long, default_value = DEFAULT_DIRECTORY)]
    pub(crate) directory: Option<PathBuf>,
}

#[derive(clap::Args)]
pub(crate) struct AgentClient {
    #[command(flatten)]
    pub(crate) target: AgentTarget,
    #[command(flatten)]
    pub(crate) format: FormatArgs,
}

impl From<AgentTarget> for AgentClient {
    fn from(target: AgentTarget) -> Self {
        let format = FormatArgs::default();
        Self { target, format }
    }
}

/// The error returned when no running agent is found.
#[derive(Debug)]
pub(crate) struct NotRunning(String);

impl Display for NotRunning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NotRunning {}

impl AgentClient {
    pub(crate) fn directory(&self) -> &Path {
        self.target
            .directory
            .as_deref()
            .unwrap_or(Path::new(DEFAULT_DIRECTORY))
    }

    /// Returns the values of `--node` and `--directory`, to pass on to another process. The
    /// directory is `None` if it is the default.
    pub(crate) fn node_and_directory(&self) -> (Option<String>, Option<String>) {
        let directory = self.directory().to_string_lossy();
        let usual = directory == DEFAULT_DIRECTORY;
        (
            self.target.node.clone(),
            (!usual).then(|| directory.into_owned()),
        )
    }

    /// Returns a client that looks for its control socket in the subdirectory `name`. The ingress
    /// proxy's socket is in such a subdirectory.
    pub(crate) fn in_subdirectory(mut self, name: &str) -> Self {
        self.target.directory = Some(self.directory().join(name));
        self
    }

    /// Returns whether `-o json` was given.
    pub(crate) fn json(&self) -> bool {
        self.format.is_json()
    }

    /// Sends a request to the agent and returns its reply as undecoded JSON.
    ///
    /// # Errors
    /// Returns [`NotRunning`] if no agent is found. Also fails if the agent does not reply, or
    /// replies with an error.
    pub(crate) fn exchange(&self, request: &impl Display) -> anyhow::Result<Value> {
        let (node, stream) = self.connect()?;
        let line = exchange(stream, request, REPLY_TIMEOUT).map_err(|error| {
            let how = match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut => {
                    format!("no response within {} seconds", REPLY_TIMEOUT.as_secs())
                }
                ErrorKind::UnexpectedEof => {
                    "it closed the connection without responding; it may be stopping".to_owned()
                }
                _ => error.to_string(),
            };
            anyhow::anyhow!("cannot query the agent on node {node}: {how}")
        })?;
        let reply: Value = serde_json::from_str(&line).with_context(|| {
            format!(
                "the agent on node {node} sent invalid JSON: does it run another version of \
                 Viaduct?"
            )
        })?;
        if let Ok(ErrorReply { error }) = ErrorReply::deserialize(&reply) {
            bail!("{error}");
        }
        Ok(reply)
    }

    /// Sends a request to the agent and decodes its reply.
    ///
    /// # Errors
    /// Fails like [`Self::exchange`], or if the reply is not a `T`.
    pub(crate) fn query<T: DeserializeOwned>(&self, request: &impl Display) -> anyhow::Result<T> {
        decode(self.exchange(request)?)
    }

    /// Sends a streaming request, and returns the socket from which to read the reply lines.
    ///
    /// # Errors
    /// Returns [`NotRunning`] if no agent is found, or another error if connecting fails.
    pub(crate) fn open_stream(&self, request: &impl Display) -> anyhow::Result<UnixStream> {
        let (_, mut stream) = self.connect()?;
        // Ignore write errors: an agent that rejects a client sends the reason without reading the
        // request.
        let _ = write_request(&mut stream, request);
        Ok(stream)
    }

    /// Checks that the agent accepts connections.
    ///
    /// # Errors
    /// Returns [`NotRunning`] if no agent is found, or another error if connecting fails.
    pub(crate) fn ensure_running(&self) -> anyhow::Result<()> {
        self.connect().map(drop)
    }

    /// Connects to the agent selected by `--node`, or else to the only running agent.
    fn connect(&self) -> anyhow::Result<(String, UnixStream)> {
        self.connect_socket().map_err(|error| {
            match describe_startup(self.directory(), self.target.node.as_deref()) {
                Some(text) if error.is::<NotRunning>() => NotRunning(text).into(),
                _ => error,
            }
        })
    }

    fn connect_socket(&self) -> anyhow::Result<(String, UnixStream)> {
        let known_nodes = self.nodes()?;
        let Some(node) = &self.target.node else {
            return self.connect_to_only_agent(&known_nodes);
        };
        ensure!(
            viaduct_config::is_node_name(node),
            "--node: {node:?} is not a valid node name"
        );
        match UnixStream::connect(self.socket_path(node)) {
            Ok(stream) => Ok((node.clone(), stream)),
            Err(error) => Err(self.connect_error(node, &error, &known_nodes)),
        }
    }

    /// Connects to the only running agent. Skips stale sockets left by agents that have exited.
    fn connect_to_only_agent(
        &self,
        known_nodes: &[String],
    ) -> anyhow::Result<(String, UnixStream)> {
        let mut running = Vec::new();
        let mut failed = None;
        for node in known_nodes {
            match UnixStream::connect(self.socket_path(node)) {
                Ok(stream) => running.push((node.clone(), stream)),
                Err(error) => failed = Some((node, error)),
            }
        }
        match (running.len(), failed) {
            (0, None) => Err(self.not_running("no control socket found").into()),
            (0, Some((node, error))) => Err(self.connect_error(node, &error, known_nodes)),
            (1, _) => Ok(running.remove(0)),
            _ => {
                let nodes: Vec<_> = running.into_iter().map(|(node, _)| node).collect();
                bail!(
                    "several agents are running; choose one with --node: {}",
                    nodes.join(", ")
                )
            }
        }
    }

    fn socket_path(&self, node: &str) -> PathBuf {
        self.directory().join(format!("{node}.sock"))
    }

    /// Returns the sorted names of the nodes whose agent has a control socket in the runtime
    /// directory.
    fn nodes(&self) -> anyhow::Result<Vec<String>> {
        let entries = match fs::read_dir(self.directory()) {
            Ok(entries) => entries,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(self.not_running("no such directory").into());
            }
            Err(error) => {
                let folder = self.directory().display();
                return Err(error)
                    .with_context(|| format!("cannot look for control sockets in {folder}"));
            }
        };
        let node = |path: &Path| {
            let socket = path.extension().is_some_and(|e| e == "sock");
            let name = path.file_stem()?.to_str()?;
            socket.then(|| name.to_owned())
        };
        let mut nodes: Vec<_> = entries
            .filter_map(|entry| node(&entry.ok()?.path()))
            .collect();
        nodes.sort_unstable();
        Ok(nodes)
    }

    fn not_running(&self, why: &str) -> NotRunning {
        NotRunning(format!(
            "no agent is running: looked in {}: {why}. Start it: systemctl start viaduct, or \
             viaduct run --config FILE. If its configuration sets another `directory` in \
             [runtime], pass that with --directory",
            self.directory().display()
        ))
    }

    fn connect_error(
        &self,
        node: &str,
        error: &io::Error,
        known_nodes: &[String],
    ) -> anyhow::Error {
        let socket = self.socket_path(node);
        let socket = socket.display();
        match error.kind() {
            ErrorKind::NotFound if known_nodes.is_empty() => self
                .not_running(&format!("{node}.sock does not exist"))
                .into(),
            ErrorKind::NotFound => NotRunning(format!(
                "no agent is running for node {node}: {socket} does not exist; nodes with a \
                 socket there: {}",
                known_nodes.join(", ")
            ))
            .into(),
            ErrorKind::ConnectionRefused => NotRunning(format!(
                "the agent on node {node} has stopped and left {socket} behind. Restart it: \
                 systemctl start viaduct, or viaduct run --config FILE. If this host no longer \
                 needs it, clean up: viaduct cleanup --node {node}"
            ))
            .into(),
            ErrorKind::PermissionDenied => {
                anyhow::anyhow!("cannot open {socket}: permission denied; run as root")
            }
            _ => anyhow::anyhow!("cannot query the agent on node {node} at {socket}: {error}"),
        }
    }
}

fn decode<T: DeserializeOwned>(reply: Value) -> anyhow::Result<T> {
    serde_json::from_value(reply)
        .context("cannot decode the agent's reply: does it run another version of Viaduct?")
}

/// Sends a request and prints the reply, like [`print()`]. For JSON the reply is not decoded,
/// so the output includes fields that this version of the CLI does not know.
pub(crate) fn show<T: DeserializeOwned>(
    request: &impl Display,
    agent: &AgentClient,
    render: impl Fn(&T) -> String,
) -> anyhow::Result<()> {
    let reply = agent.exchange(request)?;
    if agent.json() {
        write_json(&reply)
    } else {
        write_stdout(&render(&decode(escaped_json(&reply))?))
    }
}

/// Prints the agent's reply, as JSON with `-o json`. Otherwise the strings in
/// the reply are escaped, and `render` converts the result to text.
pub(crate) fn print<T: Serialize + DeserializeOwned>(
    reply: &T,
    agent: &AgentClient,
    render: impl Fn(&T) -> String,
) -> anyhow::Result<()> {
    if agent.json() {
        write_json(reply)
    } else {
        write_stdout(&render(&escaped(reply)?))
    }
}

/// Sends a request that changes the agent's state. Prints the word "done", followed by any problem
/// that the agent reports.
pub(crate) fn apply_change(change: Change, agent: &AgentClient) -> anyhow::Result<()> {
    let render = |reply: &Changed| match &reply.problem {
        None => "done\n".to_owned(),
        Some(problem) => format!("done; but {problem}\n"),
    };
    show(&Request::Change(change), agent, render)
}

/// Writes a request line. The line is formatted first, because the socket is unbuffered and JSON is
/// formatted in many small pieces.
fn write_request(stream: &mut UnixStream, request: &(impl Display + ?Sized)) -> io::Result<()> {
    let line = format!("{request}\n");
    stream.write_all(line.as_bytes())
}

/// Sends a request on `stream` and returns the one-line reply.
pub(crate) fn exchange(
    mut stream: UnixStream,
    request: &(impl Display + ?Sized),
    timeout: Duration,
) -> io::Result<String> {
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    // An agent that rejects a client sends the reason without reading the request, so read even if
    // the write fails.
    let sent = write_request(&mut stream, request);
    let mut line = String::new();
    let read = BufReader::new(stream).read_line(&mut line);
    if line.ends_with('\n') {
        return Ok(line);
    }
    sent?;
    read?;
    Err(ErrorKind::UnexpectedEof.into())
}
