//! `viaduct install-cni` and `uninstall-cni`.

use std::path::PathBuf;

use anyhow::bail;
use serde::{Deserialize, Serialize};
use viaduct_api::request::Request;
use viaduct_api::status::Status;
use viaduct_daemon::cni_install::{
    BIN_DIR, CONF_DIR, CniInstaller, CniPluginOptions, DEFAULT_NAME,
};

use crate::client::{self, AgentClient};
use crate::output::print::write_stdout;

/// The locations of CNI plugins and their configuration.
#[derive(clap::Args)]
pub(super) struct CniPathArgs {
    /// Directory of CNI plugin binaries
    #[arg(long, default_value = BIN_DIR)]
    bin_dir: PathBuf,
    /// Directory of CNI network configurations; the runtime uses the first file
    #[arg(long, default_value = CONF_DIR)]
    conf_dir: PathBuf,
    /// CNI network name; the file is named NN-NAME.conflist
    #[arg(long, default_value = DEFAULT_NAME)]
    name: String,
}

impl From<CniPathArgs> for CniInstaller {
    fn from(args: CniPathArgs) -> Self {
        Self {
            bin_dir: args.bin_dir,
            conf_dir: args.conf_dir,
            name: args.name,
        }
    }
}

#[derive(clap::Args)]
pub(super) struct InstallArgs {
    #[command(flatten)]
    places: CniPathArgs,
    /// Viaduct network that containers join [default: the first in the configuration]
    #[arg(long)]
    network: Option<String>,
    /// Plugin binary to install [default: viaduct-cni in this program's directory]
    #[arg(long)]
    plugin: Option<PathBuf>,
    #[command(flatten)]
    agent: AgentClient,
}

/// The output of `viaduct install-cni -o json`.
#[derive(Serialize, Deserialize)]
struct InstallReport {
    /// The path of the CNI network configuration.
    configuration: String,
    /// A description of the installed files.
    text: String,
}

impl InstallArgs {
    /// Installs the CNI plugin. The agent must be ready, because the container runtime uses the CNI
    /// configuration file as soon as the file appears.
    pub(super) fn run(self) -> anyhow::Result<()> {
        let paths = CniInstaller::from(self.places);
        let configuration = paths.conflist_path()?;
        let status: Status = self.agent.query(&Request::Status)?;
        if !status.ready {
            let problem = status.problems.first();
            let why = problem.map_or("see viaduct status", |it| it.text.as_str());
            bail!("cannot install the CNI plugin: the agent is not ready: {why}");
        }
        let (node, directory) = self.agent.node_and_directory();
        let options = CniPluginOptions {
            node,
            directory,
            network: self.network,
        };
        let report = InstallReport {
            configuration: configuration.to_string_lossy().into_owned(),
            text: paths.install(self.plugin.as_deref(), options)?,
        };
        client::print(&report, &self.agent, |_| format!("{}\n", report.text))
    }
}

pub(super) fn uninstall(paths: &CniInstaller) -> anyhow::Result<()> {
    let removed = paths.uninstall()?;
    let names: Vec<_> = removed.iter().map(|it| it.display().to_string()).collect();
    if names.is_empty() {
        return write_stdout("there was nothing to remove\n");
    }
    write_stdout(&format!("removed {}\n", names.join(" and ")))
}
