//! The BGP sessions in the reply to `status`.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The maximum length of [`BgpSession::announced`].
pub const LISTED_PREFIXES: usize = 256;
/// The number of prefixes that the text of a session names.
const NAMED_PREFIXES: usize = 3;

/// This node's session with one router. The counters span reconnections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BgpSession {
    /// The peer's name.
    pub name: String,
    /// The peer's address and port.
    pub address: String,
    /// This node's AS number.
    pub my_asn: u32,
    /// The peer's AS number.
    pub peer_asn: u32,
    /// Whether the session is established.
    pub established: bool,
    /// The age of the session, or 0 while it is down.
    pub uptime_seconds: u64,
    /// Whether both sides support graceful restart.
    pub graceful_restart: bool,
    /// The latest failure. It stays after the session has recovered.
    pub last_error: Option<String>,
    /// The number of lost sessions and failed attempts, by reason.
    pub failures: BTreeMap<String, u64>,
    /// The number of UPDATE messages sent.
    pub updates: u64,
    /// The number of announced prefixes.
    pub prefixes: usize,
    /// The first announced prefixes.
    pub announced: Vec<String>,
}

impl fmt::Display for BgpSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (AS {}) ", self.name, self.peer_asn)?;
        let named = &self.announced[..self.announced.len().min(NAMED_PREFIXES)];
        match (self.established, named) {
            (false, _) => write!(f, "is down")?,
            (true, []) => write!(f, "is established; announcing nothing")?,
            (true, _) => write!(f, "is established; announcing {}", named.join(", "))?,
        }
        if self.prefixes > named.len() {
            write!(f, " and {} more", self.prefixes - named.len())?;
        }
        if self.established && !self.graceful_restart {
            write!(
                f,
                "; no graceful restart, so restarting the agent removes the routes"
            )?;
        }
        self.last_error
            .iter()
            .try_for_each(|why| write!(f, "; last error: {why}"))
    }
}
