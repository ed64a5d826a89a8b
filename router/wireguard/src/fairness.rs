//! Keeps a flooding pod from filling the two queues of a worker.
//!
//! An eBPF program shares the TAP device's queue by [`Rounds`]
//! (`router/bpf/encryption/encryption_queue.h`). The socket's queue holds ciphertext, whose senders
//! only the worker can see. Delivering a packet costs more than decrypting it, so the [`Shedder`]
//! drains that queue by not delivering a flood.

use std::io;
use std::os::fd::BorrowedFd;

use ahash::{HashMap, HashMapExt};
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
    /// The packets in this window, in total and by source address and whether they are TCP.
    total: u16,
    by_sender: HashMap<([u8; 16], bool), u16>,
}

impl<'a> Shedder<'a> {
    pub(crate) fn new(pressure: ReceivePressure, vxlan_ports: &'a [u16]) -> Self {
        Self {
            pressure,
            vxlan_ports,
            is_congested: false,
            socket_drops: 0,
            total: 0,
            // A window has no more senders, so the map never allocates again.
            by_sender: HashMap::with_capacity(WINDOW.into()),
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
            self.total = 0;
            self.by_sender.clear();
        }
        let mut address = [0; 16];
        address[16 - source.len()..].copy_from_slice(source);
        let own = self.by_sender.entry((address, is_tcp)).or_default();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_costs_no_other_sender_a_packet() {
        let packet = |sender: u16| {
            let mut ip = [0; ipv4::HEADER_LEN];
            ip[0] = 0x45;
            ip[ipv4::SOURCE..][..2].copy_from_slice(&sender.to_be_bytes());
            ip
        };
        let mut shedder = Shedder::new(|_| Ok((true, 0)), &[]);
        shedder.is_congested = true;
        let mut flooded = 0;
        for sender in 1..=4 * WINDOW {
            flooded += u16::from(shedder.admits(&packet(0)));
            assert!(shedder.admits(&packet(sender)), "sender {sender}");
        }
        assert_eq!(flooded, 8 * SHARE);
    }
}
