//! Tests of flows, captures, metrics and live views.

mod access;
mod captures;
mod flows;
pub(crate) mod metrics;
mod prometheus;
mod shares;
mod status_page;
mod tables;
mod top;
