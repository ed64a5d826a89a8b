//! Turns a received frame into a verdict. This module reads no clock and does no I/O, so tests,
//! benchmarks and workers all run the same code.
#![allow(
    clippy::inline_always,
    reason = "a call between stages copies what was parsed, at a third of a packet's time (./dev bench pipeline)"
)]
#![deny(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic
)]

mod admitted;
mod from_pod;
mod from_underlay;
mod originate;
mod parse;
mod route;

use std::convert::identity;
use std::marker::PhantomData;

use viaduct_encap::icmp::IcmpError;
use viaduct_fib::{Fib, InterfaceId, NetworkId};

pub(crate) use self::admitted::{Admission, Nat};
pub use self::originate::{originate, prepare_fragments, reply_with_icmp_error};
pub(crate) use self::originate::{prepare_punt, reply_on_link};
use crate::drop_reason::DropReason;
use crate::flow_cache::{
    FlowCache, FlowCacheEntry, FlowLookup, ForwardingDecision, FromPod, FromUnderlay,
    IPV4_FLOWS_PER_IPV6_FLOW, IngressSide, Ipv6FlowEntry, Ipv6FlowKey, has_ipv6, is_ipv6,
};
use crate::frame::Frame;
use crate::tick::Tick;

/// The ID of the default overlay network. This is the only network whose packets the kernel can
/// also forward. A packet without a route is therefore passed to the kernel if it belongs to the
/// default network, and is dropped otherwise.
pub const DEFAULT_NETWORK: NetworkId = NetworkId(0);

/// The forwarding state that a worker keeps between packets, including its flow cache.
#[derive(Debug, Default)]
pub struct WorkerState {
    /// Number of partial transport checksums completed.
    pub checksums_finished: u64,
    /// The number of packets that missed the flow cache and therefore ran through the whole
    /// forwarding pipeline.
    pub cache_misses: u64,
    flows: FlowCache<FlowCacheEntry>,
    ipv6_flows: FlowCache<Ipv6FlowEntry>,
    /// Whether a packet has ever entered an IPv6 tunnel. Until then, pods' IPv4 packets need
    /// no lookup in `ipv6_flows`.
    has_ipv6_tunnel: bool,
    /// Whether the current packet may go to a pod under a policy.
    is_admitted: bool,
}

impl WorkerState {
    /// Creates a worker state that caches `flows` IPv4 flows, rounded up to a power of two, and an
    /// eighth as many IPv6 flows. If `flows` is zero, the cache is disabled.
    ///
    /// The cache detects FIB changes by epoch, so use a state only with the FIBs of one
    /// [`FibReader`](viaduct_fib::FibReader).
    pub fn new(flows: usize) -> Self {
        Self {
            flows: FlowCache::new(flows),
            ipv6_flows: FlowCache::new(flows.div_ceil(IPV4_FLOWS_PER_IPV6_FLOW)),
            ..Self::default()
        }
    }
}

/// The result of forwarding one frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The packet must be transmitted on the given interface.
    Send(InterfaceId),
    /// The packet must be passed to the kernel, for the given reason. The frame's data starts at
    /// the packet's IP header, and the IP packet is unchanged.
    Punt(DropReason),
    /// The packet needs special handling outside the main forwarding loop. The frame's data starts
    /// at the packet's IP header, and the IP packet is unchanged.
    Exception(Exception),
    /// Drop the packet, and count it under the given reason.
    Drop(DropReason),
}

/// A kind of packet processing that is too expensive to run in the main forwarding loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exception {
    /// Split the packet into IPv4 fragments of at most `mtu` bytes.
    Fragment {
        /// The packet's network.
        network: NetworkId,
        /// The route's MTU.
        mtu: u16,
    },
    /// Drop the packet and send an ICMP error to its source.
    IcmpError {
        /// The packet's network.
        network: NetworkId,
        /// The ICMP error to send.
        error: IcmpError,
        /// The reason under which the drop is counted.
        reason: DropReason,
    },
}

impl From<DropReason> for Verdict {
    fn from(reason: DropReason) -> Self {
        Self::Drop(reason)
    }
}

/// The result of one stage of the forwarding pipeline. `Ok` holds a value for the next stage, and
/// `Err` holds a verdict that ends processing early.
type StageResult<T> = Result<T, Verdict>;

/// Returns the verdict for one frame, and rewrites the frame in place.
///
/// A frame from a pod is parsed, checked for spoofing, routed and, if remote, encapsulated. A frame
/// from the underlay is validated, decapsulated and delivered. There is no Service or policy stage.
/// Later packets of a cached flow skip the stages.
#[inline]
pub fn forward(
    fib: &Fib,
    state: &mut WorkerState,
    frame: &mut Frame<'_>,
    ingress: InterfaceId,
    tick: Tick,
) -> Verdict {
    if ingress == InterfaceId::UNDERLAY {
        forward_one(&mut underlay_pipeline(fib, state, tick), frame)
    } else {
        forward_one(&mut pod_pipeline(fib, state, ingress, tick), frame)
    }
}

fn forward_one<S: IngressSide>(pipeline: &mut Pipeline<'_, S>, frame: &mut Frame<'_>) -> Verdict {
    let prefetched = pipeline.prefetch(frame);
    pipeline.forward(frame, prefetched)
}

/// A pipeline that runs [`forward`] on a batch of frames. All frames in the batch arrived on the
/// same interface, and are processed with the same FIB and timestamp.
pub struct Pipeline<'a, S> {
    fib: &'a Fib,
    state: &'a mut WorkerState,
    ingress: InterfaceId,
    tick: Tick,
    _side: PhantomData<S>,
}

/// Creates a pipeline for frames from the pod on interface `ingress`.
pub fn pod_pipeline<'a>(
    fib: &'a Fib,
    state: &'a mut WorkerState,
    ingress: InterfaceId,
    tick: Tick,
) -> Pipeline<'a, FromPod> {
    Pipeline::new(fib, state, ingress, tick)
}

/// Creates a pipeline for VXLAN packets from the underlay.
pub fn underlay_pipeline<'a>(
    fib: &'a Fib,
    state: &'a mut WorkerState,
    tick: Tick,
) -> Pipeline<'a, FromUnderlay> {
    Pipeline::new(fib, state, InterfaceId::UNDERLAY, tick)
}

impl<'a, S: IngressSide> Pipeline<'a, S> {
    #[inline(always)]
    pub(crate) fn new(
        fib: &'a Fib,
        state: &'a mut WorkerState,
        ingress: InterfaceId,
        tick: Tick,
    ) -> Self {
        state.flows.set_epoch(fib.epoch());
        state.ipv6_flows.set_epoch(fib.epoch());
        Self {
            fib,
            state,
            ingress,
            tick,
            _side: PhantomData,
        }
    }

    /// Returns the FIB, the worker's state and the time, for work on a packet outside the pipeline.
    #[inline(always)]
    pub(crate) const fn parts(&mut self) -> (&Fib, &mut WorkerState, Tick) {
        (self.fib, self.state, self.tick)
    }

    /// Looks up a frame's flow and prefetches its cache entry. Call this for every frame in a batch
    /// before forwarding any of them, so that the memory accesses overlap.
    #[inline(always)]
    pub fn prefetch(&mut self, frame: &mut Frame<'_>) -> Prefetched {
        Prefetched(self.state.flows.look_up::<S>(frame.packet()))
    }

    /// Returns the forwarding verdict for a frame. The frame must not have been modified since it
    /// was passed to [`prefetch`](Self::prefetch).
    #[inline(always)]
    pub fn forward(&mut self, frame: &mut Frame<'_>, prefetched: Prefetched) -> Verdict {
        let finished = &mut self.state.checksums_finished;
        let flows = &self.state.flows;
        match flows.apply_cached::<S>(prefetched.0, frame, self.ingress, finished) {
            Some(egress) => Verdict::Send(egress),
            None => self.forward_missed(frame, prefetched.0),
        }
    }

    /// Forwards a packet that missed its prefetched entry, or failed one of that entry's checks.
    #[inline(never)]
    fn forward_missed(&mut self, frame: &mut Frame<'_>, lookup: FlowLookup) -> Verdict {
        if has_ipv6::<S>(frame.packet()) || (!S::UNDERLAY && self.state.has_ipv6_tunnel) {
            return self.forward_ipv6(frame, lookup);
        }
        self.run_stages(frame, lookup)
            .map_or_else(identity, |it| Verdict::Send(it.egress))
    }

    /// Forwards a packet that has an IPv6 header, or may get one, with the IPv6 cache.
    #[inline(never)]
    fn forward_ipv6(&mut self, frame: &mut Frame<'_>, ipv4_lookup: FlowLookup) -> Verdict {
        let (flows, finished) = (&self.state.ipv6_flows, &mut self.state.checksums_finished);
        let key = Ipv6FlowKey::read::<S>(frame.packet(), self.ingress);
        if let Some(key) = &key
            && let Some(egress) =
                flows.search_and_apply::<S>(flows.look_up(key), key, frame, finished)
        {
            return Verdict::Send(egress);
        }
        let decision = match self.run_stages(frame, ipv4_lookup) {
            Ok(decision) => decision,
            Err(verdict) => return verdict,
        };
        // A pod's packet that remains pure IPv4 belongs in the other cache.
        if let Some(key) = key
            && (S::UNDERLAY || key.is_ipv6() || is_ipv6(frame.packet()))
        {
            let flows = &mut self.state.ipv6_flows;
            flows.learn::<S>(flows.look_up(&key), key, decision, frame.packet());
        }
        Verdict::Send(decision.egress)
    }

    /// Runs all forwarding stages on a packet, and offers the result to the IPv4 cache. Ends early
    /// if the flow is in that cache behind another flow with the same tag.
    #[inline(never)]
    fn run_stages(
        &mut self,
        frame: &mut Frame<'_>,
        lookup: FlowLookup,
    ) -> StageResult<ForwardingDecision> {
        let state = &mut *self.state;
        let (flows, finished) = (&state.flows, &mut state.checksums_finished);
        let key = flows.key::<S>(frame.packet(), self.ingress);
        if lookup.has_candidate()
            && let Some(key) = &key
            && let Some(egress) = flows.search_and_apply::<S>(lookup, key, frame, finished)
        {
            return Err(Verdict::Send(egress));
        }
        state.cache_misses = state.cache_misses.wrapping_add(1);
        let decision = if S::UNDERLAY {
            from_underlay::decide(self.fib, state, frame)
        } else {
            from_pod::decide(self.fib, state, frame, self.ingress)
        }?;
        let packet = frame.packet();
        state.has_ipv6_tunnel |= decision.egress == InterfaceId::UNDERLAY && is_ipv6(packet);
        if let Some(key) = key {
            state.flows.learn::<S>(lookup, key, decision, packet);
        }
        Ok(decision)
    }
}

/// The flow cache lookup that [`Pipeline::prefetch`] made for a frame.
#[derive(Clone, Copy, Debug, Default)]
pub struct Prefetched(FlowLookup);
