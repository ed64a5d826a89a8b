//! `viaduct key`: manages the shared gossip encryption keys.

use std::path::PathBuf;

use anyhow::Context;
use clap::Subcommand;
use viaduct_api::keys::KeyRequest;
use viaduct_api::request::Request;

use crate::output::print::write_stdout;
use crate::{client, output};

/// To rotate keys without loss, add the new key on all nodes, then use it on all nodes, then
/// remove the old key from all nodes.
#[derive(Subcommand)]
pub(super) enum KeyCommand {
    /// Generate a key and print it, without installing it
    New,
    /// List the keys with the time of their last use, and mark the one that encrypts
    List(client::AgentClient),
    /// Accept an additional key
    Add {
        /// File with the key as 64 hexadecimal digits, or - for standard input
        file: PathBuf,
        #[command(flatten)]
        agent: client::AgentClient,
    },
    /// Encrypt with this key
    Use {
        /// Key ID, as printed by `viaduct key list`
        id: String,
        #[command(flatten)]
        agent: client::AgentClient,
    },
    /// Stop accepting a key
    Remove {
        /// Key ID, as printed by `viaduct key list`
        id: String,
        #[command(flatten)]
        agent: client::AgentClient,
    },
}

impl KeyCommand {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let (request, agent) = match self {
            Self::New => {
                let key = viaduct_gossip::random::<32>()?;
                return write_stdout(&format!("{}\n", viaduct_gossip::encode_hex(&key)));
            }
            Self::List(agent) => (KeyRequest::List, agent),
            Self::Add { file, agent } => {
                let doing = || format!("cannot read the key from {}", file.display());
                let text = if file.as_os_str() == "-" {
                    std::io::read_to_string(std::io::stdin())
                } else {
                    std::fs::read_to_string(&file)
                };
                let text = text.with_context(doing)?;
                (KeyRequest::Add(text.trim().to_owned()), agent)
            }
            Self::Use { id, agent } => (KeyRequest::Use(id), agent),
            Self::Remove { id, agent } => (KeyRequest::Remove(id), agent),
        };
        client::show(&Request::Key(request), &agent, output::keys_text)
    }
}
