//! Process set-up that the agent and the ingress proxy share: loading the configuration, logging,
//! signals, resource limits, and the small HTTP server for metrics and health checks.
#![forbid(unsafe_code)]

pub mod config;
pub mod escape;
pub mod http;
pub mod log;
pub mod rlimits;
pub mod signals;
pub mod version;
