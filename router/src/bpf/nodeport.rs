//! The maps of the connections that the fast path opens for external clients
//! (`router/bpf/nodeport.h`).

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use aya::{Ebpf, EbpfLoader};
use viaduct_fib::Protocol;

use super::flow_table::FlowTuple;
use super::maps::{BpfArray, BpfMap};
use super::mirror::MapOps;
use crate::error::RouterError;
use crate::pins::HOOK_MAP;
use crate::sys::now;

/// The maps that hold the connections, which must survive agent restarts.
const PINNED_MAPS: [&str; 2] = ["nodeport_conns", "nodeport_replies"];
/// All maps of `nodeport.h`.
pub(super) const MAPS: [&str; 5] = [
    "nodeport_conns",
    "nodeport_replies",
    "nodeport_holds",
    "nodeport_usage",
    "nodeport_lease",
];
/// The version of the pinned maps' layouts, which is part of each pin's name.
const LAYOUT_VERSION: u32 = 1;
/// `1 << PORT_HOLD_BITS` and `USAGE_BITS` in `nodeport.h`.
const HOLD_CELLS: u32 = 1 << 18;
const USAGE_BITS: u32 = 8;

/// `struct client_usage`.
type ClientUsage = [i32; 1 << USAGE_BITS];

/// `struct nodeport_conn`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    nat_tuple: FlowTuple,
    opened_ns: u64,
    first_ack: u32,
    fin_ack: [u32; 2],
    fin: [u8; 2],
    answered: u8,
    established: u8,
    reset: u8,
    urgent: u8,
    backend_closed_first: u8,
    zero: u8,
    backend_ack: u32,
}
bpf_struct! { Entry = nodeport_conn {
    nat_tuple, opened_ns, first_ack, fin_ack, fin, answered, established, reset, urgent,
    backend_closed_first, zero, backend_ack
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
    key: FlowTuple,
    entry: Entry,
}

impl NodePortConnection {
    /// Returns the client and the frontend.
    pub fn original(&self) -> (SocketAddr, SocketAddr) {
        self.key.ends()
    }

    /// Returns the source after SNAT, and the backend.
    pub fn translated(&self) -> (SocketAddr, SocketAddr) {
        self.entry.nat_tuple.ends()
    }

    /// Returns the time since the first SYN.
    pub fn age(&self) -> Duration {
        Duration::from_nanos(now().0.saturating_sub(self.entry.opened_ns))
    }

    /// Returns whether the handshake is complete.
    pub const fn is_established(&self) -> bool {
        self.entry.established != 0
    }

    /// Returns whether the backend has sent a SYN.
    #[must_use]
    pub const fn is_answered(&self) -> bool {
        self.entry.answered != 0
    }

    /// Returns whether the last packet was a plausible RST.
    pub const fn is_reset(&self) -> bool {
        self.entry.reset != 0
    }

    /// Returns whether the fast path has dropped a packet that needs the kernel.
    pub const fn is_urgent(&self) -> bool {
        self.entry.urgent != 0
    }

    /// Returns how many of the two ends have sent a FIN.
    pub fn closed_ends(&self) -> usize {
        self.entry.fin.iter().filter(|&&state| state != 0).count()
    }
}

fn pin_paths(pins: &Path) -> [PathBuf; 2] {
    PINNED_MAPS.map(|map| pins.join(format!("{HOOK_MAP}{map}-{LAYOUT_VERSION}")))
}

/// Returns whether a previous agent has left a connection table in `pins`.
pub(super) fn is_pinned(pins: &Path) -> bool {
    pin_paths(pins).iter().any(|path| path.exists())
}

/// Configures the loader to pin the connection table in `pins`, or to reuse the one there. Without
/// `pins`, the maps are unused and take no memory.
pub(super) fn configure_maps(loader: &mut EbpfLoader<'_>, pins: Option<&Path>) {
    if let Some(pins) = pins {
        for (map, path) in PINNED_MAPS.into_iter().zip(pin_paths(pins)) {
            loader.map_pin_path(map, path);
        }
    } else {
        for map in MAPS {
            loader.map_max_entries(map, 1);
        }
    }
}

/// The table of connections that the fast path has opened and conntrack does not know.
pub struct NodePortTable {
    connections: BpfMap<FlowTuple, Entry>,
    replies: BpfMap<FlowTuple, FlowTuple>,
    holds: BpfArray<PortHold>,
    usage: BpfMap<u32, ClientUsage>,
    lease: BpfArray<u64>,
    pins: [PathBuf; 2],
}

impl NodePortTable {
    /// `MAX_NODEPORT_CONNS` in `nodeport.h`.
    pub const CAPACITY: usize = 4096;

    pub(super) fn from_ebpf(ebpf: &mut Ebpf, pins: &Path) -> Result<Self, RouterError> {
        Ok(Self {
            connections: BpfMap::from_ebpf(ebpf, "nodeport_conns")?,
            replies: BpfMap::from_ebpf(ebpf, "nodeport_replies")?,
            holds: BpfArray::from_ebpf(ebpf, "nodeport_holds")?,
            usage: BpfMap::from_ebpf(ebpf, "nodeport_usage")?,
            lease: BpfArray::from_ebpf(ebpf, "nodeport_lease")?,
            pins: pin_paths(pins),
        })
    }

    /// Lists the connections.
    ///
    /// # Errors
    /// Returns the bpf(2) error, like the other methods.
    pub fn list(&self) -> io::Result<Vec<NodePortConnection>> {
        let mut all = Vec::new();
        (self.connections).read_batches(Self::CAPACITY, |keys, entries| {
            let batch = keys.iter().zip(entries);
            all.extend(batch.map(|(&key, &entry)| NodePortConnection { key, entry }));
            Ok(())
        })?;
        Ok(all)
    }

    /// Sets each client's use of its quota from a fresh list. The fast path's own count misses the
    /// connections that an agent has removed or inherited.
    ///
    /// # Errors
    /// Returns the bpf(2) error.
    pub fn recount(&mut self, connections: &[NodePortConnection]) -> io::Result<()> {
        let mut usage: ClientUsage = [0; _];
        for connection in connections {
            let cell = mix(0, fold(connection.key.saddr)) >> (u64::BITS - USAGE_BITS);
            usage[usize::try_from(cell).unwrap_or_default()] += 1;
        }
        self.usage.put(&0, &usage)
    }

    /// Reads a connection again. Returns `None` if it has closed.
    ///
    /// # Errors
    /// Returns the bpf(2) error.
    pub fn refresh(&self, old: &NodePortConnection) -> io::Result<Option<NodePortConnection>> {
        let entry = self.connections.get(&old.key)?;
        let same = entry.filter(|it| it.opened_ns == old.entry.opened_ns);
        Ok(same.map(|entry| NodePortConnection { entry, ..*old }))
    }

    /// Removes a connection, so that its packets go to the kernel. Returns `false` if it had
    /// already closed.
    ///
    /// # Errors
    /// Returns the bpf(2) error.
    pub fn remove(&mut self, connection: &NodePortConnection) -> io::Result<bool> {
        if self.refresh(connection)?.is_none() {
            return Ok(false);
        }
        let (source, backend) = connection.translated();
        let reply = FlowTuple::new(Protocol::Tcp, backend, source);
        let removed = self.replies.delete(&reply);
        match self.connections.delete(&connection.key).and(removed) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map(|()| true),
        }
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

    /// Unpins the table, so that the next agent does not load it.
    ///
    /// # Errors
    /// Fails if a pin cannot be removed.
    pub fn unpin(self) -> io::Result<()> {
        self.pins.iter().try_for_each(fs::remove_file)
    }
}

pub(super) const fn mix(hash: u64, word: u64) -> u64 {
    (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

pub(super) fn fold(address: [u8; 16]) -> u64 {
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
            offset_of!(Entry, opened_ns),
            offset_of!(Entry, fin),
            offset_of!(Entry, established),
            offset_of!(Entry, reset),
            offset_of!(Entry, urgent),
            size_of::<Entry>(),
        ];
        assert_eq!((LAYOUT_VERSION, offsets), (1, [40, 60, 63, 64, 65, 72]));
    }
}
