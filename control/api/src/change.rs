//! Requests that add or remove a pod or a route, and the small replies that belong to no other
//! subject.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A request to add or remove a pod or a static route. The change persists across agent restarts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds an entry. The JSON object has the keys of `[[pods]]` or `[[routes]]`, and the agent
    /// validates it like the configuration file.
    Add(EntryKind, Value),
    /// Removes a pod or a static route that an earlier request added. The string is the pod's name
    /// or the route's prefix.
    Remove(EntryKind, String),
}

/// The kind of configuration entry that a [`Change`] adds or removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EntryKind {
    /// A pod interface, as in `[[pods]]`.
    Pod,
    /// A static route to another node, as in `[[routes]]`.
    Route,
}

/// The JSON form of a [`Change`]: `{"add": KIND, "entry": {...}}` or `{"del": KIND, "key": "..."}`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct ChangeObject {
    #[serde(skip_serializing_if = "Option::is_none")]
    add: Option<EntryKind>,
    #[serde(skip_serializing_if = "Value::is_null")]
    entry: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    del: Option<EntryKind>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let object = match self.clone() {
            Self::Add(kind, entry) => ChangeObject {
                add: Some(kind),
                entry,
                ..ChangeObject::default()
            },
            Self::Remove(kind, key) => ChangeObject {
                del: Some(kind),
                key: Some(key),
                ..ChangeObject::default()
            },
        };
        f.write_str(&serde_json::to_string(&object).map_err(|_| fmt::Error)?)
    }
}

impl FromStr for Change {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> anyhow::Result<Self> {
        let unknown = || format!("unknown request {line:?}");
        let json: Value = serde_json::from_str(line).with_context(unknown)?;
        // Serde would also decode a struct from an array.
        let json = Some(json).filter(Value::is_object);
        let object = json.and_then(|json| ChangeObject::deserialize(json).ok());
        let object = object.with_context(unknown)?;
        match (object.add, object.del, object.key) {
            (Some(kind), None, _) => Ok(Self::Add(kind, object.entry)),
            (None, Some(kind), Some(key)) => Ok(Self::Remove(kind, key)),
            _ => bail!(unknown()),
        }
    }
}

/// The reply to a [`Change`] that the agent has applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Changed {
    /// Always `true`. A failed request gets an [`ErrorReply`] instead of this reply.
    pub done: bool,
    /// The reason why the added pod is not connected yet, followed by the suggested fix. `None` if
    /// the pod is connected, or if the change adds no pod.
    pub problem: Option<String>,
}

/// The reply to a successful request that has no result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Done {
    /// Always `true`. A failed request gets an [`ErrorReply`] instead of this reply.
    pub done: bool,
}

/// The reply to any request that fails. The `error` field is required, so that a successful reply
/// cannot be decoded as this type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorReply {
    /// The error message for the user.
    pub error: String,
}

/// The reply to a `metrics` request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MetricsText {
    /// All of the agent's metrics, in the Prometheus text format.
    pub metrics: String,
}
