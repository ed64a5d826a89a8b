//! Limits the memory that memif clients can have charged to the agent.
//!
//! The kernel charges a shared page to the process that touches it first, for as long as the file
//! exists. A client can keep its file after a connection, with data of its own in the same pages.
//! So a region counts whole during its connection. Afterwards its file's allocated pages count,
//! until inotify reports the file's destruction or the client offers it again.

use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::fs::fstat;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::param::page_size;

use super::ring::{MAX_RINGS, Ring};
use crate::leases::Leases;

/// One pod may use this fraction of the node's budget.
const BUDGET_SHARES: u64 = 4;
/// A pod may add the descriptors of all rings at the clients' default size. Buffers come in powers
/// of two, so they can then fill its share.
const RING_ALLOWANCE: u64 = 2 * MAX_RINGS as u64 * Ring::bytes(10) as u64;
/// One connection's lease tables may use this fraction of the free budget.
const LEASE_SHARES: u64 = 8;
/// The most files of one pod. Each takes one of root's inotify watches.
const MAX_FILES: usize = 32;

/// The bytes of all clients' files and lease tables.
#[derive(Debug)]
pub(super) struct Budget {
    limit: u64,
    ledger: Mutex<Ledger>,
}

#[derive(Debug, Default)]
struct Ledger {
    /// Created for the first client.
    inotify: Option<OwnedFd>,
    /// The files that exist, by watch descriptor.
    files: BTreeMap<i32, Charge>,
    lease_bytes: u64,
}

#[derive(Debug)]
struct Charge {
    /// The network namespace of the pod that offered the file first.
    pod: PathBuf,
    bytes: u64,
    /// The number of regions that map the file.
    regions: usize,
}

impl Ledger {
    fn used(&self) -> u64 {
        self.lease_bytes + self.files.values().map(|it| it.bytes).sum::<u64>()
    }

    fn forget_destroyed_files(&mut self) {
        let Some(inotify) = &self.inotify else { return };
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = inotify::Reader::new(inotify, &mut buffer);
        while let Ok(event) = events.next() {
            self.files.remove(&event.wd());
        }
    }
}

impl Budget {
    pub(super) fn new(limit: u64) -> Self {
        Self {
            limit,
            ledger: Mutex::default(),
        }
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        let mut ledger = self.ledger.lock().unwrap_or_else(PoisonError::into_inner);
        ledger.forget_destroyed_files();
        ledger
    }

    #[cfg(test)]
    pub(super) fn used(&self) -> u64 {
        self.ledger().used()
    }

    /// Charges `pod` for the first `size` bytes of a memfd, before the agent touches them. Returns
    /// the key for [`release_region`](Self::release_region).
    pub(super) fn charge(&self, pod: &Path, file: BorrowedFd<'_>, size: u64) -> io::Result<i32> {
        let ledger = &mut *self.ledger();
        let used = ledger.used();
        let inotify = match &mut ledger.inotify {
            Some(inotify) => inotify,
            none => none.insert(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?),
        };
        let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
        let watch = inotify::add_watch(&*inotify, path, WatchFlags::DELETE_SELF)?;
        let known = ledger.files.get(&watch);
        let pages = size.checked_next_multiple_of(page_size() as u64);
        let added = (pages.unwrap_or(u64::MAX)).saturating_sub(known.map_or(0, |it| it.bytes));
        let owner = known.map_or(pod, |it| &it.pod);
        let own_files = ledger.files.values().filter(|it| it.pod == owner);
        let own_bytes = own_files.clone().map(|it| it.bytes).sum::<u64>();
        let refusal = if known.is_none() && own_files.count() >= MAX_FILES {
            "the pod's open memfds exceed 32"
        } else if added > self.limit / BUDGET_SHARES + RING_ALLOWANCE - own_bytes {
            "the pod's open memfds exceed a quarter of memif.memory_mb"
        } else if added > 0 && used + own_bytes + 2 * added > self.limit {
            // A pod leaves as much as it takes, so a few large ones cannot shut out the small ones.
            "the pod's open memfds exceed half of the free memif.memory_mb"
        } else {
            let charge = ledger.files.entry(watch).or_insert_with(|| Charge {
                pod: pod.to_owned(),
                bytes: 0,
                regions: 0,
            });
            charge.bytes += added;
            charge.regions += 1;
            return Ok(watch);
        };
        if known.is_none() {
            inotify::remove_watch(&*inotify, watch)?;
        }
        Err(io::Error::new(io::ErrorKind::QuotaExceeded, refusal))
    }

    /// Ends a region that the agent no longer touches. Its file's holes then cost nothing.
    pub(super) fn release_region(&self, watch: i32, file: BorrowedFd<'_>) {
        if let Some(charge) = self.ledger().files.get_mut(&watch) {
            charge.regions -= 1;
            if let (0, Ok(stat)) = (charge.regions, fstat(file)) {
                charge.bytes = charge.bytes.min(stat.st_blocks.unsigned_abs() * 512);
            }
        }
    }

    /// Charges for `tables` lease tables. Returns the number of slots in each, and the total bytes.
    pub(super) fn reserve_leases(&self, tables: u64) -> (u16, u64) {
        let mut ledger = self.ledger();
        let slots = Leases::slots_within((self.limit - ledger.used()) / LEASE_SHARES / tables);
        let bytes = tables * u64::from(slots) * Leases::SLOT_BYTES;
        ledger.lease_bytes += bytes;
        (slots, bytes)
    }

    pub(super) fn release_leases(&self, bytes: u64) {
        self.ledger().lease_bytes -= bytes;
    }
}
