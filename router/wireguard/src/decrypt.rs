//! The receiving direction: handles handshakes, and decrypts and coalesces data messages.

use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;

use boringtun::noise::errors::WireGuardError;
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::{Packet, Tunn, TunnResult};

use crate::counters::{Counter, Counters};
use crate::ecn::{self, NOT_ECT};
use crate::encrypt::BUFFER_LEN;
use crate::fairness::Shedder;
use crate::key::PublicKey;
use crate::offload::Coalescer;
use crate::peers::{Peer, PeerTable};
use crate::socket::{Sockets, receive};

/// The batches that are received before the other direction gets its turn.
const BATCHES_PER_ROUND: usize = 16;

/// The surroundings in which a worker handles a message.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) tap: &'a File,
    pub(crate) sockets: &'a Sockets,
    pub(crate) table: &'a PeerTable,
    pub(crate) counters: &'a Counters,
}

impl<'a> Context<'a> {
    pub(crate) fn send(self, message: &[u8], to: SocketAddr) {
        let lost = self.sockets.send(message, message.len(), to, NOT_ECT);
        self.counters.add(Counter::Io, lost);
    }

    fn write_frame(mut self, frame: &[u8], packets: usize) {
        let written = self.tap.write(frame).is_ok();
        let counter = if written {
            Counter::Decrypted
        } else {
            Counter::Io
        };
        self.counters.add(counter, packets);
    }

    /// Finds the sender of a handshake initiation. Under load, a sender without a cookie gets one
    /// instead, before any expensive cryptography.
    fn initiator(self, message: &[u8], from: SocketAddr, out: &mut [u8]) -> Option<&'a Arc<Peer>> {
        let identity = &self.table.identity;
        match identity
            .limiter
            .verify_packet(Some(from.ip()), message, out)
        {
            Ok(Packet::HandshakeInit(initiation)) => {
                let (private, public) = (&identity.private_key.0, identity.public_key.0.into());
                let sender = parse_handshake_anon(private, &public, &initiation).ok()?;
                self.table.by_key.get(&PublicKey(sender.peer_static_public))
            }
            Err(TunnResult::WriteToNetwork(cookie)) => {
                self.send(cookie, from);
                None
            }
            _ => None,
        }
    }

    /// Starts a handshake with the node at `address`, which has no working session.
    fn recover(self, address: IpAddr, out: &mut [u8]) {
        if let Some(peer) = self.table.by_address.get(&address)
            && let Some(initiation) = peer.session().recover(out)
        {
            self.send(initiation, peer.config.endpoint);
        }
    }
}

/// The buffers of a worker's receiving direction.
pub(crate) struct Decryptor {
    messages: Box<[u8]>,
    out: Box<[u8]>,
    coalescer: Coalescer,
}

impl Decryptor {
    pub(crate) fn new(virtio_len: usize, vxlan_ports: &[u16]) -> Self {
        Self {
            messages: vec![0; BUFFER_LEN].into(),
            out: vec![0; 2 * BUFFER_LEN].into(),
            coalescer: Coalescer::new(virtio_len, vxlan_ports),
        }
    }

    /// Handles the messages that wait at `socket`.
    pub(crate) fn run(
        &mut self,
        socket: &UdpSocket,
        shedder: &mut Shedder<'_>,
        context: Context<'_>,
    ) {
        let mut write = |frame: &[u8], packets| context.write_frame(frame, packets);
        let mut is_empty = false;
        for _ in 0..BATCHES_PER_ROUND {
            let Some(batch) = receive(socket, &mut self.messages) else {
                is_empty = true;
                break;
            };
            for message in self.messages[..batch.length].chunks(batch.datagram_len) {
                let deliver = |packet: &mut [u8]| {
                    if shedder.admits(packet) {
                        ecn::decapsulate(batch.tos, packet);
                        self.coalescer.push(packet, &mut write);
                    } else {
                        context.counters.add(Counter::QueueFull, 1);
                    }
                };
                if let Err(reason) = handle(message, batch.from, &mut self.out, context, deliver) {
                    context.counters.add(reason, 1);
                }
            }
        }
        self.coalescer.flush(write);
        shedder.measure(socket.as_fd(), is_empty, context.counters);
    }
}

/// Handles one message, and passes the packet in it to `deliver`.
fn handle(
    message: &[u8],
    from: SocketAddr,
    out: &mut [u8],
    context: Context<'_>,
    deliver: impl FnOnce(&mut [u8]),
) -> Result<(), Counter> {
    let (table, mut is_data) = (context.table, false);
    let peer = match Tunn::parse_incoming_packet(message).map_err(|_| Counter::Invalid)? {
        Packet::HandshakeInit(_) => context.initiator(message, from, out),
        Packet::HandshakeResponse(it) => table.by_receiver(it.receiver_idx),
        Packet::PacketCookieReply(it) => table.by_receiver(it.receiver_idx),
        Packet::PacketData(it) => {
            is_data = true;
            table.by_receiver(it.receiver_idx)
        }
    };
    let Some(peer) = peer else {
        if is_data {
            context.recover(from.ip(), out);
        }
        return Err(Counter::Invalid);
    };
    let mut session = peer.session();
    let (packet, source) = match session.decrypt(from.ip(), message, out) {
        TunnResult::WriteToTunnelV4(packet, source) => (packet.len(), source.into()),
        TunnResult::WriteToTunnelV6(packet, source) => (packet.len(), source.into()),
        TunnResult::WriteToNetwork(reply) => {
            context.send(reply, peer.config.endpoint);
            (0, from.ip())
        }
        TunnResult::Done => (0, from.ip()),
        TunnResult::Err(error) => {
            drop(session);
            let is_replay = matches!(
                error,
                WireGuardError::DuplicateCounter | WireGuardError::InvalidCounter
            );
            // boringtun's timestamps run 27 seconds ahead of the kernel's. So the first initiations
            // of a standby that has taken over can look like replays.
            let is_outdated = matches!(error, WireGuardError::WrongTai64nTimestamp);
            if (is_data && !is_replay) || is_outdated {
                context.recover(from.ip(), out);
            }
            return Err(Counter::Invalid);
        }
    };
    let (packet, spare) = out.split_at_mut(packet);
    while let Some(waiting) = session.dequeue(spare, context.counters) {
        context.send(waiting, peer.config.endpoint);
    }
    drop(session);
    if !packet.is_empty() {
        if !peer.config.allows(source) {
            return Err(Counter::WrongSource);
        }
        deliver(packet);
    }
    Ok(())
}
