//! Tests of the BGP speaker against BIRD, FRR and GoBGP. The router is the nodes' default gateway.

mod advertisements;
mod faults;
mod interop;
mod migration;
mod restarts;
mod rig;
pub(crate) mod routers;
