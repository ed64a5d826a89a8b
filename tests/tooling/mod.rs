//! Tests of the project's own tools: the runner, the demo, packages and packet generators.

mod architecture;
mod counts;
mod demo;
mod help;
mod installed;
mod kernel_pktgen;
mod leftovers;
pub(crate) mod package;
mod pktgen;
mod runner;
