//! Keeps a flooding pod from filling the two queues of a worker.
//!
//! An eBPF program shares the TAP device's queue by [`Rounds`]
//! (`router/bpf/encryption/encryption_queue.h`). The socket's queue holds ciphertext, whose senders
//! only the worker can see. Delivering a packet costs more than decrypting it, so the [`Shedder`]
//! drains that queue by not delivering a flood.

use std::io;
use std::os::fd::BorrowedFd;

use ahash::RandomState;
use viaduct_encap::ethernet;
use viaduct_encap::layout::{ipv4, ipv6};

use crate::counters::{Counter, Counters};
use crate::offload::{TCP, UDP, is_ipv6, read_u16};

/// The number of packets after which a congested socket's senders get new shares.
const WINDOW: u16 = 2048;
/// The packets that one sender may have in a window.
const SHARE: u16 = WINDOW / 16;
/// The size from which TCP segments are never shed. They are coalesced, so delivery is cheap.
const BULK_LEN: usize = 1024;
/// The offset of a VXLAN packet's inner IP header from its UDP header (RFC 7348, section 5).
const INNER_IP: usize = 8 + 8 + ethernet::HEADER_LEN;

/// A function that returns whether a socket's receive buffer is over half full, and how many packets
/// the socket has dropped.
pub type ReceivePressure = fn(BorrowedFd<'_>) -> io::Result<(bool, u32)>;

/// The rounds of a TAP device's queue.
pub(crate) struct Rounds<'a> {
    current: u32,
    start: &'a dyn Fn(u32),
}

impl<'a> Rounds<'a> {
    pub(crate) fn new(start: &'a dyn Fn(u32)) -> Self {
        start(0);
        Self { current: 0, start }
    }

    /// Starts the next round. The queue must hold no frame of an earlier one than the current.
    pub(crate) fn advance(&mut self) {
        self.current = self.current.wrapping_add(1);
        (self.start)(self.current);
    }

    /// Starts the next round if an Ethernet frame is stamped with the current one.
    pub(crate) fn observe(&mut self, frame: &[u8]) {
        if frame.starts_with([[0xff; 4], self.current.to_ne_bytes()].as_flattened()) {
            self.advance();
        }
    }
}

/// Limits each sender's share of the decrypted packets while a socket is congested.
pub(crate) struct Shedder<'a> {
    pressure: ReceivePressure,
    vxlan_ports: &'a [u16],
    is_congested: bool,
    socket_drops: u32,
    hasher: RandomState,
    /// The window's number. It is hashed too, so that two senders do not keep colliding.
    window: u32,
    /// The packets in this window, in total and by the hash of their sender.
    total: u16,
    by_sender: [u16; 256],
}

impl<'a> Shedder<'a> {
    pub(crate) fn new(pressure: ReceivePressure, vxlan_ports: &'a [u16]) -> Self {
        Self {
            pressure,
            vxlan_ports,
            is_congested: false,
            socket_drops: 0,
            hasher: RandomState::new(),
            window: 0,
            total: 0,
            by_sender: [0; 256],
        }
    }

    /// Measures the socket after the worker has read from it, and counts its overflows.
    pub(crate) fn measure(&mut self, socket: BorrowedFd<'_>, is_empty: bool, counters: &Counters) {
        self.is_congested = false;
        if !is_empty && let Ok((is_congested, drops)) = (self.pressure)(socket) {
            let new_drops = drops.wrapping_sub(self.socket_drops);
            counters.add(Counter::QueueFull, new_drops as usize);
            (self.is_congested, self.socket_drops) = (is_congested, drops);
        }
    }

    /// Returns whether a decrypted IP packet is delivered.
    pub(crate) fn admits(&mut self, packet: &[u8]) -> bool {
        if !self.is_congested {
            return true;
        }
        let (source, is_tcp) = self.sender(packet).unwrap_or_default();
        if is_tcp && packet.len() >= BULK_LEN {
            return true;
        }
        if self.total == WINDOW {
            (self.window, self.total) = (self.window.wrapping_add(1), 0);
            self.by_sender.fill(0);
        }
        let hash = self.hasher.hash_one((self.window, source, is_tcp));
        let own = &mut self.by_sender[usize::from(hash.to_le_bytes()[0])];
        self.total += 1;
        *own += 1;
        *own <= SHARE
    }

    /// Returns the source address of a packet, inside VXLAN if it has that, and whether it is TCP.
    fn sender<'p>(&self, packet: &'p [u8]) -> Option<(&'p [u8], bool)> {
        let (mut source, mut protocol, payload) = split_ip(packet)?;
        if protocol == UDP && self.vxlan_ports.contains(&read_u16(payload, 2)?) {
            (source, protocol, _) = split_ip(payload.get(INNER_IP..)?)?;
        }
        Some((source, protocol == TCP))
    }
}

/// Returns the source address, the protocol and the bytes behind the fixed header of an IP packet.
fn split_ip(ip: &[u8]) -> Option<(&[u8], u8, &[u8])> {
    let (source, protocol, length) = if is_ipv6(ip) {
        (
            ipv6::SOURCE..ipv6::SOURCE + 16,
            ipv6::NEXT_HEADER,
            ipv6::HEADER_LEN,
        )
    } else {
        (
            ipv4::SOURCE..ipv4::SOURCE + 4,
            ipv4::PROTOCOL,
            ipv4::HEADER_LEN,
        )
    };
    Some((ip.get(source)?, *ip.get(protocol)?, ip.get(length..)?))
}
