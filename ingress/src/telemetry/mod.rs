//! The access log and the metrics.

pub(crate) mod access;
pub(crate) mod metrics;
pub(crate) mod requests;
