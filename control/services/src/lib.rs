//! Compiles Kubernetes Services into frontends and backends, and renders those as nftables rules.
//! This crate does no I/O.
//!
//! [`services`] turns Services and EndpointSlices into [`viaduct_ir::Services`]: the backends of
//! each ClusterIP, NodePort and load-balancer IP on one node. [`ServiceCompiler`] does so
//! incrementally. The `ruleset` module turns that model into nftables DNAT rules.
//! [`mechanism()`] decides where eBPF takes over, and [`ServicePlan`] applies it to all frontends.
//! [`health_checks()`] computes the responses for `healthCheckNodePort`, and [`backends()`]
//! resolves backends to their pods for reports. Start reading at `endpoints.rs`.

#![forbid(unsafe_code)]

mod backends;
mod endpoints;
mod health_checks;
mod mechanism;
mod plan;
pub mod ruleset;

pub use backends::{BackendOwner, backends};
pub use endpoints::{ServiceCompiler, services};
pub use health_checks::{HealthCheck, health_checks};
pub use mechanism::{Client, Mechanism, ServiceNode, mechanism};
pub use plan::ServicePlan;
