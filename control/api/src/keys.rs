//! The requests and the reply of `viaduct key`, which manages the shared keys that encrypt gossip.

use std::fmt;
use std::str::FromStr;

use anyhow::bail;
use serde::{Deserialize, Serialize};

/// A request to list or change a node's gossip keys. The agent validates the key or key ID.
#[derive(Clone, PartialEq, Eq)]
pub enum KeyRequest {
    /// Lists the keys.
    List,
    /// Adds a key with which the node can decrypt gossip. The key is given as 64 hexadecimal
    /// digits.
    Add(String),
    /// Makes the node encrypt gossip with the key that has this ID.
    Use(String),
    /// Stops accepting the key that has this ID.
    Remove(String),
}

impl fmt::Display for KeyRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::List => f.write_str("list"),
            Self::Add(key) => write!(f, "add {key}"),
            Self::Use(id) => write!(f, "use {id}"),
            Self::Remove(id) => write!(f, "remove {id}"),
        }
    }
}

/// Omits the secret key, so that logging a request cannot leak it.
impl fmt::Debug for KeyRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add(_) => f.write_str("add (secret)"),
            _ => fmt::Display::fmt(self, f),
        }
    }
}

impl FromStr for KeyRequest {
    type Err = anyhow::Error;

    fn from_str(words: &str) -> anyhow::Result<Self> {
        Ok(match words.split_once(' ').unwrap_or((words, "")) {
            ("list", "") => Self::List,
            ("add", key) => Self::Add(key.to_owned()),
            ("use", id) => Self::Use(id.to_owned()),
            ("remove", id) => Self::Remove(id.to_owned()),
            _ => bail!("unknown request"),
        })
    }
}

/// The reply to a [`KeyRequest`]: the node's gossip keys after the request was applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Keys {
    /// The keys with which the node can decrypt gossip.
    pub keys: Vec<KeyStatus>,
}

/// The status of one gossip key, without the secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyStatus {
    /// The key ID, as 8 hexadecimal digits.
    pub id: String,
    /// Whether the node encrypts with this key.
    pub used: bool,
    /// The number of seconds since the node last received a message encrypted with this key. `None`
    /// if it has received no such message.
    pub last_received_s: Option<u64>,
}
