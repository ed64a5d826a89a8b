//! Moves the pinned flow table to a map of another size, without losing a flow.
//!
//! The previous agent's programs use the old map until the takeover, which replaces them one by one.
//! Both tables pretend to be full meanwhile, so conntrack takes the new flows, whichever program
//! sees them. The new maps get the old ones' pins at the end.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::{fs, io};

use aya::EbpfLoader;
use libbpf_rs::{MapCore, MapFlags, MapHandle};

use super::flow_entry::{FlowEntry, FlowTuple};
use super::flow_table::{FlowOperation, FlowTable, PINNED_MAPS, ShareTable, pin_paths};
use super::maps::BpfMap;
use super::{BpfDatapath, exported_flows};
use crate::error::RouterError;
use crate::pins::{attached_program_ids, map_ids};

/// The pinned table, if this agent replaces it.
pub(super) struct OldFlowTable {
    entries: BpfMap<FlowTuple, FlowEntry>,
    usage: BpfMap<u32, ShareTable>,
}

fn new_pin_paths(pins: &Path) -> [PathBuf; 2] {
    pin_paths(pins).map(|mut path| {
        path.as_mut_os_string().push("-new");
        path
    })
}

/// Configures the loader to reuse or pin the table in `pins`, or to pin one beside it.
pub(super) fn pin_maps(loader: &mut EbpfLoader<'_>, pins: &Path, is_resizing: bool) {
    let paths = if is_resizing {
        new_pin_paths
    } else {
        pin_paths
    };
    for (map, path) in PINNED_MAPS.into_iter().zip(paths(pins)) {
        loader.map_pin_path(map, path);
    }
}

impl BpfDatapath {
    /// Replaces the previous agent's programs, and moves its flows if the table's size changes.
    pub(crate) fn take_over_connections(&mut self) -> Vec<RouterError> {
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
        // The next sweep retries.
        let _ = self.flows.write_config();
        exported_flows::remove(&self.pins, &std::mem::take(&mut self.exported_flows));
        failed
    }
}

impl OldFlowTable {
    /// Opens the table in `pins`, unless it has this capacity, or too many flows for it.
    pub(super) fn open(pins: &Path, capacity: u32) -> Option<Self> {
        for abandoned in new_pin_paths(pins) {
            let _ = fs::remove_file(abandoned);
        }
        let [entries, usage] = pin_paths(pins);
        let old = Self {
            entries: BpfMap::from_pin(&entries).ok()?,
            usage: BpfMap::from_pin(&usage).ok()?,
        };
        let (size, used) = (old.entries.capacity, old.usage.get(&0).ok()??.entries);
        let fits = capacity > size || used <= (capacity / 2).into();
        (capacity != size && fits).then_some(old)
    }

    /// Copies the flows that `new` lacks, or has in an older state. Only the first pass copies
    /// counters, because the agent drains those in `new`.
    pub(super) fn copy_to(&self, new: &FlowTable, is_first: bool) -> io::Result<()> {
        let mut lost = 0;
        self.entries.read_batches(512, |keys, entries| {
            let mut missing = Vec::new();
            for (key, entry) in keys.iter().zip(entries) {
                if is_first {
                    missing.push(FlowOperation::Add.on(*key, entry));
                } else {
                    match new.get(key)? {
                        None => missing.push(FlowOperation::Add.on(*key, &drained(entry))),
                        Some(copy) if !key.is_node_port() && is_outdated(&copy, entry) => {
                            new.entries.write(key, &drained(entry))?;
                        }
                        Some(_) => {}
                    }
                }
            }
            lost += new.run(&missing)?;
            Ok(())
        })?;
        let usage = ShareTable::read(&self.usage)?;
        let marks = (0..).zip(&usage.shares).map(|(share, it)| {
            let marks = FlowEntry {
                share,
                generation: it.uses_conntrack,
                opened_ns: it.overflow_ns,
                ..FlowEntry::default()
            };
            FlowOperation::MarkShare.on(FlowTuple::default(), &marks)
        });
        new.run(&marks.collect::<Vec<_>>())?;
        match lost {
            0 => Ok(()),
            _ => Err(io::Error::other(format!("no room for {lost} flows"))),
        }
    }

    /// Prepares the takeover by zeroing the capacity in the attached programs' `flow_config`. That
    /// map is not pinned, so no later agent inherits a frozen table if this one is killed.
    fn freeze(&self, new: &FlowTable, pins: &Path) -> io::Result<()> {
        let ids = map_ids(&attached_program_ids(pins)).into_iter();
        let maps = ids.filter_map(|it| MapHandle::from_map_id(it).ok());
        for map in maps.filter(|it| it.name() == "flow_config") {
            let key = 0_u32.to_ne_bytes();
            if let Some(mut config) = map.lookup(&key, MapFlags::ANY).map_err(io::Error::other)? {
                // Every release has the capacity first.
                config[..size_of::<u32>()].fill(0);
                (map.update(&key, &config, MapFlags::ANY)).map_err(io::Error::other)?;
            }
        }
        self.copy_to(new, false)
    }

    /// Completes the move, once no program uses this table.
    fn retire(self, new: &FlowTable, pins: &Path) -> io::Result<()> {
        let copied = self.copy_to(new, false);
        new.is_resizing.store(false, Ordering::SeqCst);
        let mut pins = new_pin_paths(pins).into_iter().zip(pin_paths(pins));
        copied.and(pins.try_for_each(|(from, to)| fs::rename(from, to)))
    }
}

/// Several packets can have the same coarse time, so the states break a tie.
fn is_outdated(copy: &FlowEntry, entry: &FlowEntry) -> bool {
    let progress = |it: &FlowEntry| (it.opened_ns, it.last_active_ns(), it.states(), it.owner);
    // The agent has ended a deleted pod's flow in the copy.
    let has_ended = copy.opened_ns == entry.opened_ns && copy.states() == [0, 0] && copy.owner == 0;
    !has_ended && progress(copy) < progress(entry)
}

fn drained(entry: &FlowEntry) -> FlowEntry {
    let mut entry = *entry;
    (entry.nat_packets, entry.nat_bytes) = (0, 0);
    for end in &mut entry.ends {
        (end.packets, end.bytes) = (0, 0);
    }
    entry
}
