//! Provides typed access to BPF maps. Also defines the maps that steer packets, each paired with
//! its desired contents.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, AsRawFd, RawFd};

use aya::maps::{Map, MapData};
use aya::{Ebpf, Pod};

use super::format_error_chain;
use super::keys::{DeviceEntry, PodKey, PrefixKey, SourceKey, UpcallEntry, VtepKey};
use super::mirror::{MapMirror, MapOps};
use crate::error::RouterError;

/// The number of entries in each BPF map that are compared with their desired values every second.
/// The same periodic check also scans this many keys to find entries that another process added.
/// One batch takes about a millisecond on the control thread.
const REPAIR_BATCH: usize = 1024;

/// A typed handle to a BPF map.
#[derive(Debug)]
pub(crate) struct BpfMap<K, V> {
    map: MapData,
    pub(super) capacity: u32,
    types: PhantomData<(K, V)>,
}

/// The bpf(2) attributes for a single-element command (`union bpf_attr` in
/// `include/uapi/linux/bpf.h`).
#[repr(C)]
struct MapElemAttr {
    map: u32,
    zero: u32,
    key: u64,
    /// A pointer to the value, or to the next key.
    value: u64,
    flags: u64,
}

/// The bpf(2) attributes for a batch command.
#[repr(C)]
struct MapBatchAttr {
    /// A pointer to the cursor from the previous call, or null to start at the beginning.
    begin: u64,
    /// A pointer to the cursor that this call writes.
    end: u64,
    keys: u64,
    values: u64,
    count: u32,
    map: u32,
    element_flags: u64,
    flags: u64,
}

#[derive(Clone, Copy)]
enum MapCommand {
    Lookup = 1,
    Update = 2,
    Delete = 3,
    NextKey = 4,
    LookupBatch = 24,
}

fn address<T>(of: Option<*const T>) -> u64 {
    of.map_or(0, |pointer| pointer.expose_provenance() as u64)
}

/// Runs a bpf(2) command on one map element.
///
/// # Safety
/// `key` and `value` must be `None` or point to the map's key and value types. For
/// [`MapCommand::NextKey`], `value` points to a key. `value` must be writable unless the command is
/// an update.
unsafe fn map_elem_syscall<K, V>(
    command: MapCommand,
    map: RawFd,
    key: Option<*const K>,
    value: Option<*const V>,
) -> io::Result<()> {
    let mut element = MapElemAttr {
        map: map.cast_unsigned(),
        zero: 0,
        key: address(key),
        value: address(value),
        flags: 0,
    };
    // SAFETY: bpf(2) reads only the given size of the attributes. The caller guarantees that their
    // pointers are valid.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command as libc::c_long,
            &raw mut element,
            size_of::<MapElemAttr>(),
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

fn none_if_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(None),
        result => result.map(Some),
    }
}

impl<K: Pod, V: Pod + PartialEq> MapOps<K, V> for BpfMap<K, V> {
    fn has_entry(&mut self, key: &K, value: &V) -> io::Result<bool> {
        let mut found = *value;
        let at = (&raw mut found).cast_const();
        // SAFETY: the key and value sizes match the map's (checked in `BpfMap::new`), and
        // `found` is writable.
        let result =
            unsafe { map_elem_syscall(MapCommand::Lookup, self.fd(), Some(key), Some(at)) };
        Ok(none_if_missing(result)?.is_some() && found == *value)
    }

    fn put(&mut self, key: &K, value: &V) -> io::Result<()> {
        self.write(key, value)
    }

    fn delete(&mut self, key: &K) -> io::Result<()> {
        // SAFETY: the key size matches the map's, and the key is only read.
        unsafe { map_elem_syscall::<K, V>(MapCommand::Delete, self.fd(), Some(key), None) }
    }

    fn next_key(&self, after: Option<&K>) -> io::Result<Option<K>> {
        let mut next = std::mem::MaybeUninit::<K>::uninit();
        let (after, at) = (
            after.map(|key| &raw const *key),
            next.as_mut_ptr().cast_const(),
        );
        // SAFETY: both keys have the map's key size, and `next` is writable.
        let found = unsafe { map_elem_syscall(MapCommand::NextKey, self.fd(), after, Some(at)) };
        // SAFETY: on success the kernel has written the whole key, and any bit pattern is a valid
        // key.
        Ok(none_if_missing(found)?.map(|()| unsafe { next.assume_init() }))
    }
}

/// The XSK map, which holds AF_XDP sockets by slot. The kernel does not report which socket is in a
/// slot, so the periodic map repair rewrites each entry instead of verifying it. Rewriting a
/// correct entry has no effect.
#[derive(Debug)]
pub(super) struct XskSlots(BpfMap<u32, RawFd>);

impl MapOps<u32, RawFd> for XskSlots {
    fn has_entry(&mut self, slot: &u32, socket: &RawFd) -> io::Result<bool> {
        self.0.put(slot, socket).map(|()| true)
    }

    fn put(&mut self, slot: &u32, socket: &RawFd) -> io::Result<()> {
        self.0.put(slot, socket)
    }

    fn delete(&mut self, slot: &u32) -> io::Result<()> {
        self.0.delete(slot)
    }

    /// Always returns `None`, so the map is never scanned for unexpected entries. No scan is
    /// needed, because all keys of an array always exist and only this process's sockets can be in
    /// this map.
    fn next_key(&self, _: Option<&u32>) -> io::Result<Option<u32>> {
        Ok(None)
    }
}

/// A BPF map together with a copy of its desired contents, which is used to repair the map.
#[derive(Debug)]
pub(crate) struct MirroredMap<K, V, T> {
    name: &'static str,
    table: T,
    mirror: MapMirror<K, V>,
}

/// A BPF array. Every key exists, and a zero value marks an unused entry.
#[derive(Debug)]
pub(super) struct BpfArray<V>(BpfMap<u32, V>);

impl<V: Pod> BpfArray<V> {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf, name: &str) -> Result<Self, RouterError> {
        BpfMap::from_ebpf(ebpf, name).map(Self)
    }
}

impl<V: Pod + PartialEq + Default> MapOps<u32, V> for BpfArray<V> {
    fn has_entry(&mut self, key: &u32, value: &V) -> io::Result<bool> {
        self.0.has_entry(key, value)
    }

    fn put(&mut self, key: &u32, value: &V) -> io::Result<()> {
        self.0.put(key, value)
    }

    fn delete(&mut self, key: &u32) -> io::Result<()> {
        self.0.put(key, &V::default())
    }

    /// Always returns `None`, so the array is never scanned. As a result, another process's writes
    /// to unused entries are not detected.
    fn next_key(&self, _after: Option<&u32>) -> io::Result<Option<u32>> {
        Ok(None)
    }
}

pub(super) type MirroredArray<V> = MirroredMap<u32, V, BpfArray<V>>;

pub(crate) type MirroredHash<K, V> = MirroredMap<K, V, BpfMap<K, V>>;

impl<K: Pod, V: Pod> BpfMap<K, V> {
    /// Takes the named map out of `ebpf`, so that only one descriptor refers to the map.
    pub(super) fn from_ebpf(ebpf: &mut Ebpf, name: &str) -> Result<Self, RouterError> {
        let doing = || format!("cannot use the BPF map {name}");
        let Some(
            Map::HashMap(map)
            | Map::LruHashMap(map)
            | Map::LpmTrie(map)
            | Map::XskMap(map)
            | Map::Array(map),
        ) = ebpf.take_map(name)
        else {
            let why = "it is missing or of another type";
            return Err(RouterError::new(doing(), why));
        };
        Self::new(map).map_err(|why| RouterError::new(doing(), why))
    }

    /// Checks the map's key and value sizes.
    pub(super) fn new(map: MapData) -> Result<Self, String> {
        let info = map.info().map_err(|e| format_error_chain(&e))?;
        let sizes = (info.key_size() as usize, info.value_size() as usize);
        if sizes != (size_of::<K>(), size_of::<V>()) {
            return Err(format!("unexpected key and value sizes: {sizes:?} bytes"));
        }
        Ok(Self {
            map,
            capacity: info.max_entries(),
            types: PhantomData,
        })
    }

    /// Adds or replaces an entry.
    pub(super) fn write(&self, key: &K, value: &V) -> io::Result<()> {
        // SAFETY: the key and value sizes match the map's, and both are only read.
        unsafe { map_elem_syscall(MapCommand::Update, self.fd(), Some(key), Some(value)) }
    }

    fn fd(&self) -> RawFd {
        self.map.fd().as_fd().as_raw_fd()
    }

    /// Looks up the value for a key.
    ///
    /// # Errors
    /// Returns the bpf(2) error. A missing key is not an error.
    pub(crate) fn get(&self, key: &K) -> io::Result<Option<V>> {
        let mut value = std::mem::MaybeUninit::<V>::uninit();
        let at = value.as_mut_ptr().cast_const();
        // SAFETY: the key and value sizes match the map's (checked in `BpfMap::new`), and
        // `value` is writable.
        let found = unsafe { map_elem_syscall(MapCommand::Lookup, self.fd(), Some(key), Some(at)) };
        // SAFETY: on success the kernel has written the whole value, and any bit pattern is a valid
        // value.
        Ok(none_if_missing(found)?.map(|()| unsafe { value.assume_init() }))
    }

    /// Calls `each` with all keys and values of a hash map, up to `limit` at a time.
    pub(super) fn read_batches(
        &self,
        limit: usize,
        mut each: impl FnMut(&[K], &[V]) -> io::Result<()>,
    ) -> io::Result<()> {
        let (mut cursor, mut keys, mut values) = (None, Vec::new(), Vec::new());
        while self.read_batch(&mut cursor, limit, &mut keys, &mut values)? {
            each(&keys, &values)?;
        }
        each(&keys, &values)
    }

    /// Reads one batch, and returns whether more entries remain.
    fn read_batch(
        &self,
        cursor: &mut Option<u32>,
        limit: usize,
        keys: &mut Vec<K>,
        values: &mut Vec<V>,
    ) -> io::Result<bool> {
        keys.clear();
        values.clear();
        keys.reserve(limit);
        values.reserve(limit);
        let mut end = 0u32;
        let mut batch = MapBatchAttr {
            begin: address(cursor.as_ref().map(|at| &raw const *at)),
            end: address(Some((&raw mut end).cast_const())),
            keys: address(Some(keys.as_mut_ptr().cast_const())),
            values: address(Some(values.as_mut_ptr().cast_const())),
            count: u32::try_from(limit).unwrap_or(u32::MAX),
            map: self.fd().cast_unsigned(),
            element_flags: 0,
            flags: 0,
        };
        // SAFETY: bpf(2) accesses only the given size of the attributes. It writes a 4-byte cursor
        // and at most `count` keys and values. Their sizes match the map's (checked in
        // `BpfMap::new`), and both vectors have enough capacity.
        let result = unsafe {
            libc::syscall(
                libc::SYS_bpf,
                MapCommand::LookupBatch as libc::c_long,
                &raw mut batch,
                size_of::<MapBatchAttr>(),
            )
        };
        let has_more = match result {
            0.. => true,
            _ => match io::Error::last_os_error() {
                // `ENOENT` marks the end of the map. The last entries were still read.
                error if error.raw_os_error() == Some(libc::ENOENT) => false,
                error => return Err(error),
            },
        };
        let count = (batch.count as usize).min(limit);
        // SAFETY: the kernel has written `count` entries, and any bit pattern is a valid key or
        // value.
        unsafe {
            keys.set_len(count);
            values.set_len(count);
        }
        *cursor = Some(end);
        Ok(has_more)
    }
}

impl<K: Ord + Clone, V: PartialEq + Clone, T: MapOps<K, V>> MirroredMap<K, V, T> {
    pub(super) const fn new(name: &'static str, table: T) -> Self {
        let mirror = MapMirror::new();
        Self {
            name,
            table,
            mirror,
        }
    }

    fn failed(&self, context: impl Display) -> impl FnOnce(io::Error) -> RouterError {
        let problem = self.mirror.state().problem(self.name);
        move |e| {
            RouterError::new(
                context.to_string(),
                problem.unwrap_or_else(|| e.to_string()),
            )
        }
    }

    pub(super) fn is_desired(&self, key: &K) -> bool {
        self.desired_value(key).is_some()
    }

    /// Returns the desired value for a key, without reading the kernel's map.
    pub(super) fn desired_value(&self, key: &K) -> Option<&V> {
        self.mirror.desired_value(key)
    }

    /// Adds or replaces an entry. A failed write is retried later: see [`MapMirror::set`].
    pub(crate) fn set(
        &mut self,
        key: K,
        value: V,
        context: impl Display,
    ) -> Result<(), RouterError> {
        let done = self.mirror.set(&mut self.table, key, value);
        done.map_err(self.failed(context))
    }

    /// Removes an entry. A failed removal is retried later: see [`MapMirror::unset`].
    pub(crate) fn unset(&mut self, key: &K, context: impl Display) -> Result<(), RouterError> {
        let done = self.mirror.unset(&mut self.table, key);
        done.map_err(self.failed(context))
    }

    /// Replaces the map's contents. Failed writes are retried later: see [`MapMirror::replace`].
    pub(crate) fn replace(
        &mut self,
        desired: BTreeMap<K, V>,
        context: impl Display,
    ) -> Result<(), RouterError> {
        let done = self.mirror.replace(&mut self.table, desired);
        done.map_err(self.failed(context))
    }
}

/// A BPF map, of any key and value type, that can be restored to its desired contents and can
/// report its problems.
pub(super) trait RepairMap {
    fn repair(&mut self) -> usize;
    fn problem(&self) -> Option<String>;
}

impl<K: Ord + Clone, V: PartialEq + Clone, T: MapOps<K, V>> RepairMap for MirroredMap<K, V, T> {
    fn repair(&mut self) -> usize {
        self.mirror.repair(&mut self.table, REPAIR_BATCH)
    }

    fn problem(&self) -> Option<String> {
        self.mirror.state().problem(self.name)
    }
}

/// The steering, anti-spoofing and upcall maps, which the control plane writes.
pub(super) struct SteeringMaps {
    pub(super) sockets: MirroredMap<u32, RawFd, XskSlots>,
    /// The attached devices, by ifindex.
    pub(super) devices: MirroredHash<u32, DeviceEntry>,
    /// The source IP addresses from which each pod is allowed to send packets.
    pub(super) sources: MirroredHash<SourceKey, u32>,
    /// The overlay networks on this node, keyed by VNI. The value is 1 if the kernel can also
    /// forward the network's packets.
    pub(super) networks: MirroredHash<u32, u32>,
    /// Maps each prefix to the VTEP that is allowed to send VXLAN packets with an inner source
    /// address in that prefix.
    pub(super) origins: MirroredHash<PrefixKey, [u8; 16]>,
    /// The VTEPs of all nodes.
    pub(super) nodes: MirroredHash<VtepKey, u32>,
    /// This node's VTEPs.
    pub(super) vteps: MirroredHash<VtepKey, u32>,
    /// The addresses of the local pods.
    pub(super) pods: MirroredHash<PodKey, u32>,
    /// The IP prefixes that belong to the cluster. Each value determines whether packets from pods
    /// to that prefix go to the userspace workers (1) or to the kernel (0).
    pub(super) cluster: MirroredHash<PrefixKey, u32>,
    /// The upcall veths, by worker.
    pub(super) upcall_veths: MirroredHash<u32, UpcallEntry>,
    /// Maps the ifindex of the worker's end of each upcall veth to the XSK map slot of the AF_XDP
    /// socket on that veth.
    pub(super) upcall_slots: MirroredHash<u32, u32>,
    /// The ifindexes of the kernel's VXLAN devices, keyed by the IP version of each device's outer
    /// headers.
    pub(super) overlays: MirroredHash<u32, u32>,
    /// The ifindexes of the interfaces of pods that a network policy isolates.
    pub(super) interlocked: MirroredHash<u32, u32>,
}

impl SteeringMaps {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        Ok(Self {
            sockets: MirroredMap::new("xsks", XskSlots(BpfMap::from_ebpf(ebpf, "xsks")?)),
            devices: MirroredMap::new("devices", BpfMap::from_ebpf(ebpf, "devices")?),
            sources: MirroredMap::new("sources", BpfMap::from_ebpf(ebpf, "sources")?),
            networks: MirroredMap::new("networks", BpfMap::from_ebpf(ebpf, "networks")?),
            origins: MirroredMap::new("origins", BpfMap::from_ebpf(ebpf, "origins")?),
            nodes: MirroredMap::new("nodes", BpfMap::from_ebpf(ebpf, "nodes")?),
            vteps: MirroredMap::new("vteps", BpfMap::from_ebpf(ebpf, "vteps")?),
            pods: MirroredMap::new("pods", BpfMap::from_ebpf(ebpf, "pods")?),
            cluster: MirroredMap::new("cluster", BpfMap::from_ebpf(ebpf, "cluster")?),
            upcall_veths: MirroredMap::new(
                "upcall_veths",
                BpfMap::from_ebpf(ebpf, "upcall_veths")?,
            ),
            upcall_slots: MirroredMap::new(
                "upcall_slots",
                BpfMap::from_ebpf(ebpf, "upcall_slots")?,
            ),
            overlays: MirroredMap::new("overlays", BpfMap::from_ebpf(ebpf, "overlays")?),
            interlocked: MirroredMap::new("interlocked", BpfMap::from_ebpf(ebpf, "interlocked")?),
        })
    }

    fn all(&self) -> [&dyn RepairMap; 13] {
        [
            &self.sockets,
            &self.devices,
            &self.sources,
            &self.networks,
            &self.origins,
            &self.nodes,
            &self.vteps,
            &self.pods,
            &self.cluster,
            &self.upcall_veths,
            &self.upcall_slots,
            &self.overlays,
            &self.interlocked,
        ]
    }

    /// Retries failed BPF map writes, and reverts changes that other processes made to the maps.
    /// Returns the number of entries reverted.
    pub(super) fn repair(&mut self) -> usize {
        let all: [&mut dyn RepairMap; 13] = [
            &mut self.sockets,
            &mut self.devices,
            &mut self.sources,
            &mut self.networks,
            &mut self.origins,
            &mut self.nodes,
            &mut self.vteps,
            &mut self.pods,
            &mut self.cluster,
            &mut self.upcall_veths,
            &mut self.upcall_slots,
            &mut self.overlays,
            &mut self.interlocked,
        ];
        all.into_iter().map(RepairMap::repair).sum()
    }

    /// Returns a message for each BPF map whose contents differ from the desired contents.
    pub(super) fn problems(&self) -> Vec<String> {
        self.all().iter().filter_map(|map| map.problem()).collect()
    }
}
