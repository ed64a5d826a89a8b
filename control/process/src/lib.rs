//! Process set-up that the agent and the ingress proxy share: loading the configuration, logging,
//! signals, resource limits, and the small HTTP server for metrics, health checks and web pages.
#![forbid(unsafe_code)]

pub mod access;
pub mod config;
pub mod escape;
pub mod http;
pub mod log;
pub mod page;
pub mod rlimits;
pub mod signals;
mod socket_owner;
mod tls;
pub mod version;
