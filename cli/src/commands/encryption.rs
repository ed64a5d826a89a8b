//! `viaduct encryption`: manages this node's WireGuard key.

use std::path::PathBuf;

use clap::Subcommand;
use viaduct_api::encryption::RotatedKey;
use viaduct_api::request::Request;
use viaduct_process::config::load;

use crate::client::{self, AgentClient};
use crate::output::print::write_stdout;

#[derive(Subcommand)]
pub(super) enum EncryptionCommand {
    /// Print this node's public key, generating the key if needed
    Key {
        /// Configuration file (TOML)
        #[arg(long)]
        config: PathBuf,
    },
    /// Replace the running agent's key, and print the new public key
    ///
    /// Traffic to each other node pauses until that node has learned the new key.
    Rotate(AgentClient),
}

impl EncryptionCommand {
    pub(super) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Key { config } => {
                let key = viaduct_daemon::encryption::public_key(&load(&config)?)?;
                write_stdout(&format!("{key}\n"))
            }
            Self::Rotate(agent) => {
                let text = |reply: &RotatedKey| format!("{}\n", reply.public_key);
                client::show(&Request::RotateWireguardKey, &agent, text)
            }
        }
    }
}
