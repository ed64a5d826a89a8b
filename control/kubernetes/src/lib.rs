//! Reads a cluster's objects from its API servers or from manifest files, and writes statuses and
//! Events back.
//!
//! [`watch()`] runs on its own thread and publishes each [`ClusterState`], which holds a
//! [`viaduct_model::Cluster`]. The last state stays valid while the source is unreachable. An
//! invalid entry is skipped and reported. [`DesiredStatus`] holds the statuses and Events to write,
//! and [`check_cluster`] checks a cluster before an installation. Start reading at `watch/mod.rs`.
//!
//! | Module | Job |
//! |---|---|
//! | `client` | Requests to the API servers, with failover and backoff |
//! | `decode` | Conversion of API objects into the types of `viaduct-model` |
//! | `watch` | List and watch into the `store`, and the cache on disk |
//! | `manifests` | A directory of YAML files in place of an API server |
//! | `optional_api` | The kinds that features turn on |
//! | `status` | Writers of statuses and Events |
//! | `check` | Read-only checks of a cluster |
//! | `inventory` | A one-time list of objects, for `viaduct check --migrate` |

#![forbid(unsafe_code)]

mod check;
mod client;
mod decode;
mod inventory;
mod manifests;
mod optional_api;
mod refusals;
mod state;
mod status;
mod store;
mod versions;
mod watch;

pub use check::{
    ClusterCheckReport, ClusterExpectations, check_cluster, list_policies, policy_warnings,
};
pub use client::counters::ApiCounters;
pub use client::servers::ApiServerConfig;
pub use inventory::{inventory_of_cluster, inventory_of_path};
pub use manifests::{
    Inventory, ListedObject, ManifestCheck, ManifestConsumer, ManifestDirectory, Manifests,
    decode_manifest, is_warning_effect,
};
pub use optional_api::OptionalApi;
pub use refusals::{RefusalFile, RefusalVotes, Votes};
pub use state::ClusterState;
pub use status::desired::{
    DesiredStatus, EventProblem, EventReason, GatewayUpdates, GatewayWriteTarget, LbStatusUpdates,
};
pub use watch::{
    ApiAccess, ClusterCacheFile, ObjectSource, PolicyUse, WatchError, WatchOptions, WatchScope,
    WebScope, read_cluster_cache, watch, watch_api_servers,
};
