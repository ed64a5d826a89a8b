//! Offloads the NAT of busy Service connections to the fast path (`router/bpf/nat_offload.h`). The
//! eBPF programs report candidate connections. For each one, the agent installs in the fast path
//! the same address rewrites that the kernel applies.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::Bound;

use aya::Ebpf;
use aya::maps::{MapData, RingBuf};
use viaduct_fib::Protocol;

use super::conntrack::{self, CtEntry};
use super::kernel_nat::BpfFlowTuple;
use super::keys::to_mapped_octets;
use super::maps::BpfMap;
use super::mirror::MapOps;
use super::{failed, format_error_chain};
use crate::error::RouterError;
use crate::sys::{coarse_now, now};

/// The maximum number of offloaded connections. This is half of `MAX_CT_ENTRIES` in
/// `conntrack.h`, because each connection needs one map entry per direction.
const MAX_CONNECTIONS: usize = 32_768;
/// The maximum number of offloaded connections per client.
const MAX_PER_CLIENT: usize = MAX_CONNECTIONS / 8;
/// The time in nanoseconds that a connection stays offloaded to the fast path after the kernel last
/// forwarded one of the connection's packets. An active connection does not time out, because even
/// an offloaded connection has one packet sent through the kernel every second or two.
const IDLE_TIMEOUT_NS: u64 = 60_000_000_000;
/// The number of offloaded connections that are checked for expiry each second. One batch takes a
/// few milliseconds on the control thread.
const BATCH_SIZE: usize = 2048;

/// The size of the ring buffer record that reports a connection as a candidate for NAT offload
/// (`struct nat_candidate`).
const CANDIDATE_LEN: usize = 48;

/// A busy Service connection whose NAT could be offloaded to the fast path. Its addresses and ports
/// are those after the kernel has applied NAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NatCandidate {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The client address that the backend sees, after any SNAT.
    pub client: SocketAddr,
    /// The backend's address, after DNAT.
    pub backend: SocketAddr,
    /// The ifindex on which the client's packets arrive.
    pub in_ifindex: u32,
    /// The ifindex to which the kernel forwards the client's packets.
    pub out_ifindex: u32,
}

/// The addresses of a Service connection before NAT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OriginalTuple {
    /// The client's address, before any SNAT.
    pub client: SocketAddr,
    /// The Service address that the client connected to.
    pub service: SocketAddr,
}

impl NatCandidate {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; CANDIDATE_LEN] = bytes.first_chunk()?;
        let address = |at: usize| {
            let octets = bytes[at..].first_chunk::<16>();
            octets.map(|it| Ipv6Addr::from(*it).to_canonical())
        };
        let port = |at: usize| bytes[at..].first_chunk().map(|it| u16::from_ne_bytes(*it));
        let word = |at: usize| bytes[at..].first_chunk().map(|it| u32::from_ne_bytes(*it));
        let protocols = [Protocol::Tcp, Protocol::Udp];
        Some(Self {
            protocol: protocols.into_iter().find(|it| it.number() == bytes[36])?,
            client: SocketAddr::new(address(0)?, port(32)?),
            backend: SocketAddr::new(address(16)?, port(34)?),
            in_ifindex: word(40)?,
            out_ifindex: word(44)?,
        })
    }

    /// Returns the NAT map entries for the connection's original and reply directions. Each entry's
    /// key is the 5-tuple that packets in that direction have before they are rewritten.
    fn directions(&self, original: OriginalTuple) -> [(BpfFlowTuple, CtEntry); 2] {
        let flow = |from, to| flow_tuple(self.protocol, from, to);
        let direction = |arrives, nat_tuple, in_ifindex, out_ifindex, is_reply| {
            let entry = CtEntry {
                nat_tuple,
                in_ifindex,
                out_ifindex,
                is_reply,
                ..CtEntry::default()
            };
            (arrives, entry)
        };
        [
            direction(
                flow(original.client, original.service),
                flow(self.client, self.backend),
                self.in_ifindex,
                self.out_ifindex,
                0,
            ),
            direction(
                flow(self.backend, self.client),
                flow(original.service, original.client),
                self.out_ifindex,
                self.in_ifindex,
                1,
            ),
        ]
    }
}

pub(super) fn flow_tuple(protocol: Protocol, from: SocketAddr, to: SocketAddr) -> BpfFlowTuple {
    BpfFlowTuple {
        client: to_mapped_octets(from.ip()),
        backend: to_mapped_octets(to.ip()),
        ports: [from.port(), to.port()],
        protocol: protocol.number(),
        zero: [0; 3],
    }
}

/// Receives NAT offload candidates from the eBPF programs, and manages the offloaded connections.
pub struct NatOffload {
    candidates: RingBuf<MapData>,
    connections: NatOffloadTable<BpfMap<BpfFlowTuple, CtEntry>>,
    /// The BPF map that tells the eBPF programs whether any connection is offloaded, and the value
    /// last written to that map.
    active_flag: (BpfMap<u32, u32>, bool),
}

impl NatOffload {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        let doing = "cannot use the BPF ring buffer of connections";
        let ring = ebpf.take_map("offload_events");
        let ring = ring.ok_or_else(|| RouterError::new(doing, "it is missing"))?;
        Ok(Self {
            candidates: RingBuf::try_from(ring)
                .map_err(|e| failed(doing)(format_error_chain(&e)))?,
            connections: NatOffloadTable::new(BpfMap::from_ebpf(ebpf, conntrack::MAP)?),
            active_flag: (BpfMap::from_ebpf(ebpf, "nat_active")?, false),
        })
    }

    /// Returns the next busy connection that the eBPF programs have reported, if any. A connection
    /// may be reported more than once.
    pub fn next_candidate(&mut self) -> Option<NatCandidate> {
        loop {
            let record = self.candidates.next()?;
            if let Some(lasting) = NatCandidate::parse(&record) {
                return Some(lasting);
            }
        }
    }

    /// Offloads a connection's NAT to the fast path. The offload takes effect after the kernel has
    /// forwarded the connection's next packet. Returns `false` if the table of offloaded
    /// connections is full, or if the client has reached its limit of offloaded connections.
    ///
    /// # Errors
    /// Fails if a BPF map cannot be updated. The kernel then keeps doing the NAT.
    pub fn offload(
        &mut self,
        candidate: &NatCandidate,
        original: OriginalTuple,
    ) -> io::Result<bool> {
        let offloaded = self.connections.offload(candidate, original, now().0)?;
        self.sync_active_flag()?;
        Ok(offloaded)
    }

    /// Offloads a connection immediately, as if the kernel had just NATed a packet in each
    /// direction.
    pub(super) fn simulate(
        &mut self,
        candidate: &NatCandidate,
        original: OriginalTuple,
    ) -> io::Result<()> {
        self.offload(candidate, original)?;
        for (flow, entry) in candidate.directions(original) {
            let entry = entry.validated_at(coarse_now().0);
            NatMap::put(&mut self.connections.map, &flow, &entry)?;
        }
        Ok(())
    }

    /// Inserts one direction of a UDP flow without NAT, as if the kernel had just allowed it under
    /// policy generation 0.
    pub(super) fn simulate_allow(&mut self, from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        let entry = CtEntry::default().validated_at(coarse_now().0);
        NatMap::put(
            &mut self.connections.map,
            &flow_tuple(Protocol::Udp, from, to),
            &entry,
        )
    }

    /// Stops offloading the connections of clients outside the cluster, so that the kernel handles
    /// those connections again. A client counts as external if its packets arrive on the `underlay`
    /// interface.
    pub fn remove_external_clients(&mut self, underlay: u32) {
        self.connections
            .remove_matching(|nat| nat.in_ifindex == underlay);
    }

    /// Removes closed and idle connections. Call this once per second.
    pub fn expire(&mut self) {
        self.connections.expire(now().0);
        // If this fails, the programs only do needless lookups until the next call.
        let _ = self.sync_active_flag();
    }

    fn sync_active_flag(&mut self) -> io::Result<()> {
        let (any, written) = &mut self.active_flag;
        let now = !self.connections.all.is_empty();
        if now != *written {
            any.put(&0, &u32::from(now))?;
            *written = now;
        }
        Ok(())
    }

    /// Returns the number of offloaded connections.
    pub fn count(&self) -> usize {
        self.connections.all.len()
    }
}

/// The BPF map of NAT rewrites, keyed by a packet's tuple before the rewrite.
trait NatMap {
    fn get(&self, flow: &BpfFlowTuple) -> io::Result<Option<CtEntry>>;
    fn put(&mut self, flow: &BpfFlowTuple, nat: &CtEntry) -> io::Result<()>;
    fn delete(&mut self, flow: &BpfFlowTuple) -> io::Result<()>;
}

impl NatMap for BpfMap<BpfFlowTuple, CtEntry> {
    fn get(&self, flow: &BpfFlowTuple) -> io::Result<Option<CtEntry>> {
        Self::get(self, flow)
    }

    fn put(&mut self, flow: &BpfFlowTuple, nat: &CtEntry) -> io::Result<()> {
        MapOps::put(self, flow, nat)
    }

    fn delete(&mut self, flow: &BpfFlowTuple) -> io::Result<()> {
        MapOps::delete(self, flow)
    }
}

/// The key that identifies a client for the per-client limit on offloaded connections. It consists
/// of an ifindex and a source address. IPv6 addresses are truncated to /64, because an external
/// client might own the whole prefix.
type NatQuotaKey = (u32, [u8; 16]);

fn quota_key(request: &BpfFlowTuple, in_ifindex: u32) -> NatQuotaKey {
    let mut address = request.client;
    if Ipv6Addr::from(address).to_ipv4_mapped().is_none() {
        address[8..].fill(0);
    }
    (in_ifindex, address)
}

/// An offloaded connection. The eBPF programs may already have deleted its map entries.
#[derive(Clone, Copy, Debug)]
struct OffloadedConnection {
    reply: BpfFlowTuple,
    client: NatQuotaKey,
    /// When the connection was offloaded.
    since: u64,
}

/// The table of connections whose NAT is offloaded to the fast path. The table installs BPF map
/// entries either for both directions of a connection or for neither.
#[derive(Debug)]
struct NatOffloadTable<T> {
    map: T,
    /// The connections, keyed by the original tuple of the client's packets.
    all: BTreeMap<BpfFlowTuple, OffloadedConnection>,
    clients: BTreeMap<NatQuotaKey, usize>,
    /// The last connection that `expire` checked.
    cursor: Option<BpfFlowTuple>,
}

impl<T: NatMap> NatOffloadTable<T> {
    const fn new(map: T) -> Self {
        Self {
            map,
            all: BTreeMap::new(),
            clients: BTreeMap::new(),
            cursor: None,
        }
    }

    fn offload(
        &mut self,
        candidate: &NatCandidate,
        original: OriginalTuple,
        now: u64,
    ) -> io::Result<bool> {
        let [(request, nat), (reply, back)] = candidate.directions(original);
        if let Some(connection) = self.all.get(&request) {
            let as_wanted = |nat: &CtEntry, now: Option<CtEntry>| {
                now.is_some_and(|it| {
                    it.is_unmanaged == 0
                        && (it.nat_tuple, it.in_ifindex, it.out_ifindex)
                            == (nat.nat_tuple, nat.in_ifindex, nat.out_ifindex)
                })
            };
            if connection.reply == reply
                && as_wanted(&nat, self.map.get(&request)?)
                && as_wanted(&back, self.map.get(&reply)?)
            {
                return Ok(true);
            }
            self.remove(&request);
        }
        let client = quota_key(&request, nat.in_ifindex);
        let others = self.clients.get(&client).copied().unwrap_or(0);
        if self.all.len() >= MAX_CONNECTIONS || others >= MAX_PER_CLIENT {
            return Ok(false);
        }
        self.map.put(&reply, &back)?;
        if let Err(error) = self.map.put(&request, &nat) {
            let _ = self.map.delete(&reply);
            return Err(error);
        }
        let connection = OffloadedConnection {
            reply,
            client,
            since: now,
        };
        self.all.insert(request, connection);
        self.clients.insert(client, others + 1);
        Ok(true)
    }

    fn remove(&mut self, request: &BpfFlowTuple) {
        let Some(connection) = self.all.remove(request) else {
            return;
        };
        let OffloadedConnection {
            reply: answers,
            client,
            ..
        } = connection;
        let _ = self.map.delete(request);
        if self.reply_entry(request, &answers).is_some() {
            let _ = self.map.delete(&answers);
        }
        if let Some(count) = self.clients.get_mut(&client) {
            *count -= 1;
            if *count == 0 {
                self.clients.remove(&client);
            }
        }
    }

    /// Returns the NAT map entry for a connection's reply direction. Returns `None` if a newer
    /// connection with the same reply tuple has replaced that entry.
    fn reply_entry(&self, request: &BpfFlowTuple, reply: &BpfFlowTuple) -> Option<CtEntry> {
        let back = self.map.get(reply).ok()??;
        let own = back.nat_tuple.client == request.backend
            && back.nat_tuple.backend == request.client
            && back.nat_tuple.ports == [request.ports[1], request.ports[0]];
        own.then_some(back)
    }

    fn remove_matching(&mut self, predicate: impl Fn(&CtEntry) -> bool) {
        let is_one = |asks: &&BpfFlowTuple| {
            self.map
                .get(asks)
                .is_ok_and(|it| it.as_ref().is_some_and(&predicate))
        };
        let gone: Vec<BpfFlowTuple> = self.all.keys().filter(is_one).copied().collect();
        for asks in &gone {
            self.remove(asks);
        }
    }

    /// Checks the next batch of offloaded connections. Removes those that are idle, and those that
    /// the eBPF programs have detected as closed.
    fn expire(&mut self, now: u64) {
        let from = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.all.range((from, Bound::Unbounded)).take(BATCH_SIZE);
        let next: Vec<(BpfFlowTuple, OffloadedConnection)> =
            next.map(|(asks, it)| (*asks, *it)).collect();
        self.cursor = match next.last() {
            Some((asks, _)) if next.len() == BATCH_SIZE => Some(*asks),
            _ => None,
        };
        for (request, connection) in next {
            let nat = self.map.get(&request).ok().flatten();
            let back = self.reply_entry(&request, &connection.reply);
            let last = nat
                .zip(back)
                .map(|(nat, back)| nat.validated_ns.max(back.validated_ns));
            let lives = last.is_some_and(|last| {
                now.saturating_sub(last.max(connection.since)) < IDLE_TIMEOUT_NS
            });
            if !lives {
                self.remove(&request);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An in-memory NAT map and its capacity.
    struct FakeNatMap(BTreeMap<BpfFlowTuple, CtEntry>, usize);

    impl NatMap for FakeNatMap {
        fn get(&self, flow: &BpfFlowTuple) -> io::Result<Option<CtEntry>> {
            Ok(self.0.get(flow).copied())
        }

        fn put(&mut self, flow: &BpfFlowTuple, nat: &CtEntry) -> io::Result<()> {
            if self.0.len() >= self.1 {
                return Err(io::Error::from_raw_os_error(libc::E2BIG));
            }
            self.0.insert(*flow, *nat);
            Ok(())
        }

        fn delete(&mut self, flow: &BpfFlowTuple) -> io::Result<()> {
            self.0.remove(flow);
            Ok(())
        }
    }

    fn connections(capacity: usize) -> NatOffloadTable<FakeNatMap> {
        NatOffloadTable::new(FakeNatMap(BTreeMap::new(), capacity))
    }

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("an address and a port")
    }

    /// Builds a connection from the given client port to the given backend.
    fn connection_to(port: u16, backend: &str) -> (NatCandidate, OriginalTuple) {
        let client = SocketAddr::new(address("192.0.2.50:0").ip(), port);
        let candidate = NatCandidate {
            protocol: Protocol::Tcp,
            client,
            backend: address(backend),
            in_ifindex: 2,
            out_ifindex: 7,
        };
        let service = address("192.0.2.1:30080");
        (candidate, OriginalTuple { client, service })
    }

    #[test]
    fn both_directions_are_installed_or_neither() {
        let mut all = connections(3);
        let (candidate, original) = connection_to(4000, "10.244.1.2:8080");
        assert!(all.offload(&candidate, original, 0).expect("there is room"));
        let (request, nat) = (
            flow_tuple(Protocol::Tcp, original.client, original.service),
            flow_tuple(Protocol::Tcp, candidate.client, candidate.backend),
        );
        assert_eq!(all.map.0[&request].nat_tuple, nat);
        let reply = flow_tuple(Protocol::Tcp, candidate.backend, candidate.client);
        let back = all.map.0[&reply];
        assert_eq!(
            back.nat_tuple,
            flow_tuple(Protocol::Tcp, original.service, original.client)
        );
        assert_eq!(
            (
                back.in_ifindex,
                back.out_ifindex,
                back.is_reply,
                back.validated_ns
            ),
            (7, 2, 1, 0)
        );
        // The map has room for only one more direction.
        let (second, original) = connection_to(4001, "10.244.1.2:8080");
        assert!(all.offload(&second, original, 0).is_err());
        assert_eq!((all.map.0.len(), all.all.len()), (2, 1));
    }

    #[test]
    fn one_client_cannot_exceed_its_quota() {
        let mut all = connections(usize::MAX);
        let mut settle = |port| {
            let (candidate, original) = connection_to(port, "10.244.1.2:8080");
            all.offload(&candidate, original, 0).expect("there is room")
        };
        assert!((0..4096).all(&mut settle));
        assert!(!settle(5000));
        assert!(settle(0), "it is there");
    }

    #[test]
    fn closed_and_idle_connections_expire() {
        let mut all = connections(100);
        for port in 1..=3 {
            let (candidate, original) = connection_to(port, "10.244.1.2:8080");
            assert!(all.offload(&candidate, original, 0).expect("there is room"));
        }
        let asks: Vec<BpfFlowTuple> = all.all.keys().copied().collect();
        // An eBPF program has seen the first connection close, and the kernel still forwards the
        // second.
        all.map.0.remove(&asks[0]);
        all.map
            .0
            .get_mut(&asks[1])
            .expect("it is there")
            .validated_ns = IDLE_TIMEOUT_NS;
        all.expire(IDLE_TIMEOUT_NS - 1);
        assert_eq!(all.all.len(), 2);
        all.expire(IDLE_TIMEOUT_NS);
        assert_eq!((all.all.len(), all.map.0.len()), (1, 2));
        all.expire(2 * IDLE_TIMEOUT_NS);
        assert!(all.all.is_empty() && all.map.0.is_empty() && all.clients.is_empty());
    }

    /// Checks that a connection's old NAT entries are replaced when the client reuses its source
    /// port and the kernel picks a different backend.
    #[test]
    fn new_backend_replaces_the_old_entry() {
        let mut all = connections(100);
        for backend in ["10.244.1.2:8080", "10.244.1.3:8080"] {
            let (candidate, original) = connection_to(4000, backend);
            assert!(all.offload(&candidate, original, 0).expect("there is room"));
            assert_eq!((all.all.len(), all.map.0.len()), (1, 2));
        }
        let (second, client) = (address("10.244.1.3:8080"), address("192.0.2.50:4000"));
        let reply = flow_tuple(Protocol::Tcp, second, client);
        assert!(all.map.0.contains_key(&reply));
    }
}
