//! The snapshot of the cluster's objects that is published to watchers.

use std::sync::Arc;

use viaduct_model::{Cluster, Problem};

use crate::refusals::RefusalVotes;

/// A snapshot of the cluster's objects. It also records the health of the API servers or manifest
/// files that supply the objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// The objects as last read from the API servers or manifest files.
    pub cluster: Arc<Cluster>,
    /// Whether `cluster` holds a complete set of objects. The objects can come from the API
    /// servers, from manifest files, or from the cache of the agent's previous run.
    pub synced: bool,
    /// The current errors from reading the objects from the API servers or manifest files. While
    /// these errors last, the last received objects stay in effect.
    pub problems: Vec<String>,
    /// Parts of objects that were rejected or ignored during decoding.
    pub object_problems: Arc<[Problem]>,
    /// The Unix time, in seconds, since which no API server has confirmed that the objects are
    /// current. `None` while the objects are up to date.
    pub stale_since: Option<u64>,
    /// With manifests, the refusals that this node shares by gossip.
    pub votes: RefusalVotes,
    /// Whether the peers' votes, which are not known yet, may overturn a podCIDR's or MAC's holder.
    pub awaits_votes: bool,
}
