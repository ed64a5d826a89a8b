//! The configuration and the state of a pod's memif endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ipnet::IpNet;
use viaduct_encap::MacAddr;
use viaduct_fib::InterfaceId;

/// The size of a table with one bit for each port.
const TABLE_BYTES: usize = 8192;

/// A pod interface that has a memif endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemifEndpoint {
    /// The interface's ID.
    pub interface: InterfaceId,
    /// The index of the veth's host end.
    pub ifindex: u32,
    /// The pod's network namespace.
    pub namespace: PathBuf,
    /// The MAC of the veth's end in that namespace.
    pub mac: MacAddr,
    /// The MAC of the host end.
    pub gateway_mac: MacAddr,
    /// The MAC to which frames are addressed until the client has sent one.
    pub client_mac: MacAddr,
    /// The pod's IPs.
    pub addresses: Vec<IpAddr>,
    /// The TCP ports whose packets the client receives.
    pub tcp: Vec<RangeInclusive<u16>>,
    /// The UDP ports whose packets the client receives.
    pub udp: Vec<RangeInclusive<u16>>,
    /// The SCTP ports whose packets the client receives.
    pub sctp: Vec<RangeInclusive<u16>>,
    /// The other IP protocols that the client receives. ICMP includes ICMPv6.
    pub protocols: BTreeSet<u8>,
    /// The granted prefixes whose packets the client receives, of any protocol.
    pub prefixes: Vec<IpNet>,
}

/// The state and the counters of a memif endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemifStatus {
    /// Whether the socket listens.
    pub listening: bool,
    /// The reason why it does not. The agent keeps trying.
    pub error: Option<String>,
    /// The name of the connected client.
    pub client: Option<String>,
    /// The worker of each ring from the pod.
    pub rx_workers: Vec<usize>,
    /// The worker of each ring to the pod.
    pub tx_workers: Vec<usize>,
    /// The size of the client's regions.
    pub region_bytes: u64,
    /// The packets from the pod.
    pub rx_packets: u64,
    /// Those of them that took the ordinary path.
    pub rx_ordinary: u64,
    /// The packets to the pod.
    pub tx_packets: u64,
    /// Those of them that took the ordinary path.
    pub tx_ordinary: u64,
    /// The packets to the pod that found the ordinary path's queue full.
    pub tap_drops: u64,
    /// The ended and refused connections, by reason.
    pub disconnects: BTreeMap<&'static str, u64>,
    /// The description of the last one.
    pub last_disconnect: Option<String>,
}

/// An endpoint's state, which its thread shares with the workers and the control plane.
#[derive(Debug)]
pub(crate) struct EndpointState {
    pub(crate) config: MemifEndpoint,
    /// The tables of the TCP, UDP and SCTP ports, and of the protocol numbers.
    pub(super) port_bits: Vec<u8>,
    pub(super) is_removed: AtomicBool,
    /// Whether the pod has lost or changed the endpoint. An agent that exits only removes it.
    pub(super) is_withdrawn: AtomicBool,
    pub(crate) rx_packets: AtomicU64,
    pub(super) rx_ordinary: AtomicU64,
    pub(super) tx_packets: AtomicU64,
    pub(crate) tx_ordinary: AtomicU64,
    /// Workers never lock it.
    status: Mutex<MemifStatus>,
}

impl EndpointState {
    pub(super) fn new(config: MemifEndpoint) -> Self {
        let numbers = config.protocols.iter().copied().map(u16::from);
        let protocols: Vec<_> = numbers.map(|it| it..=it).collect();
        let tables = [&config.tcp, &config.udp, &config.sctp, &protocols];
        let mut port_bits = vec![0; tables.len() * TABLE_BYTES];
        for (bits, ranges) in port_bits.chunks_mut(TABLE_BYTES).zip(tables) {
            for port in ranges.iter().cloned().flatten() {
                bits[usize::from(port / 8)] |= 1 << (port % 8);
            }
        }
        Self {
            config,
            port_bits,
            is_removed: false.into(),
            is_withdrawn: false.into(),
            rx_packets: 0.into(),
            rx_ordinary: 0.into(),
            tx_packets: 0.into(),
            tx_ordinary: 0.into(),
            status: Mutex::default(),
        }
    }

    /// Returns whether the endpoint stands in for the NIC, as in benchmarks.
    #[inline]
    pub(crate) fn is_underlay(&self) -> bool {
        self.config.interface == InterfaceId::UNDERLAY
    }

    #[inline]
    pub(super) fn has_port(&self, is_udp: bool, port: u16) -> bool {
        let bits = self
            .port_bits
            .get(usize::from(is_udp) * TABLE_BYTES + usize::from(port / 8));
        bits.is_some_and(|it| it >> (port % 8) & 1 != 0)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, MemifStatus> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn status(&self) -> MemifStatus {
        MemifStatus {
            rx_ordinary: self.rx_ordinary.load(Relaxed),
            rx_packets: self.rx_packets.load(Relaxed),
            tx_ordinary: self.tx_ordinary.load(Relaxed),
            tx_packets: self.tx_packets.load(Relaxed),
            ..self.lock().clone()
        }
    }
}
