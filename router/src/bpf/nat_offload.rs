//! Offloads the NAT of busy Service connections to the fast path
//! (`router/bpf/services/nat_offload.h`). The eBPF programs report candidate connections. For each
//! one, the agent installs in the fast path the same address rewrites that the kernel applies.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use aya::Ebpf;
use aya::maps::{MapData, RingBuf};
use viaduct_ir::Protocol;
use zerocopy::FromBytes;

use super::flow_entry::{FlowEntry, FlowTuple};
use super::flow_table::{FlowOperation, FlowTable};
use super::maps::BpfMap;
use super::{failed, format_error_chain};
use crate::error::RouterError;
use crate::sys::coarse_now;

/// `struct nat_candidate`.
#[repr(C)]
#[derive(Clone, Copy, FromBytes)]
struct RawCandidate {
    tuple: FlowTuple,
    in_ifindex: u32,
    out_ifindex: u32,
}
bpf_struct! { RawCandidate = nat_candidate { tuple, in_ifindex, out_ifindex } }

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
        let raw = RawCandidate::read_from_bytes(bytes).ok()?;
        let (client, backend) = raw.tuple.ends();
        let mut protocols = [Protocol::Tcp, Protocol::Udp].into_iter();
        Some(Self {
            protocol: protocols.find(|it| it.number() == raw.tuple.protocol)?,
            client,
            backend,
            in_ifindex: raw.in_ifindex,
            out_ifindex: raw.out_ifindex,
        })
    }
}

/// Receives NAT offload candidates from the eBPF programs, and adds their NAT to the flow table.
pub struct NatOffload {
    candidates: RingBuf<MapData>,
    table: Arc<FlowTable>,
    external: BpfMap<u32, u64>,
}

impl NatOffload {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf, table: &Arc<FlowTable>) -> Result<Self, RouterError> {
        let doing = "cannot use the BPF ring buffer of connections";
        let ring = ebpf.take_map("offload_events");
        let ring = ring.ok_or_else(|| RouterError::new(doing, "it is missing"))?;
        Ok(Self {
            candidates: RingBuf::try_from(ring)
                .map_err(|e| failed(doing)(format_error_chain(&e)))?,
            table: Arc::clone(table),
            external: BpfMap::from_ebpf(ebpf, "external_nat")?,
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
    /// forwarded the connection's next packet. Returns `false` if the flow table has no room.
    ///
    /// # Errors
    /// Returns the bpf(2) error. The kernel then keeps doing the NAT.
    pub fn offload(&self, candidate: &NatCandidate, original: OriginalTuple) -> io::Result<bool> {
        self.set_nat(candidate, original, 0)
    }

    /// Offloads a connection as if the kernel had NATed a packet each way at `validated_ns`.
    pub(super) fn set_nat(
        &self,
        candidate: &NatCandidate,
        original: OriginalTuple,
        validated_ns: u64,
    ) -> io::Result<bool> {
        let before = FlowTuple::new(candidate.protocol, original.client, original.service);
        let request = FlowEntry {
            validated_ns,
            nat_tuple: FlowTuple::new(candidate.protocol, candidate.client, candidate.backend),
            in_ifindex: candidate.in_ifindex,
            out_ifindex: candidate.out_ifindex,
            ..FlowEntry::default()
        };
        let reply = FlowEntry {
            nat_tuple: before.reversed(),
            in_ifindex: request.out_ifindex,
            out_ifindex: request.in_ifindex,
            is_reply: 1,
            ..request
        };
        let commands = [(before, request), (request.nat_tuple.reversed(), reply)]
            .map(|(tuple, entry)| FlowOperation::SetNat.on(tuple, &entry));
        Ok(self.table.run(&commands)? == 0)
    }

    /// Turns on the offload of external clients' connections, until it is unused for a minute.
    ///
    /// # Errors
    /// Returns the bpf(2) error.
    pub fn serve_external_clients(&self) -> io::Result<()> {
        self.set_has_ipsec(false)?;
        self.external.write(&0, &coarse_now().0)
    }

    /// Leaves all packets of external clients to the kernel while the host has IPsec policies.
    ///
    /// # Errors
    /// Returns the bpf(2) error.
    pub fn set_has_ipsec(&self, has_ipsec: bool) -> io::Result<()> {
        self.external.write(&1, &u64::from(!has_ipsec))
    }
}
