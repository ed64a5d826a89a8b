//! Punts to the kernel, ICMP errors and fragmentation. The first two are deferred until after the hot
//! loop, and a worker handles at most one batch of them per iteration.

use std::mem;
use std::sync::Arc;

use viaduct_encap::icmp::IcmpError;
use viaduct_fib::{Fib, NetworkId};

use super::BATCH;
use super::io::{ReceivedPacket, Steering, WorkerIo};
use crate::drop_reason::DropReason;
use crate::forward::{
    Exception, Verdict, WorkerState, originate, prepare_fragments, prepare_punt, reply_on_link,
    reply_with_icmp_error,
};
use crate::frame::Frame;
use crate::tick::Tick;
use crate::tun::Tun;

/// The interval in nanoseconds at which a token is added to the token bucket that limits an
/// interface's ICMP errors. This allows 100 ICMP errors per second for each interface.
const ERROR_INTERVAL: u64 = 10_000_000;
/// The maximum number of ICMP errors that one interface's rate limit allows in a burst.
const ERROR_BURST: u64 = 50;

/// A packet whose handling is deferred, and the work that it needs.
struct DeferredPacket {
    received: ReceivedPacket,
    work: DeferredWork,
}

pub(super) enum DeferredWork {
    Punt(DropReason),
    IcmpError {
        network: NetworkId,
        error: IcmpError,
        reason: DropReason,
    },
    /// A memif client's packet exceeds the MTU of its pod's veth, and cannot be fragmented.
    TooBigForLink {
        mtu: u16,
    },
}

pub(super) struct ExceptionQueue {
    waiting: Vec<DeferredPacket>,
    /// For each ingress interface, the token bucket that limits the rate of ICMP errors.
    icmp_limits: Vec<IcmpTokenBucket>,
    tun: Arc<Tun>,
    /// This worker's index.
    worker: usize,
}

impl ExceptionQueue {
    pub(super) fn new(interfaces: usize, tun: Arc<Tun>, worker: usize) -> Self {
        Self {
            waiting: Vec::with_capacity(BATCH),
            icmp_limits: (0..interfaces)
                .map(|_| IcmpTokenBucket::default())
                .collect(),
            tun,
            worker,
        }
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Queues a packet for processing at the end of the current iteration of the worker's loop.
    /// Drops the packet if the queue is full.
    #[cold]
    pub(super) fn push(&mut self, io: &mut WorkerIo, received: ReceivedPacket, work: DeferredWork) {
        if self.waiting.len() < BATCH {
            self.waiting.push(DeferredPacket { received, work });
        } else {
            io.drop_packet(
                received.ingress,
                DropReason::ExceptionOverload,
                received.packet,
            );
        }
    }

    pub(super) fn process_all(
        &mut self,
        io: &mut WorkerIo,
        table: &Fib,
        state: &mut WorkerState,
        tick: Tick,
    ) {
        // The vector is put back afterwards, to keep its allocation.
        let mut waiting = mem::take(&mut self.waiting);
        for DeferredPacket { mut received, work } in waiting.drain(..) {
            match work {
                DeferredWork::Punt(reason) => self.punt(io, state, received, reason),
                DeferredWork::IcmpError {
                    network,
                    error,
                    reason,
                } => {
                    io.count_drop(received.ingress, reason, &mut received.packet);
                    self.icmp_error(io, state, tick, received, |frame| {
                        reply_with_icmp_error(table, frame, network, error)
                    });
                }
                DeferredWork::TooBigForLink { mtu } => {
                    let ingress = received.ingress;
                    io.count_drop(ingress, DropReason::TooBig, &mut received.packet);
                    self.icmp_error(io, state, tick, received, |frame| {
                        reply_on_link(table, frame, ingress, IcmpError::PacketTooBig { mtu })
                    });
                }
            }
        }
        self.waiting = waiting;
    }

    /// Injects the packet into the kernel through the TUN device.
    fn punt(
        &self,
        io: &mut WorkerIo,
        state: &mut WorkerState,
        mut received: ReceivedPacket,
        reason: DropReason,
    ) {
        let taken = io.edit(&mut received.packet, |frame| {
            prepare_punt(state, frame);
            let taken = self.tun.write(self.worker, frame.packet());
            if taken {
                let drops = &io.shared.drops;
                drops.record(received.ingress, reason, true, frame.packet());
            }
            taken
        });
        let ReceivedPacket {
            packet, ingress, ..
        } = received;
        if taken != Some(true) {
            return io.drop_packet(ingress, DropReason::PuntFailed, packet);
        }
        if let Some(c) = io.counters(ingress) {
            c.punt(reason);
        }
        io.release(packet);
    }

    /// Sends an ICMP error about a dropped packet, if the ICMP rate limit allows. The packet must
    /// already have been counted as dropped. `reply` turns it into the error.
    fn icmp_error(
        &mut self,
        io: &mut WorkerIo,
        state: &mut WorkerState,
        tick: Tick,
        mut received: ReceivedPacket,
        reply: impl FnOnce(&mut Frame<'_>) -> Option<Verdict>,
    ) {
        let bucket = self.icmp_limits.get_mut(usize::from(received.ingress.0));
        let verdict = if bucket.is_some_and(|b| b.take(tick)) {
            io.edit(&mut received.packet, reply).flatten()
        } else {
            None
        };
        let Some(verdict) = verdict else {
            io.shared.counters.icmp_errors_suppressed.add(1);
            return io.release(received.packet);
        };
        io.shared.counters.icmp_errors.add(1);
        if let Some(c) = io.counters(received.ingress) {
            c.originated.add(1);
        }
        self.apply_verdict(io, state, received, verdict);
    }

    #[expect(
        clippy::too_many_arguments,
        reason = "a worker's parts, borrowed apart"
    )]
    #[cold]
    pub(super) fn fragment(
        &mut self,
        io: &mut WorkerIo,
        table: &Fib,
        state: &mut WorkerState,
        tick: Tick,
        mut received: ReceivedPacket,
        network: NetworkId,
        mtu: u16,
    ) {
        let prepared = io.edit(&mut received.packet, |frame| {
            prepare_fragments(state, frame, network, mtu)
        });
        let fragments = match prepared {
            Some(Ok(fragments)) => fragments,
            Some(Err(Verdict::Exception(Exception::IcmpError { error, reason, .. }))) => {
                io.count_drop(received.ingress, reason, &mut received.packet);
                return self.icmp_error(io, state, tick, received, |frame| {
                    reply_with_icmp_error(table, frame, network, error)
                });
            }
            _ => return io.drop_packet(received.ingress, DropReason::TooBig, received.packet),
        };
        let ReceivedPacket {
            mut packet,
            ingress,
            queue,
            ..
        } = received;
        for index in 0..fragments.count() {
            // The first fragment counts as the original packet, and the others as originated.
            if index > 0
                && let Some(c) = io.counters(ingress)
            {
                c.originated.add(1);
            }
            let Some(mut piece) = io.empty_packet(mtu.into()) else {
                if let Some(c) = io.counters(ingress) {
                    c.drop(DropReason::NoFrame);
                }
                continue;
            };
            let verdict = io.edit(&mut packet, |whole| {
                io.edit(&mut piece, |frame| {
                    let len =
                        fragments.write(index, whole.packet(), frame.packet_and_tailroom())?;
                    frame.set_bounds(frame.start(), len)?;
                    Some(originate(table, frame, network))
                })
            });
            let verdict = verdict.flatten().flatten();
            let made = ReceivedPacket {
                packet: piece,
                ingress,
                queue,
                steering: Steering::Plain,
            };
            let verdict = verdict.unwrap_or(Verdict::Drop(DropReason::TooBig));
            self.apply_verdict(io, state, made, verdict);
        }
        io.release(packet);
    }

    /// Executes the verdict for a locally generated packet.
    fn apply_verdict(
        &self,
        io: &mut WorkerIo,
        state: &mut WorkerState,
        generated: ReceivedPacket,
        verdict: Verdict,
    ) {
        match verdict {
            Verdict::Send(to) => io.send(to, generated),
            Verdict::Drop(reason) => io.drop_packet(generated.ingress, reason, generated.packet),
            Verdict::Punt(reason) => self.punt(io, state, generated, reason),
            // Locally generated packets should always fit their route.
            Verdict::Exception(_) => {
                io.drop_packet(generated.ingress, DropReason::TooBig, generated.packet);
            }
        }
    }
}

/// A token bucket for ICMP errors. It starts full.
#[derive(Debug)]
struct IcmpTokenBucket {
    tokens: u64,
    /// The time at which the last token was added.
    refilled_at: Tick,
}

impl Default for IcmpTokenBucket {
    fn default() -> Self {
        Self {
            tokens: ERROR_BURST,
            refilled_at: Tick(0),
        }
    }
}

impl IcmpTokenBucket {
    fn take(&mut self, now: Tick) -> bool {
        let earned = now.0.saturating_sub(self.refilled_at.0) / ERROR_INTERVAL;
        self.tokens = self.tokens.saturating_add(earned).min(ERROR_BURST);
        self.refilled_at.0 = self
            .refilled_at
            .0
            .saturating_add(earned.saturating_mul(ERROR_INTERVAL));
        let some = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        some
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_allows_a_burst_then_one_per_interval() {
        let mut bucket = IcmpTokenBucket::default();
        let now = Tick(5_000_000_000);
        let given = (0..200).filter(|_| bucket.take(now)).count();
        assert_eq!(given as u64, ERROR_BURST);
        assert!(!bucket.take(Tick(now.0 + ERROR_INTERVAL - 1)));
        assert!(bucket.take(Tick(now.0 + ERROR_INTERVAL)));
        assert!(!bucket.take(Tick(now.0 + ERROR_INTERVAL)));
    }
}
