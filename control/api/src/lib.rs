//! The control socket of the agent and of the ingress proxy: its framing, requests and replies. A
//! client sends one request line and receives a JSON reply.
//!
//! Start with [`request::Request`], which lists what a client can ask for. [`socket`] holds the
//! server that both processes use, and each other module holds the replies on one subject.
//!
//! The JSON field names are a public interface, so a renamed field keeps its name on the wire.
//! Replies tolerate missing and unknown fields, because the CLI and an agent can differ in version.
#![forbid(unsafe_code)]

pub mod bgp;
pub mod change;
pub mod datapaths;
pub mod doctor;
pub mod drops;
pub mod encryption;
pub mod explain;
pub mod finding;
pub mod flows;
pub mod history;
pub mod ingress;
pub mod interfaces;
pub mod keys;
pub mod migrate;
pub mod nodes;
pub mod peers;
pub mod policy;
pub mod problem;
pub mod request;
pub mod routes;
pub mod services;
pub mod socket;
pub mod status;
