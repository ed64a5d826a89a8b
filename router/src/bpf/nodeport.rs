//! The connections that the fast path opens for external clients
//! (`router/bpf/services/nodeport.h`).

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aya::{Ebpf, EbpfLoader};
use viaduct_ir::Protocol;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::flow_entry::{FlowEntry, FlowTuple, REPLY_ZONE, REQUEST_ZONE};
use super::flow_table::{FlowCommand, FlowOperation, FlowTable};
use super::maps::BpfArray;
use super::mirror::MapOps;
use crate::error::RouterError;
use crate::pins::FORWARDING_MAP;
use crate::sys::now;

/// The maps of `nodeport.h`.
pub(super) const MAPS: [&str; 2] = ["nodeport_holds", "nodeport_lease"];
/// `1 << PORT_HOLD_BITS`.
const HOLD_CELLS: u32 = 1 << 18;

/// `struct nodeport_state`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, FromBytes, Immutable, IntoBytes)]
struct State {
    first_ack: u32,
    fin_ack: [u32; 2],
    fin: [u8; 2],
    answered: u8,
    established: u8,
    reset: u8,
    urgent: u8,
    backend_closed_first: u8,
    closing: u8,
    backend_ack: u32,
}
bpf_struct! { State = nodeport_state {
    first_ack, fin_ack, fin, answered, established, reset, urgent, backend_closed_first, closing,
    backend_ack
} }

/// `struct port_hold`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PortHold {
    until_seconds: u32,
    owner: u32,
}
bpf_struct! { PortHold = port_hold { until_seconds, owner } }

/// A snapshot of a TCP connection that only the fast path knows.
#[derive(Clone, Copy, Debug)]
pub struct NodePortConnection {
    tuple: FlowTuple,
    nat_tuple: FlowTuple,
    opened_ns: u64,
    state: State,
}

impl NodePortConnection {
    fn new(key: &FlowTuple, entry: &FlowEntry) -> Self {
        let state = State::read_from_prefix(entry.ends.as_bytes());
        Self {
            tuple: FlowTuple { zone: 0, ..*key },
            nat_tuple: entry.nat_tuple,
            opened_ns: entry.opened_ns,
            state: state.unwrap_or_default().0,
        }
    }

    /// Returns the commands that remove the request's and the reply's entry.
    fn removals(&self) -> [FlowCommand; 2] {
        let keys = [
            (REQUEST_ZONE, self.tuple),
            (REPLY_ZONE, self.nat_tuple.reversed()),
        ];
        keys.map(|(zone, tuple)| {
            FlowOperation::Remove.on(FlowTuple { zone, ..tuple }, &FlowEntry::default())
        })
    }

    /// Returns the client and the frontend.
    pub fn original(&self) -> (SocketAddr, SocketAddr) {
        self.tuple.ends()
    }

    /// Returns the source after SNAT, and the backend.
    pub fn translated(&self) -> (SocketAddr, SocketAddr) {
        self.nat_tuple.ends()
    }

    /// Returns the time since the first SYN.
    pub fn age(&self) -> Duration {
        Duration::from_nanos(now().0.saturating_sub(self.opened_ns))
    }

    /// Returns whether the handshake is complete.
    pub const fn is_established(&self) -> bool {
        self.state.established != 0
    }

    /// Returns whether the backend has sent a SYN.
    #[must_use]
    pub const fn is_answered(&self) -> bool {
        self.state.answered != 0
    }

    /// Returns whether the last packet was a plausible RST.
    pub const fn is_reset(&self) -> bool {
        self.state.reset != 0
    }

    /// Returns whether the fast path has dropped a packet that needs the kernel.
    pub const fn is_urgent(&self) -> bool {
        self.state.urgent != 0
    }

    /// Returns how many of the two ends have sent a FIN.
    pub fn closed_ends(&self) -> usize {
        self.state.fin.iter().filter(|&&state| state != 0).count()
    }
}

/// Lists the connections. This reads the whole table.
fn list(flows: &FlowTable) -> io::Result<Vec<NodePortConnection>> {
    let mut all = Vec::new();
    flows.visit(|key, entry| {
        all.extend((key.zone == REQUEST_ZONE).then(|| NodePortConnection::new(key, entry)));
        None
    })?;
    Ok(all)
}

/// Returns the pin of the reserved ports, in layout 1. It exists while there may be connections.
pub(super) fn pin_path(pins: &Path) -> PathBuf {
    pins.join(format!("{FORWARDING_MAP}nodeport_holds-1"))
}

/// Configures the loader to pin the reserved ports in `pins`, or to reuse those there. Without
/// `pins`, the map is unused and takes no memory.
pub(super) fn configure_maps(loader: &mut EbpfLoader<'_>, pins: Option<&Path>) {
    match pins {
        Some(pins) => loader.map_pin_path("nodeport_holds", pin_path(pins)),
        None => loader.map_max_entries("nodeport_holds", 1),
    };
}

/// The connections that the fast path has opened and conntrack does not know.
pub struct NodePortTable {
    flows: Arc<FlowTable>,
    holds: BpfArray<PortHold>,
    lease: BpfArray<u64>,
    pin: PathBuf,
}

impl NodePortTable {
    /// `MAX_NODEPORT_CONNS` in `nodeport.h`.
    pub const CAPACITY: usize = 4096;

    pub(super) fn from_ebpf(
        ebpf: &mut Ebpf,
        flows: &Arc<FlowTable>,
        pins: &Path,
    ) -> Result<Self, RouterError> {
        Ok(Self {
            flows: Arc::clone(flows),
            holds: BpfArray::from_ebpf(ebpf, "nodeport_holds")?.with_expiry_gauge("nodeport_holds"),
            lease: BpfArray::from_ebpf(ebpf, "nodeport_lease")?,
            pin: pin_path(pins),
        })
    }

    /// Returns a function that lists the connections. It blocks while it reads the flow table.
    pub fn lister(&self) -> impl FnOnce() -> io::Result<Vec<NodePortConnection>> + use<> {
        let flows = Arc::clone(&self.flows);
        move || list(&flows)
    }

    /// Reads a connection again. Returns `None` if it has closed.
    ///
    /// # Errors
    /// Returns the bpf(2) error.
    pub fn refresh(&self, old: &NodePortConnection) -> io::Result<Option<NodePortConnection>> {
        let key = FlowTuple {
            zone: REQUEST_ZONE,
            ..old.tuple
        };
        let entry = self.flows.get(&key)?;
        let same = entry.filter(|it| it.opened_ns == old.opened_ns);
        Ok(same.map(|entry| NodePortConnection::new(&key, &entry)))
    }

    /// Removes a connection, so that its packets go to the kernel. Returns `false` if it had
    /// already closed.
    ///
    /// # Errors
    /// Returns the bpf(2) error.
    pub fn remove(&self, connection: &NodePortConnection) -> io::Result<bool> {
        let commands = connection.removals();
        Ok(self.refresh(connection)?.is_some() && self.flows.run(&commands)? == 0)
    }

    /// Keeps the fast path from connecting `source` to `backend` for `duration`.
    ///
    /// # Errors
    /// Returns the bpf(2) error.
    pub fn hold_port(
        &mut self,
        (source, backend): (SocketAddr, SocketAddr),
        duration: Duration,
    ) -> io::Result<()> {
        let until = Duration::from_nanos(now().0) + duration;
        let hold = PortHold {
            until_seconds: u32::try_from(until.as_secs()).unwrap_or(u32::MAX),
            owner: 0,
        };
        let cell = hold_cell(&FlowTuple::new(Protocol::Tcp, source, backend));
        self.holds.put(&cell, &hold)
    }

    /// Lets the fast path open connections for `duration`.
    ///
    /// # Errors
    /// Returns the bpf(2) error.
    pub fn renew_lease(&mut self, duration: Duration) -> io::Result<()> {
        let nanoseconds = u64::try_from(duration.as_nanos()).unwrap_or_default();
        self.lease.put(&0, &(now().0 + nanoseconds))
    }

    /// Tells the next agent that no connections are left.
    ///
    /// # Errors
    /// Fails if a pin cannot be removed.
    pub fn unpin(self) -> io::Result<()> {
        fs::remove_file(&self.pin)
    }
}

impl Drop for NodePortTable {
    /// Ends the lease, because no agent would hand a new connection over to conntrack.
    fn drop(&mut self) {
        let _ = self.lease.put(&0, &0);
    }
}

const fn mix(hash: u64, word: u64) -> u64 {
    (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn fold(address: [u8; 16]) -> u64 {
    let word = |bytes: Option<&[u8; 8]>| bytes.map_or(0, |it| u64::from_ne_bytes(*it));
    word(address.first_chunk()) ^ word(address.last_chunk()).rotate_left(32)
}

/// Returns the index that `lookup_port_hold` in `nodeport.h` computes.
fn hold_cell(tuple: &FlowTuple) -> u32 {
    let [source_port, backend_port] = tuple.ports;
    let words = [fold(tuple.saddr), fold(tuple.daddr), backend_port.into()];
    let hash = (words.into_iter().fold(0, mix) >> 32) as u32;
    hash.wrapping_add(source_port.into()) % HOLD_CELLS
}

#[cfg(test)]
mod tests {
    use std::mem::offset_of;

    use super::*;

    /// The next release reads these entries, so a change needs a new version and a migration.
    #[test]
    fn layout_1_is_unchanged() {
        let offsets = [
            offset_of!(State, fin),
            offset_of!(State, established),
            offset_of!(State, reset),
            offset_of!(State, urgent),
            size_of::<State>(),
            size_of::<PortHold>(),
        ];
        assert_eq!(offsets, [12, 15, 16, 17, 24, 8]);
    }
}
