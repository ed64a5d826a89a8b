//! The requests that the agent accepts on its control socket.
//!
//! A request is one line: a command word and its argument, or a JSON object for a [`Change`]. The
//! CNI plugin uses the same socket, with the requests that the `viaduct-cni` crate defines.

use std::fmt;
use std::str::FromStr;

use anyhow::Context;
use serde_json::from_str;

use crate::change::Change;
use crate::explain::ExplainRequest;
use crate::flows::{FlowQuery, PacketSubscription};
use crate::keys::KeyRequest;
use crate::socket::to_json;

/// A request to the agent. `Display` formats the request line, and `FromStr` parses it.
///
/// The reply to a request that fails is an [`ErrorReply`](crate::change::ErrorReply).
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Gets the agent's state and problems, as [`Status`](crate::status::Status).
    Status,
    /// Lists the pod and underlay interfaces, as [`Interfaces`](crate::interfaces::Interfaces).
    Interfaces,
    /// Lists the other nodes and the traffic exchanged with them, as
    /// [`Nodes`](crate::nodes::Nodes).
    Nodes,
    /// Lists the routes that match the given prefix or IP address, or all routes if the argument is
    /// `None`. The reply is [`Routes`](crate::routes::Routes).
    Routes(Option<String>),
    /// Gets the drop counters, as [`Drops`](crate::drops::Drops).
    Drops,
    /// Gets the Prometheus metrics, as [`MetricsText`](crate::change::MetricsText).
    Metrics,
    /// Lists the members of the cluster, as [`Peers`](crate::peers::Peers).
    Peers,
    /// Lists the Services that match the given `NAMESPACE/NAME` or `NAME`, or all Services if the
    /// argument is `None`. The reply is [`Services`](crate::services::Services).
    Services(Option<String>),
    /// Traces how a packet would be handled, as an [`Explanation`](crate::explain::Explanation).
    Explain(ExplainRequest),
    /// Evaluates the network policies for one connection, which is given as `FROM TO PORT`. The
    /// reply is [`PolicyWhy`](crate::policy::PolicyWhy).
    PolicyWhy(String),
    /// Evaluates the network policies in the given manifest text against all pairs of pods, without
    /// applying the policies. The reply is [`PolicyCheck`](crate::policy::PolicyCheck).
    PolicyCheck(String),
    /// Evaluates the network policies in the given manifest text against the node's recent
    /// connections, without applying the policies. The reply is
    /// [`TrafficCheck`](crate::policy::TrafficCheck).
    TrafficCheck(String),
    /// Lists recent flows, as [`Flows`](crate::flows::Flows).
    Flows(FlowQuery),
    /// Gets the connections of the given number of past seconds, as
    /// [`History`](crate::history::History).
    History(u64),
    /// Subscribes to packets. The reply is a stream with one line for each packet.
    Watch(PacketSubscription),
    /// Runs health checks on the host, and probes other nodes. The argument is the maximum number
    /// of nodes to probe. The reply is a [`Diagnosis`](crate::doctor::Diagnosis).
    Doctor(usize),
    /// Lists or changes the gossip encryption keys. The reply is [`Keys`](crate::keys::Keys).
    Key(KeyRequest),
    /// Replaces the node's WireGuard key. The reply is
    /// [`RotatedKey`](crate::encryption::RotatedKey).
    RotateWireguardKey,
    /// Announces that this node leaves the cluster permanently. The reply is
    /// [`Done`](crate::change::Done).
    Leave,
    /// Undoes [`Leave`](Self::Leave). The reply is [`Done`](crate::change::Done).
    Join,
    /// Makes all nodes of the cluster forget the dead node that has the given name. The reply is
    /// [`Done`](crate::change::Done).
    Forget(String),
    /// Adds or removes a pod or a static route. The reply is [`Changed`](crate::change::Changed).
    Change(Change),
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status => f.write_str("status"),
            // 0.3.0's agent expects this name, and is still queried during an upgrade.
            Self::Interfaces => f.write_str("ports"),
            Self::Nodes => f.write_str("nodes"),
            Self::Routes(None) => f.write_str("routes"),
            Self::Routes(Some(prefix)) => write!(f, "routes {prefix}"),
            Self::Drops => f.write_str("drops"),
            Self::Metrics => f.write_str("metrics"),
            Self::Peers => f.write_str("peers"),
            Self::Services(None) => f.write_str("services"),
            Self::Services(Some(name)) => write!(f, "services {name}"),
            Self::Explain(request) => write!(f, "explain {}", to_json(request)),
            Self::PolicyWhy(connection) => write!(f, "why {connection}"),
            Self::PolicyCheck(policies) => write!(f, "policies {}", to_json(policies)),
            Self::TrafficCheck(policies) => write!(f, "traffic {}", to_json(policies)),
            Self::Flows(query) => write!(f, "flows {}", to_json(query)),
            Self::History(seconds) => write!(f, "history {seconds}"),
            Self::Watch(subscription) => write!(f, "watch {}", to_json(subscription)),
            Self::Doctor(max_peers) => write!(f, "doctor {max_peers}"),
            Self::Key(request) => write!(f, "key {request}"),
            Self::RotateWireguardKey => f.write_str("rotate-wireguard-key"),
            Self::Leave => f.write_str("leave"),
            Self::Join => f.write_str("join"),
            Self::Forget(node) => write!(f, "forget {node}"),
            Self::Change(change) => write!(f, "{change}"),
        }
    }
}

impl FromStr for Request {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> anyhow::Result<Self> {
        let policies =
            |json| from_str::<String>(json).context("the policies are not a JSON string");
        let (command, argument) = match line.split_once(' ') {
            Some((command, argument)) => (command, Some(argument)),
            None => (line, None),
        };
        Ok(match (command, argument) {
            ("status", None) => Self::Status,
            ("ports", None) => Self::Interfaces,
            ("nodes", None) => Self::Nodes,
            ("routes", prefix) => Self::Routes(prefix.map(str::to_owned)),
            ("drops", None) => Self::Drops,
            ("metrics", None) => Self::Metrics,
            ("peers", None) => Self::Peers,
            ("services", name) => {
                let name = name.map(str::trim).filter(|name| !name.is_empty());
                Self::Services(name.map(str::to_owned))
            }
            ("explain", Some(json)) => {
                Self::Explain(from_str(json).context("invalid explain request")?)
            }
            ("why", Some(connection)) => Self::PolicyWhy(connection.to_owned()),
            ("policies", Some(json)) => Self::PolicyCheck(policies(json)?),
            ("traffic", Some(json)) => Self::TrafficCheck(policies(json)?),
            ("flows", None) => Self::Flows(FlowQuery::default()),
            ("flows", Some(json)) => Self::Flows(from_str(json).context("invalid flows request")?),
            ("history", Some(age)) => Self::History(age.parse().context("invalid period")?),
            ("watch", Some(json)) => Self::Watch(from_str(json).context("invalid watch request")?),
            ("doctor", Some(count)) => {
                Self::Doctor(count.parse().context("invalid number of nodes to probe")?)
            }
            ("key", Some(words)) => Self::Key(words.parse()?),
            ("rotate-wireguard-key", None) => Self::RotateWireguardKey,
            ("leave", None) => Self::Leave,
            ("join", None) => Self::Join,
            ("forget", Some(node)) => Self::Forget(node.to_owned()),
            _ => Self::Change(line.parse()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::change::EntryKind;

    fn parse(line: &str) -> Request {
        line.parse().expect(line)
    }

    /// Checks the exact text of the request lines on the control socket. The text must never
    /// change, because the CLI and the agent can have different versions.
    #[test]
    fn request_lines_are_stable() {
        let text = str::to_owned;
        let entry = json!({ "interface": "veth0" });
        for (line, request) in [
            ("status", Request::Status),
            ("ports", Request::Interfaces),
            ("nodes", Request::Nodes),
            ("routes", Request::Routes(None)),
            ("routes fd00::1", Request::Routes(Some(text("fd00::1")))),
            ("drops", Request::Drops),
            ("metrics", Request::Metrics),
            ("peers", Request::Peers),
            ("services", Request::Services(None)),
            ("services a/web", Request::Services(Some(text("a/web")))),
            ("why a b 80", Request::PolicyWhy(text("a b 80"))),
            (r#"policies "a\nb""#, Request::PolicyCheck(text("a\nb"))),
            (r#"traffic "a\nb""#, Request::TrafficCheck(text("a\nb"))),
            ("history 60", Request::History(60)),
            ("doctor 20", Request::Doctor(20)),
            ("key list", Request::Key(KeyRequest::List)),
            ("key add 1f", Request::Key(KeyRequest::Add(text("1f")))),
            ("key use 1f", Request::Key(KeyRequest::Use(text("1f")))),
            (
                "key remove 1f",
                Request::Key(KeyRequest::Remove(text("1f"))),
            ),
            ("rotate-wireguard-key", Request::RotateWireguardKey),
            ("leave", Request::Leave),
            ("join", Request::Join),
            ("forget b", Request::Forget(text("b"))),
            (
                r#"{"add":"pod","entry":{"interface":"veth0"}}"#,
                Request::Change(Change::Add(EntryKind::Pod, entry)),
            ),
            (
                r#"{"del":"route","key":"10.0.0.0/8"}"#,
                Request::Change(Change::Remove(EntryKind::Route, text("10.0.0.0/8"))),
            ),
        ] {
            assert_eq!(request.to_string(), line);
            assert_eq!(parse(line), request);
        }
        assert_eq!(parse("flows"), Request::Flows(FlowQuery::default()));
    }

    #[test]
    fn invalid_lines_are_rejected_with_a_reason() {
        for (line, reason) in [
            ("", r#"unknown request """#),
            ("status now", r#"unknown request "status now""#),
            ("doctor", r#"unknown request "doctor""#),
            ("doctor many", "invalid number of nodes to probe"),
            ("explain {", "invalid explain request"),
            ("flows {", "invalid flows request"),
            ("watch {", "invalid watch request"),
            ("policies {}", "the policies are not a JSON string"),
            ("traffic {}", "the policies are not a JSON string"),
            ("key list all", "unknown request"),
            (r#"["port"]"#, r#"unknown request "[\"port\"]""#),
            (r#"{"add":"x"}"#, r#"unknown request "{\"add\":\"x\"}""#),
            (
                r#"{"del":"port"}"#,
                r#"unknown request "{\"del\":\"port\"}""#,
            ),
        ] {
            let error = line.parse::<Request>().expect_err(line);
            assert_eq!(error.to_string(), reason);
        }
    }
}
