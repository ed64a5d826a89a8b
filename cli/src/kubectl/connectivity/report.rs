//! The result of `kubectl viaduct connectivity`, as `-o json` prints it.

use serde::{Deserialize, Serialize};

/// The results of a connectivity test.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ConnectivityReport {
    /// The temporary namespace of the test pods.
    pub(crate) namespace: String,
    /// The names of the tested nodes.
    pub(crate) nodes: Vec<String>,
    pub(crate) checks: Vec<CheckSummary>,
    pub(crate) not_started: Vec<UnreadyPod>,
}

/// The results of all checks of one kind.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CheckSummary {
    /// The identifier of the kind, such as `node-port`.
    pub(crate) check: String,
    pub(crate) description: String,
    /// The number of checks that ran.
    pub(crate) attempted: usize,
    /// The number of checks that failed. The `failures` list can be truncated, so it can have fewer
    /// entries.
    pub(crate) failed: usize,
    pub(crate) failures: Vec<FailedCheck>,
    /// The likely cause of the failures, or `None` if there are none.
    pub(crate) likely_cause: Option<String>,
}

/// A probe whose outcome was not the expected one.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FailedCheck {
    /// The source node.
    pub(crate) from: String,
    /// The destination node, or `None` for a ClusterIP or DNS name.
    pub(crate) to: Option<String>,
    pub(crate) protocol: String,
    /// The target IP address or DNS name.
    pub(crate) address: String,
    pub(crate) port: u16,
    /// A description of the outcome.
    pub(crate) text: String,
}

/// A test pod that did not become ready in time.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UnreadyPod {
    /// The pod's node, or `None` if the pod is not scheduled.
    pub(crate) node: Option<String>,
    pub(crate) pod: String,
    /// The reason that the pod is not ready.
    pub(crate) text: String,
}
