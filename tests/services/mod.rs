//! Tests of Services and load-balancer IPs.

mod conntrack_quota;
mod dsr_fragments;
mod dsr_replies;
mod fast_node_ports;
mod foreign_dnat;
mod load_balancer;
mod load_balancer_lan;
mod mechanisms;
mod metallb;
mod nat_offload;
mod service_addresses;
mod service_claims;
mod service_datagrams;
mod service_limits;
mod service_meshes;
mod service_modes;
mod service_retries;
mod service_rules;
mod service_sockets;
mod udp_flows;
