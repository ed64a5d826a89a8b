//! Configures the packet generator for a test point and a testbed.

use viaduct_encap::Vni;
use viaduct_pktgen::{MemifConfig, Pktgen, PktgenConfig, PktgenTunnel, ReceiveHook, TrafficSpec};

use crate::plan::{TestPoint, TunnelDirection};
use crate::testbed::{self, BenchTestbed, TestbedPod, UNDERLAY};

/// The UDP destination port of the generator's flows.
pub(crate) const PORT: u16 = 6024;

/// The place at which generated packets are received and counted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TrafficSink {
    /// Packets are counted and dropped after they leave the node.
    Counted,
    /// Packets are sent back by the far end of the underlay link, and counted at the pod.
    Reflected,
    /// Packets are neither intercepted nor counted.
    Uncounted,
    /// Packets are counted and dropped when they enter the node. This measures the rate of the
    /// packet generator alone.
    NodeIngress,
}

pub(crate) fn generator(
    bed: &BenchTestbed,
    point: &TestPoint,
    sink: TrafficSink,
    cpu: usize,
    sleepy: bool,
) -> anyhow::Result<Pktgen> {
    let (pods, far) = (bed.pods(), bed.far());
    let pod_ends = || {
        let pods = bed.shape.pods().map(|pod| (pod.interface(), bed.pods()));
        pods.collect::<Vec<_>>()
    };
    let node_ends = || {
        let pods = bed.shape.pods();
        let pods = pods.map(|pod| (pod.host_interface(), bed.node()));
        pods.collect::<Vec<_>>()
    };
    let receivers = match (sink, point.case) {
        (TrafficSink::NodeIngress, TunnelDirection::Encap) => node_ends(),
        (TrafficSink::NodeIngress, TunnelDirection::Decap) => {
            vec![(UNDERLAY.to_owned(), bed.node())]
        }
        (TrafficSink::Uncounted, _) => Vec::new(),
        (TrafficSink::Counted, TunnelDirection::Encap) => vec![(UNDERLAY.to_owned(), far.clone())],
        (TrafficSink::Reflected, _) | (TrafficSink::Counted, TunnelDirection::Decap) => pod_ends(),
    };
    // Count at tc in pods, because `bpf_redirect_peer` bypasses XDP.
    let hook = match (sink, point.case) {
        (TrafficSink::Reflected, _) | (TrafficSink::Counted, TunnelDirection::Decap) => {
            ReceiveHook::Tc
        }
        _ => ReceiveHook::Xdp,
    };
    let (interfaces, namespace) = match point.case {
        TunnelDirection::Encap => (bed.shape.pods().map(TestbedPod::interface).collect(), pods),
        TunnelDirection::Decap => (vec![UNDERLAY.to_owned()], far),
    };
    Pktgen::new(PktgenConfig {
        interfaces,
        namespace,
        receivers,
        hook,
        engine: point.source.engine(),
        traffic: match point.case {
            TunnelDirection::Encap => from_pods(point),
            TunnelDirection::Decap => to_pods(point),
        },
        cpu: Some(cpu),
        sleepy,
        memif: MemifConfig::default(),
    })
}

fn from_pods(point: &TestPoint) -> TrafficSpec {
    let family = point.shape.family;
    let destinations = point.flows.min(point.shape.routes);
    TrafficSpec {
        size: point.size,
        flows: point.flows,
        destination: family.address(point.peer),
        destinations,
        step: 256 * (point.shape.routes / destinations),
        source: None,
        gateway: testbed::GATEWAY_MAC,
        outer: None,
    }
}

fn to_pods(point: &TestPoint) -> TrafficSpec {
    let family = point.shape.family;
    TrafficSpec {
        size: point.size,
        flows: point.flows,
        destination: family.address(TestbedPod(0).address()),
        destinations: point.shape.pods,
        step: 1,
        source: Some(family.address(point.peer)),
        gateway: testbed::NODE_MAC,
        outer: Some(PktgenTunnel {
            destination: family.address(testbed::NODE),
            source: Some(family.address(testbed::remote_node_address(0))),
            port: testbed::VXLAN_PORT,
            vni: Vni::new(testbed::VNI).unwrap_or_else(|| unreachable!("1 is a VNI")),
            inner_source_mac: testbed::remote_vtep_mac(0),
            inner_destination_mac: testbed::VTEP_MAC,
        }),
    }
}
