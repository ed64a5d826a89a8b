//! Sends and receives as a memif client, which needs no privileges.

use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Context;
use viaduct_encap::checksum::{fold, sum};
use viaduct_encap::layout::{ipv4, ipv6, udp};
use viaduct_encap::{ethernet, vxlan};
use viaduct_router::memif::{Client, ClientOptions, SOCKET_NAME};

use crate::namespace::PktgenNetns;
use crate::programs::{ArrivalCounts, BUCKETS, Latencies, bucket};
use crate::sender::{BATCH, PacketSource, now};
use crate::traffic::{STAMP_LEN, TrafficSpec, UDP};

/// At full speed, the receiver checks one frame of this many. A prime spreads them over the flows.
const SAMPLE_INTERVAL: u32 = 61;
/// The number of consecutive frames that must pass their check before sampling starts or resumes.
const PROBATION: u32 = 1000;
/// The maximum number of frames that one poll takes from a queue.
const RECEIVE_BATCH: usize = 4 * BATCH;
/// An odd number of cache lines, so that small frames spread over all cache sets.
const BUFFER_SIZE: u32 = 33 * 64;

/// The memif connections of a generator. A socket is a path, or `@` and an abstract name.
#[derive(Clone, Debug)]
pub struct MemifConfig {
    /// The socket to send on.
    pub send_socket: String,
    /// The socket to receive on.
    pub receive_socket: String,
    /// The number of rings in each direction. Flows are assigned to them round-robin.
    pub queues: u16,
}

impl Default for MemifConfig {
    fn default() -> Self {
        Self {
            send_socket: format!("@{SOCKET_NAME}"),
            receive_socket: format!("@{SOCKET_NAME}"),
            queues: 1,
        }
    }
}

pub(crate) fn connect(
    namespace: &PktgenNetns,
    socket: &str,
    queues: u16,
) -> anyhow::Result<Client> {
    let options = ClientOptions {
        queues,
        buffer_size: BUFFER_SIZE,
        ..ClientOptions::default()
    };
    namespace.with(|| {
        Client::connect(socket, &options).with_context(|| {
            format!(
                "cannot connect to {socket}, which needs a pod with memif ports and no other client"
            )
        })
    })
}

/// Builds a whole batch before it copies any frame to a ring. Reading a frame just after writing it
/// would stall the CPU until its earlier writes to the shared memory are complete.
pub(crate) struct MemifSender {
    source: PacketSource,
    /// Whether all packets have the same headers.
    is_uniform: bool,
    /// Frames with their queues.
    batch: Vec<(usize, Vec<u8>)>,
    /// The part of the batch that has not been sent.
    pending: std::ops::Range<usize>,
}

impl MemifSender {
    pub(crate) fn new(source: PacketSource, traffic: &TrafficSpec) -> Self {
        Self {
            source,
            is_uniform: traffic.flows == 1
                && traffic.pattern().len() == 1
                && traffic.destination.is_ipv4(),
            batch: vec![(0, Vec::new()); BATCH],
            pending: 0..0,
        }
    }

    /// Sends up to `due` packets, and returns the packets and bytes sent.
    pub(crate) fn send_batch(
        &mut self,
        client: &mut Client,
        due: usize,
        time: u64,
    ) -> (usize, usize) {
        if self.pending.is_empty() {
            self.build(due.min(BATCH), time);
        }
        let (mut packets, mut bytes) = (0, 0);
        for (queue, frame) in self.batch[self.pending.clone()].iter().take(due) {
            if !client.send(*queue, frame) {
                break;
            }
            packets += 1;
            bytes += frame.len();
        }
        if packets > 0 {
            client.flush();
        }
        self.pending.start += packets;
        (packets, bytes)
    }

    fn build(&mut self, count: usize, time: u64) {
        for (queue, frame) in &mut self.batch[..count] {
            if self.is_uniform && !frame.is_empty() {
                self.source.write_stamp(frame, time);
            } else {
                let (next_queue, length) = self.source.current();
                *queue = next_queue;
                frame.resize(length, 0);
                self.source.write_stamp(frame, time);
                self.source.write_headers(frame);
            }
            self.source.advance();
        }
        self.pending = 0..count;
    }

    /// Discards the unsent frames, whose timestamps would be stale in the next run.
    pub(crate) fn finish(&mut self) {
        self.pending = 0..0;
    }
}

/// Counts received frames, like `counted` in `pktgen.bpf.c`, and checks that they are intact.
pub(crate) struct MemifReceiver {
    run: u32,
    tunnel_port: u16,
    queues: usize,
    buffer: Vec<u8>,
    /// The next sequence number of each flow.
    expected: Vec<u32>,
    /// The number of consecutive frames that have passed their check.
    passed: u32,
    /// The number of frames to count before the next check.
    skip: u32,
    counts: ArrivalCounts,
    pub(crate) latencies: Latencies,
}

/// A copy of the receiver's counters, which other threads can read during a run.
#[derive(Default)]
pub(crate) struct SharedArrivals(Mutex<ArrivalCounts>);

impl SharedArrivals {
    pub(crate) fn lock(&self) -> MutexGuard<'_, ArrivalCounts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MemifReceiver {
    pub(crate) fn new(run: u32, traffic: &TrafficSpec, queues: u16) -> Self {
        Self {
            run,
            tunnel_port: traffic.tunnel_port(),
            queues: queues.into(),
            buffer: vec![0; 1 << 16],
            expected: vec![0; traffic.flows as usize],
            passed: 0,
            skip: 0,
            counts: ArrivalCounts::default(),
            latencies: vec![0; BUCKETS as usize],
        }
    }

    /// Receives a batch from each queue. With `sample`, most frames are counted without being read.
    pub(crate) fn poll(&mut self, client: &mut Client, sample: bool, shared: &SharedArrivals) {
        let mut is_idle = true;
        for queue in 0..self.queues {
            for _ in 0..RECEIVE_BATCH {
                let is_checked = self.skip == 0;
                let wanted = if is_checked { self.buffer.len() } else { 0 };
                let Some(length) = client.receive(queue, &mut self.buffer[..wanted]) else {
                    break;
                };
                is_idle = false;
                if !is_checked {
                    self.skip -= 1;
                } else if self.check(length).is_none() {
                    self.passed = 0;
                    continue;
                } else if self.passed < PROBATION {
                    self.passed += 1;
                } else if sample {
                    self.skip = SAMPLE_INTERVAL - 1;
                }
                self.counts.packets += 1;
                self.counts.bytes += length as u64;
            }
        }
        if !is_idle {
            client.flush();
            *shared.lock() = self.counts;
        }
    }

    /// Records the order and latency of the frame in the buffer. Returns `None` unless it is an
    /// intact packet of this generator.
    fn check(&mut self, length: usize) -> Option<()> {
        let (port, mut payload, mut is_intact) = parse_udp(self.buffer.get(..length)?)?;
        if port == self.tunnel_port && is_intact {
            (_, payload, is_intact) = parse_udp(payload.get(vxlan::HEADER_LEN..)?)?;
        }
        let (stamp, padding) = payload.split_at_checked(STAMP_LEN)?;
        let word = |at: usize| stamp[at..].first_chunk().copied().map(u32::from_ne_bytes);
        if word(0)? != self.run || !is_intact || padding.iter().fold(0, |all, it| all | it) != 0 {
            self.counts.foreign += 1;
            return None;
        }
        let (next, sequence) = (self.expected.get_mut(word(4)? as usize)?, word(8)?);
        if sequence.wrapping_sub(*next).cast_signed() < 0 {
            self.counts.reordered += 1;
        } else {
            *next = sequence.wrapping_add(1);
        }
        let sent_at = u64::from_ne_bytes(*stamp.last_chunk()?);
        self.latencies[bucket(now().saturating_sub(sent_at))] += 1;
        Some(())
    }
}

/// Returns a UDP frame's destination port and payload, and whether its UDP length and IPv4 checksum
/// are correct.
fn parse_udp(frame: &[u8]) -> Option<(u16, &[u8], bool)> {
    let field = |bytes: &[u8], at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
    let ip = frame.get(ethernet::HEADER_LEN..)?;
    let (protocol, datagram, is_intact) = match field(frame, ethernet::HEADER_LEN - 2) {
        ethernet::IPV4 => {
            let (header, datagram) = ip.split_at_checked(ipv4::HEADER_LEN)?;
            (
                header[ipv4::PROTOCOL],
                datagram,
                fold(sum(header)) == 0xffff,
            )
        }
        ethernet::IPV6 => (
            *ip.get(ipv6::NEXT_HEADER)?,
            ip.get(ipv6::HEADER_LEN..)?,
            true,
        ),
        _ => return None,
    };
    let payload = datagram.get(udp::HEADER_LEN..)?;
    let is_intact = is_intact && usize::from(field(datagram, udp::LENGTH)) == datagram.len();
    (protocol == UDP).then(|| (field(datagram, udp::DESTINATION), payload, is_intact))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::traffic::tests::{origin, traffic};

    #[test]
    fn damaged_and_reordered_frames_are_noticed() {
        let traffic = traffic(1, 1);
        let mut sender = MemifSender::new(PacketSource::new(7, &traffic, &[origin()]), &traffic);
        sender.build(2, now());
        let mut receiver = MemifReceiver::new(7, &traffic, 1);
        for (_, frame) in sender.batch[..2].iter().rev() {
            receiver.buffer.clone_from(frame);
            assert!(receiver.check(64).is_some());
        }
        assert!(receiver.check(63).is_none());
        // The TTL, the run ID and the padding.
        for at in [22, 42, 63] {
            receiver.buffer[at] ^= 1;
            assert!(receiver.check(64).is_none(), "{at}");
            receiver.buffer[at] ^= 1;
        }
        assert_eq!((receiver.counts.reordered, receiver.counts.foreign), (1, 4));
    }
}
