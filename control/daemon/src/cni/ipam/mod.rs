//! IP address management (IPAM): allocates pod addresses from this node's prefixes.

pub(crate) mod capacity;
pub(crate) mod pool;
