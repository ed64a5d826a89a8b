//! Tests of gossip: membership, claims and trust.

mod certificates;
mod claims;
mod gossip_diagnostics;
mod gossip_underlay;
mod leaving;
mod membership;
mod misconfigured_nodes;
mod route_hijacking;
mod second_claimants;
mod trust;
