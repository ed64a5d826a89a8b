//! Native routing: maintains the map of on-link nodes, and probes them.
//! `router/bpf/forward/native.h` describes the protocol.
//!
//! Unlike the fast path's FIB, the map keeps a node's entry while its next hop is updated or
//! unresolved, because the node may still be sending native packets.

mod probe;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use aya::Ebpf;
use ipnet::IpNet;
use socket2::{Domain, Socket, Type};
use viaduct_encap::Vni;
use viaduct_fib::{FibUpdate, Network, NextHop, NextHopState, TunnelId};

use self::probe::Message;
use super::TunnelPath;
use super::maps::{BpfMap, MirroredArray, RepairMap};
use super::mirror::MapOps;
use crate::error::RouterError;
use crate::forward::DEFAULT_NETWORK;
use crate::sys::{now, send_frame};

/// The lifetime of a lease, in nanoseconds. It outlasts one lost probe.
const LEASE_NS: u64 = 3_000_000_000;
/// After this many probes without a lease, a node is probed only once in this many seconds.
const BACKOFF_ROUNDS: u32 = 10;
/// The BPF maps of native routing.
pub(super) const MAPS: [&str; 3] = ["native_config", "native_peers", "native_leases"];

/// Mirrors `struct native_config`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct NativeConfig {
    vni: u32,
    udp_port: [u8; 2],
    probing: [u8; 2],
}
bpf_struct! { NativeConfig = native_config { vni, udp_port, probing } }

/// The direct path to another node for one address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NativePath {
    /// The node's next hop in the default network.
    pub tunnel: TunnelId,
    /// Whether the path is for IPv6 pod traffic.
    pub ipv6: bool,
}

impl NativePath {
    fn new(tunnel: TunnelId, prefix: IpNet) -> Self {
        let ipv6 = prefix.addr().is_ipv6();
        Self { tunnel, ipv6 }
    }

    fn lease_index(self) -> u32 {
        2 * self.tunnel.0 + u32::from(self.ipv6)
    }
}

/// The state of the direct path to an on-link node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NativeState {
    /// The path has a lease, so the fast path sends on it.
    Proven,
    /// The node has not responded to recent probes.
    NoResponse,
    /// This node has no overlay address in the path's family to send probes from.
    NoSource,
    /// The node has an IPv6 VTEP, and this node's VXLAN device drops a zero UDP checksum. The
    /// device would drop the native packets that need the kernel.
    ZeroChecksumRejected,
}

/// A direct path that has gained or lost its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NativeChange {
    /// The other node's underlay address.
    pub vtep: IpAddr,
    /// Whether the path is for IPv6 pod traffic.
    pub ipv6: bool,
    /// Whether the path has a lease.
    pub proven: bool,
}

struct Peer {
    vtep: IpAddr,
    /// The destination and source MAC of frames to the node.
    macs: [u8; 12],
    /// The rounds of probing since each family last had a lease, IPv4 first.
    misses: [u32; 2],
}

/// The BPF maps and the probing state of native routing.
pub(crate) struct NativeRouting {
    config: MirroredArray<NativeConfig>,
    headers: MirroredArray<TunnelPath>,
    leases: BpfMap<u32, u64>,
    socket: Socket,
    network: Option<Network>,
    /// Whether to probe and respond to nodes with an IPv4 and an IPv6 VTEP.
    probing: [bool; 2],
    peers: BTreeMap<TunnelId, Peer>,
    /// The default network's routes.
    routes: BTreeMap<IpNet, TunnelId>,
    /// The same routes by path, shortest prefix first.
    prefixes: BTreeMap<NativePath, BTreeSet<(u8, IpAddr)>>,
}

impl NativeRouting {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        let [config, peers, leases] = MAPS;
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None).map_err(|e| {
            let doing = "cannot open a packet socket for the probes of native routing";
            RouterError::new(doing, e.to_string())
        })?;
        Ok(Self {
            config: MirroredArray::from_ebpf(ebpf, config)?,
            headers: MirroredArray::from_ebpf(ebpf, peers)?,
            leases: BpfMap::from_ebpf(ebpf, leases)?,
            socket,
            network: None,
            probing: [true; 2],
            peers: BTreeMap::new(),
            routes: BTreeMap::new(),
            prefixes: BTreeMap::new(),
        })
    }

    /// Applies a FIB update. Call this before the fast path gets the update, so that a changed next
    /// hop never has its predecessor's lease.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written. [`repair`](Self::repair) retries it.
    pub(crate) fn apply(&mut self, update: &FibUpdate) -> Result<(), RouterError> {
        match *update {
            FibUpdate::PutNetwork { id, network } if id == DEFAULT_NETWORK => {
                self.network = Some(network);
                return self.write_config();
            }
            FibUpdate::PutRemote {
                network,
                prefix,
                tunnel,
            } if network == DEFAULT_NETWORK => {
                self.remove_route(prefix);
                self.routes.insert(prefix, tunnel);
                let prefixes = self.prefixes.entry(NativePath::new(tunnel, prefix));
                prefixes.or_default().insert(by_length(prefix));
            }
            FibUpdate::RemoveRemote { network, prefix } if network == DEFAULT_NETWORK => {
                self.remove_route(prefix);
            }
            FibUpdate::PutNextHop {
                tunnel,
                ref next_hop,
            } => return self.put_peer(tunnel, next_hop),
            FibUpdate::RemoveNextHop { tunnel } => return self.remove_peer(tunnel),
            _ => {}
        }
        Ok(())
    }

    fn remove_route(&mut self, prefix: IpNet) {
        let Some(tunnel) = self.routes.remove(&prefix) else {
            return;
        };
        let path = NativePath::new(tunnel, prefix);
        let prefixes = self.prefixes.entry(path).or_default();
        prefixes.remove(&by_length(prefix));
        if prefixes.is_empty() {
            self.prefixes.remove(&path);
        }
    }

    fn put_peer(&mut self, id: TunnelId, next_hop: &NextHop) -> Result<(), RouterError> {
        let vtep = next_hop.vtep;
        let known = self.peers.get(&id).filter(|peer| peer.vtep == vtep);
        let tunnel = match &next_hop.state {
            NextHopState::Resolved(tunnel) if next_hop.on_link => tunnel,
            NextHopState::Unresolved if known.is_some() => return Ok(()),
            _ => return self.remove_peer(id),
        };
        let macs: [u8; 12] = tunnel.template().first_chunk().copied().unwrap_or_default();
        let is_new = known.is_none_or(|peer| peer.macs != macs);
        let doing = "cannot add a node to native routing";
        let done = self.headers.set(id.0, TunnelPath::received(tunnel), doing);
        if !is_new {
            return done;
        }
        let misses = [1; 2];
        self.peers.insert(id, Peer { vtep, macs, misses });
        done.and(self.end_leases(id))
    }

    fn remove_peer(&mut self, id: TunnelId) -> Result<(), RouterError> {
        if self.peers.remove(&id).is_none() {
            return Ok(());
        }
        let doing = "cannot remove a node from native routing";
        self.headers.unset(&id.0, doing).and(self.end_leases(id))
    }

    fn end_leases(&mut self, tunnel: TunnelId) -> Result<(), RouterError> {
        let paths = [false, true].map(|ipv6| NativePath { tunnel, ipv6 });
        let mut paths = paths.into_iter();
        let done = paths.try_for_each(|path| self.leases.put(&path.lease_index(), &0));
        done.map_err(|e| RouterError::new("cannot end a lease of native routing", e.to_string()))
    }

    /// Gives each path a lease that never ends, for test runs.
    pub(super) fn simulate_leases(&mut self) -> Result<(), RouterError> {
        let mut paths = self.prefixes.keys();
        let done = paths.try_for_each(|path| self.leases.put(&path.lease_index(), &u64::MAX));
        done.map_err(|e| RouterError::new("cannot write a lease of native routing", e.to_string()))
    }

    fn write_config(&mut self) -> Result<(), RouterError> {
        let Some(network) = self.network else {
            return Ok(());
        };
        let config = NativeConfig {
            vni: network.vni.get(),
            udp_port: network.udp_port.to_be_bytes(),
            probing: self.probing.map(u8::from),
        };
        self.config
            .set(0, config, "cannot configure native routing")
    }

    /// Allows or forbids native routing with the nodes that have an IPv6 VTEP.
    ///
    /// # Errors
    /// Fails if a map entry cannot be written. [`repair`](Self::repair) retries it.
    pub(crate) fn allow_ipv6_vteps(&mut self, allowed: bool) -> Result<(), RouterError> {
        self.probing[1] = allowed;
        self.write_config()
    }

    /// Returns the state of each direct path. Nodes that are not on-link have none.
    pub(crate) fn states(&self) -> BTreeMap<NativePath, NativeState> {
        let state = |&path: &NativePath| {
            let peer = self.peers.get(&path.tunnel)?;
            let state = if self.has_lease(path) {
                NativeState::Proven
            } else if !self.is_probing(peer) {
                NativeState::ZeroChecksumRejected
            } else if self.source(path).is_none() {
                NativeState::NoSource
            } else {
                NativeState::NoResponse
            };
            Some((path, state))
        };
        self.prefixes.keys().filter_map(state).collect()
    }

    fn is_probing(&self, peer: &Peer) -> bool {
        let [v4, v6] = self.probing;
        if peer.vtep.is_ipv4() { v4 } else { v6 }
    }

    fn has_lease(&self, path: NativePath) -> bool {
        let deadline = self.leases.get(&path.lease_index());
        deadline.is_ok_and(|it| it.is_some_and(|deadline| now().0 < deadline))
    }

    fn source(&self, path: NativePath) -> Option<IpAddr> {
        let network = self.network?;
        if path.ipv6 {
            network.overlay_v6.map(IpAddr::V6)
        } else {
            network.overlay_v4.map(IpAddr::V4)
        }
    }

    /// Sends a message to the first address of the path's shortest prefix in the cluster.
    fn send(&self, message: Message, path: NativePath, link: &ProbeLink<'_>) -> Option<()> {
        let peer = self.peers.get(&path.tunnel)?;
        let vni = self.network.filter(|_| self.is_probing(peer))?.vni;
        let mut addresses = self.prefixes.get(&path)?.iter().map(|(_, first)| *first);
        let to = addresses.find(|it| *it != peer.vtep && (link.in_cluster)(vni, *it))?;
        let frame = message.to_frame(&peer.macs, self.source(path)?, to)?;
        // A message that cannot be sent is like one that is lost.
        send_frame(&self.socket, link.ifindex, &frame).ok()
    }

    /// Runs one round of probing, and returns the changes since the last one. Call this once a
    /// second.
    pub(crate) fn probe(&mut self, link: &ProbeLink<'_>) -> Vec<NativeChange> {
        let mut changes = Vec::new();
        for (path, state) in self.states() {
            let Some(peer) = self.peers.get_mut(&path.tunnel) else {
                continue;
            };
            let (vtep, ipv6, proven) = (peer.vtep, path.ipv6, state == NativeState::Proven);
            let [v4, v6] = &mut peer.misses;
            let misses = if ipv6 { v6 } else { v4 };
            if proven != (*misses == 0) {
                changes.push(NativeChange { vtep, ipv6, proven });
            }
            *misses = if proven { 0 } else { misses.saturating_add(1) };
            if *misses < BACKOFF_ROUNDS || misses.is_multiple_of(BACKOFF_ROUNDS) {
                self.send(Message::Probe(now().0 + LEASE_NS), path, link);
            }
        }
        changes
    }

    /// Stops responding to probes, and revokes the other nodes' leases. Native packets are still
    /// accepted.
    pub(crate) fn revoke(&mut self, link: &ProbeLink<'_>) {
        let probing = std::mem::take(&mut self.probing);
        // If this fails, the programs stop responding once the heartbeat is stale.
        let _ = self.write_config();
        self.probing = probing;
        for &path in self.prefixes.keys() {
            self.send(Message::Revoke, path, link);
        }
    }

    /// Retries failed map writes, and returns the number of entries that another process changed.
    pub(super) fn repair(&mut self) -> usize {
        self.config.repair() + self.headers.repair()
    }

    /// Returns a message for each map that is out of sync.
    pub(super) fn problems(&self) -> impl Iterator<Item = String> {
        [self.config.problem(), self.headers.problem()]
            .into_iter()
            .flatten()
    }
}

/// The context in which probes are sent.
pub(crate) struct ProbeLink<'a> {
    /// The ifindex of the underlay interface.
    pub(crate) ifindex: u32,
    /// Returns whether an address is in a network's cluster prefixes. The FIB also has routes to
    /// the nodes' own addresses, which must not be probed.
    pub(crate) in_cluster: &'a dyn Fn(Vni, IpAddr) -> bool,
}

fn by_length(prefix: IpNet) -> (u8, IpAddr) {
    (prefix.prefix_len(), prefix.network())
}
