//! Caches the flow table's decisions on one worker (`router/bpf/workers/lease.h`). Each memif client
//! has its own table, and one more serves the packets that XDP and tc steer.
//!
//! A *lease* lets the worker forward a flow itself, with its NAT. It ends within a second, with a
//! SYN, FIN, RST or fragment, or when a route, policy, Service or capture changes. Its renewal keeps the flow's
//! entry alive, and reports the packets. The table refuses a renewal whenever the kernel has to see
//! a packet (`router/bpf/flow/revalidation.h`), which keeps conntrack's entry alive too.
//!
//! A memif client's lease on an IPv4 flow without NAT also has a *shortcut*: the pipeline's result, in the flow
//! cache's form, so that a packet needs only this one lookup.
#![deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::panic)]

mod flow_id;

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use viaduct_encap::layout::{over_v4, over_v6};
use viaduct_fib::InterfaceId;
use zerocopy::FromZeros;

pub(crate) use self::flow_id::PlainPacket;
use self::flow_id::{FlowId, steady_ipv4};
use crate::bpf::{LeaseProgram, LeaseRequest};
use crate::flow_cache::{
    CacheEntry, FlowCacheEntry, FlowCacheKey, ForwardingDecision, IngressSide, TCP, UDP, WAYS,
    first_match, hash_frame,
};
use crate::forward::{Admission, Nat};
use crate::frame::Frame;
use crate::sys;
use crate::tick::Tick;
use crate::xsk::{CACHE_LINE, prefetch};

/// The most flows. Further ones take the fast path.
pub(crate) const SLOTS: u16 = 32_768;
const SLOTS_PER_SET: usize = 4;
/// Times are in units of 2^20 ns, about a millisecond.
const TIME_SHIFT: u32 = 20;
/// The shortest lease. Up to 255 is added, to spread the renewals.
const LEASE_TIME: u32 = 600;
/// The slots that are swept per unit of time.
const SWEEP_RATE: u16 = 64;
/// A refused flow asks again with its 2nd, 3rd, 5th, 9th... packet, and at least this often.
const MAX_BACKOFF: u8 = 64;
/// The refusals after which a steered flow is released. It is a power of two, so that it asks then.
const RELEASE_REFUSALS: u8 = 8;
/// The bytes that a lease may acknowledge. The table needs a recent number to ignore stray RSTs.
const MAX_ACKED: u32 = 16_384;

/// A shortcut's packet touches only the first three cache lines.
#[derive(Clone, Copy, Debug, FromZeros)]
#[repr(C)]
struct Lease {
    shortcut: FlowCacheEntry,
    /// The traffic that the flow table has not counted yet.
    bytes: u64,
    packets: u32,
    expiry: u32,
    /// The last acknowledgement number that the flow table knows.
    ack: u32,
    /// As in [`Egress`].
    ring: u8,
    /// The result of [`LeaseProgram::request`].
    grant: u8,
    refusals: u8,
    is_used: bool,
    generation: u32,
    hash: u32,
    /// The longest IP packet that is known to fit the path. It is 0 after a refusal.
    max_len: u16,
    interface: u16,
    flow: FlowId,
    nat: Nat,
}

impl Lease {
    const fn has_expired(&self, now: u32) -> bool {
        now.wrapping_sub(self.expiry).cast_signed() >= 0
    }

    const fn covers_ack(&self, ack: u32) -> bool {
        ack.wrapping_sub(self.ack) <= MAX_ACKED
    }

    #[inline]
    fn count(&mut self, len: u16) {
        self.packets += 1;
        self.bytes += u64::from(len);
    }
}

#[derive(Clone, Copy, Debug, FromZeros)]
#[repr(align(32))]
struct Set {
    /// A byte of each flow's hash, or 0 for a free way.
    tags: [u8; WAYS],
    slots: [u16; WAYS],
}

/// The destination of a shortcut.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Egress {
    pub(crate) interface: InterfaceId,
    /// The index of the worker's ring to that interface's client, or [`Self::NO_RING`].
    pub(crate) ring: u8,
}

impl Egress {
    pub(crate) const NO_RING: u8 = u8::MAX;
}

/// The permission to forward one packet.
pub(crate) struct Grant {
    pub(crate) admission: Option<Admission>,
    slot: u16,
    /// The packet's headers as received, if it may get a shortcut.
    key: Option<FlowCacheKey>,
}

/// A set-associative index, and slots that are used from the start to save TLB entries.
#[derive(Debug)]
pub(crate) struct Leases {
    program: Arc<LeaseProgram>,
    /// The ingress interface of the current batch.
    interface: InterfaceId,
    /// The ifindex of the memif client's pod, or 0 for steered packets.
    ifindex: u32,
    sets: Box<[Set]>,
    slots: Box<[Lease]>,
    free: Vec<u16>,
    /// The number of slots that have ever been used.
    touched: u16,
    seeds: [u64; 4],
    now: u32,
    /// The time up to which the table has been swept.
    swept: u32,
    /// The last result of [`LeaseProgram::inputs`], and the number of its changes.
    inputs: Option<u32>,
    generation: u32,
    /// The version of the worker's routes and interfaces.
    epoch: u64,
    /// The generation of the shortcuts, which follows both. It is odd, so no zeroed one has it.
    stamp: u32,
    /// The number of requests, each of which is a system call.
    pub(crate) requests: usize,
}

#[expect(clippy::cast_possible_truncation, reason = "times wrap around")]
const fn time(tick: Tick) -> u32 {
    (tick.0 >> TIME_SHIFT) as u32
}

/// Returns the pod's frame, and its VNI if it is tunnelled. The pipeline validates outer headers.
#[inline]
fn inner_frame<S: IngressSide>(frame: &[u8]) -> Option<(&[u8], u32)> {
    if !S::UNDERLAY {
        return Some((frame, 0));
    }
    let (outer, inner) = frame.split_at_checked(if is_ipv6(frame) {
        over_v6::INNER
    } else {
        over_v4::INNER
    })?;
    let &[a, b, c, _] = outer.last_chunk()?;
    Some((inner, u32::from_be_bytes([0, a, b, c])))
}

#[inline]
fn is_ipv6(frame: &[u8]) -> bool {
    frame.get(12) == Some(&0x86)
}

fn new_request(flow: &FlowId, interface: u16, ifindex: u32) -> LeaseRequest {
    let (protocol, vni) = flow.protocol_and_vni();
    LeaseRequest {
        addresses: flow.addresses,
        ports: flow.ports(),
        protocol: protocol.into(),
        vni,
        interface_id: interface.into(),
        ifindex,
        ..LeaseRequest::new_zeroed()
    }
}

impl Leases {
    /// The memory of one slot, with its part of the index and of the free list.
    pub(crate) const SLOT_BYTES: u64 =
        (size_of::<Lease>() + size_of::<Set>() / SLOTS_PER_SET + size_of::<u16>()) as u64;

    /// Returns the slots of the largest table that fits in `bytes`: a power of two, or 0.
    pub(crate) fn slots_within(bytes: u64) -> u16 {
        let slots = (bytes / Self::SLOT_BYTES).min(SLOTS.into());
        slots.checked_ilog2().map_or(0, |it| 1 << it)
    }

    pub(crate) fn new(program: Arc<LeaseProgram>, ifindex: u32, slots: u16) -> Self {
        let random = RandomState::new();
        Self {
            program,
            interface: InterfaceId::UNDERLAY,
            ifindex,
            sets: sys::zeroed_on_demand(usize::from(slots) / SLOTS_PER_SET),
            slots: sys::zeroed_on_demand(slots.into()),
            free: (0..slots).rev().collect(),
            touched: 0,
            seeds: [0, 1, 2, 3].map(|n: u8| random.hash_one(n)),
            now: 0,
            swept: 0,
            inputs: None,
            generation: 0,
            epoch: 0,
            stamp: 1,
            requests: 0,
        }
    }

    /// Ends all leases if an input of the flow table's decisions has changed, and all shortcuts if
    /// `epoch` has.
    #[inline]
    pub(crate) fn begin_batch(&mut self, interface: InterfaceId, tick: Tick, epoch: u64) {
        self.interface = interface;
        let mut has_changed = std::mem::replace(&mut self.epoch, epoch) != epoch;
        if std::mem::replace(&mut self.now, time(tick)) != self.now {
            let inputs = self.program.inputs();
            if std::mem::replace(&mut self.inputs, inputs) != inputs || inputs.is_none() {
                self.generation = self.generation.wrapping_add(1);
                has_changed = true;
            }
        }
        self.stamp = self.stamp.wrapping_add(2 * u32::from(has_changed));
    }

    /// Frees expired slots, and reports their packets. Returns true if it has left some for the next
    /// call, because each report is a system call.
    #[inline]
    pub(crate) fn sweep(&mut self, tick: Tick) -> bool {
        let (now, requests) = (time(tick), self.requests);
        if self.free.len() == self.slots.len() {
            self.swept = now;
        }
        while self.swept != now && self.requests == requests {
            self.swept = self.swept.wrapping_add(1);
            let first = (self.swept.wrapping_mul(SWEEP_RATE.into()) & 0xffff) as u16 % SLOTS;
            for slot in first..self.touched.min(first + SWEEP_RATE) {
                if self
                    .slots
                    .get(usize::from(slot))
                    .is_some_and(|it| it.has_expired(now))
                {
                    self.free(slot);
                }
            }
        }
        self.swept != now
    }

    #[inline]
    fn set_and_tag(&self, hash: u32) -> (usize, u8) {
        let mask = self.sets.len().wrapping_sub(1);
        (hash as usize & mask, ((hash >> 24) as u8).max(1))
    }

    #[inline]
    fn hash_ipv4<S: IngressSide>(&self, frame: &[u8]) -> Option<u32> {
        hash_frame::<S>(frame, [self.seeds[0], self.seeds[1]])
    }

    /// Returns the slot that probably has a frame's shortcut, and prefetches it.
    #[inline]
    pub(crate) fn look_up<S: IngressSide>(&self, frame: &[u8]) -> Option<u16> {
        let (set, tag) = self.set_and_tag(self.hash_ipv4::<S>(frame)?);
        let set = self.sets.get(set)?;
        let slot = *set.slots.get(first_match(set.tags, tag)? as usize)?;
        let lease = self.slots.as_ptr().wrapping_add(slot.into()).cast::<u8>();
        (0..3).for_each(|line| prefetch(lease.wrapping_add(line * CACHE_LINE)));
        Some(slot)
    }

    /// Rewrites and counts a frame, if `slot` has its shortcut. Otherwise leaves it unchanged.
    #[inline]
    pub(crate) fn take_shortcut<S: IngressSide>(
        &mut self,
        slot: u16,
        frame: &mut Frame<'_>,
    ) -> Option<Egress> {
        let (lease, packet) = (self.slots.get_mut(usize::from(slot))?, &*frame.packet());
        let key = FlowCacheKey::read::<S>(packet, self.interface)?;
        if !lease.shortcut.matches(&key, self.stamp) || lease.has_expired(self.now) {
            return None;
        }
        let (len, _) =
            steady_ipv4(inner_frame::<S>(packet)?.0).filter(|it| lease.covers_ack(it.1))?;
        let interface = lease.shortcut.apply::<S>(frame, &mut 0)?;
        lease.count(len);
        Some(Egress {
            interface,
            ring: lease.ring,
        })
    }

    /// Stores the result of forwarding a granted packet, which is now `rewritten`.
    pub(crate) fn learn_shortcut<S: IngressSide>(
        &mut self,
        grant: &Grant,
        egress: InterfaceId,
        rewritten: &[u8],
        ring: impl FnOnce() -> u8,
    ) -> Option<()> {
        let lease = self.slots.get_mut(usize::from(grant.slot))?;
        let decision = ForwardingDecision {
            egress,
            mtu: lease.max_len,
            has_offloads: false,
        };
        lease.shortcut = FlowCacheEntry::new::<S>(grant.key?, self.stamp, decision, rewritten)?;
        lease.ring = ring();
        Some(())
    }

    /// Counts a frame under its lease, which it renews if needed. Returns `None` if the frame has to
    /// go to the tc programs.
    pub(crate) fn admit<S: IngressSide>(&mut self, frame: &[u8]) -> Option<Grant> {
        let (inner, vni) = inner_frame::<S>(frame)?;
        let is_memif = self.ifindex != 0;
        let packet = PlainPacket::parse_for_lease(inner, vni);
        let packet =
            packet.filter(|it| !is_memif || matches!(it.flow.protocol_and_vni().0, TCP | UDP))?;
        let (hash, key) = match packet.flow.addresses {
            [0, ..] if is_memif && !is_ipv6(frame) => (
                self.hash_ipv4::<S>(frame)?,
                FlowCacheKey::read::<S>(frame, self.interface),
            ),
            _ => ((packet.flow.hash(self.seeds) >> 32) as u32, None),
        };
        let found = self.find(hash, &packet.flow);
        if packet.needs_tracking {
            self.free(found?);
            return None;
        }
        let Some(slot) = found.or_else(|| self.insert(hash, &packet.flow)) else {
            self.release(&packet.flow);
            return None;
        };
        let lease = self.slots.get_mut(usize::from(slot))?;
        if lease.generation == self.generation
            && !lease.has_expired(self.now)
            && packet.len <= lease.max_len
            && lease.covers_ack(packet.ack)
        {
            lease.count(packet.len);
        } else {
            lease.ack = packet.ack;
            self.renew(slot, packet.len);
        }
        let lease = self.slots.get(usize::from(slot))?;
        let (admission, key) = match lease.grant {
            0 => return None,
            1 => (None, key),
            2 => (Some(Admission::Allowed), key),
            3 => (Some(Admission::Dnat(lease.nat)), None),
            _ => (Some(Admission::ReverseNat(lease.nat)), None),
        };
        Some(Grant {
            admission,
            slot,
            key,
        })
    }

    #[inline]
    fn find(&self, hash: u32, flow: &FlowId) -> Option<u16> {
        let (set, tag) = self.set_and_tag(hash);
        let Set { tags, slots } = self.sets.get(set)?;
        let has_flow = |slot: u16| {
            self.slots
                .get(usize::from(slot))
                .is_some_and(|it| it.flow.equals(flow) && it.interface == self.interface.0)
        };
        (tags.iter().zip(slots))
            .find_map(|(it, slot)| (*it == tag && has_flow(*slot)).then_some(*slot))
    }

    fn insert(&mut self, hash: u32, flow: &FlowId) -> Option<u16> {
        let (set, tag) = self.set_and_tag(hash);
        let Set { tags, slots } = *self.sets.get(set)?;
        if !tags.contains(&0) {
            self.free(*slots.get(self.requests % WAYS)?);
        }
        let Set { tags, slots } = self.sets.get_mut(set)?;
        let way = tags.iter_mut().zip(slots).find(|it| *it.0 == 0)?;
        let slot = self.free.pop()?;
        (*way.0, *way.1) = (tag, slot);
        self.touched = self.touched.max(slot + 1);
        let lease = self.slots.get_mut(usize::from(slot))?;
        (lease.flow, lease.hash, lease.is_used) = (*flow, hash, true);
        lease.interface = self.interface.0;
        Some(slot)
    }

    #[inline(never)]
    fn renew(&mut self, slot: u16, len: u16) -> Option<()> {
        let &Lease {
            generation,
            refusals,
            ..
        } = self.slots.get(usize::from(slot))?;
        let is_current = generation == self.generation;
        if !is_current || refusals.is_power_of_two() || refusals.is_multiple_of(MAX_BACKOFF) {
            self.request(slot, len);
        }
        let lease = self.slots.get_mut(usize::from(slot))?;
        lease.shortcut.zero();
        lease.expiry = self.now.wrapping_add(LEASE_TIME + (lease.hash >> 24));
        lease.generation = self.generation;
        (lease.max_len, lease.refusals) = match lease.grant {
            0 => (0, refusals.wrapping_add(1)),
            _ if is_current => (len.max(lease.max_len), 0),
            _ => (len, 0),
        };
        Some(())
    }

    /// Reports a slot's packets. Unless `len` is 0, also requests a lease for one more.
    fn request(&mut self, slot: u16, len: u16) -> Option<()> {
        let lease = self.slots.get_mut(usize::from(slot))?;
        let mut request = LeaseRequest {
            releases: (self.ifindex == 0 && len > 0 && lease.refusals >= RELEASE_REFUSALS).into(),
            bytes: std::mem::take(&mut lease.bytes),
            packets: std::mem::take(&mut lease.packets),
            len: len.into(),
            ack: lease.ack,
            ..new_request(&lease.flow, lease.interface, self.ifindex)
        };
        self.requests = self.requests.wrapping_add(1);
        lease.grant = self.program.request(&mut request);
        (lease.nat.addresses, lease.nat.ports) = (request.nat_addresses, request.nat_ports);
        Some(())
    }

    /// Returns a steered flow that has no slot to the fast path.
    #[cold]
    fn release(&self, flow: &FlowId) {
        if self.ifindex == 0 {
            let mut request = new_request(flow, self.interface.0, 0);
            request.releases = 1;
            self.program.request(&mut request);
        }
    }

    fn free(&mut self, slot: u16) -> Option<()> {
        let &Lease { packets, hash, .. } =
            self.slots.get(usize::from(slot)).filter(|it| it.is_used)?;
        if packets > 0 {
            self.request(slot, 0);
        }
        let (set, _) = self.set_and_tag(hash);
        let Set { tags, slots } = self.sets.get_mut(set)?;
        (tags.iter_mut().zip(slots))
            .filter(|it| *it.1 == slot)
            .for_each(|it| *it.0 = 0);
        self.slots.get_mut(usize::from(slot))?.zero();
        self.free.push(slot);
        Some(())
    }
}

impl Drop for Leases {
    fn drop(&mut self) {
        for slot in 0..self.touched {
            self.free(slot);
        }
    }
}
