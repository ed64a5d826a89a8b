//! The agent's access to the pinned flow table (`router/bpf/flow_table.h`). It reads entries with
//! bpf(2), and changes them through a program (`router/bpf/flow_control.h`).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use aya::Ebpf;
use crossbeam::atomic::AtomicCell;
use libbpf_rs::libbpf_sys::{bpf_prog_test_run_opts, bpf_test_run_opts};
use viaduct_encap::ethernet;
use viaduct_ir::Protocol;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::flow_eviction::Occupancy;
use super::flow_sweep::FlowUsage;
use super::flow_timeouts::FlowTimeouts;
use super::keys::to_mapped_octets;
use super::maps::BpfMap;
use super::nodeport::{REPLY_ZONE, REQUEST_ZONE};
use super::{BpfDatapath, classifier, failed, format_error_chain};
use crate::error::RouterError;
use crate::flow_tuple::from_mapped_octets;
use crate::pins::HOOK_MAP;

pub(super) const CONTROL_PROGRAM: &str = "viaduct_flow_control";
pub(super) const PINNED_MAPS: [&str; 2] = ["flow_table", "flow_usage"];
/// The version of those maps' layouts, which is part of each pin's name.
const LAYOUT_VERSION: u32 = 3;
/// `MAX_COMMANDS`.
const MAX_COMMANDS: usize = 14;
/// The number of entries read per system call.
const BATCH_SIZE: usize = 512;

/// The values of `enum flow_owner` and `enum end_state` that the agent uses.
pub(super) const OWNER_FLOW_TABLE: u8 = 1;
pub(super) const OWNER_CONNTRACK: u8 = 2;
pub(super) const OWNER_DNAT: u8 = 3;
pub(super) const END_SYN: u8 = 1;
pub(super) const END_OPEN: u8 = 2;
pub(super) const END_FIN: u8 = 3;
pub(super) const END_DONE: u8 = 4;
pub(super) const END_RESET: u8 = 5;

/// `struct flow_tuple`.
#[repr(C)]
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, FromBytes, Immutable, IntoBytes,
)]
pub(super) struct FlowTuple {
    pub(super) saddr: [u8; 16],
    pub(super) daddr: [u8; 16],
    pub(super) ports: [u16; 2],
    pub(super) protocol: u8,
    pub(super) drop_reason: u8,
    pub(super) zone: u16,
}
bpf_struct! { FlowTuple = flow_tuple { saddr, daddr, ports, protocol, drop_reason, zone } }

impl FlowTuple {
    pub(super) fn new(protocol: Protocol, from: SocketAddr, to: SocketAddr) -> Self {
        Self {
            saddr: to_mapped_octets(from.ip()),
            daddr: to_mapped_octets(to.ip()),
            ports: [from.port(), to.port()],
            protocol: protocol.number(),
            ..Self::default()
        }
    }

    /// Returns the source and the destination.
    pub(super) fn ends(&self) -> (SocketAddr, SocketAddr) {
        let end = |address, port| SocketAddr::new(from_mapped_octets(address), port);
        let [source, destination] = self.ports;
        (end(self.saddr, source), end(self.daddr, destination))
    }

    pub(super) const fn is_node_port(&self) -> bool {
        matches!(self.zone, REQUEST_ZONE | REPLY_ZONE)
    }

    pub(super) const fn reversed(self) -> Self {
        Self {
            saddr: self.daddr,
            daddr: self.saddr,
            ports: [self.ports[1], self.ports[0]],
            ..self
        }
    }

    /// Returns the tuple of the packets from one end of this key.
    pub(super) const fn sent_by(self, end: u8) -> Self {
        if end == 0 { self } else { self.reversed() }
    }
}

/// `struct flow_end`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, FromBytes, Immutable, IntoBytes)]
pub(super) struct FlowEnd {
    pub(super) packets: u64,
    pub(super) bytes: u64,
    pub(super) last_ns: u64,
    pub(super) sender: u32,
    pub(super) vni: u32,
    pub(super) alias_port: u16,
    pub(super) state: u8,
    pub(super) tcp_flags: u8,
    pub(super) handler: u8,
    pub(super) stage: u8,
    pub(super) followers_left: u16,
}
bpf_struct! { FlowEnd = flow_end {
    packets, bytes, last_ns, sender, vni, alias_port, state, tcp_flags, handler, stage,
    followers_left
} }

/// `struct flow_entry`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, Immutable, IntoBytes)]
pub(super) struct FlowEntry {
    pub(super) client: u8,
    pub(super) owner: u8,
    pub(super) has_nat: u8,
    pub(super) direct_state: u8,
    pub(super) generation: u32,
    pub(super) validated_ns: u64,
    pub(super) ends: [FlowEnd; 2],
    pub(super) probed_ns: u64,
    pub(super) opened_ns: u64,
    pub(super) rtt_us: u32,
    pub(super) share: u16,
    pub(super) real_port: u16,
    pub(super) nat_tuple: FlowTuple,
    pub(super) in_ifindex: u32,
    pub(super) out_ifindex: u32,
    pub(super) is_reply: u16,
    pub(super) is_unmanaged: u16,
    pub(super) counts_nat: u16,
    pub(super) nat_tcp_flags: u8,
    pub(super) is_bulk: u8,
    pub(super) nat_packets: u64,
    pub(super) nat_bytes: u64,
}
bpf_struct! { FlowEntry = flow_entry {
    client, owner, has_nat, direct_state, generation, validated_ns, ends, probed_ns, opened_ns,
    rtt_us, share, real_port, nat_tuple, in_ifindex, out_ifindex, is_reply, is_unmanaged,
    counts_nat, nat_tcp_flags, is_bulk, nat_packets, nat_bytes
} }

impl FlowEntry {
    pub(super) fn last_active_ns(&self) -> u64 {
        (self.opened_ns.max(self.ends[0].last_ns)).max(self.ends[1].last_ns)
    }

    /// Returns the states of the ends, the lesser one first.
    pub(super) fn states(&self) -> [u8; 2] {
        let (first, second) = (self.ends[0].state, self.ends[1].state);
        [first.min(second), first.max(second)]
    }

    /// Returns whether the agent has offloaded this busy flow's NAT.
    pub(super) const fn has_managed_nat(&self) -> bool {
        self.has_nat != 0 && self.is_unmanaged == 0
    }

    pub(super) const fn has_alias(&self) -> bool {
        self.ends[0].alias_port != 0 || self.ends[1].alias_port != 0
    }
}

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
    is_importing: u32,
    is_conntrack_crowded: u32,
}
bpf_struct! { FlowConfig = flow_config {
    capacity, udp_timeout, udp_stream_timeout, tcp_timeout, sctp_timeout, is_importing,
    is_conntrack_crowded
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
    Import,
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
    pub(super) tuple: FlowTuple,
    entry: FlowEntry,
}
bpf_struct! { FlowCommand = flow_command { operation, tuple, entry } }

/// Returns the pins of the table and of its usage counts.
pub(super) fn pin_paths(pins: &Path) -> [PathBuf; 2] {
    PINNED_MAPS.map(|map| pins.join(format!("{HOOK_MAP}{map}-{LAYOUT_VERSION}")))
}

/// Reads the sysctl `nf_conntrack_NAME`.
pub(super) fn conntrack_sysctl(name: &str) -> Option<u32> {
    let text = fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"));
    text.ok()?.trim().parse().ok()
}

/// The flow table. Several threads may use it at once.
pub(super) struct FlowTable {
    pub(super) entries: BpfMap<FlowTuple, FlowEntry>,
    shares: BpfMap<u32, ShareTable>,
    config: BpfMap<u32, FlowConfig>,
    control: OwnedFd,
    /// Whether the table still lacks the connections of a release without one.
    pub(super) is_importing: AtomicBool,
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
    pub(super) fn from_ebpf(
        ebpf: &mut Ebpf,
        is_importing: bool,
        is_resizing: bool,
    ) -> Result<Self, RouterError> {
        let fail = |e: &dyn std::error::Error| {
            failed("cannot set up the flow table")(format_error_chain(e))
        };
        let program = classifier(ebpf, CONTROL_PROGRAM)?;
        program.load().map_err(|e| fail(&e))?;
        let control = program.fd().map_err(|e| fail(&e))?.as_fd();
        let table = Self {
            control: control.try_clone_to_owned().map_err(|e| fail(&e))?,
            is_importing: is_importing.into(),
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
            is_importing: self.is_importing.load(Ordering::SeqCst).into(),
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
        self.entries.read_batches(BATCH_SIZE, |keys, entries| {
            let commands = (keys.iter().zip(entries)).filter_map(|(key, entry)| each(key, entry));
            self.run(&commands.collect::<Vec<_>>()).map(drop)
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
