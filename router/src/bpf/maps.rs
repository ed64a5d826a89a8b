//! Provides typed access to BPF maps. Also defines the maps that steer packets, each paired with
//! its desired contents.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::{io, ptr};

use aya::maps::{Map, MapData};
use aya::{Ebpf, Pod};
use libbpf_rs::libbpf_sys::{
    bpf_map_delete_elem, bpf_map_get_next_key, bpf_map_lookup_batch, bpf_map_lookup_elem,
    bpf_map_update_elem,
};

use super::bandwidth::{PolicerKey, PolicerRate, PolicerState, ShaperEntry};
use super::format_error_chain;
use super::gauges::MapGauge;
use super::keys::{DeviceEntry, PodKey, PrefixKey, SourceKey, UpcallEntry, VtepKey};
use super::mirror::{MapMirror, MapOps};
use crate::error::RouterError;
use crate::sys::check;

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
    _gauge: Option<Arc<MapGauge>>,
}

fn none_if_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(None),
        result => result.map(Some),
    }
}

impl<K: Pod, V: Pod + PartialEq> MapOps<K, V> for BpfMap<K, V> {
    fn has_entry(&mut self, key: &K, value: &V) -> io::Result<bool> {
        Ok(self.get(key)? == Some(*value))
    }

    fn put(&mut self, key: &K, value: &V) -> io::Result<()> {
        self.write(key, value)
    }

    fn delete(&mut self, key: &K) -> io::Result<()> {
        // SAFETY: `new` has checked that the map's keys have the size of `K`.
        check(unsafe { bpf_map_delete_elem(self.fd(), ptr::from_ref(key).cast()) }).map(drop)
    }

    fn next_key(&self, after: Option<&K>) -> io::Result<Option<K>> {
        let mut next = MaybeUninit::<K>::uninit();
        let after = after.map_or(ptr::null(), ptr::from_ref).cast();
        // SAFETY: both keys have the map's key size, and `next` is writable.
        let found =
            check(unsafe { bpf_map_get_next_key(self.fd(), after, next.as_mut_ptr().cast()) });
        // SAFETY: on success the kernel has written the whole key, and any bit pattern is a valid
        // key.
        Ok(none_if_missing(found)?.map(|_| unsafe { next.assume_init() }))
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
    gauge: Option<Arc<MapGauge>>,
}

/// A BPF array. Every key exists, and a zero value marks an unused entry.
#[derive(Debug)]
pub(super) struct BpfArray<V>(BpfMap<u32, V>);

impl<V: Pod> BpfArray<V> {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf, name: &str) -> Result<Self, RouterError> {
        BpfMap::from_ebpf(ebpf, name).map(Self)
    }

    /// Adds a [gauge](MapGauge::counted) of the values that have not expired.
    pub(super) fn with_expiry_gauge(self, name: &str) -> Self {
        Self(self.0.with_counted_gauge(name))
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

impl<K: Pod + Ord, V: Pod + PartialEq> MirroredHash<K, V> {
    /// Takes a map out of `ebpf`, and registers its gauge. `path` is [`MapGauge::name`].
    pub(super) fn from_ebpf(ebpf: &mut Ebpf, path: &'static str) -> Result<Self, RouterError> {
        let name = path.rsplit_once('/').map_or(path, |it| it.1);
        let mut map = Self::new(name, BpfMap::from_ebpf(ebpf, name)?);
        map.gauge = Some(MapGauge::new(path, map.table.capacity as usize));
        Ok(map)
    }
}

impl<V: Pod + PartialEq + Default> MirroredArray<V> {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf, name: &'static str) -> Result<Self, RouterError> {
        Ok(Self::new(name, BpfArray::from_ebpf(ebpf, name)?))
    }

    /// Registers a gauge, for an array whose indices can run out.
    pub(super) fn with_gauge(mut self) -> Self {
        self.gauge = Some(MapGauge::new(self.name, self.table.0.capacity as usize));
        self
    }
}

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

    pub(super) fn from_pin(pin: &std::path::Path) -> io::Result<Self> {
        let map = MapData::from_pin(pin).map_err(io::Error::other)?;
        Self::new(map).map_err(io::Error::other)
    }

    pub(super) fn pin(&self, pin: &std::path::Path) -> io::Result<()> {
        self.map.pin(pin).map_err(io::Error::other)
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
            _gauge: None,
        })
    }

    /// Registers a gauge, for a hash map without a mirror. `path` is [`MapGauge::name`].
    pub(super) fn with_counted_gauge(self, path: &str) -> Self {
        let gauge = MapGauge::counted(path, self.map.fd().as_fd());
        Self {
            _gauge: gauge,
            ..self
        }
    }

    /// Adds or replaces an entry.
    pub(super) fn write(&self, key: &K, value: &V) -> io::Result<()> {
        let (key, value) = (ptr::from_ref(key).cast(), ptr::from_ref(value).cast());
        // SAFETY: `new` has checked that the map's keys and values have the sizes of `K` and `V`.
        check(unsafe { bpf_map_update_elem(self.fd(), key, value, 0) }).map(drop)
    }

    fn fd(&self) -> RawFd {
        self.map.fd().as_fd().as_raw_fd()
    }

    /// Looks up the value for a key.
    ///
    /// # Errors
    /// Returns the bpf(2) error. A missing key is not an error.
    pub(crate) fn get(&self, key: &K) -> io::Result<Option<V>> {
        let mut value = MaybeUninit::<V>::uninit();
        let key = ptr::from_ref(key).cast();
        // SAFETY: the key and value sizes match the map's (checked in `BpfMap::new`), and
        // `value` is writable.
        let found =
            check(unsafe { bpf_map_lookup_elem(self.fd(), key, value.as_mut_ptr().cast()) });
        // SAFETY: on success the kernel has written the whole value, and any bit pattern is a valid
        // value.
        Ok(none_if_missing(found)?.map(|_| unsafe { value.assume_init() }))
    }

    /// Calls `each` with all keys and values of a hash map, up to `limit` at a time.
    pub(super) fn read_batches(
        &self,
        limit: usize,
        mut each: impl FnMut(&[K], &[V]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut keys = Vec::<K>::with_capacity(limit);
        let mut values = Vec::<V>::with_capacity(limit);
        let mut cursor = None::<u32>;
        loop {
            let (mut next, mut count) = (0_u32, u32::try_from(limit).unwrap_or(u32::MAX));
            // SAFETY: both vectors have room for `count` entries of the sizes that `new` has
            // checked, and a hash map's cursor is a 32-bit bucket number.
            let result = check(unsafe {
                bpf_map_lookup_batch(
                    self.fd(),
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
            // ENOENT comes with the last batch.
            let is_last = none_if_missing(result)?.is_none();
            let count = (count as usize).min(limit);
            // SAFETY: the kernel has written `count` entries, and any bytes are a valid `Pod`.
            unsafe {
                keys.set_len(count);
                values.set_len(count);
            }
            each(&keys, &values)?;
            if is_last {
                return Ok(());
            }
            cursor = Some(next);
        }
    }
}

impl<K: Ord + Clone, V: PartialEq + Clone, T: MapOps<K, V>> MirroredMap<K, V, T> {
    pub(super) const fn new(name: &'static str, table: T) -> Self {
        let mirror = MapMirror::new();
        Self {
            name,
            table,
            mirror,
            gauge: None,
        }
    }

    /// Updates the gauge after a change, and adds `context` to an error.
    fn finish(&self, done: io::Result<()>, context: impl Display) -> Result<(), RouterError> {
        if let Some(gauge) = &self.gauge {
            gauge.set(self.mirror.desired().len());
        }
        done.map_err(|e| {
            let problem = self.mirror.state().problem(self.name);
            RouterError::new(
                context.to_string(),
                problem.unwrap_or_else(|| e.to_string()),
            )
        })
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
        self.finish(done, context)
    }

    /// Removes an entry. A failed removal is retried later: see [`MapMirror::unset`].
    pub(crate) fn unset(&mut self, key: &K, context: impl Display) -> Result<(), RouterError> {
        let done = self.mirror.unset(&mut self.table, key);
        self.finish(done, context)
    }

    /// Replaces the map's contents. Failed writes are retried later: see [`MapMirror::replace`].
    pub(crate) fn replace(
        &mut self,
        desired: BTreeMap<K, V>,
        context: impl Display,
    ) -> Result<(), RouterError> {
        let done = self.mirror.replace(&mut self.table, desired);
        self.finish(done, context)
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
    pub(super) granted_sources: MirroredHash<PrefixKey, u32>,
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
    /// The overlay address and the VTEP of the node behind each egress gateway's tag.
    pub(super) gateway_tags: MirroredHash<[u8; 8], [[u8; 16]; 2]>,
    /// The ifindexes of the interfaces of pods that a network policy isolates.
    pub(super) interlocked: MirroredHash<u32, u32>,
    pub(super) shapers: MirroredHash<u32, ShaperEntry>,
    pub(super) policers: MirroredHash<PolicerKey, PolicerRate>,
    pub(super) policer_states: BpfMap<PolicerKey, PolicerState>,
}

impl SteeringMaps {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        Ok(Self {
            sockets: MirroredMap::new("xsks", XskSlots(BpfMap::from_ebpf(ebpf, "xsks")?)),
            devices: MirroredHash::from_ebpf(ebpf, "devices")?,
            sources: MirroredHash::from_ebpf(ebpf, "sources")?,
            granted_sources: MirroredHash::from_ebpf(ebpf, "granted_sources")?,
            networks: MirroredHash::from_ebpf(ebpf, "networks")?,
            origins: MirroredHash::from_ebpf(ebpf, "origins")?,
            nodes: MirroredHash::from_ebpf(ebpf, "nodes")?,
            vteps: MirroredHash::from_ebpf(ebpf, "vteps")?,
            pods: MirroredHash::from_ebpf(ebpf, "pods")?,
            cluster: MirroredHash::from_ebpf(ebpf, "cluster")?,
            upcall_veths: MirroredHash::from_ebpf(ebpf, "upcall_veths")?,
            upcall_slots: MirroredHash::from_ebpf(ebpf, "upcall_slots")?,
            overlays: MirroredHash::from_ebpf(ebpf, "overlays")?,
            gateway_tags: MirroredHash::from_ebpf(ebpf, "gateway_tags")?,
            interlocked: MirroredHash::from_ebpf(ebpf, "interlocked")?,
            shapers: MirroredHash::from_ebpf(ebpf, "shapers")?,
            policers: MirroredHash::from_ebpf(ebpf, "policers")?,
            policer_states: BpfMap::from_ebpf(ebpf, "policer_states")?
                .with_counted_gauge("policer_states"),
        })
    }

    fn all(&self) -> [&dyn RepairMap; 17] {
        [
            &self.sockets,
            &self.devices,
            &self.sources,
            &self.granted_sources,
            &self.networks,
            &self.origins,
            &self.nodes,
            &self.vteps,
            &self.pods,
            &self.cluster,
            &self.upcall_veths,
            &self.upcall_slots,
            &self.overlays,
            &self.gateway_tags,
            &self.interlocked,
            &self.shapers,
            &self.policers,
        ]
    }

    /// Retries failed BPF map writes, and reverts changes that other processes made to the maps.
    /// Returns the number of entries reverted.
    pub(super) fn repair(&mut self) -> usize {
        let all: [&mut dyn RepairMap; 17] = [
            &mut self.sockets,
            &mut self.devices,
            &mut self.sources,
            &mut self.granted_sources,
            &mut self.networks,
            &mut self.origins,
            &mut self.nodes,
            &mut self.vteps,
            &mut self.pods,
            &mut self.cluster,
            &mut self.upcall_veths,
            &mut self.upcall_slots,
            &mut self.overlays,
            &mut self.gateway_tags,
            &mut self.interlocked,
            &mut self.shapers,
            &mut self.policers,
        ];
        all.into_iter().map(RepairMap::repair).sum()
    }

    /// Returns a message for each BPF map whose contents differ from the desired contents.
    pub(super) fn problems(&self) -> Vec<String> {
        self.all().iter().filter_map(|map| map.problem()).collect()
    }
}
