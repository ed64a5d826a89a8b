//! Tests of the BGP speaker against BIRD, FRR and GoBGP. The router is the nodes' default gateway.

mod advertisements;
mod attraction;
mod bfd;
mod ecmp;
mod faults;
mod interop;
mod migration;
mod protocol;
mod restarts;
pub(crate) mod rig;
pub(crate) mod routers;
