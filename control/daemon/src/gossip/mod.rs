//! Starts gossip, loads its keys and certificates, and advertises this node to its peers.

pub(crate) mod announcer;
pub(crate) mod machine;
mod new_macs;
pub(crate) mod peers;
pub(crate) mod refusals;
pub(crate) mod trust;
pub(crate) mod wireguard_key;
