//! Builds and paces the packets of the engines that send from userspace.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use viaduct_encap::checksum::{fold, sum};
use viaduct_encap::layout::{ipv4, udp};
use viaduct_encap::{ethernet, vxlan};

use crate::traffic::{FlowFields, HeaderTemplate, STAMP_LEN, SendInterface, TrafficSpec};

/// The maximum number of packets in one batch. The sender checks the clock and the rings once per
/// batch.
pub(crate) const BATCH: usize = 64;
/// The maximum number of overdue batches that the generator sends to catch up after sleeping too
/// long. This limit applies only if the generator sleeps between batches.
const SLEEPY_BATCHES: u64 = 4;
/// Maximum duration of one sleep between batches.
const MAX_PAUSE: Duration = Duration::from_micros(500);

/// Returns `CLOCK_MONOTONIC` in nanoseconds, the same clock as `bpf_ktime_get_ns`.
pub(crate) fn now() -> u64 {
    let time = clock_gettime(ClockId::CLOCK_MONOTONIC).map(Duration::from);
    time.map_or(0, |t| u64::try_from(t.as_nanos()).unwrap_or(u64::MAX))
}

/// The sender's counters and timestamps, which other threads can read during a run.
#[derive(Debug, Default)]
pub(crate) struct SendCounters {
    pub(crate) packets: AtomicU64,
    pub(crate) bytes: AtomicU64,
    pub(crate) first: AtomicU64,
    pub(crate) last: AtomicU64,
}

/// The endless sequence of a generator's packets.
pub(crate) struct PacketSource {
    /// Header templates, indexed by queue and then by frame length.
    headers: Vec<Vec<HeaderTemplate>>,
    flows: Vec<FlowFields>,
    pattern: &'static [usize],
    header_len: usize,
    inner: usize,
    run: u32,
    flow: u32,
    pattern_index: usize,
}

impl PacketSource {
    /// Creates a source with one queue per interface.
    pub(crate) fn new(run: u32, traffic: &TrafficSpec, origins: &[SendInterface]) -> Self {
        let count = u32::try_from(origins.len()).unwrap_or(u32::MAX);
        let header = |origin: &SendInterface| {
            let lengths = traffic.lengths(origin).into_iter();
            lengths
                .map(|length| traffic.header(origin, length))
                .collect()
        };
        Self {
            headers: origins.iter().map(header).collect(),
            flows: (0..traffic.flows).map(|n| traffic.flow(n, count)).collect(),
            pattern: traffic.pattern(),
            header_len: traffic.header_len(),
            inner: traffic.inner_offset(),
            run,
            flow: 0,
            pattern_index: 0,
        }
    }

    /// Spreads the flows of a single interface over several queues.
    pub(crate) fn with_queues(mut self, queues: u16) -> Self {
        self.headers = vec![self.headers[0].clone(); queues.into()];
        for (flow, queue) in self.flows.iter_mut().zip((0..queues).cycle()) {
            flow.interface = queue;
        }
        self
    }

    /// Returns the queue and the length of the current packet.
    #[inline]
    pub(crate) fn current(&self) -> (usize, usize) {
        let (flow, header) = self.fields();
        (flow.interface.into(), header.length as usize)
    }

    #[inline]
    fn fields(&self) -> (&FlowFields, &HeaderTemplate) {
        let flow = &self.flows[self.flow as usize];
        let headers = &self.headers[usize::from(flow.interface)];
        (flow, &headers[self.pattern[self.pattern_index]])
    }

    /// Writes the current packet's stamp.
    #[inline]
    pub(crate) fn write_stamp(&self, packet: &mut [u8], time: u64) {
        let stamp = &mut packet[self.header_len..][..STAMP_LEN];
        stamp[..4].copy_from_slice(&self.run.to_ne_bytes());
        stamp[4..8].copy_from_slice(&self.flow.to_ne_bytes());
        stamp[8..12].copy_from_slice(&self.flows[self.flow as usize].sequence.to_ne_bytes());
        stamp[12..].copy_from_slice(&time.to_ne_bytes());
    }

    /// Writes the headers of the current packet, which already has its stamp, like `write` in
    /// `pktgen.bpf.c`.
    #[inline]
    pub(crate) fn write_headers(&self, packet: &mut [u8]) {
        let (flow, header) = self.fields();
        let (inner, len) = (self.inner, self.header_len);
        packet[..len].copy_from_slice(&header.bytes[..len]);
        if let Some(outer_udp) = inner.checked_sub(udp::HEADER_LEN + vxlan::HEADER_LEN) {
            packet[outer_udp..][..2].copy_from_slice(&flow.outer_port);
        }
        let (ip, l4) = (inner + ethernet::HEADER_LEN, len - udp::HEADER_LEN);
        // Both IP headers end with the destination.
        let destination = l4 - flow.destination.len();
        packet[destination..l4].copy_from_slice(&flow.destination);
        packet[l4..][..2].copy_from_slice(&flow.source_port);
        packet[l4 + udp::DESTINATION..][..2].copy_from_slice(&flow.destination_port);
        let fixed = u64::from(u16::from_be(fold(header.sum.into())));
        let checksum = |end: usize| !fold(fixed + sum(&packet[destination..end]));
        let (at, value) = if packet[ip] == ipv4::VERSION_IHL {
            (ip + ipv4::CHECKSUM, checksum(l4))
        } else {
            // Zero means "no checksum" (RFC 768).
            let value = checksum(len + STAMP_LEN);
            (l4 + udp::CHECKSUM, if value == 0 { 0xffff } else { value })
        };
        packet[at..][..2].copy_from_slice(&value.to_be_bytes());
    }

    /// Moves on to the next packet.
    #[inline]
    pub(crate) fn advance(&mut self) {
        let flow = &mut self.flows[self.flow as usize];
        flow.sequence = flow.sequence.wrapping_add(1);
        self.flow += 1;
        if self.flow as usize == self.flows.len() {
            self.flow = 0;
        }
        self.pattern_index += 1;
        if self.pattern_index == self.pattern.len() {
            self.pattern_index = 0;
        }
    }
}

/// Calls `transmit` until `stop` is set. `interval` is the gap between packets in 1/256 ns, or 0 for
/// full speed. `transmit` takes the number of packets that are due and the time, and returns the
/// packets and bytes that it has sent.
pub(crate) fn pace(
    interval: u64,
    sleepy: bool,
    stop: &AtomicBool,
    sent: &SendCounters,
    mut transmit: impl FnMut(usize, u64) -> (usize, usize),
) {
    // A sleeping generator may oversleep, so allow it a larger backlog.
    let batches = if sleepy { SLEEPY_BATCHES } else { 1 };
    let backlog = interval.saturating_mul(BATCH as u64 * batches);
    let mut next = 0;
    sent.first.store(0, Ordering::Relaxed);
    while !stop.load(Ordering::Relaxed) {
        let time = now();
        next = next.max((time << 8).saturating_sub(backlog));
        let due = (time << 8).saturating_sub(next).checked_div(interval);
        let count = due.map_or(u64::MAX, |due| due.min(BATCH as u64));
        next += count * interval;
        let (packets, bytes) = transmit(usize::try_from(count).unwrap_or(usize::MAX), time);
        if packets == 0 {
            if sleepy {
                std::thread::sleep(pause(interval));
            } else {
                std::hint::spin_loop();
            }
            continue;
        }
        if sent.first.load(Ordering::Relaxed) == 0 {
            sent.first.store(time, Ordering::Relaxed);
        }
        sent.last.store(now(), Ordering::Relaxed);
        sent.packets.fetch_add(packets as u64, Ordering::Relaxed);
        sent.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// Returns how long to sleep between batches. `interval` is the gap between packets in units of
/// 1/256 ns. The sleep is no longer than the time needed to send half a batch at that interval, so
/// that the sender can catch up afterwards.
fn pause(interval: u64) -> Duration {
    Duration::from_nanos(interval.saturating_mul(BATCH as u64 / 2) >> 8).min(MAX_PAUSE)
}
