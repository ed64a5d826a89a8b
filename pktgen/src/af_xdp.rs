//! The AF_XDP sender. Its packets arrive at the peer of a veth as skbs, just as a pod's packets do.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::time::{ClockId, clock_gettime};
use viaduct_encap::checksum::{fold, sum};
use viaduct_encap::layout::{ipv4, udp};
use viaduct_encap::{ethernet, vxlan};
use viaduct_router::xsk::{FrameArena, FrameId, RingSizes, Xsk};

use crate::traffic::{FlowFields, HeaderTemplate, STAMP_LEN, SendInterface, TrafficSpec};

const FRAME_SIZE: u32 = 2048;
/// Number of entries in each ring.
const RING: u32 = 512;
/// The maximum number of packets in one batch. The sender checks the clock and the AF_XDP rings
/// once per batch.
const BATCH: usize = 64;
/// The minimum number of packets per interface in one batch when sending at full speed. Without
/// this minimum, a run with many interfaces would make one system call per packet, and so would not
/// behave like a busy pod.
const PER_INTERFACE: usize = 16;
/// The maximum number of overdue batches that the generator sends to catch up after sleeping too
/// long. This limit applies only if the generator sleeps between batches.
const SLEEPY_BATCHES: u64 = 4;
/// Maximum duration of one sleep between batches.
const MAX_PAUSE: Duration = Duration::from_micros(500);
/// The timeout for binding a socket to a queue that is still busy. It is also the timeout for
/// draining the TX rings after a run.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(200);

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

/// A sender with an AF_XDP socket on the first queue of each interface.
pub(crate) struct XskSender {
    area: FrameArena,
    free: Vec<FrameId>,
    queues: Vec<Xsk>,
    /// Header templates, indexed by interface and then by frame length.
    headers: Vec<Vec<HeaderTemplate>>,
    flows: Vec<FlowFields>,
    pattern: &'static [usize],
    header_len: usize,
    inner: usize,
    run: u32,
    flow: usize,
    pattern_index: usize,
}

impl XskSender {
    /// Binds a socket to each interface. Call this in the interfaces' network namespace.
    pub(crate) fn bind(
        run: u32,
        traffic: &TrafficSpec,
        origins: &[SendInterface],
    ) -> anyhow::Result<Self> {
        let count = u32::try_from(origins.len())?;
        let frames = (count * RING).max(1024).next_power_of_two();
        let (area, free) = FrameArena::new(frames, FRAME_SIZE).context("no packet memory")?;
        let mut queues = Vec::with_capacity(origins.len());
        for origin in origins {
            let socket = bind(&area, &origin.name);
            queues.push(socket.with_context(|| {
                format!(
                    "cannot send on {}: is another program bound to it?",
                    origin.name
                )
            })?);
        }
        let header = |origin: &SendInterface| {
            let lengths = traffic.lengths(origin).into_iter();
            lengths
                .map(|length| traffic.header(origin, length))
                .collect()
        };
        Ok(Self {
            area,
            free,
            queues,
            headers: origins.iter().map(header).collect(),
            flows: (0..traffic.flows).map(|n| traffic.flow(n, count)).collect(),
            pattern: traffic.pattern(),
            header_len: traffic.header_len(),
            inner: traffic.inner_offset(),
            run,
            flow: 0,
            pattern_index: 0,
        })
    }

    /// Sends packets until `stop` is set. `interval` is the gap between packets in 1/256 ns, or 0
    /// for full speed.
    pub(crate) fn generate(
        &mut self,
        interval: u64,
        sleepy: bool,
        stop: &AtomicBool,
        sent: &SendCounters,
    ) {
        // A sleeping generator may oversleep, so allow it a larger backlog.
        let batches = if sleepy { SLEEPY_BATCHES } else { 1 };
        let backlog = interval.saturating_mul(BATCH as u64 * batches);
        let max_batch = match interval {
            0 => BATCH.max(PER_INTERFACE * self.queues.len()),
            _ => BATCH,
        };
        let mut next = 0;
        sent.first.store(0, Ordering::Relaxed);
        while !stop.load(Ordering::Relaxed) {
            self.reap_completions();
            let time = now();
            next = next.max((time << 8).saturating_sub(backlog));
            let due = (time << 8).saturating_sub(next).checked_div(interval);
            let count = due.unwrap_or(u64::MAX).min(max_batch as u64);
            next += count * interval;
            let (mut packets, mut bytes) = (0, 0);
            for _ in 0..count {
                let Some(length) = self.send() else {
                    break;
                };
                packets += 1;
                bytes += u64::from(length);
            }
            // Also flush packets that an earlier call left because the socket had too many in
            // flight.
            for socket in self
                .queues
                .iter_mut()
                .filter_map(|s| s.has_unsent().then_some(s))
            {
                socket.flush();
            }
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
            sent.packets.fetch_add(packets, Ordering::Relaxed);
            sent.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        self.finish();
    }

    /// Flushes the TX rings until they are empty or the timeout expires.
    fn finish(&mut self) {
        let until = Instant::now() + QUEUE_TIMEOUT;
        while self.queues.iter_mut().any(Xsk::has_unsent) && Instant::now() < until {
            for socket in &mut self.queues {
                socket.flush();
            }
            self.reap_completions();
        }
    }

    fn reap_completions(&mut self) {
        for socket in &mut self.queues {
            while let Some(frame) = socket.complete(&self.area) {
                self.free.push(frame);
            }
        }
    }

    /// Queues the next packet on its interface, and returns the packet's length. Returns `None` if
    /// the TX ring is full or no UMEM frame is free.
    fn send(&mut self) -> Option<u32> {
        let number = self.flow;
        let flow = self.flows.get_mut(number)?;
        let interface = usize::from(flow.interface);
        let header = &self.headers.get(interface)?[self.pattern[self.pattern_index]];
        let socket = self.queues.get_mut(interface)?;
        let mut packet = self.area.empty(self.free.pop()?);
        let (inner, header_len, run) = (self.inner, self.header_len, self.run);
        let placed = self.area.edit(&mut packet, |frame| {
            let length = usize::try_from(header.length).ok()?;
            frame.set_bounds(frame.start(), length)?;
            let stamp = frame.packet().get_mut(header_len..header_len + STAMP_LEN)?;
            stamp[..4].copy_from_slice(&run.to_ne_bytes());
            stamp[4..8].copy_from_slice(&u32::try_from(number).ok()?.to_ne_bytes());
            stamp[8..12].copy_from_slice(&flow.sequence.to_ne_bytes());
            stamp[12..].copy_from_slice(&now().to_ne_bytes());
            write_headers(frame.packet(), header, flow, inner, header_len);
            Some(())
        });
        debug_assert!(placed.flatten().is_some(), "a frame holds every packet");
        if let Err(packet) = socket.transmit(packet) {
            self.free.push(packet.into_frame());
            return None;
        }
        flow.sequence = flow.sequence.wrapping_add(1);
        self.flow = (number + 1) % self.flows.len();
        self.pattern_index = (self.pattern_index + 1) % self.pattern.len();
        Some(header.length)
    }
}

/// Binds an AF_XDP socket to queue 0 of `interface`. Retries on `EBUSY`, because a socket that was
/// just closed keeps the queue busy for a few more milliseconds.
fn bind(area: &FrameArena, interface: &str) -> io::Result<Xsk> {
    let sizes = RingSizes {
        fill_and_completion: RING,
        receive: RING,
        transmit: RING,
    };
    let until = Instant::now() + QUEUE_TIMEOUT;
    loop {
        match Xsk::bind(&area.umem(), interface, 0, sizes) {
            Err(e) if e.kind() == io::ErrorKind::ResourceBusy && Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(5));
            }
            result => return result,
        }
    }
}

/// Returns how long to sleep between batches. `interval` is the gap between packets in units of
/// 1/256 ns. The sleep is no longer than the time needed to send half a batch at that interval, so
/// that the sender can catch up afterwards.
fn pause(interval: u64) -> Duration {
    Duration::from_nanos(interval.saturating_mul(BATCH as u64 / 2) >> 8).min(MAX_PAUSE)
}

/// Writes the headers of a flow's packet, which already has its stamp, like `write` in
/// `pktgen.bpf.c`. The inner frame starts at `inner`, and the payload at `len`.
fn write_headers(
    packet: &mut [u8],
    header: &HeaderTemplate,
    flow: &FlowFields,
    inner: usize,
    len: usize,
) {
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
