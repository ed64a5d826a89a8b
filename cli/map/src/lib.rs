//! Shows which workloads connect to which, and turns those connections into network policies.
//!
//! [`Traffic`] merges the nodes' connection histories; start reading at `traffic/mod.rs`.
//! [`policies`] writes it as YAML. [`to_graph`] converts it to a [`Graph`], which `draw` renders
//! and `page` serves. Only `page` does I/O.
#![forbid(unsafe_code)]

pub mod draw;
pub mod graph;
mod links;
pub mod page;
pub mod policies;
#[cfg(test)]
mod tests;
mod traffic;

pub use graph::{Graph, Link, Peer, Verdict};
pub use links::to_graph;
pub use traffic::{Observations, Service, Traffic};
