//! A per-worker, set-associative cache of forwarding decisions.
//!
//! A *plain* packet is TCP or UDP, with no IP options or extension headers, and not a fragment. For
//! such a packet, the stages of [`forward`](crate::forward) depend only on the fields in its key.
//! The cache stores their result, an egress interface and a header, so one lookup replaces them
//! all.
//!
//! Lengths, checksums and the TTL are still checked for each packet. A packet that fails a check,
//! or is not plain, runs through the stages, which produce the verdict.
//!
//! Flows that use only IPv4 have small entries, which are prefetched. Flows with IPv6 inside or
//! outside the tunnel have a second cache with larger entries.
//!
//! Any FIB change invalidates the whole cache.
#![allow(
    clippy::inline_always,
    reason = "a call copies what was read, at a third of a packet's time (./dev bench pipeline)"
)]
#![deny(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic
)]

mod checksums;
mod entry;
mod ipv6_entry;
mod ipv6_key;
mod key;

use std::hash::{BuildHasher, RandomState};
use std::hint::black_box;

use viaduct_fib::InterfaceId;
use zerocopy::FromZeros;

pub(crate) use self::entry::FlowCacheEntry;
pub(crate) use self::ipv6_entry::Ipv6FlowEntry;
pub(crate) use self::ipv6_key::{Ipv6FlowKey, has_ipv6, is_ipv6};
pub(crate) use self::key::{FlowCacheKey, TCP, UDP, hash_frame, read_at, words_equal};
use crate::frame::Frame;
use crate::sys;

/// A marker type that indicates whether a batch of frames came from a pod or from the underlay
/// interface. The forwarding code is monomorphized for each of these two sources.
pub trait IngressSide {
    /// `true` for VXLAN packets from the underlay, `false` for frames from a pod.
    const UNDERLAY: bool;
}

/// Marks frames sent by a local pod.
#[derive(Clone, Copy, Debug)]
pub struct FromPod;

/// Marks VXLAN packets received from another node.
#[derive(Clone, Copy, Debug)]
pub struct FromUnderlay;

impl IngressSide for FromPod {
    const UNDERLAY: bool = false;
}

impl IngressSide for FromUnderlay {
    const UNDERLAY: bool = true;
}

/// The cache's associativity: the number of entries per set.
pub(crate) const WAYS: usize = 8;

/// An out-of-range entry index that marks a cache miss.
const NO_ENTRY: u32 = u32::MAX;

/// The result of looking up a packet's flow by hash alone. The packet's key has not yet been
/// compared with the key of the entry that was found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlowLookup {
    /// The flow hash. Using 32 bits keeps this struct at 8 bytes, so an array of lookups can be
    /// indexed without a multiplication.
    hash: u32,
    /// The index of the first cache entry whose tag (one byte of the flow hash) matches the packet,
    /// or [`NO_ENTRY`] if there is none.
    index: u32,
}

impl FlowLookup {
    /// Returns whether an entry has the flow's tag.
    pub(crate) const fn has_candidate(self) -> bool {
        self.index != NO_ENTRY
    }
}

impl Default for FlowLookup {
    fn default() -> Self {
        Self {
            hash: 0,
            index: NO_ENTRY,
        }
    }
}

/// The metadata of one set in the set-associative flow cache. A lookup checks this metadata before
/// it reads any entry of the set.
#[derive(Clone, Copy, Debug, Default)]
#[repr(align(16))]
struct CacheSet {
    /// For each entry in this cache set, one byte of the entry's flow hash. Lookups compare these
    /// bytes first, so they rarely read an entry that belongs to another flow.
    tags: [u8; WAYS],
    /// The generation (version number) that the flow cache had when this set's `used` count was
    /// written. In any other generation, that count is invalid.
    generation: u32,
    /// The number of entries in this cache set that are in use.
    used: u32,
}

/// The decision that the forwarding pipeline has made for a packet that will be transmitted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardingDecision {
    /// The ID of the egress interface.
    pub(crate) egress: InterfaceId,
    /// The route's MTU.
    pub(crate) mtu: u16,
    /// Whether the sender may leave checksums partial. A memif client cannot.
    pub(crate) has_offloads: bool,
}

/// The cached forwarding decision for one flow.
pub(crate) trait CacheEntry: Copy + FromZeros {
    /// The header fields on which the decision depends.
    type Key: Copy;

    /// Builds a flow cache entry from a forwarding decision and the rewritten packet. Returns
    /// `None` if later packets of the flow cannot be rewritten in the same way by copying a stored
    /// header.
    fn new<S: IngressSide>(
        key: Self::Key,
        generation: u32,
        decision: ForwardingDecision,
        packet: &[u8],
    ) -> Option<Self>;

    /// Returns whether the entry was created for `key`, in the cache's `generation`.
    fn matches(&self, key: &Self::Key, generation: u32) -> bool;

    /// Rewrites a packet of this flow, and returns the ID of the egress interface. Returns `None`
    /// and leaves the packet unchanged if the packet fails the length, TTL or checksum check.
    fn apply<S: IngressSide>(
        &self,
        frame: &mut Frame<'_>,
        checksums_finished: &mut u64,
    ) -> Option<InterfaceId>;
}

/// The capacity of the IPv4 cache, divided by that of the IPv6 cache.
pub(crate) const IPV4_FLOWS_PER_IPV6_FLOW: usize = 8;

/// Returns the size in bytes of a worker's two caches, with room for `flows` IPv4 flows.
pub(crate) const fn cache_bytes(flows: usize) -> usize {
    const IPV6_SHARE: usize = size_of::<Ipv6FlowEntry>() / IPV4_FLOWS_PER_IPV6_FLOW;
    flows.saturating_mul(const { size_of::<FlowCacheEntry>() + IPV6_SHARE })
}

/// One worker's flow cache. The default value has no capacity and caches nothing.
#[derive(Debug)]
pub(crate) struct FlowCache<E> {
    sets: Box<[CacheSet]>,
    /// The entries, [`WAYS`] per set. Pages that were never written occupy no memory.
    entries: Box<[E]>,
    /// Random hash seeds, so that an attacker cannot craft flows that all hash to the same cache
    /// set.
    seeds: [u64; 2],
    /// The epoch (version number) of the FIB from which the cached decisions were computed.
    epoch: u64,
    /// The cache generation, which grows by two on every FIB change. Entries from other
    /// generations count as free.
    generation: u32,
    /// The generation that entries get and must have. It is odd for admitted packets, so that their
    /// decisions serve no others.
    stamp: u32,
    /// A round-robin counter that selects which entry to evict from a full cache set.
    next_victim: u32,
    /// The number of sets minus one.
    mask: u32,
}

impl<E: CacheEntry> Default for FlowCache<E> {
    fn default() -> Self {
        Self::new(0)
    }
}

impl FlowCache<FlowCacheEntry> {
    /// Looks up a packet's flow by hash and prefetches its entry. Prefetching lets the CPU cache
    /// misses for a batch of packets overlap.
    #[inline(always)]
    pub(crate) fn look_up<S: IngressSide>(&self, packet: &[u8]) -> FlowLookup {
        // A packet that is too short has no key, so it misses whatever its hash.
        let hash = key::hash_frame::<S>(packet, self.seeds).unwrap_or(0);
        let set = set_bits(hash) & self.mask;
        let tags = self.sets.get(set as usize).map(|set| set.tags);
        let Some(way) = tags.and_then(|tags| first_match(tags, tag(hash))) else {
            let index = NO_ENTRY;
            return FlowLookup { hash, index };
        };
        let index = set.wrapping_mul(8).wrapping_add(way);
        if let Some(entry) = self.entries.get(index as usize) {
            // The result is unused, so the CPU continues while the cache lines load.
            black_box(entry.touch());
        }
        FlowLookup { hash, index }
    }

    /// Applies the cached forwarding decision to a packet, and returns the ID of the egress
    /// interface. Returns `None` and leaves the packet unchanged if the flow is not cached, or if
    /// the packet needs full, uncached processing.
    #[inline(always)]
    pub(crate) fn apply_cached<S: IngressSide>(
        &self,
        lookup: FlowLookup,
        frame: &mut Frame<'_>,
        ingress: InterfaceId,
        checksums_finished: &mut u64,
    ) -> Option<InterfaceId> {
        let key = FlowCacheKey::read::<S>(frame.packet(), ingress)?;
        let entry = self.entries.get(lookup.index as usize)?;
        if !entry.matches(&key, self.stamp) {
            return None;
        }
        entry.apply::<S>(frame, checksums_finished)
    }

    /// Returns the packet's flow cache key, for a later call to [`learn`](Self::learn). Returns
    /// `None` if the cache is disabled or no key can be extracted from the packet.
    pub(crate) fn key<S: IngressSide>(
        &self,
        packet: &[u8],
        ingress: InterfaceId,
    ) -> Option<FlowCacheKey> {
        if self.sets.is_empty() {
            return None;
        }
        FlowCacheKey::read::<S>(packet, ingress)
    }
}

impl FlowCache<Ipv6FlowEntry> {
    /// Hashes a key, for [`search_and_apply`](Self::search_and_apply) and [`learn`](Self::learn).
    #[inline(always)]
    pub(crate) fn look_up(&self, key: &Ipv6FlowKey) -> FlowLookup {
        FlowLookup {
            hash: key.hash(self.seeds),
            index: NO_ENTRY,
        }
    }
}

impl<E: CacheEntry> FlowCache<E> {
    /// Creates a cache for `flows` entries, rounded up to a power of two. Zero disables caching.
    pub(crate) fn new(flows: usize) -> Self {
        let sets = if flows == 0 {
            0
        } else {
            flows.div_ceil(WAYS).next_power_of_two()
        };
        let random = RandomState::new();
        Self {
            sets: vec![CacheSet::default(); sets].into(),
            entries: sys::zeroed_on_demand(sets.saturating_mul(WAYS)),
            seeds: [0, 1].map(|n: u64| random.hash_one(n)),
            epoch: u64::MAX,
            generation: 0,
            stamp: 0,
            next_victim: 0,
            mask: u32::try_from(sets.wrapping_sub(1)).unwrap_or(0),
        }
    }

    /// Invalidates the flow cache if `epoch`, the FIB's version number, has changed since the
    /// previous call.
    #[inline(always)]
    pub(crate) fn set_epoch(&mut self, epoch: u64) {
        if self.epoch != epoch {
            self.invalidate(epoch);
        }
    }

    #[cold]
    fn invalidate(&mut self, epoch: u64) {
        self.epoch = epoch;
        self.generation = self.generation.wrapping_add(2);
        if self.generation == 0 {
            // The generation wrapped around. Clear everything so that old entries cannot match.
            self.entries.fill(E::new_zeroed());
            self.sets.fill(CacheSet::default());
            self.generation = 2;
        }
        self.set_admitted(false);
    }

    /// Selects the entries of admitted packets, or those of all others.
    pub(crate) fn set_admitted(&mut self, is_admitted: bool) {
        self.stamp = self.generation | u32::from(is_admitted);
    }

    /// Searches all entries that have the flow's tag (one byte of its hash) for `key`, and applies
    /// the matching entry.
    #[inline(always)]
    pub(crate) fn search_and_apply<S: IngressSide>(
        &self,
        lookup: FlowLookup,
        key: &E::Key,
        frame: &mut Frame<'_>,
        checksums_finished: &mut u64,
    ) -> Option<InterfaceId> {
        let (set, tag) = self.set_and_tag(lookup);
        let entry = self.find(set, tag, key)?;
        entry.apply::<S>(frame, checksums_finished)
    }

    /// Caches a forwarding decision, if it can be applied to later packets of the flow. `packet` is
    /// the rewritten frame, including its new headers.
    pub(crate) fn learn<S: IngressSide>(
        &mut self,
        lookup: FlowLookup,
        key: E::Key,
        decision: ForwardingDecision,
        packet: &[u8],
    ) {
        if self.sets.is_empty() {
            return;
        }
        let Some(entry) = E::new::<S>(key, self.stamp, decision, packet) else {
            return;
        };
        let (at, tag) = self.set_and_tag(lookup);
        // The flow has an entry if this packet only failed a per-packet check.
        if self.find(at, tag, &key).is_some() {
            return;
        }
        let Some(set) = self.sets.get_mut(at) else {
            return;
        };
        if set.generation != self.generation {
            (set.generation, set.used) = (self.generation, 0);
        }
        let counter = if (set.used as usize) < WAYS {
            &mut set.used
        } else {
            &mut self.next_victim
        };
        let way = *counter as usize & (WAYS - 1);
        *counter = counter.wrapping_add(1);
        if let Some(to) = set.tags.get_mut(way) {
            *to = tag;
        }
        if let Some(to) = self
            .entries
            .get_mut(at.wrapping_mul(WAYS).wrapping_add(way))
        {
            *to = entry;
        }
    }

    /// Returns the index of the cache set for a flow, and the flow's tag (one byte of the flow
    /// hash).
    fn set_and_tag(&self, lookup: FlowLookup) -> (usize, u8) {
        (
            (set_bits(lookup.hash) & self.mask) as usize,
            tag(lookup.hash),
        )
    }

    /// Searches the cache set at index `at` for the entry with `key`.
    #[inline(always)]
    fn find(&self, at: usize, tag: u8, key: &E::Key) -> Option<&E> {
        let set = self.sets.get(at)?;
        let mut same = match_tags(set.tags, tag);
        while same != 0 {
            let way = (same.trailing_zeros() / 8) as usize;
            let entry = self.entries.get(at.wrapping_mul(WAYS).wrapping_add(way))?;
            if entry.matches(key, self.stamp) {
                return Some(entry);
            }
            same &= same.wrapping_sub(1);
        }
        None
    }
}

/// Returns the bits of a flow hash that select a cache set. The caller must mask the result to get
/// the set's index.
#[inline(always)]
fn set_bits(hash: u32) -> u32 {
    hash
}

/// Returns the top byte of a flow hash, which serves as the tag of a cache entry. This byte does
/// not overlap the hash bits that select the cache set, as long as the cache has at most 2^24 sets
/// (16 GiB).
#[inline(always)]
fn tag(hash: u32) -> u8 {
    (hash >> 24) as u8
}

/// Returns the position of the first byte in `tags` that equals `tag`, if there is one.
#[inline(always)]
pub(crate) fn first_match(tags: [u8; WAYS], tag: u8) -> Option<u32> {
    let same = match_tags(tags, tag);
    (same != 0).then(|| same.trailing_zeros() / 8)
}

/// Compares all bytes of `tags` with `tag` at once, using SIMD within a register (SWAR). Returns a
/// word in which the top bit of each matching byte is set.
///
/// A matching byte XORs to zero, and subtracting one then borrows from its top bit. The borrow can
/// cause false positives in higher bytes, so only the lowest match is certain.
#[inline(always)]
fn match_tags(tags: [u8; WAYS], tag: u8) -> u64 {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let differences = u64::from_le_bytes(tags) ^ u64::from(tag).wrapping_mul(ONES);
    differences.wrapping_sub(ONES) & !differences & ONES << 7
}
