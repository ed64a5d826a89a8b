//! The testbed for packet-rate benchmarks. It has three network namespaces: one for all pods, one
//! for the node under test, and one for the far end of the node's underlay link.
//!
//! All pods are interfaces in one namespace, because the generator rotates over interfaces.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use anyhow::ensure;
use viaduct_encap::MacAddr;
use viaduct_pktgen::PktgenNetns;

use crate::family::Family;
use crate::host::{SimulatedHost, SimulatedHosts};
pub(crate) use crate::node::UNDERLAY;
use crate::node::{BenchNode, LocalPodSpec, RemoteNodeSpec, VtepSpec};

/// Maximum number of pods on the node under test.
pub(crate) const MAX_PODS: u32 = 110;
/// The maximum number of remote /24 prefixes. All of these prefixes must fit between 10.0.0.0 and
/// 10.244.0.0.
pub(crate) const MAX_ROUTES: u32 = 62_000;
/// The maximum number of remote nodes. The remote prefixes are distributed over these nodes
/// round-robin.
pub(crate) const MAX_NODES: u32 = 100;
/// The MTU of pod interfaces.
pub(crate) const POD_MTU: u32 = 1450;
/// The VXLAN VNI of the testbed. Both the VNI and the VXLAN UDP port are flannel's defaults.
pub(crate) const VNI: u32 = 1;
pub(crate) const VXLAN_PORT: u16 = 8472;

/// The underlay address of the node under test.
pub(crate) const NODE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// Returns the underlay address of the `n`th remote node.
pub(crate) fn remote_node_address(n: u32) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(NODE) + 1 + n)
}

/// The underlay MAC of the node under test.
pub(crate) const NODE_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
/// The underlay MAC that all remote nodes share.
pub(crate) const REMOTE_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 2]);
/// The VTEP MAC of the node under test.
pub(crate) const VTEP_MAC: MacAddr = MacAddr([2, 0, 0, 0, 1, 1]);
pub(crate) fn remote_vtep_mac(n: u32) -> MacAddr {
    MacAddr([2, 0, 0, 0, 2, byte(n)])
}

pub(crate) const NODE_VTEP: VtepSpec = VtepSpec {
    address: NODE,
    underlay_mac: NODE_MAC,
    mac: VTEP_MAC,
};
pub(crate) fn remote_vtep(n: u32) -> VtepSpec {
    VtepSpec {
        address: remote_node_address(n),
        underlay_mac: REMOTE_MAC,
        mac: remote_vtep_mac(n),
    }
}

/// The MAC of the host end of every pod's veth pair.
pub(crate) const GATEWAY_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 4]);

fn byte(n: u32) -> u8 {
    u8::try_from(n % 256).unwrap_or(0)
}

/// The /24 of the node's pods.
const POD_CIDR: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 0);

/// Returns the network address of the `n`th remote /24 prefix.
pub(crate) fn prefix(n: u32) -> Ipv4Addr {
    Ipv4Addr::from(0x0a00_0000 + n * 256)
}

/// The first pod in the first remote prefix.
pub(crate) const REMOTE_POD: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
/// A remote pod that the policy of `viaduct-policy` denies.
pub(crate) const DENIED_POD: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 3);
/// The ClusterIP of `viaduct-service`.
pub(crate) const CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 20);

/// A pod on the node under test, identified by its index.
#[derive(Clone, Copy)]
pub(crate) struct TestbedPod(pub(crate) u32);

impl TestbedPod {
    pub(crate) fn address(self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(POD_CIDR) + 2 + self.0)
    }
    /// Returns the name of the pod's interface in the pods' namespace.
    pub(crate) fn interface(self) -> String {
        format!("p{}", self.0)
    }
    /// Returns the name of the host end of the pod's veth pair.
    pub(crate) fn host_interface(self) -> String {
        format!("h{}", self.0)
    }
    pub(crate) fn mac(self) -> MacAddr {
        MacAddr([2, 0, 0, 0, 3, byte(self.0)])
    }
}

/// The number of pods and routes in a testbed, and their IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TestbedSize {
    pub(crate) pods: u32,
    /// Number of remote prefixes.
    pub(crate) routes: u32,
    pub(crate) family: Family,
}

impl TestbedSize {
    pub(crate) fn nodes(self) -> u32 {
        self.routes.min(MAX_NODES)
    }
    pub(crate) fn pods(self) -> impl Iterator<Item = TestbedPod> {
        (0..self.pods).map(TestbedPod)
    }
    /// Returns the indices of the prefixes that belong to the remote node `node`.
    pub(crate) fn prefixes_of(self, node: u32) -> impl Iterator<Item = u32> {
        (node..self.routes).step_by(self.nodes() as usize)
    }
}

/// The testbed of one system under test: network namespaces for the pods, the node and the far end
/// of the underlay link. Dropping the testbed removes the namespaces.
pub(crate) struct BenchTestbed {
    pub(crate) shape: TestbedSize,
    pub(crate) host: SimulatedHost,
    pods: SimulatedHost,
    far: SimulatedHost,
    pub(crate) hosts: SimulatedHosts,
}

impl BenchTestbed {
    pub(crate) fn new(shape: TestbedSize) -> anyhow::Result<Self> {
        ensure!(
            (1..=MAX_PODS).contains(&shape.pods),
            "{} pods: 1 to {MAX_PODS} are possible",
            shape.pods
        );
        ensure!(
            (1..=MAX_ROUTES).contains(&shape.routes),
            "{} routes: 1 to {MAX_ROUTES} are possible",
            shape.routes
        );
        let mut hosts = SimulatedHosts::new()?;
        let bed = Self {
            shape,
            pods: hosts.add("pods")?,
            host: hosts.add("node")?,
            far: hosts.add("far")?,
            hosts,
        };
        bed.connect()?;
        Ok(bed)
    }

    pub(crate) fn pods(&self) -> PktgenNetns {
        self.pods.namespace()
    }
    pub(crate) fn node(&self) -> PktgenNetns {
        self.host.namespace()
    }
    pub(crate) fn far(&self) -> PktgenNetns {
        self.far.namespace()
    }

    /// Returns the description of the node under test, from which a system under test is
    /// configured.
    pub(crate) fn as_node(&self) -> BenchNode {
        let pods = self.shape.pods().map(|pod| LocalPodSpec {
            address: pod.address(),
            mac: pod.mac(),
            interface: pod.host_interface(),
        });
        let others = (0..self.shape.nodes()).map(|n| RemoteNodeSpec {
            vtep: remote_vtep(n),
            prefixes: self.shape.prefixes_of(n).map(prefix).collect(),
        });
        BenchNode {
            host: self.host.clone(),
            name: self.hosts.id.clone(),
            directory: self.hosts.directory.path().to_owned(),
            family: self.shape.family,
            vtep: NODE_VTEP,
            prefix: POD_CIDR,
            pods: pods.collect(),
            remote_nodes: others.collect(),
        }
    }

    fn connect(&self) -> anyhow::Result<()> {
        let (pods, far_name) = (&self.pods.name, &self.far.name);
        let family = self.shape.family;
        let own = family.cidr(NODE, 16);
        let mut lines = format!(
            "link set lo up\n\
             link add {UNDERLAY} address {NODE_MAC} type veth peer name {UNDERLAY} address {REMOTE_MAC} netns {far_name}\n\
             address add {own} dev {UNDERLAY}\n\
             link set {UNDERLAY} up\n"
        );
        for pod in self.shape.pods() {
            let (host, interface) = (pod.host_interface(), pod.interface());
            writeln!(
                lines,
                "link add {host} address {GATEWAY_MAC} mtu {POD_MTU} type veth peer name {interface} address {} mtu {POD_MTU} netns {pods}\n\
                 link set {host} up",
                pod.mac(),
            )?;
        }
        for n in 0..self.shape.nodes() {
            writeln!(
                lines,
                "neighbour add {} lladdr {REMOTE_MAC} dev {UNDERLAY} nud permanent",
                family.address(remote_node_address(n))
            )?;
        }
        self.host.batch("ip", &lines)?;
        let mut lines = String::new();
        for pod in self.shape.pods() {
            let interface = pod.interface();
            writeln!(
                lines,
                "address add {} dev {interface}\nlink set {interface} up",
                family.cidr(pod.address(), 32)
            )?;
        }
        self.pods.batch("ip", &lines)?;
        let lines = format!(
            "address add {} dev {UNDERLAY}\nlink set {UNDERLAY} up\n",
            family.cidr(remote_node_address(0), 16)
        );
        self.far.batch("ip", &lines)?;
        // A veth without an XDP program receives XDP frames only if GRO is on.
        self.host.run(&format!("ethtool -K {UNDERLAY} gro on"))?;
        self.far.run(&format!("ethtool -K {UNDERLAY} gro on"))?;
        for pod in self.shape.pods() {
            self.pods
                .run(&format!("ethtool -K {} gro on", pod.interface()))?;
        }
        Ok(())
    }
}
