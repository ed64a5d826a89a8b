//! The AF_XDP sender. Its packets arrive at the peer of a veth as skbs, just as a pod's packets do.

use std::io;
use std::time::{Duration, Instant};

use anyhow::Context;
use viaduct_router::xsk::{FrameArena, FrameId, RingSizes, Xsk};

use crate::sender::{BATCH, PacketSource, now};
use crate::traffic::SendInterface;

const FRAME_SIZE: u32 = 2048;
/// Number of entries in each ring.
const RING: u32 = 512;
/// The minimum number of packets per interface in one batch when sending at full speed. Without
/// this minimum, a run with many interfaces would make one system call per packet, and so would not
/// behave like a busy pod.
const PER_INTERFACE: usize = 16;
/// The timeout for binding a socket to a queue that is still busy. It is also the timeout for
/// draining the TX rings after a run.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(200);

/// A sender with an AF_XDP socket on the first queue of each interface.
pub(crate) struct XskSender {
    area: FrameArena,
    free: Vec<FrameId>,
    queues: Vec<Xsk>,
    source: PacketSource,
}

impl XskSender {
    /// Binds a socket to each interface. Call this in the interfaces' network namespace.
    pub(crate) fn bind(source: PacketSource, origins: &[SendInterface]) -> anyhow::Result<Self> {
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
        Ok(Self {
            area,
            free,
            queues,
            source,
        })
    }

    /// Sends up to `due` packets, and returns the packets and bytes sent.
    pub(crate) fn send_batch(&mut self, due: usize) -> (usize, usize) {
        self.reap_completions();
        let count = due.min(BATCH.max(PER_INTERFACE * self.queues.len()));
        let (mut packets, mut bytes) = (0, 0);
        while packets < count
            && let Some(length) = self.send()
        {
            packets += 1;
            bytes += length;
        }
        // Also flush packets that an earlier call left because the socket had too many in flight.
        for socket in &mut self.queues {
            if socket.has_unsent() {
                socket.flush();
            }
        }
        (packets, bytes)
    }

    /// Flushes the TX rings until they are empty or the timeout expires.
    pub(crate) fn finish(&mut self) {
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
    fn send(&mut self) -> Option<usize> {
        let (interface, length) = self.source.current();
        let socket = self.queues.get_mut(interface)?;
        let mut packet = self.area.empty(self.free.pop()?);
        let placed = self.area.edit(&mut packet, |frame| {
            frame.set_bounds(frame.start(), length)?;
            self.source.write_stamp(frame.packet(), now());
            self.source.write_headers(frame.packet());
            Some(())
        });
        debug_assert!(placed.flatten().is_some(), "a frame holds every packet");
        if let Err(packet) = socket.transmit(packet) {
            self.free.push(packet.into_frame());
            return None;
        }
        self.source.advance();
        Some(length)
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
