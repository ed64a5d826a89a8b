//! The kernel's VXLAN device, with routes and neighbours set up as flannel does.

use std::fmt::Write as _;

use super::BenchSystem;
use crate::host::SimulatedHost;
use crate::node::BenchNode;
use crate::plan::TunnelDirection;
use crate::testbed::{self, UNDERLAY};

const DEVICE: &str = "flannel.1";

pub(crate) struct KernelVxlan {
    host: SimulatedHost,
}

/// Creates the VXLAN device, without routes to remote nodes.
pub(crate) fn create_vxlan_device(node: &BenchNode) -> anyhow::Result<()> {
    node.host.batch(
        "ip",
        &format!(
            "link add {DEVICE} address {} mtu {} type vxlan id {} dstport {} local {} dev {UNDERLAY} nolearning\n\
             address add {}/32 dev {DEVICE}\nlink set {DEVICE} up\n",
            node.vtep.mac,
            testbed::POD_MTU,
            testbed::VNI,
            testbed::VXLAN_PORT,
            node.vtep.address,
            node.prefix,
        ),
    )
}

impl KernelVxlan {
    pub(crate) fn start(node: &BenchNode) -> anyhow::Result<Self> {
        node.host.run("sysctl -qw net.ipv4.ip_forward=1")?;
        create_vxlan_device(node)?;
        let mut lines = String::new();
        let mut entries = String::new();
        for other in &node.remote_nodes {
            let mac = other.vtep.mac;
            let Some(via) = other.prefixes.first() else {
                continue;
            };
            for prefix in &other.prefixes {
                writeln!(lines, "route add {prefix}/24 via {via} dev {DEVICE} onlink")?;
            }
            writeln!(
                lines,
                "neighbour add {via} lladdr {mac} dev {DEVICE} nud permanent"
            )?;
            writeln!(
                entries,
                "fdb append {mac} dev {DEVICE} dst {}",
                other.vtep.address
            )?;
        }
        for pod in &node.pods {
            let (address, device, mac) = (pod.address, &pod.interface, pod.mac);
            writeln!(lines, "route add {address}/32 dev {device}")?;
            writeln!(
                lines,
                "neighbour add {address} lladdr {mac} dev {device} nud permanent"
            )?;
        }
        node.host.batch("ip", &lines)?;
        node.host.batch("bridge", &entries)?;
        Ok(Self {
            host: node.host.clone(),
        })
    }

    /// Enables receive packet steering (RPS) to `cpu`. Without it, the kernel forwards on the
    /// sender's CPU.
    pub(crate) fn with_rps(self, node: &BenchNode, cpu: usize) -> anyhow::Result<Self> {
        let mask = format!("{:x}", 1u64 << cpu);
        for device in node.devices() {
            let file = format!("{device}/queues/rx-0/rps_cpus");
            node.host.write_sys(&file, &mask)?;
        }
        Ok(self)
    }

    fn device_stats(&self, case: TunnelDirection) -> anyhow::Result<(u64, u64)> {
        let direction = match case {
            TunnelDirection::Encap => "tx",
            TunnelDirection::Decap => "rx",
        };
        self.host.link_stats(DEVICE, direction)
    }
}

impl BenchSystem for KernelVxlan {
    fn forwarded_packets(&mut self, case: TunnelDirection) -> anyhow::Result<Option<u64>> {
        Ok(Some(self.device_stats(case)?.0))
    }
}
