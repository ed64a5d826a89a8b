//! Tests of WireGuard between nodes. A `Wire` at the switch lists whatever else the nodes exchange.

mod confinement;
mod fairness;
mod host_clients;
mod kernel;
mod key_sources;
mod operations;
mod plaintext;
mod rig;
mod traffic;
