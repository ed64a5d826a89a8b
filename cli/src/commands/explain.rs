//! `viaduct explain`: predicts how a packet or HTTP request would be handled.

use anyhow::{Context as _, bail};
use clap::ValueEnum as _;
use viaduct_api::explain::{ExplainRequest, ProbeProtocol};
use viaduct_api::ingress::{HttpRequest, IngressRequest, SOCKET_DIRECTORY};
use viaduct_api::request::Request;
use viaduct_daemon::explain::parse_hex;
use viaduct_gossip::encode_hex;

use crate::client::{self, AgentClient};
use crate::output;

#[derive(clap::Args)]
pub(super) struct ExplainArgs {
    /// Source: a pod (NAMESPACE/NAME), a name from `viaduct interfaces`, or an address
    #[arg(long, value_name = "POD", required_unless_present_any = ["frame", "url"])]
    from: Option<String>,
    /// Destination: an address, a pod, a Service (NAMESPACE/NAME or DNS name), or a domain name
    #[arg(
        long,
        value_name = "ADDRESS|SERVICE|POD",
        required_unless_present_any = ["frame", "url"]
    )]
    to: Option<String>,
    /// IP protocol
    #[arg(
        long = "proto",
        value_name = "PROTOCOL",
        value_enum,
        default_value = "tcp"
    )]
    protocol: ProtocolArg,
    /// Source port, which can affect the path that a flow takes
    #[arg(long = "sport", value_name = "N", default_value_t = 40_000)]
    source_port: u16,
    /// Destination port [default: the Service's only port, else 80]
    #[arg(long = "dport", value_name = "N")]
    destination_port: Option<u16>,
    /// Size of the IP packet in bytes [default: headers only]
    #[arg(long, value_name = "BYTES")]
    size: Option<u16>,
    /// Explain this raw frame, given as hex digits or `tcpdump -xx` output; requires --port
    #[arg(long, value_name = "HEX", requires = "port",
        conflicts_with_all = ["from", "to", "protocol", "source_port", "destination_port", "size"])]
    frame: Option<String>,
    /// Alias of --dport. With --frame, it instead names the receiving interface: a pod, a name from
    /// `viaduct interfaces`, or `underlay`
    #[arg(long)]
    port: Option<String>,
    /// Explain how this node's ingress proxy would route an HTTP request for this URL
    #[arg(long, conflicts_with_all = ["from", "to", "protocol", "source_port", "destination_port", "size", "frame", "port"])]
    url: Option<String>,
    /// HTTP method of the request
    #[arg(long, requires = "url", default_value = "GET")]
    method: String,
    /// HTTP header of the request; repeatable
    #[arg(long = "header", value_name = "NAME: VALUE", requires = "url")]
    headers: Vec<String>,
    /// Also print the outer headers of an encapsulated packet as hexadecimal bytes
    #[arg(long)]
    pub(super) hex: bool,
    #[command(flatten)]
    pub(super) agent: AgentClient,
}

impl ExplainArgs {
    /// Returns the destination port of a packet: `--dport`, or else `--port` if that is a number.
    fn destination_port(&self) -> Option<u16> {
        (self.destination_port).or_else(|| self.port.as_ref()?.parse().ok())
    }

    /// Returns the source of the packet to explain, and the command-line arguments that run the
    /// same `viaduct explain` query on a node.
    pub(super) fn to_remote_args(&self) -> anyhow::Result<(String, Vec<String>)> {
        let (Some(from), Some(to)) = (&self.from, &self.to) else {
            bail!("--frame and --url work on one node only: run `viaduct explain` there");
        };
        let protocol = self.protocol.to_possible_value();
        let protocol = protocol.context("this protocol has no name")?;
        let mut args = vec![
            format!("--from={from}"),
            format!("--to={to}"),
            format!("--proto={}", protocol.get_name()),
        ];
        if self.protocol != ProtocolArg::Icmp {
            args.push(format!("--sport={}", self.source_port));
        }
        args.extend(self.destination_port().map(|it| format!("--dport={it}")));
        args.extend(self.size.map(|it| format!("--size={it}")));
        Ok((from.clone(), args))
    }

    /// Queries the agent, or the ingress proxy for `--url`, and prints the explanation.
    pub(super) fn run(self) -> anyhow::Result<()> {
        if let Some(url) = self.url {
            let headers = self.headers.iter().map(|it| parse_header(it));
            let request = IngressRequest::Explain(HttpRequest {
                url,
                method: self.method,
                headers: headers.collect::<anyhow::Result<_>>()?,
            });
            let proxy = self.agent.in_subdirectory(SOCKET_DIRECTORY);
            return client::show(&request, &proxy, output::explained_url_text);
        }
        let request = match (&self.frame, &self.port) {
            (Some(frame), Some(port)) => ExplainRequest::Frame {
                // Re-encode as plain hex, which is shorter than `tcpdump` output.
                frame: encode_hex(&parse_hex(frame)?),
                port: port.clone(),
            },
            _ => ExplainRequest::Packet {
                port: self.destination_port(),
                from: self.from.unwrap_or_default(),
                to: self.to.unwrap_or_default(),
                protocol: self.protocol.into(),
                source_port: self.source_port,
                size: self.size,
            },
        };
        client::show(&Request::Explain(request), &self.agent, |it| {
            output::explain_text(it, self.hex)
        })
    }
}

/// Parses `NAME: VALUE` into an HTTP header's name and value.
fn parse_header(text: &str) -> anyhow::Result<(String, String)> {
    let (name, value) = text
        .split_once(':')
        .with_context(|| format!("invalid header {text:?}: use NAME: VALUE"))?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

/// The values of `--proto`.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ProtocolArg {
    Tcp,
    Udp,
    Icmp,
    Sctp,
}

impl From<ProtocolArg> for ProbeProtocol {
    fn from(protocol: ProtocolArg) -> Self {
        match protocol {
            ProtocolArg::Tcp => Self::Tcp,
            ProtocolArg::Udp => Self::Udp,
            ProtocolArg::Icmp => Self::Icmp,
            ProtocolArg::Sctp => Self::Sctp,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    fn forwarded(flags: &str) -> anyhow::Result<String> {
        let command = ExplainArgs::augment_args(clap::Command::new("explain"));
        let line = format!("explain --from a --to b {flags}");
        let args = ExplainArgs::from_arg_matches(&command.try_get_matches_from(line.split(' '))?)?;
        Ok(args.to_remote_args()?.1[2..].join(" "))
    }

    #[test]
    fn port_is_the_destination_port_of_a_packet() {
        for flags in ["--port 5432", "--dport 5432", "--port 1 --dport 5432"] {
            let expected = "--proto=tcp --sport=40000 --dport=5432";
            assert_eq!(forwarded(flags).expect(flags), expected);
        }
        assert_eq!(forwarded("--proto icmp").expect("valid"), "--proto=icmp");
        for flags in ["--port underlay", "--port 65536"] {
            assert_eq!(forwarded(flags).expect(flags), "--proto=tcp --sport=40000");
        }
    }
}
