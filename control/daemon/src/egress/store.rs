//! The file `<directory>/<node>.egress`, which keeps a restart from moving any connection.
//!
//! It ends with the boot, as the connections do. Without it, the node claims its slots anew.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::claims::Claims;
use super::slots::SlotId;

const VERSION: u32 = 1;

/// The decisions that depend on this node's past.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) claims: Claims,
    /// The slots' numbers in packet marks and routing tables.
    pub(super) numbers: BTreeMap<SlotId, u16>,
    /// The slot of each pod IP in each policy.
    pub(super) choices: BTreeSet<(IpAddr, String, SlotId)>,
}

impl Stored {
    pub(super) fn read(path: &Path) -> Self {
        let Ok(bytes) = fs::read(path) else {
            return Self::default();
        };
        Self::parse(&bytes).unwrap_or_else(|| {
            tracing::warn!("{} is unusable, so egress IPs may move", path.display());
            Self::default()
        })
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let json: serde_json::Value = serde_json::from_slice(bytes).ok()?;
        (json["version"] == VERSION).then(|| serde_json::from_value(json).ok())?
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut json = serde_json::json!(self);
        json["version"] = VERSION.into();
        json.to_string().into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_opens_whole() {
        let fixture = include_bytes!("../../../../tests/compat/version-1.egress");
        let stored = Stored::parse(fixture).expect("version 1");
        assert_eq!(stored.claims.to_texts(), ["00000000000000ab-7 192.0.2.9"]);
        assert_eq!((stored.numbers[&171], stored.choices.len()), (171, 1));
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("node.egress");
        fs::write(&path, stored.encode()).expect("written");
        assert_eq!(Stored::read(&path), stored);
    }
}
