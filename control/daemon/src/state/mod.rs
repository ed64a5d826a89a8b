//! The node's desired state, which consists of entries from the configuration file, commands and
//! CNI calls. This module checkpoints those entries and merges them with the routes and pods of
//! other nodes.

pub(crate) mod admission;
pub(crate) mod checkpoint;
pub(crate) mod desired;
pub(crate) mod local_pods;
pub(crate) mod merge;
mod pod_datapath;
pub(crate) mod pod_memif;
pub(crate) mod remote_pods;
mod source_grants;
