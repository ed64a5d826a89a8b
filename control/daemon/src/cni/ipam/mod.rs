//! IP address management (IPAM): allocates pod addresses from this node's prefixes.

pub(crate) mod capacity;
pub(super) mod lost;
pub(super) mod pool;
