//! `map`, for one node or for the cluster, and `kubectl viaduct policy generate`.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use viaduct_api::history::History;
use viaduct_api::request::Request;
use viaduct_map::draw::{self, Filter};
use viaduct_map::page::Page;
use viaduct_map::{Observations, Traffic, Verdict, policies, to_graph};

use super::exit_code;
use crate::client::{AgentClient, AgentTarget};
use crate::kubectl::ClusterAgents;
use crate::output::print::{write_json, write_stderr, write_stdout};

/// The least pause between two refreshes of the page.
const REFRESH_PAUSE: Duration = Duration::from_secs(2);
/// The pause per node in a large cluster, which limits the load on the API server.
const PAUSE_PER_NODE: Duration = Duration::from_millis(200);
/// Refreshes stop while no browser shows the page. After this time, the page warns of old data.
const MAX_AGE: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    Svg,
    Dot,
    Json,
}

#[derive(clap::Args)]
pub(super) struct MapArgs {
    /// Print the map once in this format, instead of serving a live page
    #[arg(long, short, value_enum)]
    output: Option<Format>,
    /// Port of the page on 127.0.0.1 [default: any free port]
    #[arg(long, conflicts_with = "output")]
    port: Option<u16>,
    /// Show only connections with an end in these namespaces
    #[arg(long, short, value_delimiter = ',')]
    namespace: Vec<String>,
    /// Show only connections with these verdicts
    #[arg(long, value_delimiter = ',',
        value_parser = PossibleValuesParser::new(["allowed", "unanswered", "audited", "denied"])
            .try_map(|it| serde_json::from_value::<Verdict>(it.into())))]
    verdict: Vec<Verdict>,
    /// Show only connections that mention this text
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Hide these workloads or external peers, and their connections
    #[arg(long, value_name = "[NAMESPACE/]NAME", value_delimiter = ',')]
    hide: Vec<String>,
    /// Show only connections with a packet in this period, such as 30m or 7d
    #[arg(long, value_name = "AGE", default_value = "24h", value_parser = parse_age)]
    pub(super) since: u64,
    #[command(flatten)]
    pub(super) target: AgentTarget,
}

#[derive(clap::Args)]
pub(super) struct GenerateArgs {
    /// Namespace to isolate
    #[arg(long, short)]
    namespace: String,
    /// Write policies that deny traffic, instead of auditing it
    #[arg(long)]
    enforce: bool,
    /// Allow external servers by domain name, in ClusterNetworkPolicy objects
    #[arg(long)]
    domains: bool,
    /// Allow only connections with a packet in this period, such as 30m or 7d
    #[arg(long, value_name = "AGE", default_value = "8d", value_parser = parse_age)]
    since: u64,
    #[command(flatten)]
    pub(super) target: AgentTarget,
}

/// Parses a number and a unit into seconds.
fn parse_age(text: &str) -> Result<u64, &'static str> {
    let mut units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)].into_iter();
    let seconds = units.find_map(|(unit, size)| {
        text.strip_suffix(unit)?
            .parse::<u64>()
            .ok()?
            .checked_mul(size)
    });
    seconds
        .filter(|it| *it > 0)
        .ok_or("expected a positive number and one of s, m, h and d, such as 12h")
}

/// Receives the partial results of a refresh.
pub(super) type Progress<'a> = &'a dyn Fn(&Observations);

impl MapArgs {
    /// Runs `viaduct map` against one agent.
    pub(super) fn run_on_node(&self) -> anyhow::Result<ExitCode> {
        let client = Arc::new(AgentClient::from(self.target.clone()));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        client.ensure_running()?;
        runtime.block_on(self.run(async |seen: &mut Observations, _: Progress<'_>| {
            let (client, request) = (Arc::clone(&client), Request::History(self.since));
            let history: History =
                tokio::task::spawn_blocking(move || client.query(&request)).await??;
            *seen = Observations::default();
            seen.set(history.node.clone(), Ok(history));
            Ok(())
        }))
    }

    /// Prints or serves the map of the observations that `refresh` updates.
    pub(super) async fn run(
        &self,
        mut refresh: impl AsyncFnMut(&mut Observations, Progress<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<ExitCode> {
        let filter = Filter {
            namespaces: self.namespace.clone(),
            verdicts: self.verdict.clone(),
            text: self.search.clone().unwrap_or_default(),
            hidden: self.hide.clone(),
        };
        let mut seen = Observations::default();
        if let Some(format) = self.output {
            refresh(&mut seen, &|_| {}).await?;
            let mut graph = to_graph(&Traffic::new(&seen));
            for name in &self.namespace {
                if !graph
                    .peers
                    .iter()
                    .any(|it| it.namespace.as_ref() == Some(name))
                {
                    graph
                        .warnings
                        .push(format!("No connection has an end in the namespace {name}."));
                }
            }
            for name in &self.hide {
                if !graph.peers.iter().any(|it| it.is_named(name)) {
                    graph.warnings.push(format!("No peer is named {name}."));
                }
            }
            match format {
                Format::Svg => write_stdout(&draw::svg(&graph, &filter)),
                Format::Dot => write_stdout(&draw::dot(&graph, &filter)),
                Format::Json => write_json(&filter.apply(&graph)),
            }?;
            for warning in &graph.warnings {
                write_stderr(&format!("viaduct: warning: {warning}"));
            }
            return Ok(exit_code(seen.unresponsive.is_empty()));
        }
        let page = Page::bind(self.port.unwrap_or(0), filter).await?;
        let (graphs, mut receiver) = watch::channel(Arc::default());
        let publish = |seen: &Observations, outdated: Option<&str>| {
            let mut graph = to_graph(&Traffic::new(seen));
            let warning = outdated.map(|reason| format!("The map is out of date: {reason}"));
            graph.warnings.extend(warning);
            graphs.send_replace(Arc::new(graph));
        };
        let viewed = Arc::new(Notify::new());
        let poll = async {
            refresh(&mut seen, &|seen| publish(seen, None)).await?;
            publish(&seen, None);
            loop {
                let nodes = u32::try_from(seen.histories.len()).unwrap_or(u32::MAX);
                sleep(REFRESH_PAUSE.max(PAUSE_PER_NODE * nodes)).await;
                let mut outdated = None;
                if timeout(MAX_AGE, viewed.notified()).await.is_err() {
                    outdated = Some("it was not open, and is being refreshed.");
                    publish(&seen, outdated);
                    viewed.notified().await;
                }
                let result = refresh(&mut seen, &|seen| publish(seen, outdated)).await;
                publish(&seen, result.err().map(|it| format!("{it:#}")).as_deref());
            }
        };
        let serve = async {
            receiver.changed().await?;
            write_stdout(&format!(
                "The map is at {} until you press Ctrl-C.\n",
                page.url()
            ))?;
            page.serve(receiver, Arc::clone(&viewed)).await;
            Ok(ExitCode::SUCCESS)
        };
        tokio::select! {
            result = poll => result,
            result = serve => result,
        }
    }

    pub(super) const fn is_live(&self) -> bool {
        self.output.is_none()
    }
}

impl GenerateArgs {
    pub(super) async fn run(&self, agents: &ClusterAgents) -> anyhow::Result<ExitCode> {
        let Self {
            ref namespace,
            enforce,
            domains,
            ..
        } = *self;
        let mut seen = Observations::default();
        agents.observe(self.since, &mut seen, |_| {}).await;
        ensure!(!seen.histories.is_empty(), "{}", seen.gaps().join("\n"));
        let options = policies::Options {
            namespace,
            enforce,
            domains,
        };
        let generated = policies::generate(&Traffic::new(&seen), options)
            .with_context(|| format!("no agent knows a pod in the namespace {namespace}"))?;
        write_stdout(&generated.yaml)?;
        if generated.warnings > 0 {
            write_stderr("viaduct: warning: read the warnings in the header before you apply it");
        }
        Ok(exit_code(
            seen.unresponsive.is_empty() && seen.warnings.is_empty(),
        ))
    }
}
