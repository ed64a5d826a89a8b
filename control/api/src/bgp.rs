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
    /// The BFD session, or `None` if BFD is off.
    pub bfd: Option<BfdSession>,
}

/// This node's BFD session with one router.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BfdSession {
    /// Whether the session is up.
    pub up: bool,
    /// How long the router waits for this node's packets, or 0 while the session is down.
    pub detection_time_ms: u64,
    /// How often the session has failed.
    pub failures: u64,
    /// The reason why the session is down, or `None` while it is up or starting.
    pub error: Option<String>,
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
        match &self.bfd {
            Some(it) if it.up => {
                write!(f, "; BFD detects a failure in {} ms", it.detection_time_ms)?;
            }
            Some(_) => write!(f, "; BFD is down")?,
            None => {}
        }
        self.last_error
            .iter()
            .try_for_each(|why| write!(f, "; last error: {why}"))
    }
}
