//! The Viaduct agent: connects the control plane (`control/`) to the datapath (`router/`).
//!
//! Start reading at [`run::run`], which starts every task. Then read `orchestrator`: its
//! `Orchestrator` owns the desired state (`state::desired::DesiredState`), derives and applies one
//! `NodePlan` at a time, and publishes each as a `StateSnapshot`. Requests arrive at
//! `control_socket::handlers::ControlHandler`, and [`report`] builds the replies. The `viaduct-cli`
//! crate renders them as text. A new feature implements the traits in `features`.
//!
//! Each module depends only on modules in the rows below its own, or to its right.
//!
//! | Layer | Modules |
//! |---|---|
//! | Entry points | `run`, `cleanup`, `bpffs` |
//! | Interfaces | `health`, `metrics`, `status_page`, `control_socket` |
//! | Diagnostics | `doctor`, `explain`, `report`, `preflight`, `flows`, `ipcache` |
//! | Features | `features`, `bgp`, `cni`, `cni_install`, `encryption`, `services` |
//! | Desired state | `orchestrator`, `egress`, `policy`, `domains`, `dns`, `load_balancer`, `state` |
//! | Foundations | `kubernetes`, `gossip`, `datapath`, `process`, `problem`, `exposition`, `util` |
#![forbid(unsafe_code)]
// `println` panics when its reader has gone.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod advertisement;
mod bgp;
pub mod bpffs;
pub mod cleanup;
mod cni;
pub mod cni_install;
mod control_socket;
mod datapath;
mod dns;
pub mod doctor;
mod domains;
mod egress;
pub mod encryption;
pub mod explain;
mod exposition;
mod features;
mod flows;
mod gossip;
mod health;
mod ipcache;
mod kubernetes;
pub mod load_balancer;
mod metrics;
mod orchestrator;
pub mod policy;
pub mod preflight;
mod problem;
pub mod process;
pub mod report;
pub mod run;
mod services;
mod state;
mod status_page;
mod table_usage;
mod util;
