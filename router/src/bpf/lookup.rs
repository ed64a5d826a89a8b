//! Looks up how packets to an address are steered. The lookups use the agent's copy of the BPF
//! maps, and run no eBPF program.

use std::net::IpAddr;

use ipnet::IpNet;
use viaduct_encap::Vni;

use super::BpfDatapath;
use super::keys::{prefix_key, vtep_key};
use super::steering::pod_key;

impl BpfDatapath {
    /// Returns whether pods' packets to `address` are steered to the workers, or `None` if
    /// `address` is outside the cluster. Packets to host addresses, and to pods that a network
    /// policy selects, are steered to the kernel.
    pub(crate) fn is_for_workers(&self, vni: Vni, address: IpAddr) -> Option<bool> {
        let longest = IpNet::from(address).prefix_len();
        let mut prefixes = (0..=longest).rev().filter_map(|length| {
            let prefix = IpNet::new(address, length).ok()?.network();
            self.maps
                .cluster
                .desired_value(&prefix_key(vni, prefix, length))
        });
        prefixes.next().map(|action| *action != 0)
    }

    /// Returns whether this address and UDP port are the VTEP of any node, including this one.
    pub(crate) fn is_node_vtep(&self, address: IpAddr, port: u16) -> bool {
        self.maps.nodes.is_desired(&vtep_key(address, port))
    }

    /// Returns whether this address and UDP port are a VTEP of this node.
    pub(crate) fn is_local_vtep(&self, address: IpAddr, port: u16) -> bool {
        self.maps.vteps.is_desired(&vtep_key(address, port))
    }

    /// Returns whether packets from other nodes to this pod address are steered to the workers.
    pub(crate) fn is_pod_steered(&self, vni: Vni, address: IpAddr) -> bool {
        self.maps.pods.is_desired(&pod_key(vni, address))
    }
}
