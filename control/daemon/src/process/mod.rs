//! The agent's own process: runtime, panics, liveness, resource usage and single-instance locks.

pub(crate) mod capabilities;
pub(crate) mod cpu_limit;
pub(crate) mod liveness;
pub(crate) mod locks;
pub(crate) mod memory;
pub(crate) mod panics;
pub(crate) mod procfs;
mod runtime;

pub use self::runtime::runtime;
