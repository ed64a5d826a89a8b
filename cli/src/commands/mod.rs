//! Defines the command line, and runs each subcommand.

mod authority;
mod check;
mod cleanup;
mod cni_install;
mod encryption;
mod explain;
mod filter;
mod flows;
#[cfg(test)]
mod golden;
mod help;
mod ingress;
mod keys;
mod kubectl;
mod manual;
mod map;
mod pktgen;
mod pktgen_summary;
mod pod_route;
mod policy_file;
mod probe;
mod usage;

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;

use anyhow::Context;
use clap::builder::ArgPredicate;
use clap::{CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use serde::{Deserialize, Serialize};
use viaduct_api::change::Done;
use viaduct_api::finding::Finding;
use viaduct_api::request::Request;
use viaduct_api::status::Status;
use viaduct_config::Config;
use viaduct_daemon::cleanup::StaleState;
use viaduct_daemon::preflight::check_host;
use viaduct_daemon::{bpffs, doctor};
use viaduct_process::config::{ConfigArgs, load};
use viaduct_process::log::{LogFormat, log_to_stderr};
use viaduct_process::version;

use self::check::CheckArgs;
use self::cleanup::CleanupArgs;
use self::cni_install::{CniPathArgs, InstallArgs, uninstall};
use self::explain::ExplainArgs;
use self::flows::{CaptureArgs, FlowsArgs, TraceArgs};
use self::ingress::IngressCommand;
use self::keys::KeyCommand;
use self::kubectl::{KubectlArgs, KubectlPlugin, is_plugin};
use self::pod_route::{PodCommand, RouteCommand};
use self::probe::ProbeCommand;
use crate::client::AgentClient;
use crate::output::print::{write_stderr, write_stdout};
use crate::top::TopArgs;
use crate::{bugreport, client, output};

#[derive(Parser)]
#[command(
    name = "viaduct",
    version = long_version(),
    about = "A Kubernetes CNI: VXLAN overlay, eBPF fast path"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the agent until SIGTERM or SIGINT
    Run {
        #[command(flatten)]
        config: ConfigArgs,
        /// Log format; `RUST_LOG` sets the level [default: journald under systemd, else text]
        #[arg(long, value_enum)]
        log: Option<LogFormat>,
        /// Install the CNI plugin once the agent is ready, as `install-cni` does
        #[arg(long)]
        install_cni: bool,
    },
    /// Validate the configuration and this host without changing anything
    Check(CheckArgs),
    /// Show the agent's state and problems; exit with 1 if it is not ready
    ///
    /// Exit codes of all commands, with any output format: 0 success, 1 failure, 2 usage error.
    /// Commands that query an agent exit with 3 if no agent is running.
    #[command(verbatim_doc_comment)]
    Status {
        /// Exit with 0 if the agent responds, even if it is not ready (for liveness probes)
        #[arg(long)]
        alive: bool,
        #[command(flatten)]
        agent: AgentClient,
    },
    /// Probe other nodes through the tunnel with full-size packets, and diagnose this host
    ///
    /// Changes nothing. Exits with 1 if it finds a problem, even with -o json.
    #[command(mut_arg("directory", |it| {
        // With --config, the default is the file's `runtime.directory`.
        it.default_value_if("config", ArgPredicate::IsPresent, None)
    }))]
    Doctor {
        /// Check this host against a configuration file instead of querying a running agent
        #[arg(long)]
        config: Option<PathBuf>,
        #[command(flatten)]
        args: DoctorArgs,
    },
    /// Collect agent and host diagnostics in an archive, without secret keys
    #[command(mut_arg("format", |it| it.long(None)))]
    Bugreport {
        /// Path of the archive [default: viaduct-NODE-TIME.tar.gz]
        #[arg(long)]
        output: Option<PathBuf>,
        #[command(flatten)]
        agent: AgentClient,
    },
    /// Show live packet and bit rates per pod, worker load and drops
    Top(TopArgs),
    /// List pod and underlay interfaces with their traffic counters
    Interfaces(AgentClient),
    /// List routes to other nodes, with their source and age
    Routes {
        /// Show only routes for this prefix or address, including rejected routes and why they were
        /// rejected
        prefix: Option<String>,
        #[command(flatten)]
        agent: AgentClient,
    },
    /// List Services with their addresses and backends
    Services {
        /// Show only this Service: NAMESPACE/NAME or NAME
        name: Option<String>,
        #[command(flatten)]
        agent: AgentClient,
    },
    /// Run or inspect the HTTP proxy for Ingress and Gateway API objects
    #[command(subcommand)]
    Ingress(IngressCommand),
    /// Explain step by step how a packet would be handled, without sending it
    Explain(ExplainArgs),
    /// List recent flows with their verdict and datapath
    Flows(FlowsArgs),
    /// Draw the connections between workloads that this node has seen
    Map(map::MapArgs),
    /// Print the connection history as JSON, for `kubectl viaduct map`
    #[command(hide = true)]
    History {
        /// Length of the period
        seconds: u64,
        #[command(flatten)]
        agent: AgentClient,
    },
    /// Print packets live, each with its verdict
    Trace(TraceArgs),
    /// Capture packets to a pcapng file, each annotated with its verdict
    Capture(CaptureArgs),
    /// Query and test network policies
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Show drop counters by interface and reason
    Drops(AgentClient),
    /// List the other nodes and their state
    Peers(AgentClient),
    /// Remove a dead node and its routes from all nodes
    Forget {
        /// Name of the dead node
        peer: String,
        #[command(flatten)]
        agent: AgentClient,
    },
    /// Announce that this node is leaving permanently, so that peers drop its routes
    Leave(AgentClient),
    /// Return to the cluster after `leave`
    Join(AgentClient),
    /// Manage the shared gossip keys on this node
    #[command(subcommand)]
    Key(KeyCommand),
    /// Show or replace this node's WireGuard key
    #[command(subcommand)]
    Encryption(encryption::EncryptionCommand),
    /// Print this node's name and public key, generating the key if needed
    Identity {
        /// Configuration file (TOML)
        #[arg(long)]
        config: PathBuf,
    },
    /// Create the gossip CA and sign node certificates
    #[command(subcommand)]
    Ca(authority::AuthorityCommand),
    /// Add, remove or list pod interfaces on a running agent
    #[command(subcommand)]
    Pod(PodCommand),
    /// Add or remove a static route on a running agent
    #[command(subcommand)]
    Route(RouteCommand),
    /// Generate UDP traffic and measure throughput and loss
    Pktgen(pktgen::PktgenArgs),
    /// Mount the BPF filesystem at /sys/fs/bpf, unless it is mounted
    MountBpffs,
    /// Install the CNI plugin and its network configuration; the agent must be ready
    InstallCni(InstallArgs),
    /// Undo `install-cni`; running containers stay connected
    UninstallCni(CniPathArgs),
    /// Remove what a stopped or crashed agent left on the host
    Cleanup(CleanupArgs),
    /// Query all nodes of a Kubernetes cluster through `kubectl`, from any machine
    Kubectl(KubectlArgs),
    /// Print this program's version and commit
    Version,
    /// Run the server or client in the test pods of `kubectl viaduct connectivity`
    #[command(subcommand, hide = true)]
    Probe(ProbeCommand),
    /// Print a shell completion script
    #[command(hide = true)]
    Completions {
        /// Target shell
        shell: Shell,
    },
    /// Write man pages to a directory
    #[command(hide = true)]
    Manual {
        /// Output directory
        folder: PathBuf,
    },
}

#[derive(clap::Args)]
struct DoctorArgs {
    /// Maximum number of paths to probe, up to 256; there is one path per peer and address family
    #[arg(long, default_value_t = 100)]
    nodes: u16,
    #[command(flatten)]
    agent: AgentClient,
}

#[derive(clap::Args)]
struct WhyArgs {
    /// Source: a pod (NAMESPACE/NAME) or an address
    from: String,
    /// Destination: a pod, an address or a domain name. For a Service, give a backend pod
    to: String,
    /// Destination port (such as 80 or 53/udp), or `icmp`
    port: String,
    #[command(flatten)]
    agent: AgentClient,
}

#[derive(Subcommand)]
enum PolicyCommand {
    /// Show whether a connection is allowed, which policy decides, and which rule would allow it
    Why(WhyArgs),
    /// Show which connections the policies in a file would deny or allow, without applying them
    Check {
        /// YAML file with NetworkPolicy, ClusterNetworkPolicy or Cilium policy objects
        file: PathBuf,
        /// Evaluate the connections this node saw in the last 24 hours instead of all pod pairs
        #[arg(long)]
        against_traffic: bool,
        #[command(flatten)]
        agent: AgentClient,
    },
}

/// Exit code for any failure, including an agent that is not ready.
const EXIT_FAILURE: u8 = 1;
/// Exit code for an invalid command line.
const EXIT_USAGE: u8 = 2;
/// Exit code when no agent is running.
const EXIT_NOT_RUNNING: u8 = 3;

/// The error for a command line that parses but cannot be run. It results in exit code 2, like
/// clap's own errors.
#[derive(Debug)]
struct UsageError(String);

impl fmt::Display for UsageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for UsageError {}

/// Returns the text of `--version`.
fn long_version() -> &'static str {
    static TEXT: LazyLock<String> =
        LazyLock::new(|| version::describe(version::VERSION, version::commit()));
    &TEXT
}

/// Parses the process's arguments, runs the subcommand and returns its exit code. `commit` is the
/// commit of this build, or empty if that is unknown.
pub fn main(commit: &'static str) -> ExitCode {
    version::set_commit(commit);
    match dispatch() {
        Ok(code) => code,
        Err(error) => {
            write_stderr(&format!("viaduct: {error:#}"));
            ExitCode::from(if error.is::<client::NotRunning>() {
                EXIT_NOT_RUNNING
            } else if error.is::<UsageError>() {
                EXIT_USAGE
            } else {
                EXIT_FAILURE
            })
        }
    }
}

fn exit_code(success: bool) -> ExitCode {
    ExitCode::from(if success { 0 } else { EXIT_FAILURE })
}

fn dispatch() -> anyhow::Result<ExitCode> {
    if is_plugin() {
        let plugin: KubectlPlugin = usage::parse(KubectlPlugin::command());
        plugin.args.run()
    } else {
        usage::parse::<Cli>(help::command()).command.run()
    }
}

impl Command {
    fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Run {
                config,
                log,
                install_cni,
            } => return run(config, log, install_cni),
            Self::Status { alive, agent } => return status(&agent, alive),
            Self::Doctor { config, args } => return doctor(config, &args),
            Self::Kubectl(args) => return args.run(),
            Self::Map(args) => return args.run_on_node(),
            Self::History { seconds, agent } => write_stdout(&format!(
                "{}\n",
                agent.exchange(&Request::History(seconds))?
            )),
            Self::Probe(command) => return command.run(),
            Self::Check(args) => args.run(),
            Self::Key(command) => command.run(),
            Self::Encryption(command) => command.run(),
            Self::Identity { config } => authority::identity(&config),
            Self::Ca(command) => command.run(),
            Self::Pod(command) => command.run(),
            Self::Route(command) => command.run(),
            Self::Pktgen(args) => args.run(),
            Self::MountBpffs => mount_bpffs(),
            Self::InstallCni(args) => args.run(),
            Self::UninstallCni(places) => uninstall(&places.into()),
            Self::Cleanup(args) => args.run(),
            Self::Version => write_stdout(&Cli::command().render_version()),
            Self::Completions { shell } => manual::completions(shell),
            Self::Manual { folder } => manual::pages(&folder),
            Self::Bugreport { output, agent } => write_bugreport(output, &agent),
            Self::Top(args) => args.run(),
            Self::Interfaces(agent) => {
                client::show(&Request::Interfaces, &agent, output::interfaces_text)
            }
            Self::Routes { prefix, agent } => {
                client::show(&Request::Routes(prefix), &agent, output::routes_text)
            }
            Self::Services { name, agent } => {
                client::show(&Request::Services(name), &agent, output::services_text)
            }
            Self::Ingress(command) => command.run(),
            Self::Explain(args) => args.run(),
            Self::Flows(args) => args.run(),
            Self::Trace(args) => args.run(),
            Self::Capture(args) => args.run(),
            Self::Policy(command) => command.run(),
            Self::Drops(agent) => client::show(&Request::Drops, &agent, output::drops_text),
            Self::Peers(agent) => client::show(&Request::Peers, &agent, output::peers_text),
            Self::Forget { peer, agent } => client::show(&Request::Forget(peer), &agent, done_text),
            Self::Leave(agent) => client::show(&Request::Leave, &agent, done_text),
            Self::Join(agent) => client::show(&Request::Join, &agent, done_text),
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

impl PolicyCommand {
    fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Why(args) => {
                let request =
                    Request::PolicyWhy(format!("{} {} {}", args.from, args.to, args.port));
                client::show(&request, &args.agent, output::policy_why_text)
            }
            Self::Check {
                file,
                against_traffic,
                agent,
            } => {
                let policies = policy_file::read(&file)?;
                if against_traffic {
                    let request = Request::TrafficCheck(policies);
                    client::show(&request, &agent, output::traffic_check_text)
                } else {
                    let request = Request::PolicyCheck(policies);
                    client::show(&request, &agent, output::policy_check_text)
                }
            }
        }
    }
}

fn mount_bpffs() -> anyhow::Result<()> {
    if let Some(advice) = bpffs::netns_exec_advice() {
        output::print::write_stderr(&format!("warning: {advice}"));
    }
    let outcome = if bpffs::ensure_mounted()? {
        "mounted bpffs"
    } else {
        "bpffs is already mounted"
    };
    write_stdout(&format!("{outcome} at {}\n", bpffs::MOUNT_POINT))
}

fn done_text(_: &Done) -> String {
    "done\n".to_owned()
}

fn run(config: ConfigArgs, log: Option<LogFormat>, install_cni: bool) -> anyhow::Result<ExitCode> {
    let log = log.unwrap_or_else(LogFormat::detect);
    log_to_stderr(log);
    let result = config
        .load()
        .and_then(|config| viaduct_daemon::run::run(&config, install_cni));
    match (result, log) {
        // Log the fatal error in the same structured format as all other lines.
        (Err(e), LogFormat::Json | LogFormat::Journald) => {
            tracing::error!("{e:#}");
            Ok(ExitCode::from(EXIT_FAILURE))
        }
        (result, _) => result.map(|()| ExitCode::SUCCESS),
    }
}

/// Runs `viaduct status`. The exit code reports whether the agent is ready. If `alive` is set, the
/// exit code reports only whether the agent responds.
fn status(agent: &AgentClient, alive: bool) -> anyhow::Result<ExitCode> {
    let mut reply: Status = agent.query(&Request::Status)?;
    if !alive {
        ingress::add_problems(&mut reply, agent);
    }
    client::print(&reply, agent, output::status_text)?;
    Ok(exit_code(alive || reply.ready))
}

/// The output of `viaduct bugreport -o json`.
#[derive(Serialize, Deserialize)]
struct BugreportFile {
    /// The path of the archive.
    file: String,
}

fn write_bugreport(output: Option<PathBuf>, agent: &AgentClient) -> anyhow::Result<()> {
    let file = bugreport::write(agent, output)?.display().to_string();
    let report = BugreportFile { file };
    client::print(&report, agent, |_| format!("{}\n", report.file))
}

/// Loads the configuration file given to `doctor --config`. Warns if `--node` names a different
/// node than the file does. If `--directory` is given, it overrides the file's runtime directory.
fn doctor_config(file: &Path, agent: &AgentClient) -> anyhow::Result<Config> {
    let mut config = load(file)?;
    if let Some(node) = agent
        .target
        .node
        .as_ref()
        .filter(|it| **it != config.node.name)
    {
        let (file, name) = (file.display(), &config.node.name);
        usage::warn(&format!(
            "--node {node} has no effect: {file} is for node {name}"
        ));
    }
    if let Some(directory) = &agent.target.directory {
        config.runtime.directory = std::path::absolute(directory).context("--directory")?;
    }
    Ok(config)
}

/// Runs `viaduct doctor`. With or without `-o json`, the exit code is 1 if a problem is found.
fn doctor(config: Option<PathBuf>, args: &DoctorArgs) -> anyhow::Result<ExitCode> {
    let DoctorArgs { nodes, agent } = args;
    let report = match config {
        Some(file) => {
            let config = doctor_config(&file, agent)?;
            let (mut findings, _) = check_host(&config)?;
            let mut notes = Vec::new();
            match viaduct_daemon::cleanup::find(&config)? {
                Some(StaleState::ThisNode(text)) => notes.push(text),
                Some(StaleState::OtherNode(text)) => findings.push(Finding::warning(text)),
                None => {}
            }
            doctor::diagnose_offline(&config, &findings, notes, (*nodes).into())
        }
        None => agent.query(&Request::Doctor((*nodes).into()))?,
    };
    client::print(&report, agent, output::doctor_text)?;
    Ok(exit_code(report.healthy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_applies_node_and_directory_to_its_configuration() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let text = "[node]\nname = 'a'\n[underlay]\ninterface = 'lo'\n[runtime]\ndirectory = '/own'\n\
                    [[networks]]\nname = 'default'\nvni = 1\npod_prefixes = ['10.244.1.0/24']\n\
                    cluster_prefixes = ['10.244.0.0/16']\n";
        std::fs::write(&file, text).expect("written");
        let directory = |flags: &str| {
            let line = format!("viaduct doctor --config unused {flags}");
            let cli = Cli::try_parse_from(line.split_whitespace()).expect("valid");
            let Command::Doctor { args, .. } = cli.command else {
                panic!("{line}");
            };
            doctor_config(file.path(), &args.agent).map(|it| it.runtime.directory)
        };
        for (flags, expected) in [
            ("", "/own"),
            ("--node a --directory /other", "/other"),
            ("--node b", "/own"),
            ("--directory /run/viaduct", "/run/viaduct"),
        ] {
            assert_eq!(directory(flags).expect(flags), Path::new(expected));
        }
    }
}
