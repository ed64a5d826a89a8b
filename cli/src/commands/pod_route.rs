//! `viaduct pod` and `viaduct route`: add or remove pods and routes on a running agent.

use clap::Subcommand;
use serde::Serialize;
use serde_json::json;
use viaduct_api::change::{Change, EntryKind};
use viaduct_api::request::Request;

use crate::{client, output};

#[derive(Subcommand)]
#[expect(clippy::large_enum_variant, reason = "a process has one of them")]
pub(super) enum PodCommand {
    /// Add a pod, which persists across agent restarts; the flags match the keys of `[[pods]]`
    Add {
        #[command(flatten)]
        pod: PodArgs,
        #[command(flatten)]
        agent: client::AgentClient,
    },
    /// Remove a pod that was added at run time
    Del {
        /// Pod name
        name: String,
        #[command(flatten)]
        agent: client::AgentClient,
    },
    /// List the pods' interfaces; the same as `viaduct interfaces`
    List(client::AgentClient),
}

#[derive(clap::Args, Serialize)]
pub(super) struct PodArgs {
    /// Host end of the pod's veth pair
    #[arg(long)]
    interface: String,
    /// IP address of the pod; repeatable
    #[arg(long = "address", required = true)]
    addresses: Vec<String>,
    /// Pod name [default: the interface name]
    #[arg(long)]
    name: Option<String>,
    /// Network name; required if there are several networks
    #[arg(long)]
    network: Option<String>,
    /// The pod moved here from another node and kept its addresses
    #[arg(long)]
    moved: bool,
    /// MAC address of the pod [default: learned]
    #[arg(long)]
    mac: Option<String>,
    /// Rate limit for traffic from the pod, in bits per second
    #[arg(long)]
    egress_rate: Option<u64>,
    /// Burst size for traffic from the pod, in bits
    #[arg(long)]
    egress_burst: Option<u64>,
    /// Rate limit for traffic to the pod, in bits per second
    #[arg(long)]
    ingress_rate: Option<u64>,
    /// Burst size for traffic to the pod, in bits
    #[arg(long)]
    ingress_burst: Option<u64>,
    /// How the pod is attached: tc or xsk [default: the value of `ebpf.pods`]
    #[arg(long)]
    attach: Option<String>,
    /// Ports whose traffic the pod receives on memif, like tcp:4444-4450,udp:2152
    #[arg(long, value_name = "PORTS", requires = "netns")]
    memif_ports: Option<String>,
    /// Network namespace of the pod, in which the memif socket listens
    #[arg(long, value_name = "PATH")]
    netns: Option<String>,
    /// Namespace for network policies; `default` if only labels are given
    #[arg(long)]
    namespace: Option<String>,
    /// Label for network policies; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    #[serde(skip)]
    labels: Vec<(String, String)>,
}

/// Parses a `KEY=VALUE` label.
fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or("a label is KEY=VALUE, like app=web")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl PodCommand {
    pub(super) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Add { pod, agent } => {
                let mut entry = json!(pod);
                if !pod.labels.is_empty() {
                    entry["labels"] = pod.labels.into_iter().collect();
                }
                client::apply_change(Change::Add(EntryKind::Pod, entry), &agent)
            }
            Self::Del { name, agent } => {
                client::apply_change(Change::Remove(EntryKind::Pod, name), &agent)
            }
            Self::List(agent) => {
                client::show(&Request::Interfaces, &agent, output::interfaces_text)
            }
        }
    }
}

#[derive(Subcommand)]
pub(super) enum RouteCommand {
    /// Add a route, which persists across agent restarts; the flags match the keys of `[[routes]]`
    Add {
        /// Pod prefix of the other node
        prefix: String,
        /// Underlay address of the other node
        #[arg(long)]
        vtep: String,
        /// VTEP MAC of the other node
        #[arg(long)]
        vtep_mac: Option<String>,
        /// Name of the other node, from which its VTEP MAC is derived; replaces --vtep-mac
        #[arg(long)]
        peer: Option<String>,
        /// Additional host address of the other node; repeatable
        #[arg(long = "address")]
        addresses: Vec<String>,
        /// Network name; required if there are several networks
        #[arg(long)]
        network: Option<String>,
        #[command(flatten)]
        agent: client::AgentClient,
    },
    /// Remove a route that was added with `route add`, or recovered from the kernel
    Del {
        /// Prefix of the route
        prefix: String,
        #[command(flatten)]
        agent: client::AgentClient,
    },
}

impl RouteCommand {
    pub(super) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Add {
                prefix,
                vtep,
                vtep_mac,
                peer,
                addresses,
                network,
                agent,
            } => {
                let entry = json!({
                    "prefixes": [prefix], "vtep": vtep, "vtep_mac": vtep_mac, "node": peer, "addresses": addresses,
                    "network": network,
                });
                client::apply_change(Change::Add(EntryKind::Route, entry), &agent)
            }
            Self::Del { prefix, agent } => {
                client::apply_change(Change::Remove(EntryKind::Route, prefix), &agent)
            }
        }
    }
}
