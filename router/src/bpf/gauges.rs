//! Gauges for the use and capacity of BPF maps.
//!
//! The maps have several owners on several threads, so each gauge registers itself in one list for
//! the process, and leaves it when it is dropped.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use std::{io, ptr};

use aya::Ebpf;
use aya::maps::{Map, MapData, MapType};
use libbpf_rs::libbpf_sys::bpf_map_lookup_batch;

use crate::sys::{check, now};

/// The number of entries that one system call counts.
const BATCH_SIZE: u32 = 256;

static GAUGES: Mutex<Vec<Weak<MapGauge>>> = Mutex::new(Vec::new());

fn gauges() -> MutexGuard<'static, Vec<Weak<MapGauge>>> {
    GAUGES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps the gauges of an object's LRU maps registered.
pub(super) type LruGauges = Vec<Arc<MapGauge>>;

/// The use and capacity of one BPF map.
#[derive(Debug)]
pub struct MapGauge {
    /// The map's name. The maps of an optional object have a prefix, as in `dsr/flows`.
    pub name: String,
    /// The maximum number of entries.
    pub capacity: usize,
    entries: AtomicUsize,
    counted: Option<CountedMap>,
}

impl MapGauge {
    /// Registers a gauge that its owner [sets](Self::set).
    pub fn new(name: &str, capacity: usize) -> Arc<Self> {
        Self::register(name.to_owned(), capacity, None)
    }

    /// Registers a gauge for each LRU map that `ebpf` still has.
    pub(super) fn of_lru_maps(ebpf: &Ebpf, prefix: &str) -> LruGauges {
        let gauges = ebpf.maps().filter_map(|(name, map)| {
            let Map::LruHashMap(map) = map else {
                return None;
            };
            Self::counted(&format!("{prefix}/{name}"), map.fd().as_fd())
        });
        gauges.collect()
    }

    /// Registers a gauge for a map whose entries are counted in the kernel. An array's values must
    /// start with their expiry, in 32 bits of `CLOCK_MONOTONIC` seconds.
    pub(super) fn counted(name: &str, fd: BorrowedFd<'_>) -> Option<Arc<Self>> {
        let own_fd = || fd.try_clone_to_owned().ok();
        let info = MapData::from_fd(own_fd()?).ok()?.info().ok()?;
        let map = CountedMap {
            fd: own_fd()?,
            sizes: [info.key_size(), info.value_size()],
            kind: match info.map_type().ok()? {
                MapType::LruHash => Kind::Lru,
                MapType::Hash => Kind::Hash,
                MapType::Array => Kind::Expiring,
                _ => return None,
            },
        };
        let capacity = info.max_entries() as usize;
        Some(Self::register(name.to_owned(), capacity, Some(map)))
    }

    fn register(name: String, capacity: usize, counted: Option<CountedMap>) -> Arc<Self> {
        let gauge = Arc::new(Self {
            name,
            capacity,
            entries: AtomicUsize::new(0),
            counted,
        });
        let mut all = gauges();
        all.retain(|it| it.strong_count() > 0);
        all.push(Arc::downgrade(&gauge));
        gauge
    }

    /// Returns the gauges of all loaded maps.
    pub fn all() -> Vec<Arc<Self>> {
        gauges().iter().filter_map(Weak::upgrade).collect()
    }

    /// Counts the entries of the maps whose owners set no gauge. Blocks while it reads them.
    pub fn count_entries() {
        for gauge in Self::all() {
            if let Some(Ok(entries)) = gauge.counted.as_ref().map(CountedMap::count) {
                gauge.set(entries);
            }
        }
    }

    /// Records the number of entries, including those that do not fit.
    pub fn set(&self, entries: usize) {
        self.entries.store(entries, Ordering::Relaxed);
    }

    /// Returns the recorded number of entries.
    pub fn entries(&self) -> usize {
        self.entries.load(Ordering::Relaxed)
    }

    /// Returns whether a new entry evicts the least recently used one.
    pub const fn is_lru(&self) -> bool {
        matches!(
            self.counted,
            Some(CountedMap {
                kind: Kind::Lru,
                ..
            })
        )
    }
}

#[derive(Debug)]
enum Kind {
    Hash,
    Lru,
    Expiring,
}

#[derive(Debug)]
struct CountedMap {
    kind: Kind,
    fd: OwnedFd,
    /// The sizes of a key and of a value.
    sizes: [u32; 2],
}

impl CountedMap {
    /// Counts the entries. A batch lookup does not mark them as used.
    fn count(&self) -> io::Result<usize> {
        let [mut keys, mut values] = self.sizes.map(|it| vec![0_u8; (it * BATCH_SIZE) as usize]);
        let (mut cursor, mut total) = (None::<u32>, 0);
        let seconds = Duration::from_nanos(now().0).as_secs();
        let is_unexpired = |value: &&[u8]| {
            (value.first_chunk()).is_some_and(|it| u64::from(u32::from_ne_bytes(*it)) > seconds)
        };
        loop {
            let (mut next, mut count) = (0_u32, BATCH_SIZE);
            // SAFETY: both buffers have room for `count` entries of this map, which is not per-CPU,
            // and the cursor is a 32-bit bucket number or index.
            let result = check(unsafe {
                bpf_map_lookup_batch(
                    self.fd.as_raw_fd(),
                    cursor
                        .as_mut()
                        .map_or(ptr::null_mut(), ptr::from_mut)
                        .cast(),
                    (&raw mut next).cast(),
                    keys.as_mut_ptr().cast(),
                    values.as_mut_ptr().cast(),
                    &raw mut count,
                    ptr::null(),
                )
            });
            let read = values.chunks(self.sizes[1] as usize).take(count as usize);
            total += match self.kind {
                Kind::Hash | Kind::Lru => read.len(),
                Kind::Expiring => read.filter(is_unexpired).count(),
            };
            match result {
                Ok(_) => cursor = Some(next),
                // ENOENT comes with the last batch.
                Err(e) if e.raw_os_error() == Some(libc::ENOENT) => return Ok(total),
                Err(e) => return Err(e),
            }
        }
    }
}
