//! Tests of the host's firewall, sysctls and addresses.

mod firewall;
mod host_forward;
mod host_setup;
mod host_sysctls;
mod nftables;
mod node_addresses;
mod overlaps;
