//! Describes a node's addresses, pods and remote nodes. Each system under test is configured from
//! this description.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use viaduct_encap::MacAddr;

use crate::family::Family;
use crate::host::SimulatedHost;

/// The name of the node's underlay interface.
pub(crate) const UNDERLAY: &str = "eth0";

/// The addresses, pods and routes of a benchmark node. They are the input for configuring a system
/// under test.
pub(crate) struct BenchNode {
    pub(crate) host: SimulatedHost,
    /// The node name, unique on this machine.
    pub(crate) name: String,
    /// The directory for the configuration and log files of the network implementation that is
    /// benchmarked on this node, such as Viaduct or Open vSwitch.
    pub(crate) directory: PathBuf,
    /// The family into which the addresses below are translated.
    pub(crate) family: Family,
    pub(crate) vtep: VtepSpec,
    /// The node's /24 podCIDR. Its first address is the node's overlay address.
    pub(crate) prefix: Ipv4Addr,
    pub(crate) pods: Vec<LocalPodSpec>,
    pub(crate) remote_nodes: Vec<RemoteNodeSpec>,
}

/// The addresses of a VXLAN tunnel endpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VtepSpec {
    /// The underlay IP address.
    pub(crate) address: Ipv4Addr,
    pub(crate) underlay_mac: MacAddr,
    /// The VTEP MAC, used in inner frames.
    pub(crate) mac: MacAddr,
}

/// A pod on the local node.
pub(crate) struct LocalPodSpec {
    pub(crate) address: Ipv4Addr,
    pub(crate) mac: MacAddr,
    /// The host end of the pod's veth pair.
    pub(crate) interface: String,
}

/// A remote node and the prefixes routed to it.
pub(crate) struct RemoteNodeSpec {
    pub(crate) vtep: VtepSpec,
    /// The node's /24 pod prefixes.
    pub(crate) prefixes: Vec<Ipv4Addr>,
}

impl BenchNode {
    /// Returns the total number of remote prefixes.
    pub(crate) fn routes(&self) -> usize {
        self.remote_nodes
            .iter()
            .map(|other| other.prefixes.len())
            .sum()
    }

    /// Returns the names of the pod interfaces and the underlay interface.
    pub(crate) fn devices(&self) -> impl Iterator<Item = &str> {
        let pods = self.pods.iter().map(|pod| pod.interface.as_str());
        pods.chain([UNDERLAY])
    }

    /// Enables GRO on the node's veth interfaces. With GRO, a veth can receive XDP frames even
    /// though no XDP program is attached to it.
    pub(crate) fn enable_gro(&self) -> anyhow::Result<()> {
        for device in self.devices() {
            self.host.run(&format!("ethtool -K {device} gro on"))?;
        }
        Ok(())
    }
}
