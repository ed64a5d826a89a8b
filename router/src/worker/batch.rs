//! Runs a batch of received packets through the forwarding pipeline.

use viaduct_fib::{Fib, InterfaceId};

use super::PREFETCH_BATCH;
use super::exceptions::{DeferredWork, ExceptionQueue};
use super::io::{ReceivedPacket, Steering, WorkerIo};
use crate::drop_reason::DropReason;
use crate::flow_cache::{FromPod, FromUnderlay, IngressSide};
use crate::forward::{Admission, Exception, Pipeline, Prefetched, Verdict, WorkerState};
use crate::leases::Leases;
use crate::tick::Tick;

/// The parts of a worker that are borrowed to forward one queue's packets.
pub(super) struct BatchContext<'a> {
    pub(super) io: &'a mut WorkerIo,
    pub(super) exceptions: &'a mut ExceptionQueue,
    pub(super) state: &'a mut WorkerState,
    pub(super) ahead: &'a mut Vec<(ReceivedPacket, Prefetched)>,
    pub(super) leases: Option<&'a mut Leases>,
    /// Delivers the frames that the fast path has sent to memif clients.
    pub(super) drain_taps: &'a dyn Fn(&mut WorkerIo),
    pub(super) table: &'a Fib,
    pub(super) tick: Tick,
}

impl BatchContext<'_> {
    /// Receives and forwards up to `limit` packets. Returns the number of packets received, and how
    /// many of them were deferred for handling after the hot loop.
    #[inline]
    pub(super) fn forward(&mut self, link: usize, queue: usize, limit: usize) -> (usize, usize) {
        let Some(ingress) = self.io.interface(link) else {
            return (0, 0);
        };
        let (io, ahead) = (&mut *self.io, &mut *self.ahead);
        for _ in 0..limit {
            let Some(next) = io.receive(link, queue, self.table) else {
                break;
            };
            ahead.push((next, Prefetched::default()));
        }
        // Prefetch the next packets while these are processed.
        io.prefetch(link, queue, PREFETCH_BATCH);
        if !io.is_upcall(link) {
            let all = ahead.len();
            return self.forward_from(ingress, all);
        }
        // The upcall veth mixes interfaces, so forward each run of packets from one interface
        // separately.
        let mut done = (0usize, 0usize);
        while let Some(ingress) = self.ahead.first().map(|(first, _)| first.ingress) {
            let same = |it: &&(ReceivedPacket, Prefetched)| it.0.ingress == ingress;
            let run = self.ahead.iter().take_while(same).count();
            let (received, exceptions) = self.forward_from(ingress, run);
            done.0 = done.0.saturating_add(received);
            done.1 = done.1.saturating_add(exceptions);
        }
        done
    }

    /// Forwards the first `count` received packets, which must all come from `ingress`.
    #[inline]
    pub(super) fn forward_from(&mut self, ingress: InterfaceId, count: usize) -> (usize, usize) {
        if ingress == InterfaceId::UNDERLAY {
            self.forward_all::<FromUnderlay>(ingress, count)
        } else {
            self.forward_all::<FromPod>(ingress, count)
        }
    }

    #[inline(never)]
    fn forward_all<S: IngressSide>(
        &mut self,
        ingress: InterfaceId,
        count: usize,
    ) -> (usize, usize) {
        let mut pipeline = Pipeline::<S>::new(self.table, self.state, ingress, self.tick);
        let io = &mut *self.io;
        for (next, prefetched) in self.ahead.iter_mut().take(count) {
            let looked = io.edit(&mut next.packet, |frame| pipeline.prefetch(frame));
            *prefetched = looked.unwrap_or_default();
        }
        if let Some(leases) = &mut self.leases {
            leases.begin_batch(ingress, self.tick, 0);
        }
        let (received, mut exceptions) = (count.min(self.ahead.len()), 0usize);
        for (mut next, prefetched) in self.ahead.drain(..received) {
            let admission = match next.steering {
                Steering::Plain => None,
                Steering::Follower => Some(Admission::Allowed),
                Steering::Leased => {
                    let requests = self.leases.as_ref().map(|it| it.requests);
                    let grant = io.edit(&mut next.packet, |frame| {
                        self.leases.as_mut()?.admit::<S>(frame.packet())
                    });
                    let Some(grant) = grant.flatten() else {
                        io.edit(&mut next.packet, |frame| pipeline.finish_checksum(frame));
                        io.reinject(ingress, next.packet);
                        exceptions = exceptions.saturating_add(1);
                        continue;
                    };
                    // Before a new lease, the flow's packets have taken the fast path.
                    if requests != self.leases.as_ref().map(|it| it.requests) {
                        (self.drain_taps)(io);
                    }
                    io.count_received(ingress, &next.packet);
                    grant.admission
                }
            };
            let verdict = io.edit(&mut next.packet, |frame| {
                pipeline.forward_with(frame, prefetched, admission.as_ref())
            });
            let is_exception = apply_verdict(verdict, next, &mut pipeline, io, self.exceptions);
            exceptions = exceptions.saturating_add(is_exception.into());
        }
        (received, exceptions)
    }
}

/// Sends, drops or defers a packet. Returns whether it was an exception.
#[inline(always)]
#[expect(
    clippy::inline_always,
    reason = "a call copies the packet's description"
)]
pub(super) fn apply_verdict<S: IngressSide>(
    verdict: Option<Verdict>,
    received: ReceivedPacket,
    pipeline: &mut Pipeline<'_, S>,
    io: &mut WorkerIo,
    deferred: &mut ExceptionQueue,
) -> bool {
    let work = match verdict.unwrap_or(Verdict::Drop(DropReason::Malformed)) {
        Verdict::Send(to) => {
            io.send(to, received);
            return false;
        }
        Verdict::Drop(reason) => {
            io.drop_packet(received.ingress, reason, received.packet);
            return false;
        }
        Verdict::Punt(reason) => DeferredWork::Punt(reason),
        // Later packets of the flow would overtake deferred fragments.
        Verdict::Exception(Exception::Fragment { network, mtu }) => {
            let (table, state, tick) = pipeline.parts();
            deferred.fragment(io, table, state, tick, received, network, mtu);
            return true;
        }
        Verdict::Exception(Exception::IcmpError {
            network,
            error,
            reason,
        }) => DeferredWork::IcmpError {
            network,
            error,
            reason,
        },
    };
    deferred.push(io, received, work);
    true
}
