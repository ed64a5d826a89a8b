//! The agent's access to the pinned flow table (`router/bpf/flow/flow_table.h`). It reads entries
//! with bpf(2), and changes them through a program (`router/bpf/flow/flow_control.h`).

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use aya::Ebpf;
use crossbeam::atomic::AtomicCell;
use libbpf_rs::libbpf_sys::{bpf_prog_test_run_opts, bpf_test_run_opts};
use viaduct_encap::ethernet;
use zerocopy::{Immutable, IntoBytes};

use super::flow_entry::{END_DONE, FlowEntry, FlowTuple, OWNER_FLOW_TABLE};
use super::flow_eviction::Occupancy;
use super::flow_timeouts::{FlowTimeouts, conntrack_sysctl};
use super::keys::to_mapped_octets;
use super::maps::BpfMap;
use super::{BpfDatapath, classifier, failed, format_error_chain};
use crate::error::RouterError;
use crate::pins::{FORWARDING_MAP, attached_program_ids};

pub(super) const CONTROL_PROGRAM: &str = "viaduct_flow_control";
pub(super) const PINNED_MAPS: [&str; 2] = ["flow_table", "flow_usage"];
/// The version of those maps' layouts, which is part of each pin's name.
const LAYOUT_VERSION: u32 = 3;
/// `MAX_COMMANDS`.
const MAX_COMMANDS: usize = 14;
/// The number of entries read per system call.
const BATCH_SIZE: usize = 512;

/// `struct flow_share`.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct FlowShare {
    entries: i32,
    pub(super) uses_conntrack: u32,
    pub(super) overflow_ns: u64,
}
bpf_struct! { FlowShare = flow_share { entries, uses_conntrack, overflow_ns } }

/// `struct flow_usage`.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct ShareTable {
    pub(super) entries: i64,
    pub(super) shares: [FlowShare; 4096],
}
bpf_struct! { ShareTable = flow_usage { entries, shares } }

impl ShareTable {
    pub(super) fn read(map: &BpfMap<u32, Self>) -> io::Result<Box<Self>> {
        let table = map.get(&0)?.map(Box::new);
        table.ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// `struct flow_config`.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
struct FlowConfig {
    capacity: u32,
    udp_timeout: u32,
    udp_stream_timeout: u32,
    tcp_timeout: u32,
    sctp_timeout: u32,
    is_conntrack_crowded: u32,
}
bpf_struct! { FlowConfig = flow_config {
    capacity, udp_timeout, udp_stream_timeout, tcp_timeout, sctp_timeout, is_conntrack_crowded
} }

/// `enum flow_operation`.
#[derive(Clone, Copy)]
pub(super) enum FlowOperation {
    Drain,
    Expire,
    Evict,
    End,
    MarkShare,
    Remove,
    Add,
    Allow,
    SetNat,
}

impl FlowOperation {
    pub(super) const fn on(self, tuple: FlowTuple, entry: &FlowEntry) -> FlowCommand {
        FlowCommand {
            operation: self as u64,
            tuple,
            entry: *entry,
        }
    }
}

/// `struct flow_command`.
#[repr(C)]
#[derive(Clone, Copy, Immutable, IntoBytes)]
pub(super) struct FlowCommand {
    operation: u64,
    tuple: FlowTuple,
    entry: FlowEntry,
}
bpf_struct! { FlowCommand = flow_command { operation, tuple, entry } }

/// Returns the pins of the table and of its usage counts.
pub(super) fn pin_paths(pins: &Path) -> [PathBuf; 2] {
    PINNED_MAPS.map(|map| pins.join(format!("{FORWARDING_MAP}{map}-{LAYOUT_VERSION}")))
}

/// Unpins the table if no program is attached, because it has missed the traffic since. Also unpins
/// usage counts that have lost their table.
pub(super) fn remove_if_stale(pins: &Path) {
    let paths = pin_paths(pins);
    if !paths[0].exists() || attached_program_ids(pins).is_empty() {
        for path in paths {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// How full the flow table is.
#[derive(Clone, Copy, Debug, Default)]
pub struct FlowUsage {
    /// The number of entries in use.
    pub entries: u32,
    /// The size of the table.
    pub capacity: u32,
    /// Whether a client has recently reached its limit, so that conntrack took its new flows.
    pub is_full: bool,
    /// The client with the most entries, and their number.
    pub heaviest: Option<(IpAddr, u32)>,
}

/// The flow table. Several threads may use it at once.
pub(super) struct FlowTable {
    pub(super) entries: BpfMap<FlowTuple, FlowEntry>,
    shares: BpfMap<u32, ShareTable>,
    config: BpfMap<u32, FlowConfig>,
    control: OwnedFd,
    /// Whether the attached programs still use a table of another size.
    pub(super) is_resizing: AtomicBool,
    pub(super) usage: AtomicCell<FlowUsage>,
}

impl BpfDatapath {
    /// Returns how full the flow table was at its last sweep.
    pub fn flow_usage(&self) -> FlowUsage {
        FlowUsage {
            capacity: self.flows.entries.capacity,
            ..self.flows.usage.load()
        }
    }

    /// Ends the flows of deleted pods, so that the next pods with these addresses inherit none.
    ///
    /// # Errors
    /// Fails if the flow table cannot be read or changed.
    pub fn forget_flows(&self, addresses: &BTreeSet<IpAddr>) -> io::Result<()> {
        let addresses: BTreeSet<_> = addresses.iter().map(|it| to_mapped_octets(*it)).collect();
        let has = |it: &FlowTuple| addresses.contains(&it.saddr) || addresses.contains(&it.daddr);
        self.flows.visit(|key, entry| {
            (key.zone == 0 && (has(key) || (entry.has_nat != 0 && has(&entry.nat_tuple))))
                .then(|| FlowOperation::End.on(*key, entry))
        })
    }

    /// Lists the client and the server of each connection of `clients` that bypasses conntrack.
    ///
    /// # Errors
    /// Fails if the flow table cannot be read.
    pub fn connected_pods(&self, clients: &BTreeSet<IpAddr>) -> io::Result<Vec<(IpAddr, IpAddr)>> {
        let mut found = Vec::new();
        self.flows.visit(|key, entry| {
            let (client, server) = key.sent_by(entry.client).ends();
            let is_open = entry.owner == OWNER_FLOW_TABLE && entry.states()[1] < END_DONE;
            if is_open && clients.contains(&client.ip()) {
                found.push((client.ip(), server.ip()));
            }
            None
        })?;
        Ok(found)
    }
}

impl FlowTable {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf, is_resizing: bool) -> Result<Self, RouterError> {
        let fail = |e: &dyn std::error::Error| {
            failed("cannot set up the flow table")(format_error_chain(e))
        };
        let program = classifier(ebpf, CONTROL_PROGRAM)?;
        program.load().map_err(|e| fail(&e))?;
        let control = program.fd().map_err(|e| fail(&e))?.as_fd();
        let table = Self {
            control: control.try_clone_to_owned().map_err(|e| fail(&e))?,
            is_resizing: is_resizing.into(),
            usage: AtomicCell::default(),
            shares: BpfMap::from_ebpf(ebpf, "flow_usage")?,
            entries: BpfMap::from_ebpf(ebpf, "flow_table")?,
            config: BpfMap::from_ebpf(ebpf, "flow_config")?,
        };
        table.write_config().map_err(|e| fail(&e))?;
        Ok(table)
    }

    /// Writes the table's settings, and returns the timeouts among them.
    pub(super) fn write_config(&self) -> io::Result<FlowTimeouts> {
        let timeouts = FlowTimeouts::read();
        let is_resizing = self.is_resizing.load(Ordering::SeqCst);
        let config = FlowConfig {
            capacity: if is_resizing {
                0
            } else {
                self.entries.capacity
            },
            udp_timeout: timeouts.udp,
            udp_stream_timeout: timeouts.udp_stream,
            tcp_timeout: timeouts.established,
            sctp_timeout: timeouts.sctp,
            is_conntrack_crowded: (conntrack_sysctl("count").zip(conntrack_sysctl("max")))
                .is_some_and(|(count, max)| max > 0 && count > max / 4 * 3)
                .into(),
        };
        self.config.write(&0, &config).map(|()| timeouts)
    }

    pub(super) fn entry_count(&self) -> io::Result<u32> {
        ShareTable::read(&self.shares).map(|it| it.entries.try_into().unwrap_or(0))
    }

    pub(super) fn occupancy(&self) -> io::Result<Occupancy> {
        let table = ShareTable::read(&self.shares)?;
        let shares = table.shares.iter();
        Ok(Occupancy {
            capacity: self.entries.capacity,
            entries: table.entries.try_into().unwrap_or(0),
            shares: shares.map(|it| it.entries.max(0).cast_unsigned()).collect(),
        })
    }

    pub(super) fn get(&self, key: &FlowTuple) -> io::Result<Option<FlowEntry>> {
        self.entries.get(key)
    }

    /// Calls `each` with every entry, and runs the commands that it returns.
    pub(super) fn visit(
        &self,
        mut each: impl FnMut(&FlowTuple, &FlowEntry) -> Option<FlowCommand>,
    ) -> io::Result<()> {
        let mut commands = Vec::with_capacity(BATCH_SIZE);
        self.entries.read_batches(BATCH_SIZE, |keys, entries| {
            commands.clear();
            commands.extend((keys.iter().zip(entries)).filter_map(|(key, entry)| each(key, entry)));
            self.run(&commands).map(drop)
        })
    }

    /// Runs commands, and returns the number that found no room, or no entry to remove.
    pub(super) fn run(&self, commands: &[FlowCommand]) -> io::Result<u32> {
        let batches = commands.chunks(MAX_COMMANDS).map(|batch| {
            let packet = [&[0; ethernet::HEADER_LEN], batch.as_bytes()].concat();
            let mut run = bpf_test_run_opts {
                sz: size_of::<bpf_test_run_opts>() as _,
                data_in: packet.as_ptr().cast(),
                data_size_in: u32::try_from(packet.len()).map_err(io::Error::other)?,
                ..Default::default()
            };
            // SAFETY: the only pointer in `run` is to `packet`, which has that length and outlives
            // the call.
            match unsafe { bpf_prog_test_run_opts(self.control.as_raw_fd(), &raw mut run) } {
                0 => Ok(run.retval),
                error => Err(io::Error::from_raw_os_error(-error)),
            }
        });
        batches.sum()
    }
}

#[cfg(test)]
mod tests {
    use std::mem::offset_of;

    use super::super::flow_entry::FlowEnd;
    use super::*;

    /// The next release reads these entries, so a change needs a new version and a migration.
    #[test]
    fn layout_3_is_unchanged() {
        let offsets = [
            offset_of!(FlowTuple, zone),
            offset_of!(FlowEnd, alias_port),
            offset_of!(FlowEnd, state),
            offset_of!(FlowEntry, owner),
            offset_of!(FlowEntry, ends),
            offset_of!(FlowEntry, share),
            offset_of!(FlowEntry, nat_tuple),
            size_of::<FlowEntry>(),
        ];
        assert_eq!(LAYOUT_VERSION, 3);
        assert_eq!(offsets, [38, 32, 34, 1, 16, 116, 120, 192]);
    }
}
