//! A differential test that runs the eBPF programs in the kernel and compares them with
//! `forward()`. A program must either treat a frame as a userspace worker would, or hand the frame
//! over instead of forwarding it.

use std::net::{IpAddr, Ipv6Addr};

use viaduct_encap::ecn::Dscp;
use viaduct_encap::{MacAddr, OuterHeaders, Tunnel, TunnelParams, Vni, VtepMacs};
use viaduct_fib::{
    BandwidthLimits, FibPublisher, FibReader, FibUpdate, InterfaceId, NetworkId, NextHop,
    NextHopState, PodInterface,
};
use viaduct_router::{
    BpfTestRunner, ClusterPrefix, FastPathMode, ObservabilityLevel, TestProgram, TestRunVerdict,
    Verdict, explain,
};

use crate::fixture::{INTERFACE, updates, vtep_mac};
use crate::forward::{FrameOrigin, FuzzInput, decide};

/// The ifindex of the loopback interface, on which test frames appear to arrive.
pub(crate) const LOOPBACK: u32 = 1;
/// An arbitrary ifindex for the underlay interface, different from the loopback interface's.
const UNDERLAY: u32 = 2;
/// The interface ID of a second local pod.
pub(crate) const SECOND_POD: InterfaceId = InterfaceId(2);
pub(crate) const SECOND_POD_IFINDEX: u32 = 3;
const UDP_PORT: u16 = 8472;
const ETHERNET: usize = 14;

/// A simulated node's forwarding state. The state is stored both in the userspace workers' FIB and
/// in the BPF maps.
pub(crate) struct FuzzNode {
    own: IpAddr,
    pub(crate) trial: BpfTestRunner,
    pub(crate) reader: FibReader,
    _publisher: FibPublisher,
}

impl FuzzNode {
    pub(crate) fn new(own: IpAddr, updates: Vec<FibUpdate>, agentless: bool) -> Self {
        crate::needs::root();
        let trial = BpfTestRunner::load(agentless, ObservabilityLevel::Packets)
            .expect("the kernel takes the programs");
        Self::with_programs(trial, own, updates, agentless)
    }

    pub(crate) fn with_programs(
        mut trial: BpfTestRunner,
        own: IpAddr,
        updates: Vec<FibUpdate>,
        agentless: bool,
    ) -> Self {
        let (mut publisher, readers) = FibPublisher::new();
        let fast_path = &mut trial.fast_path;
        let mac = MacAddr([2, 0, 0, 0, 0, 1]);
        // Without an agent, the programs look up interfaces in the kernel, so those must exist.
        let [underlay, beside_it] = if agentless {
            [LOOPBACK; 2]
        } else {
            [UNDERLAY, SECOND_POD_IFINDEX]
        };
        fast_path.set_underlay(underlay, mac).expect("written");
        fast_path.set_link(SECOND_POD, beside_it).expect("written");
        fast_path.set_link(INTERFACE, LOOPBACK).expect("written");
        for update in updates.into_iter().chain(second_pod()) {
            fast_path.apply(&update).expect("written");
            publisher.apply(update).expect("sound");
        }
        publisher.publish().expect("nobody reads yet");
        let vteps = [(own, UDP_PORT)].into_iter();
        trial.set_vteps(vteps).expect("written");
        // Put all addresses in the cluster. Otherwise external destinations never reach the FIB
        // lookup.
        let all = ["0.0.0.0", "::"].map(|address| ClusterPrefix {
            vni: Vni::new(1).expect("24 bits"),
            address: address.parse().expect("an address"),
            length: 0,
            to_workers: true,
        });
        trial.set_cluster(all.into_iter()).expect("written");
        Self {
            own,
            trial,
            reader: readers.reader(),
            _publisher: publisher,
        }
    }
}

impl FuzzNode {
    /// Returns whether this node should process a frame. That is the case if the frame comes from a
    /// pod, or if the frame's outer destination address belongs to this node.
    fn is_for_this_node(&self, ingress: InterfaceId, wire: &[u8]) -> bool {
        ingress != InterfaceId::UNDERLAY
            || OuterHeaders::parse(wire).is_ok_and(|outer| outer.dst == self.own)
    }
}

/// Returns the FIB updates that add a second pod to node 1.
fn second_pod() -> [FibUpdate; 3] {
    let network = NetworkId(0);
    let address = |text: &str| FibUpdate::PutLocal {
        network,
        address: text.parse().expect("an address"),
        interface: SECOND_POD,
    };
    let interface = PodInterface {
        network,
        mac: MacAddr([2, 0, 0, 0, 2, 3]),
        gateway_mac: MacAddr([2, 0, 0, 0, 2, 4]),
        mtu: 1400,
        identity: 0,
        policy_enforced: false,
        limits: BandwidthLimits::default(),
    };
    [
        FibUpdate::PutInterface {
            id: SECOND_POD,
            interface,
        },
        address("10.244.1.3"),
        address("fd00:10:244:1::3"),
    ]
}

/// Returns node `n`'s IPv6 VTEP address.
fn vtep6(n: u8) -> IpAddr {
    Ipv6Addr::new(0xfd99, 0, 0, 0, 0, 0, 0, n.into()).into()
}

/// Returns the MAC of node `n`'s IPv6 VTEP.
fn vtep_mac6(n: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 6, n])
}

/// Returns an IPv6 tunnel from node `n` (1 or 2) to the other node, through the given gateway.
fn tunnel6(n: u8, gateway: u8) -> Tunnel {
    Tunnel::new(&TunnelParams {
        outer_source_mac: MacAddr([2, 0, 0, 0, 0, n]),
        outer_destination_mac: MacAddr([2, 0, 0, 0, 9, gateway]),
        source: vtep6(n),
        destination: vtep6(3 - n),
        udp_port: UDP_PORT,
        udp_checksum6: false,
        vni: Vni::new(1).expect("24 bits"),
        inner_source_mac: vtep_mac6(n),
        inner_destination_mac: vtep_mac6(3 - n),
        hop_limit: 64,
        dscp: Dscp::Copy,
        mtu: 1500,
    })
}

/// Returns the FIB updates for test node 1 on an IPv6 underlay. The node gets three ECMP paths,
/// each of which copies the pod's DSCP to the outer header.
fn over_v6() -> Vec<FibUpdate> {
    let mut all = updates(1, true);
    for update in &mut all {
        match update {
            FibUpdate::PutNetwork { network, .. } => {
                network.vtep_macs = VtepMacs {
                    v4: vtep_mac(1),
                    v6: vtep_mac6(1),
                };
            }
            FibUpdate::PutNextHop { next_hop, .. } => {
                let paths = (0..3).map(|gateway| tunnel6(1, gateway));
                *next_hop = NextHop {
                    vtep: vtep6(2),
                    on_link: false,
                    state: NextHopState::Multipath(paths.collect()),
                };
            }
            _ => {}
        }
    }
    all
}

/// Encapsulates a frame in VXLAN over IPv6, as the other node would when sending the frame to this
/// node.
fn encapsulate_v6(frame: &[u8], ecn: u8) -> Option<Vec<u8>> {
    let (header, packet) = frame.split_at_checked(ETHERNET)?;
    let tunnel = tunnel6(2, 1);
    let room = tunnel.header_len();
    let mut wire = vec![0; room];
    wire.extend_from_slice(packet);
    tunnel.write(&mut wire, 0, 50_000, ecn).ok()?;
    // Keep the original inner Ethernet header, but address it to the IPv6 VTEP's MAC.
    wire[room - ETHERNET..room].copy_from_slice(header);
    if header.starts_with(&vtep_mac(1).0) {
        wire[room - ETHERNET..][..6].copy_from_slice(&vtep_mac6(1).0);
    }
    Some(wire)
}

/// The loaded eBPF programs of three simulated nodes. The first node has an unresolved next hop,
/// the second node uses an IPv4 underlay, and the third node uses an IPv6 underlay.
pub struct FastPathChecker {
    unresolved: FuzzNode,
    resolved: FuzzNode,
    over_v6: FuzzNode,
}

/// The eBPF programs' results for one frame, over an IPv4 and an IPv6 underlay.
#[derive(Debug)]
pub struct UnderlayResults {
    /// The result on an IPv4 underlay.
    pub v4: TestRunVerdict,
    /// The result on an IPv6 underlay that uses ECMP and copies the pod's DSCP to the outer header.
    pub v6: TestRunVerdict,
}

impl FastPathChecker {
    /// Loads the eBPF programs, which requires root. If `agentless` is set, the programs behave as
    /// if the agent had exited. In that case, this thread's network namespace must route 192.0.2.2
    /// and fd99::2 through loopback.
    #[must_use]
    pub fn new(agentless: bool) -> Self {
        let own = IpAddr::from([192, 0, 2, 1]);
        Self {
            unresolved: FuzzNode::new(own, updates(1, false), agentless),
            resolved: FuzzNode::new(own, updates(1, true), agentless),
            over_v6: FuzzNode::new(vtep6(1), over_v6(), agentless),
        }
    }

    /// Runs a frame through the eBPF programs and a worker, and compares the results.
    ///
    /// # Panics
    /// If the results differ.
    pub fn check(&mut self, input: &FuzzInput) -> UnderlayResults {
        let node = if input.resolved {
            &mut self.resolved
        } else {
            &mut self.unresolved
        };
        let wire = input.on_the_wire();
        let wire6 = match input.side {
            FrameOrigin::Tunnel(ecn) => encapsulate_v6(&input.frame, ecn),
            FrameOrigin::Pod | FrameOrigin::Underlay => None,
        };
        UnderlayResults {
            v4: check(node, input.ingress(), &wire),
            v6: check(
                &mut self.over_v6,
                input.ingress(),
                wire6.as_ref().unwrap_or(&wire),
            ),
        }
    }
}

pub(crate) fn check(node: &mut FuzzNode, ingress: InterfaceId, wire: &[u8]) -> TestRunVerdict {
    let program = match ingress {
        INTERFACE => TestProgram::Pod,
        _ => TestProgram::Underlay,
    };
    // The kernel refuses to run a program on less than an Ethernet header plus, for tc, the IP
    // header that the EtherType implies (net/bpf/test_run.c).
    let tried = node.trial.run_frame(program, wire).unwrap_or_else(|_| {
        assert!(wire.len() < ETHERNET + 40, "{} bytes", wire.len());
        TestRunVerdict::Passed
    });
    let explained = explain(&node.reader.load(), ingress, wire);
    // This setup has no kernel VXLAN device, and the FIB does not know the local VTEP address.
    let carried =
        explained.fast_path == Ok(FastPathMode::Direct) && node.is_for_this_node(ingress, wire);
    assert_eq!(
        matches!(tried, TestRunVerdict::Forwarded(..)),
        carried,
        "{explained:?}: {wire:02x?}"
    );
    let worker = decide(&node.reader, ingress, wire);
    assert_eq!(explained.verdict, worker.verdict);
    match &tried {
        TestRunVerdict::Passed => {}
        TestRunVerdict::Dropped => panic!("a hook drops nothing"),
        TestRunVerdict::Forwarded(interface, sent) => {
            assert_eq!(Verdict::Send(*interface), worker.verdict);
            assert_eq!(sent.len(), worker.sent.len());
            let mut differ = (0..).zip(sent.iter().zip(&worker.sent));
            let same = if worker.finished {
                // On the fast path, the kernel completes the checksum later.
                let at = checksum_offset(sent, *interface);
                differ.all(|(n, (a, b))| a == b || (at..at + 2).contains(&n))
            } else {
                differ.all(|(_, (a, b))| a == b)
            };
            assert!(same, "{sent:02x?}\n{:02x?}", worker.sent);
        }
    }
    tried
}

/// Returns the offset of the transport checksum in a frame that is sent on the interface `port`.
pub(crate) fn checksum_offset(frame: &[u8], interface: InterfaceId) -> usize {
    let ip = match (interface, frame[12]) {
        (InterfaceId::UNDERLAY, 0x86) => 84,
        (InterfaceId::UNDERLAY, _) => 64,
        _ => ETHERNET,
    };
    let (header, protocol) = if frame[ip] >> 4 == 4 {
        (20, frame[ip + 9])
    } else {
        (40, frame[ip + 6])
    };
    ip + header + if protocol == 6 { 16 } else { 6 }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a UDP datagram from the pod on the interface [`INTERFACE`] to the pod on the interface
    /// [`SECOND_POD`].
    fn datagram(updates: &[FibUpdate]) -> Vec<u8> {
        let interface = updates.iter().find_map(|update| match update {
            FibUpdate::PutInterface {
                id: INTERFACE,
                interface,
            } => Some(*interface),
            _ => None,
        });
        let interface = interface.expect("the pod's port");
        let mut frame = [interface.gateway_mac.0, interface.mac.0].concat();
        frame.extend([8, 0]);
        let mut ip = [
            0x45, 0, 0, 28, 0, 0, 0x40, 0, 64, 17, 0, 0, 10, 244, 1, 2, 10, 244, 1, 3,
        ];
        let words = ip
            .chunks_exact(2)
            .map(|w| u32::from(w[0]) << 8 | u32::from(w[1]));
        let sum: u32 = words.sum();
        let sum = !u16::try_from((sum & 0xffff) + (sum >> 16)).expect("folded");
        ip[10..12].copy_from_slice(&sum.to_be_bytes());
        frame.extend(ip);
        frame.extend([0x30, 0, 0x30, 1, 0, 8, 0, 0]);
        frame
    }

    #[test]
    fn removing_an_address_invalidates_its_cached_lookup() {
        let all = updates(1, true);
        let frame = datagram(&all);
        let mut node = FuzzNode::new(IpAddr::from([192, 0, 2, 1]), all, false);
        let tried = |node: &mut FuzzNode| {
            node.trial
                .run_frame(TestProgram::Pod, &frame)
                .expect("the kernel runs it")
        };
        for _ in 0..2 {
            let carried = tried(&mut node);
            assert!(
                matches!(carried, TestRunVerdict::Forwarded(SECOND_POD, _)),
                "{carried:?}"
            );
        }
        // Remove only the address, and keep its port.
        let gone = FibUpdate::RemoveLocal {
            network: NetworkId(0),
            address: IpAddr::from([10, 244, 1, 3]),
        };
        node.trial.fast_path.withdraw(&gone).expect("removed");
        assert_eq!(tried(&mut node), TestRunVerdict::Passed);
    }
}
