//! Starts watching the cluster, and derives this node's view of it: nodes, the DNS Service and
//! the annotations of pods.

pub(crate) mod cluster;
mod cluster_cidrs;
pub(crate) mod datapath_annotation;
pub(crate) mod dns_discovery;
pub(crate) mod dns_service;
pub(crate) mod host_settings;
pub(crate) mod memif_annotation;
pub(crate) mod node_ip;
