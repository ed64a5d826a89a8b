//! The command line of `kubectl viaduct`, also available as `viaduct kubectl`.

use std::ffi::OsStr;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::{Parser, Subcommand};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::signal::unix::{SignalKind, signal};
use viaduct_map::Observations;

use super::explain::ExplainArgs;
use super::filter::FilterArgs;
use super::map::{GenerateArgs, MapArgs, Progress};
use super::{DoctorArgs, WhyArgs, exit_code};
use crate::client::{self, AgentClient};
use crate::kubectl::connectivity::ConnectivityTest;
use crate::kubectl::report::ClusterReport;
use crate::kubectl::{
    AgentSelector, ClusterAgents, ClusterQuery, DOCTOR, DROPS, FLOWS, Kubectl, PEERS, STATUS,
};
use crate::output;
use crate::output::print::write_stderr;

/// The executable that kubectl looks up in `PATH` to run `kubectl viaduct`.
const PLUGIN: &str = "kubectl-viaduct";

/// The command line of the plugin.
#[derive(Parser)]
#[command(name = "kubectl viaduct", bin_name = "kubectl viaduct")]
#[command(version = super::long_version())]
#[command(about = "Query Viaduct on all nodes of a Kubernetes cluster")]
pub(super) struct KubectlPlugin {
    #[command(flatten)]
    pub(super) args: KubectlArgs,
}

#[derive(clap::Args)]
pub(super) struct KubectlArgs {
    #[command(flatten)]
    access: ClusterAccessArgs,
    #[command(subcommand)]
    command: ClusterCommand,
}

/// The flags that select the cluster.
#[derive(clap::Args)]
struct ClusterAccessArgs {
    /// Context to use from the kubeconfig
    #[arg(long, global = true)]
    context: Option<String>,
    /// Path of the kubeconfig
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<String>,
    /// Namespace in which Viaduct is installed
    #[arg(
        long,
        global = true,
        value_name = "NAMESPACE",
        default_value = "viaduct"
    )]
    viaduct_namespace: String,
    /// Timeout for each node's response
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 30,
        value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout: u64,
}

#[derive(Subcommand)]
enum ClusterCommand {
    /// Show the readiness and traffic of each node, then all problems
    ///
    /// Exit codes of all commands: 0 healthy, 1 a problem or a node that did not respond,
    /// 2 usage error.
    #[command(verbatim_doc_comment)]
    Status(AgentClient),
    /// Compare the nodes' views of their peers and show disagreements
    Peers(AgentClient),
    /// List recent flows on all nodes
    Flows {
        #[command(flatten)]
        filter: FilterArgs,
        /// Not supported here; run `viaduct flows --follow` on a node
        #[arg(long, hide = true)]
        follow: bool,
        #[command(flatten)]
        agent: AgentClient,
    },
    /// Draw the connections between all workloads, as a live page or a file
    Map(MapArgs),
    /// Show drop counters of all nodes, by pod and reason
    Drops(AgentClient),
    /// Check that all nodes reach each other through the tunnel with full-size packets
    Doctor(DoctorArgs),
    /// Explain how a packet would be handled on its source and destination nodes
    Explain(ExplainArgs),
    /// Query and generate network policies
    #[command(subcommand)]
    Policy(ClusterPolicy),
    /// Test the paths between pods, nodes and Services with temporary pods
    Connectivity {
        /// Number of nodes to test [default: all]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
        nodes: Option<u16>,
        #[command(flatten)]
        agent: AgentClient,
    },
}

#[derive(Subcommand)]
enum ClusterPolicy {
    /// Show whether a connection is allowed, which policy decides, and which rule would allow it
    Why(WhyArgs),
    /// Print policies that allow a namespace's recorded connections, and deny the rest
    Generate(GenerateArgs),
}

/// Returns whether this process was invoked as `kubectl-viaduct`.
pub(super) fn is_plugin() -> bool {
    let called = std::env::args_os().next();
    let called = called.as_deref().map(Path::new).and_then(Path::file_name);
    called == Some(OsStr::new(PLUGIN))
}

impl KubectlArgs {
    /// Runs the cluster-wide subcommand and prints its result.
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        // Dropping the runtime cancels any work that is still running.
        runtime.block_on(self.access.run(self.command))
    }
}

impl ClusterAccessArgs {
    async fn run(&self, command: ClusterCommand) -> anyhow::Result<ExitCode> {
        match command {
            ClusterCommand::Status(agent) => {
                self.run_on_all_nodes(&agent, &STATUS, &[], output::cluster_status_text)
                    .await
            }
            ClusterCommand::Peers(agent) => {
                self.run_on_all_nodes(&agent, &PEERS, &[], output::cluster_peers_text)
                    .await
            }
            ClusterCommand::Drops(agent) => {
                self.run_on_all_nodes(&agent, &DROPS, &[], output::cluster_drops_text)
                    .await
            }
            ClusterCommand::Flows {
                filter,
                follow,
                agent,
            } => {
                ensure!(
                    !follow,
                    "--follow works on one node only. Choose its pod (kubectl --namespace {0} get pods --output wide), and \
                     follow the flows there: kubectl --namespace {0} exec POD -- viaduct flows --follow",
                    self.viaduct_namespace
                );
                let words = filter.to_args();
                let words: Vec<_> = words.iter().map(String::as_str).collect();
                self.run_on_all_nodes(&agent, &FLOWS, &words, output::cluster_flows_text)
                    .await
            }
            ClusterCommand::Doctor(DoctorArgs { nodes, agent }) => {
                let words = ["--nodes", &nodes.to_string()];
                self.run_on_all_nodes(&agent, &DOCTOR, &words, output::cluster_doctor_text)
                    .await
            }
            ClusterCommand::Explain(args) => {
                let (from, words) = args.to_remote_args()?;
                let work = async {
                    let agents = self.find_agents(&args.agent).await?;
                    agents.explain(&from, &words).await
                };
                let reply = unless_interrupted(work).await?;
                client::print(&reply, &args.agent, |it| {
                    output::explain_both_text(it, args.hex)
                })?;
                Ok(ExitCode::SUCCESS)
            }
            ClusterCommand::Policy(ClusterPolicy::Why(args)) => {
                let work = async {
                    let agents = self.find_agents(&args.agent).await?;
                    agents.policy_why(&args.from, &args.to, &args.port).await
                };
                let reply = unless_interrupted(work).await?;
                client::print(&reply, &args.agent, |it| output::policy_why_text(it))?;
                Ok(ExitCode::SUCCESS)
            }
            ClusterCommand::Policy(ClusterPolicy::Generate(args)) => {
                let client = args.target.clone().into();
                unless_interrupted(async { args.run(&self.find_agents(&client).await?).await })
                    .await
            }
            ClusterCommand::Map(args) => self.map(&args).await,
            ClusterCommand::Connectivity { nodes, agent } => self.connectivity(&agent, nodes).await,
        }
    }

    async fn find_agents(&self, client_args: &AgentClient) -> anyhow::Result<ClusterAgents> {
        let options = [("context", &self.context), ("kubeconfig", &self.kubeconfig)];
        let options = options.into_iter();
        let options = options.filter_map(|(name, it)| Some(format!("--{name}={}", it.as_ref()?)));
        let kubectl = Kubectl {
            options: options.collect(),
            timeout: Duration::from_secs(self.timeout),
        };
        let (node, directory) = client_args.node_and_directory();
        let at = AgentSelector {
            namespace: self.viaduct_namespace.clone(),
            node,
            directory,
        };
        ClusterAgents::find(kubectl, at).await
    }

    async fn map(&self, args: &MapArgs) -> anyhow::Result<ExitCode> {
        let client = args.target.clone().into();
        let work = args.run(async |seen: &mut Observations, progress: Progress<'_>| {
            // A rolling upgrade replaces the agents' pods.
            let agents = self.find_agents(&client).await?;
            agents.observe(args.since, seen, progress).await;
            Ok(())
        });
        match unless_interrupted(async { Ok(Box::pin(work).await) }).await {
            Err(_) if args.is_live() => Ok(ExitCode::SUCCESS),
            result => result?,
        }
    }

    /// Runs a query on all nodes and prints the merged report.
    async fn run_on_all_nodes<S, M: Serialize + DeserializeOwned>(
        &self,
        client_args: &AgentClient,
        query: &ClusterQuery<S, M>,
        args: &[&str],
        render: fn(&ClusterReport<M>) -> String,
    ) -> anyhow::Result<ExitCode> {
        let work = async {
            Ok(self
                .find_agents(client_args)
                .await?
                .query_all(query, args)
                .await)
        };
        let report = unless_interrupted(work).await?;
        print_report(&report, client_args, render)
    }

    /// Runs the connectivity test. Deletes the test's Kubernetes objects afterwards, even if the
    /// test fails or is interrupted.
    async fn connectivity(
        &self,
        client_args: &AgentClient,
        max_nodes: Option<u16>,
    ) -> anyhow::Result<ExitCode> {
        let nodes = unless_interrupted(self.find_agents(client_args)).await?;
        let test = ConnectivityTest::new(nodes, max_nodes.map(usize::from));
        let verdict = unless_interrupted(test.run(write_stderr)).await;
        if let Err(error) = test.remove().await {
            write_stderr(&format!("viaduct: {error:#}"));
        }
        print_report(&verdict?, client_args, output::connectivity_text)
    }
}

/// Prints a report that was merged from the replies of all nodes. With or without `-o json`, the
/// exit code is 0 only if all nodes replied and are healthy.
fn print_report<M: Serialize + DeserializeOwned>(
    report: &ClusterReport<M>,
    client_args: &AgentClient,
    render: fn(&ClusterReport<M>) -> String,
) -> anyhow::Result<ExitCode> {
    client::print(report, client_args, |it| {
        render(it) + &output::unresponsive_nodes_text(&it.unresponsive)
    })?;
    Ok(exit_code(report.healthy))
}

/// Runs `work` to completion, or fails on SIGINT, SIGTERM or SIGHUP.
async fn unless_interrupted<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let listen = |kind| signal(kind).context("cannot listen for signals");
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut hangup = listen(SignalKind::hangup())?;
    tokio::select! {
        done = work => done,
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated by a signal"),
        _ = hangup.recv() => bail!("the terminal was closed"),
    }
}
