//! `viaduct cleanup`: removes what a stopped agent left on the host.

use std::path::PathBuf;

use clap::Args;
use viaduct_config::RuntimeConfig;
use viaduct_daemon::cleanup::{self, CleanupCounts};
use viaduct_gossip::Departure;
use viaduct_process::config::{RuntimeDirArgs, load};

use crate::output::print::write_stdout;

#[derive(Args)]
pub(super) struct CleanupArgs {
    #[command(flatten)]
    router: StoppedAgentArgs,
    #[command(flatten)]
    folders: RuntimeDirArgs,
}

#[derive(Args)]
#[group(required = true, multiple = false)]
struct StoppedAgentArgs {
    /// Configuration file of the agent (TOML); required unless --node is given
    #[arg(long)]
    config: Option<PathBuf>,
    /// Node name of the agent, if its configuration file is not available
    #[arg(long)]
    node: Option<String>,
}

impl CleanupArgs {
    pub(super) fn run(self) -> anyhow::Result<()> {
        if let Some(file) = self.router.config {
            let config = load(&file)?;
            let runtime = self.folders.apply_to(config.runtime)?;
            cleanup(&runtime, &config.node.name)?;
            // Like the node's keys, its departure outlasts a cleanup.
            let departure = (config.gossip).map(|it| Departure::new(&it.state, &config.node.name));
            if departure.is_some_and(|it| it.is_recorded()) {
                write_stdout(
                    "the node has left the cluster, and stays out until `viaduct join`\n",
                )?;
            }
            return Ok(());
        }
        let node = self.router.node.unwrap_or_default();
        anyhow::ensure!(
            viaduct_config::is_node_name(&node),
            "{node:?} is not a valid node name"
        );
        let runtime = self.folders.apply_to(RuntimeConfig::default())?;
        cleanup(&runtime, &node)
    }
}

/// Cleans up after a node's agent, and prints what was removed.
fn cleanup(runtime: &RuntimeConfig, node: &str) -> anyhow::Result<()> {
    let CleanupCounts {
        programs,
        entries,
        warnings,
    } = cleanup::cleanup(runtime, node)?;
    for warning in warnings {
        write_stdout(&format!("warning: {warning}\n"))?;
    }
    let kernel = if entries > 0 {
        format!("; VXLAN device, routes, neighbours ({entries} entries) and nftables table removed")
    } else {
        String::new()
    };
    write_stdout(&format!(
        "{node}: {programs} eBPF programs removed{kernel}\n"
    ))
}
