//! Packet capture: the eBPF programs copy matching packets into a ring buffer
//! (`router/bpf/monitor/capture.h`).

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, RawFd};

use aya::Ebpf;
use aya::maps::{MapData, RingBuf};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

use super::flows::{FlowKey, PacketHandler};
use super::keys::to_mapped_octets;
use super::maps::BpfMap;
use super::mirror::MapOps;
use super::{failed, format_error_chain};
use crate::error::RouterError;

/// The marker for a captured packet that a worker thread sent. It is one of the values of
/// `enum packet_handler` in the eBPF programs.
const SENT_BY_WORKER: u8 = 4;
/// The maximum number of addresses in a capture filter.
const MAX_ADDRESSES: usize = 16;

/// The maximum number of bytes that the eBPF programs copy from a packet.
pub const MAX_SAMPLE_LEN: u32 = 2048;

/// Selects the packets to capture.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SampleFilter {
    /// The addresses to capture. A packet matches if its source or destination is in this list. If
    /// the list is empty or has more than 16 addresses, all packets match.
    pub addresses: Vec<IpAddr>,
    /// Whether to capture only the packets that the eBPF programs drop or pass to the kernel.
    /// Passed packets are included because the kernel's firewall might drop them.
    pub drops: bool,
    /// The number of bytes to copy from each packet, at most [`MAX_SAMPLE_LEN`].
    pub bytes: u32,
    /// Whether packets are also captured as they leave the node, including their outer tunnel
    /// headers.
    pub sent: bool,
}

/// The packet capture filter, in the layout that the eBPF programs read (`struct sample_filter`).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RawSampleFilter {
    on: u32,
    drops: u32,
    bytes: u32,
    count: u32,
    sent: u32,
    zero: u32,
    addresses: [[u8; 16]; MAX_ADDRESSES],
}
bpf_struct! { RawSampleFilter = sample_filter {
    on: enabled, drops: drops_only, bytes: snap_len, count: address_count, sent: capture_tx, zero,
    addresses
} }

impl From<&SampleFilter> for RawSampleFilter {
    fn from(filter: &SampleFilter) -> Self {
        let mut cell = Self {
            on: 1,
            drops: filter.drops.into(),
            bytes: filter.bytes.min(MAX_SAMPLE_LEN),
            sent: filter.sent.into(),
            ..Self::default()
        };
        if filter.addresses.len() <= MAX_ADDRESSES {
            cell.count = u32::try_from(filter.addresses.len()).unwrap_or(0);
            for (to, address) in cell.addresses.iter_mut().zip(&filter.addresses) {
                *to = to_mapped_octets(*address);
            }
        }
        cell
    }
}

/// A packet captured by an eBPF program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PacketSample {
    /// The capture time, in `CLOCK_MONOTONIC` nanoseconds.
    pub at: u64,
    /// The packet's flow, including the drop reason if an eBPF program dropped it.
    pub key: FlowKey,
    /// The datapath that handled the packet.
    pub carrier: PacketHandler,
    /// Whether the packet was captured while a worker thread was sending it to another node. If so,
    /// the same packet was also captured earlier, on arrival.
    pub sent: bool,
    /// The length of the whole frame, in bytes.
    pub length: u32,
    /// The number of packets on the wire that this sample represents. A GSO or GRO packet counts
    /// once per segment.
    pub packets: u32,
    /// The number of IP bytes on the wire.
    pub bytes: u32,
    /// The TCP flags.
    pub flags: u8,
    /// The offset of the IP header in `frame`, after any tunnel headers.
    pub ip: usize,
    /// The frame's first bytes.
    pub frame: Vec<u8>,
}

/// `struct trace_record`. A sample ends after the copied bytes of the frame.
#[repr(C)]
#[derive(Clone, Copy, FromBytes, IntoBytes)]
struct TraceRecord {
    timestamp_ns: u64,
    flow: FlowKey,
    frame_len: u32,
    copied_len: u32,
    wire_packets: u32,
    wire_bytes: u32,
    ip_offset: u16,
    handler: u8,
    tcp_flags: u8,
    outcome: u8,
    accountable: u8,
    matches_filter: u8,
    done: u8,
    frame: [u8; MAX_SAMPLE_LEN as usize],
}
bpf_struct! { TraceRecord = trace_record {
    timestamp_ns, flow, frame_len, copied_len, wire_packets, wire_bytes, ip_offset, handler,
    tcp_flags, outcome, accountable, matches_filter, done, frame
} }

impl PacketSample {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut record = TraceRecord::new_zeroed();
        (record.as_mut_bytes().get_mut(..bytes.len())?).copy_from_slice(bytes);
        Some(Self {
            at: record.timestamp_ns,
            key: record.flow,
            carrier: PacketHandler::from_raw(record.handler),
            sent: record.handler == SENT_BY_WORKER,
            length: record.frame_len,
            packets: record.wire_packets,
            bytes: record.wire_bytes,
            flags: record.tcp_flags,
            ip: record.ip_offset.into(),
            frame: record.frame.get(..record.copied_len as usize)?.to_vec(),
        })
    }
}

/// The capture ring buffer, with its filter and its overflow counter.
pub(crate) struct SampleRing {
    ring: RingBuf<MapData>,
    filter: BpfMap<u32, RawSampleFilter>,
    overflows: BpfMap<u32, u64>,
}

impl SampleRing {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        let doing = "cannot use the BPF ring buffer";
        let ring = ebpf.take_map("sights");
        let ring = ring.ok_or_else(|| RouterError::new(doing, "it is missing"))?;
        Ok(Self {
            ring: RingBuf::try_from(ring).map_err(|e| failed(doing)(format_error_chain(&e)))?,
            filter: BpfMap::from_ebpf(ebpf, "capture_filter")?,
            overflows: BpfMap::from_ebpf(ebpf, "capture_lost")?,
        })
    }

    /// Sets the capture filter. `None` stops the capture.
    ///
    /// # Errors
    /// Fails if the BPF map cannot be updated.
    pub(crate) fn set_filter(&mut self, filter: Option<&SampleFilter>) -> io::Result<()> {
        self.filter
            .put(&0, &filter.map(RawSampleFilter::from).unwrap_or_default())
    }

    /// Returns the next captured packet, if any.
    pub(crate) fn pop(&mut self) -> Option<PacketSample> {
        PacketSample::parse(&self.ring.next()?)
    }

    /// Returns the total number of samples lost because the ring was full.
    pub(crate) fn lost(&self) -> u64 {
        self.overflows.get(&0).ok().flatten().unwrap_or(0)
    }

    /// Returns a descriptor that is readable while the ring has samples.
    pub(crate) fn fd(&self) -> RawFd {
        self.ring.as_raw_fd()
    }
}
