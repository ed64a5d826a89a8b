//! Service features outside nftables: socket load balancing, direct server return, NAT offload
//! from conntrack, and L2 announcement of load-balancer IPs.

mod dsr;
pub(crate) mod l2_announcer;
mod load_backoff;
pub(crate) mod maps;
pub(crate) mod nat_offload;
pub(crate) mod node_ports;
mod pmtu_relay;
mod socket_lb;
mod socket_lb_pods;
