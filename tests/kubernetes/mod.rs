//! Tests of the objects that an agent reads from an API server or from manifest files.

pub(crate) mod api_servers;
mod cluster_discovery;
mod installation;
mod large_cluster;
mod manifest_files;
mod node_conflicts;
mod nodes;
mod object_limits;
mod refusals;
