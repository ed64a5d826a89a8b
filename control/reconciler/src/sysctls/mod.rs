//! The host's sysctls: [`plan`] computes the required values, and [`store`] sets and restores them.

pub(crate) mod conntrack_size;
pub(crate) mod plan;
pub(crate) mod store;
