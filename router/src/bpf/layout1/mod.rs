//! Keeps connections open across an upgrade from, and a rollback to, the releases that have no flow
//! table. Those pin the maps of layout 1, and tell a connection's client by its port.
//!
//! - An upgrade imports the NATed flows from those maps, and the other TCP connections from the
//!   pods' sockets and from conntrack. Other UDP flows move over with their next packet.
//! - A clean exit writes those maps. It also gives conntrack the flows under a policy whose client
//!   such a release could not tell. The next start with a flow table removes both.

mod conntrack;
pub(super) mod node_ports;
mod sockets;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::{fs, io};

use aya::maps::MapInfo;
use ipnet::IpNet;
use libbpf_rs::libbpf_sys::{BPF_F_NO_PREALLOC, bpf_map_create_opts};
use libbpf_rs::{MapHandle, MapType};
use viaduct_fib::FIRST_CLIENT_PORT;
use viaduct_ir::Protocol;

use self::conntrack::Conntrack;
use super::BpfDatapath;
use super::flow_entry::{END_DONE, END_OPEN, FlowEntry, FlowTuple, OWNER_DNAT, OWNER_FLOW_TABLE};
use super::flow_table::{self, FlowOperation, FlowTable};
use super::maps::BpfMap;
use super::nodeport::{fold, mix};
use crate::error::RouterError;
use crate::pins::{HOOK_MAP, attached_program_ids, map_ids};

const TCP: u8 = Protocol::Tcp.number();
/// The maps `translated_NAME`. The second one also holds SCTP.
const MAPS: [&str; 4] = ["tcp", "udp", "cells", "walk"];
const MAX_FLOWS: u32 = 65_536;
/// The size of the prefilter, whose cells hold the last garbage collection pass that used them.
const CELL_BITS: u32 = 18;
const FIRST_PASS: u32 = 1;
/// The TCP events of a flow.
const SEEN_ESTABLISHED: u32 = 1;
const SEEN_BOTH_FINS: u32 = 2 | 4;
const SEEN_RST: u32 = 8;

/// A DNATed flow's last pass and TCP events, and the cells of the flow and of its client.
type Translated = [u32; 4];

fn pin(pins: &Path, name: &str) -> PathBuf {
    pins.join(format!("{HOOK_MAP}translated_{name}-1"))
}

/// Returns whether the attached programs are those of a release without a flow table. If so,
/// removes any table from before a rollback, which has missed the traffic since.
pub(super) fn prepare_upgrade(pins: &Path) -> bool {
    let paths = flow_table::pin_paths(pins);
    let attached = attached_program_ids(pins);
    let is_in_use =
        MapInfo::from_pin(&paths[0]).is_ok_and(|it| map_ids(&attached).contains(&it.id()));
    if !is_in_use {
        for path in paths {
            let _ = fs::remove_file(path);
        }
    }
    !is_in_use && !attached.is_empty()
}

fn ports_show_client(tuple: &FlowTuple) -> bool {
    tuple.protocol == TCP && tuple.ports.map(|it| it >= FIRST_CLIENT_PORT) == [true, false]
}

/// Returns the clients' tuples of the flows that `select` accepts.
fn list(
    table: &FlowTable,
    select: impl Fn(&FlowTuple, &FlowEntry) -> bool,
) -> io::Result<Vec<FlowTuple>> {
    let mut found = Vec::new();
    table.visit(|key, entry| {
        found.extend(Some(key.sent_by(entry.client)).filter(|it| select(it, entry)));
        None
    })?;
    Ok(found)
}

/// Returns whether a release without a flow table has a conntrack entry for such a direct flow.
fn needs_conntrack(tuple: &FlowTuple, entry: &FlowEntry) -> bool {
    (entry.owner == OWNER_FLOW_TABLE && entry.generation != 0 && !ports_show_client(tuple))
        && entry.ends.iter().all(|it| it.alias_port == 0)
}

/// Returns the flows that the last exit may have added to conntrack. Call this before any sweep.
pub(super) fn exported_flows(table: &FlowTable) -> Vec<FlowTuple> {
    list(table, needs_conntrack).unwrap_or_default()
}

impl BpfDatapath {
    /// Replaces the previous agent's programs, and imports its connections if this is an upgrade.
    /// `namespaces` are those of the containers, and `cluster` holds the pod CIDRs.
    pub(crate) fn take_over_connections(
        &mut self,
        namespaces: &[&Path],
        cluster: &[IpNet],
    ) -> Vec<RouterError> {
        // The second pass finds the connections that opened during the first, and the same errors.
        let _ = self.import_connections(namespaces, cluster);
        let old = self.old_flows.take();
        let frozen = old
            .as_ref()
            .map_or(Ok(()), |it| it.freeze(&self.flows, &self.pins));
        let mut failed = self.take_over();
        let retired = old.map_or(Ok(()), |it| it.retire(&self.flows, &self.pins));
        if let Err(error) = frozen.and(retired) {
            let doing = "cannot resize the flow table, so idle connections may break";
            failed.push(RouterError::new(doing, error.to_string()));
        }
        if let Err(error) = self.import_connections(namespaces, cluster) {
            let doing = "cannot import all open connections, so idle ones may break";
            failed.push(RouterError::new(doing, error.to_string()));
        }
        self.flows.is_importing.store(false, Ordering::SeqCst);
        // The next sweep retries.
        let _ = self.flows.write_config();
        // Conntrack would not see these connections close.
        let exported = std::mem::take(&mut self.exported_flows);
        if let Ok(mut conntrack) = Conntrack::open() {
            for flow in &exported {
                conntrack.delete(flow);
            }
        }
        let translated = MAPS.map(|name| pin(&self.pins, name));
        for path in translated.iter().chain(&node_ports::pin_paths(&self.pins)) {
            let _ = fs::remove_file(path);
        }
        failed
    }

    fn import_connections(&self, namespaces: &[&Path], cluster: &[IpNet]) -> io::Result<()> {
        if !self.flows.is_importing.load(Ordering::SeqCst) {
            return Ok(());
        }
        let import = |tuple: &FlowTuple, owner| {
            let entry = FlowEntry {
                owner,
                ..FlowEntry::default()
            };
            FlowOperation::Import.on(*tuple, &entry)
        };
        let mut direct = BTreeSet::new();
        let listed = sockets::find_connections(namespaces, cluster, &mut direct);
        let mut commands: Vec<_> = direct
            .iter()
            .map(|(it, owner)| import(it, *owner))
            .collect();
        let maps = MAPS[..2].iter().map(|name| pin(&self.pins, name));
        for map in maps.filter(|it| it.exists()) {
            BpfMap::from_pin(&map)?.read_batches(1024, |tuples, flows: &[Translated]| {
                let is_open =
                    |seen| seen & SEEN_RST == 0 && seen & SEEN_BOTH_FINS != SEEN_BOTH_FINS;
                let open = tuples.iter().zip(flows).filter(|(_, it)| is_open(it[1]));
                commands.extend(open.map(|(tuple, _)| import(tuple, OWNER_DNAT)));
                Ok(())
            })?;
        }
        node_ports::import(&self.pins, &mut commands)?;
        // UDP queries must not take the room of connections.
        commands.sort_by_key(|it| it.tuple.protocol != TCP);
        match self.flows.run(&commands)? {
            0 => listed,
            left => Err(io::Error::other(format!("no room for {left} flows"))),
        }
    }

    /// Leaves the open connections where a release without a flow table finds them.
    /// Call this at a clean exit, to prepare for a rollback.
    ///
    /// # Errors
    /// Fails if a map or a conntrack entry cannot be written.
    pub fn export_connections(&self) -> io::Result<()> {
        let state = |entry: &FlowEntry| entry.states()[1];
        let dnated = list(&self.flows, |_, it| {
            it.owner == OWNER_DNAT && state(it) < END_DONE
        })?;
        write_maps(&self.pins, &dnated)?;
        let is_open = |it: &FlowEntry| (END_OPEN..END_DONE).contains(&state(it));
        let allowed = list(&self.flows, |tuple, it| {
            needs_conntrack(tuple, it) && is_open(it)
        })?;
        let udp_timeout = super::flow_timeouts::FlowTimeouts::read().udp_stream;
        let mut conntrack = Conntrack::open()?;
        let inserted = allowed.iter().try_for_each(|flow| {
            // An existing entry may have seen only the SYN.
            conntrack.delete(flow);
            conntrack.insert(
                flow,
                if flow.protocol == TCP {
                    86_400
                } else {
                    udp_timeout
                },
            )
        });
        inserted.and(node_ports::export(&self.pins, &self.flows))
    }
}

fn create<K: aya::Pod, V: aya::Pod>(
    pin: &Path,
    kind: MapType,
    capacity: u32,
) -> io::Result<BpfMap<K, V>> {
    let [key, value] = [size_of::<K>(), size_of::<V>()].map(|it| u32::try_from(it).unwrap_or(0));
    let options = bpf_map_create_opts {
        sz: size_of::<bpf_map_create_opts>() as _,
        map_flags: if kind == MapType::Hash {
            BPF_F_NO_PREALLOC
        } else {
            0
        },
        ..Default::default()
    };
    MapHandle::create(kind, Some("layout1"), key, value, capacity, &options)
        .and_then(|mut map| map.pin(pin))
        .map_err(io::Error::other)?;
    BpfMap::from_pin(pin)
}

/// Writes the maps of layout 1, unless they would be empty. The release then creates them.
fn write_maps(pins: &Path, dnated: &[FlowTuple]) -> io::Result<()> {
    if dnated.is_empty() {
        return Ok(());
    }
    let [tcp, udp, cells, walk] = MAPS.map(|name| pin(pins, name));
    let tcp = create::<_, Translated>(&tcp, MapType::LruHash, MAX_FLOWS)?;
    let udp = create(&udp, MapType::LruHash, MAX_FLOWS)?;
    let cells = create(&cells, MapType::Array, 1 << CELL_BITS)?;
    let hash = |address, port: u16| mix(fold(address), u64::from(port) << 32);
    for tuple in dnated {
        let (client, backend) = (hash(tuple.saddr, 0), hash(tuple.daddr, tuple.ports[1]));
        let flow = hash(tuple.saddr, tuple.ports[0]) ^ backend;
        let used = [flow, client, client ^ backend].map(|it| (it >> (64 - CELL_BITS)) as u32);
        (used.iter()).try_for_each(|cell| cells.write(cell, &FIRST_PASS))?;
        let map = if tuple.protocol == TCP { &tcp } else { &udp };
        map.write(tuple, &[FIRST_PASS, SEEN_ESTABLISHED, used[0], used[1]])?;
    }
    create(&walk, MapType::Array, 1)?.write(&0_u32, &FIRST_PASS)
}
