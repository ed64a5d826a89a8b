//! The service map as data. `viaduct map --output json` prints these types.

use serde::{Deserialize, Serialize};

/// The workloads of a cluster and the connections between them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Graph {
    /// The clients and servers, sorted by ID.
    pub peers: Vec<Peer>,
    /// The connections, sorted by client, server, protocol, port and verdict.
    pub links: Vec<Link>,
    /// The period that the data covers, as text.
    pub period: String,
    /// One sentence for each gap in the data, such as a node that did not respond.
    pub warnings: Vec<String>,
}

/// A client or server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// A unique ID that does not change when pods are replaced.
    pub id: String,
    /// `Deployment`, `StatefulSet`, `DaemonSet`, `CronJob`, `Job`, `Pod` or `Service`; or, without
    /// a namespace, `Interface`, `Node`, `Domain` or `Address`.
    pub kind: String,
    /// The Kubernetes namespace.
    pub namespace: Option<String>,
    /// The name or address.
    pub name: String,
}

impl Peer {
    /// Returns whether `name` is the peer's name, alone or as `namespace/name`.
    pub fn is_named(&self, name: &str) -> bool {
        let namespace = self.namespace.as_deref();
        let local = namespace.and_then(|it| name.strip_prefix(it)?.strip_prefix('/'));
        name == self.name || local == Some(self.name.as_str())
    }
}

/// The outcome of a connection, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The server responded.
    Allowed,
    /// No policy denied the connection, but the server reset it or never responded.
    Unanswered,
    /// A policy in audit mode would deny an answered connection, or one-way datagrams.
    Audited,
    /// A policy denied the connection.
    Denied,
}

/// The connections with one verdict from one peer to one port of another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Link {
    /// The client's ID.
    pub from: String,
    /// The server's ID.
    pub to: String,
    /// The IP protocol, such as `tcp`.
    pub protocol: String,
    /// The server's port, if the protocol has ports.
    pub port: Option<u16>,
    /// The outcome.
    pub verdict: Verdict,
    /// The number of connections.
    pub connections: u64,
    /// The recent rate of new connections, per second.
    pub connections_per_s: f64,
    /// The recent throughput of both directions, in bytes per second.
    pub bytes_per_s: f64,
    /// The smoothed round-trip time of the TCP handshakes, in microseconds.
    pub round_trip_us: Option<u64>,
    /// The time since the last packet, in seconds.
    pub idle_s: u64,
    /// The policies that decided the verdict.
    pub policies: Vec<String>,
    /// For a denied or audited connection, the rule that would allow it, as commented YAML.
    pub allow_rule: Option<String>,
}
