//! The client of the API servers: credentials, failover, backoff, paged lists and health.

pub(crate) mod backoff;
pub(crate) mod clock;
pub(crate) mod counters;
pub(crate) mod failover;
pub(crate) mod health;
mod items;
pub(crate) mod list;
pub(crate) mod servers;
