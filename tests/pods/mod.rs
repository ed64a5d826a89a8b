//! Tests of the CNI plugin, hostPorts and bandwidth limits.

pub(crate) mod bandwidth_limits;
mod cni;
mod cni_addresses;
mod cni_latency;
mod cni_lifetimes;
mod cni_networks;
mod host_ports;
mod runtimes;
mod source_grants;
