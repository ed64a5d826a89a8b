//! A problem on a node, as `viaduct status`, `viaduct peers` and `viaduct doctor` list it.

use serde::{Deserialize, Serialize};

/// A problem on a node, with its fix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Problem {
    /// The affected component, such as `underlay`, `gossip` or `object`.
    pub subject: String,
    /// A one-sentence description of the problem.
    pub text: String,
    /// The suggested fix: a command, or a change to make. `None` if there is no suggestion.
    pub fix: Option<String>,
    /// Whether the problem makes the node not ready.
    pub not_ready: bool,
    /// The Kubernetes object at fault, as `Kind namespace/name`, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
    /// The path of the object's field at fault, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The problem's effect on the Kubernetes object at fault. `None` if the problem does not
    /// concern an object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub effect: Option<String>,
}
