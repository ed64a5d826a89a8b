//! Caches the flow table's decisions for one client's packets on one worker.
//!
//! A *lease* lets the worker forward a flow itself, with its NAT. It ends within a second, with a
//! SYN, FIN or RST, or when a route, policy, Service or capture changes. Its renewal keeps the flow's
//! entry alive, and reports the packets. The table refuses a renewal whenever the kernel has to see
//! a packet (`router/bpf/revalidation.h`), which keeps conntrack's entry alive too.
#![deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::panic)]

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use viaduct_encap::layout::over_v4;
use viaduct_fib::PortId;
use zerocopy::FromZeros;

use super::flow_id::{FlowId, PlainPacket};
use super::port::MemifPort;
use crate::bpf::{LeaseProgram, LeaseRequest};
use crate::flow_cache::{WAYS, first_match};
use crate::forward::{ADMISSION_HEADER_LEN, Admission};
use crate::frame::Frame;
use crate::sys;
use crate::tick::Tick;
use crate::xsk::prefetch;

const SETS: usize = 8192;
/// Times are in units of 2^20 ns, about a millisecond.
const TIME_SHIFT: u32 = 20;
/// The shortest lease. Up to 255 is added, to spread the renewals.
const LEASE_TIME: u32 = 600;
/// The sets that are swept per unit of time.
const SWEEP_RATE: usize = 16;
/// A refused flow asks again with its 2nd, 3rd, 5th, 9th... packet, and at least this often.
const MAX_BACKOFF: u8 = 64;

#[derive(Clone, Copy, Debug, FromZeros)]
#[repr(C, align(64))]
struct Lease {
    flow: FlowId,
    /// The traffic that the flow table has not counted yet.
    bytes: u64,
    packets: u32,
    expiry: u32,
    generation: u32,
    /// The longest IP packet that is known to fit the path. It is 0 if the flow has no lease.
    max_len: u16,
    /// The result of [`LeaseProgram::request`].
    grant: u8,
    refusals: u8,
}

impl Lease {
    const fn has_expired(&self, now: u32) -> bool {
        now.wrapping_sub(self.expiry).cast_signed() >= 0
    }
}

/// The path of a client's packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The worker forwards it.
    Forward(Option<Admission>),
    /// It takes the ordinary path.
    Ordinary,
}

/// The slot that probably has a packet's lease.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaseLookup(usize);

/// A set-associative table, like the flow cache.
#[derive(Debug)]
pub(crate) struct Leases {
    program: Arc<LeaseProgram>,
    port: PortId,
    ifindex: u32,
    /// For each slot, a byte of its flow's hash, or 0 if it is free.
    tags: Box<[[u8; WAYS]]>,
    slots: Box<[Lease]>,
    nat: Box<[[u8; ADMISSION_HEADER_LEN]]>,
    used: usize,
    seeds: [u64; 4],
    now: u32,
    /// The time up to which the table has been swept.
    swept: u32,
    /// The last result of [`LeaseProgram::inputs`], and the number of its changes.
    inputs: Option<u32>,
    generation: u32,
    /// The number of requests, each of which is a system call.
    pub(crate) requests: usize,
}

#[expect(clippy::cast_possible_truncation, reason = "times wrap around")]
const fn time(tick: Tick) -> u32 {
    (tick.0 >> TIME_SHIFT) as u32
}

impl Leases {
    pub(super) fn new(program: Arc<LeaseProgram>, pod: &MemifPort) -> Self {
        let random = RandomState::new();
        Self {
            program,
            port: pod.port,
            ifindex: pod.ifindex,
            tags: sys::zeroed_on_demand(SETS),
            slots: sys::zeroed_on_demand(SETS * WAYS),
            nat: sys::zeroed_on_demand(SETS * WAYS),
            used: 0,
            seeds: [0, 1, 2, 3].map(|n: u8| random.hash_one(n)),
            now: 0,
            swept: 0,
            inputs: None,
            generation: 0,
            requests: 0,
        }
    }

    /// Ends all leases if an input of the flow table's decisions has changed.
    #[inline]
    pub(crate) fn begin_batch(&mut self, tick: Tick) {
        if std::mem::replace(&mut self.now, time(tick)) != self.now {
            let inputs = self.program.inputs();
            if std::mem::replace(&mut self.inputs, inputs) != inputs || inputs.is_none() {
                self.generation = self.generation.wrapping_add(1);
            }
        }
    }

    /// Frees expired slots, and reports their packets.
    #[inline]
    pub(crate) fn sweep(&mut self, tick: Tick) {
        let now = time(tick);
        let last = std::mem::replace(&mut self.swept, now);
        if last == now || self.used == 0 {
            return;
        }
        let sets = (now.wrapping_sub(last) as usize * SWEEP_RATE).min(SETS);
        for slot in (last as usize * SWEEP_RATE * WAYS..).take(sets * WAYS) {
            let slot = slot % (SETS * WAYS);
            if self.tags.as_flattened().get(slot) != Some(&0)
                && self.slots.get(slot).is_some_and(|it| it.has_expired(now))
            {
                self.free(slot);
            }
        }
    }

    #[inline]
    fn parse(&self, frame: &[u8]) -> Option<PlainPacket> {
        if self.port != PortId::UNDERLAY {
            return PlainPacket::parse(frame, 0);
        }
        // The pipeline validates the outer headers.
        let (&[.., a, b, c, _], inner) = frame.split_first_chunk::<{ over_v4::INNER }>()?;
        PlainPacket::parse(inner, u32::from_be_bytes([0, a, b, c]))
    }

    #[inline]
    fn set_and_tag(&self, flow: &FlowId) -> (usize, u8) {
        let [.., tag, low, high] = flow.hash(self.seeds).to_le_bytes();
        (
            usize::from(u16::from_le_bytes([low, high])) % SETS,
            tag.max(1),
        )
    }

    /// Prefetches a frame's lease.
    #[inline]
    pub(crate) fn look_up(&self, frame: &[u8]) -> LeaseLookup {
        let slot = self.parse(frame).and_then(|packet| {
            let (set, tag) = self.set_and_tag(&packet.flow);
            Some(set * WAYS + first_match(*self.tags.get(set)?, tag)? as usize)
        });
        let slot = slot.unwrap_or(0);
        prefetch(self.slots.as_ptr().wrapping_add(slot).cast());
        LeaseLookup(slot)
    }

    /// Decides a frame's path. A NAT is written into its headroom, where XDP would leave it.
    #[inline]
    pub(crate) fn decide(&mut self, lookup: LeaseLookup, frame: &mut Frame<'_>) -> Decision {
        let Some(packet) = self.parse(frame.packet()) else {
            return Decision::Ordinary;
        };
        let (slot, grant) = match self.charge(lookup.0, &packet) {
            Some(grant) => (lookup.0, grant),
            None => self.renew(frame.packet()).unwrap_or_default(),
        };
        match grant {
            0 => Decision::Ordinary,
            1 => Decision::Forward(None),
            2 => Decision::Forward(Some(Admission::Allowed)),
            _ => match self
                .nat
                .get(slot)
                .and_then(|it| Admission::replay(frame, it))
            {
                None => Decision::Ordinary,
                admission => Decision::Forward(admission),
            },
        }
    }

    /// Counts a packet and returns its grant, if the lease in `slot` covers it.
    #[inline]
    fn charge(&mut self, slot: usize, packet: &PlainPacket) -> Option<u8> {
        let lease = self.slots.get_mut(slot)?;
        if !lease.flow.equals(&packet.flow)
            || lease.generation != self.generation
            || lease.has_expired(self.now)
            || packet.len > lease.max_len
            || packet.needs_tracking
        {
            return None;
        }
        lease.packets += 1;
        lease.bytes += u64::from(packet.len);
        Some(lease.grant)
    }

    /// Returns the slot and the grant of a packet that the lookup has missed.
    #[inline(never)]
    fn renew(&mut self, frame: &[u8]) -> Option<(usize, u8)> {
        let packet = self.parse(frame)?;
        let (set, tag) = self.set_and_tag(&packet.flow);
        let mut slots = (set * WAYS..).zip(*self.tags.get(set)?);
        let has_flow = |slot: usize| {
            self.slots
                .get(slot)
                .is_some_and(|it| it.flow.equals(&packet.flow))
        };
        let found = slots
            .clone()
            .find(|it| it.1 == tag && has_flow(it.0))
            .map(|it| it.0);
        if packet.needs_tracking {
            self.free(found?);
            return None;
        }
        let slot = if let Some(slot) = found {
            if let Some(grant) = self.charge(slot, &packet) {
                return Some((slot, grant));
            }
            slot
        } else {
            let slot = slots
                .find(|it| it.1 == 0)
                .map_or(set * WAYS + self.requests % WAYS, |it| it.0);
            self.free(slot);
            *self.tags.as_flattened_mut().get_mut(slot)? = tag;
            self.slots.get_mut(slot)?.flow = packet.flow;
            self.used += 1;
            slot
        };
        let lease = *self.slots.get(slot)?;
        let is_current = lease.generation == self.generation;
        let is_due = lease.refusals.is_power_of_two() || lease.refusals.is_multiple_of(MAX_BACKOFF);
        let grant = if is_due || !is_current {
            self.request(slot, packet.len)?
        } else {
            0
        };
        let max_len = packet.len.max(if is_current { lease.max_len } else { 0 });
        *self.slots.get_mut(slot)? = Lease {
            flow: packet.flow,
            bytes: 0,
            packets: 0,
            expiry: self.now.wrapping_add(LEASE_TIME + u32::from(tag)),
            generation: self.generation,
            max_len: if grant == 0 { 0 } else { max_len },
            grant,
            refusals: if grant == 0 {
                lease.refusals.wrapping_add(1)
            } else {
                0
            },
        };
        Some((slot, grant))
    }

    /// Reports a slot's packets. Unless `len` is 0, also requests a lease for one more.
    fn request(&mut self, slot: usize, len: u16) -> Option<u8> {
        let lease = self.slots.get(slot)?;
        let (protocol, vni) = lease.flow.protocol_and_vni();
        let mut request = LeaseRequest {
            addresses: lease.flow.addresses,
            bytes: lease.bytes,
            packets: lease.packets,
            ifindex: self.ifindex,
            vni,
            ports: lease.flow.ports(),
            port_id: self.port.0.into(),
            protocol: protocol.into(),
            len,
            header: [0; ADMISSION_HEADER_LEN],
        };
        self.requests = self.requests.wrapping_add(1);
        let grant = self.program.request(&mut request);
        if grant > 2 {
            *self.nat.get_mut(slot)? = request.header;
        }
        Some(grant)
    }

    fn free(&mut self, slot: usize) -> Option<()> {
        if std::mem::take(self.tags.as_flattened_mut().get_mut(slot)?) != 0 {
            if self.slots.get(slot)?.packets > 0 {
                self.request(slot, 0);
            }
            self.slots.get_mut(slot)?.zero();
            self.used -= 1;
        }
        Some(())
    }
}

impl Drop for Leases {
    fn drop(&mut self) {
        for slot in 0..SETS * WAYS {
            self.free(slot);
        }
    }
}
