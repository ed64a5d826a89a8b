//! Remembers the order in which namespaces have claimed names: hosts, and the ports of Gateways.
//!
//! An object's creation time cannot tell that order, because an old object can be edited to claim
//! any name. A claim therefore queues behind all claims that the proxy already knows. With an API
//! server, the order of host claims is also recorded in its objects, where other replicas and
//! later processes find it. With manifest files, it is saved in a file.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io, mem};

use serde::{Deserialize, Serialize};
use viaduct_kubernetes::ClusterState;
use viaduct_mounts::state_files;

/// The format version of the file.
const VERSION: u32 = 1;

/// A namespace's claim to a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claim {
    pub(super) namespace: Arc<str>,
    pub(super) name: Arc<str>,
    /// The rank that an object's status records. Of two competing claims, the lower rank is older.
    #[serde(skip)]
    pub(super) rank: Option<u32>,
    /// Whether the claim comes from the file, and its object may be in a manifest that is unread.
    #[serde(skip)]
    pub(super) is_restored: bool,
}

/// Claims, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClaimOrder(pub(super) Vec<Claim>);

impl ClaimOrder {
    /// Keeps only the `current` and the restored claims, and appends the new ones in the given
    /// order. Claims with a rank precede all others.
    pub(super) fn update(&mut self, current: Vec<Claim>) {
        let key = |it: &Claim| (Arc::clone(&it.namespace), Arc::clone(&it.name));
        let mut ranks = HashMap::<_, Option<u32>>::with_capacity(current.len());
        for claim in &current {
            let rank = ranks.entry(key(claim)).or_default();
            *rank = rank.iter().copied().chain(claim.rank).min();
        }
        let all = mem::take(&mut self.0).into_iter().chain(current);
        let all = all.filter_map(|it| {
            let Some(rank) = ranks.remove(&key(&it)) else {
                return it.is_restored.then_some(it);
            };
            Some(Claim {
                // The rank outlives its object, which the namespace may replace with another.
                rank: rank.or(it.rank),
                is_restored: false,
                ..it
            })
        });
        self.0 = all.collect();
        // All replicas must break a tie of ranks in the same way.
        self.0.sort_by(|one, other| match (one.rank, other.rank) {
            (Some(_), Some(_)) => (one.rank, &one.namespace).cmp(&(other.rank, &other.namespace)),
            _ => one.rank.is_none().cmp(&other.rank.is_none()),
        });
    }
}

/// The claims of all namespaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claims {
    pub(super) hosts: ClaimOrder,
    pub(super) ports: ClaimOrder,
}

#[derive(Serialize, Deserialize)]
struct StoredClaims {
    version: u32,
    #[serde(flatten)]
    claims: Claims,
}

impl Claims {
    /// Reads the claims from a file. A missing file has none.
    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        let stored: StoredClaims = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            bytes => serde_json::from_slice(&bytes?)?,
        };
        if stored.version != VERSION {
            let text = format!("its version {} is unknown", stored.version);
            return Err(io::Error::other(text));
        }
        let mut claims = stored.claims;
        claims.mark_restored(true);
        Ok(claims)
    }

    /// Lets the restored claims without an object expire, unless a mistake in a manifest may hide
    /// their objects. The proxy has no last good version of those after a start.
    pub(crate) fn expire_restored(&mut self, state: &ClusterState) {
        let mut ignored = state.object_problems.iter();
        let may_hide = ignored.any(|it| {
            let kind = &*it.object.kind;
            it.effect == "the object is ignored"
                && (kind.starts_with("Ingress")
                    || kind.starts_with("Gateway")
                    || kind == "ListenerSet")
        });
        if state.problems.is_empty() && !may_hide {
            self.mark_restored(false);
        }
    }

    fn mark_restored(&mut self, is_restored: bool) {
        for claim in self.hosts.0.iter_mut().chain(&mut self.ports.0) {
            claim.is_restored = is_restored;
        }
    }

    /// Replaces the file atomically and durably, unless it already holds these claims.
    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        let bytes = serde_json::to_vec(&StoredClaims {
            version: VERSION,
            claims: self.clone(),
        })?;
        if fs::read(path).is_ok_and(|it| it == bytes) {
            return Ok(());
        }
        state_files::replace(path, &bytes, 0o644)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let claims = Claims::read(&root.join("../tests/compat/version-1.owners")).expect("a file");
        let all = claims.hosts.0.iter().chain(&claims.ports.0);
        let all: Vec<_> = all.map(|it| [&*it.namespace, &*it.name]).collect();
        let expected = [
            ["shop", "shop.example"],
            ["blog", "tls:*.example"],
            ["shop", "8080"],
        ];
        assert_eq!(all, expected);
    }
}
