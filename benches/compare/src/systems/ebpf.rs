//! Minimal forwarders that give upper bounds on the performance of eBPF datapaths. They are XDP or
//! tc programs that only add or remove a fixed header and redirect the packet.

use super::BenchSystem;
use super::programs::{BenchPrograms, TCX, XDP};
use crate::node::BenchNode;
use crate::plan::TunnelDirection;
use crate::testbed::UNDERLAY;

pub(crate) struct EbpfForwarder {
    programs: BenchPrograms,
}

impl EbpfForwarder {
    /// Attaches the XDP forwarder to all of the node's interfaces.
    pub(crate) fn xdp(node: &BenchNode) -> anyhow::Result<Self> {
        let mut programs = BenchPrograms::load(XDP, &["push", "pull"])?;
        programs.set_devices(node)?;
        Self::start(node, programs)
    }

    /// Attaches the benchmark's tc forwarding programs to all of the node's interfaces, using tcx
    /// links.
    pub(crate) fn tcx(node: &BenchNode) -> anyhow::Result<Self> {
        let mut programs = BenchPrograms::load(TCX, &["push", "pull"])?;
        programs.set_interfaces(node)?;
        Self::start(node, programs)
    }

    fn start(node: &BenchNode, mut programs: BenchPrograms) -> anyhow::Result<Self> {
        programs.set_headers(node)?;
        let namespace = node.host.namespace();
        programs.attach("pull", UNDERLAY, &namespace)?;
        for pod in &node.pods {
            programs.attach("push", &pod.interface, &namespace)?;
        }
        Ok(Self { programs })
    }
}

impl BenchSystem for EbpfForwarder {
    fn forwarded_packets(&mut self, case: TunnelDirection) -> anyhow::Result<Option<u64>> {
        Ok(Some(self.programs.count(case)?.0))
    }
}
