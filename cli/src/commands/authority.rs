//! `viaduct identity` and `viaduct ca`: node keys, and the gossip CA that signs node
//! certificates.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Subcommand;
use ipnet::IpNet;
use viaduct_gossip::{
    Certificate, CertificateBody, encode_hex, load_key, load_or_create_node_key, parse_hex_key,
    public_key,
};
use viaduct_process::config::load;

use crate::output::print::write_stdout;

/// The CA's private key can stay on any machine. No node needs it.
#[derive(Subcommand)]
pub(crate) enum AuthorityCommand {
    /// Create a CA: write its private key to a file and print its public key
    New {
        /// File to create for the private key
        key: PathBuf,
    },
    /// Sign a node's certificate and print it
    Sign {
        /// File with the CA's private key
        #[arg(long)]
        key: PathBuf,
        /// Cluster name, as in `gossip.cluster`
        #[arg(long)]
        cluster: String,
        /// Pod prefix reserved for this node; repeatable
        #[arg(long = "prefix")]
        prefixes: Vec<IpNet>,
        /// Additional underlay address or prefix reserved for this node; repeatable
        #[arg(long = "address", value_parser = address)]
        addresses: Vec<IpNet>,
        /// Node name, as printed by `viaduct identity`
        node: String,
        /// Node public key, as printed by `viaduct identity`
        public: String,
    },
}

impl AuthorityCommand {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::New { key } => {
                ensure!(!key.exists(), "{} already exists", key.display());
                let made = load_key(&key, true)?;
                write_stdout(&format!("{}\n", encode_hex(&public_key(&made))))?;
            }
            Self::Sign {
                key,
                cluster,
                prefixes,
                addresses,
                node,
                public,
            } => {
                let authority = load_key(&key, false)?;
                let public = parse_hex_key(&public).context(
                    "the public key must be 64 hexadecimal digits, as `viaduct identity` prints it",
                )?;
                if let Some(prefix) = prefixes.iter().chain(&addresses).find(|p| p.trunc() != **p) {
                    anyhow::bail!("{prefix} has host bits set; write {}", prefix.trunc());
                }
                let claim = CertificateBody {
                    name: node,
                    key: public,
                    issued: viaduct_gossip::unix_seconds(),
                    prefixes: (!prefixes.is_empty()).then_some(prefixes),
                    addresses: (!addresses.is_empty()).then_some(addresses),
                };
                let certificate = Certificate::new(claim, &cluster, &authority)?;
                write_stdout(&format!("{}\n", certificate.to_text()))?;
            }
        }
        Ok(())
    }
}

/// Parses an IP prefix, or a single address as a host prefix.
fn address(text: &str) -> Result<IpNet, String> {
    let address = text.parse::<IpAddr>().map(IpNet::from);
    let found = address.or_else(|_| text.parse::<IpNet>());
    found.map_err(|_| "give an address or a prefix, like 192.0.2.2 or fd00:99::/64".to_owned())
}

/// Prints a node's name and public key.
pub(crate) fn identity(config: &Path) -> anyhow::Result<()> {
    let config = load(config)?;
    let gossip = config.gossip.as_ref();
    let gossip = gossip.context("this node does not gossip: its configuration has no [gossip]")?;
    let key = load_or_create_node_key(&gossip.state, &config.node.name)?;
    write_stdout(&format!(
        "{} {}\n",
        config.node.name,
        encode_hex(&public_key(&key))
    ))
}
