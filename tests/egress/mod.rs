//! Egress IPs, checked by the source addresses that an external server sees.

mod api_server;
mod changes;
mod conflicts;
mod failures;
mod protections;
mod rig;
mod selection;
mod tunnel;
mod witness;
