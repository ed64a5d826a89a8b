//! The sending direction: reads frames from the TAP device, segments and encrypts them.

use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;

use boringtun::noise::Tunn;
use viaduct_encap::ethernet;

use crate::counters::{Counter, Counters};
use crate::ecn::{self, NOT_ECT};
use crate::fairness::Rounds;
use crate::offload::{Offload, segment};
use crate::peers::PeerTable;
use crate::session::{DATA_OVERHEAD, MAX_HANDSHAKE_LEN};
use crate::socket::{MAX_BATCH_DATAGRAMS, MAX_BATCH_LEN, Sockets};

/// The size of a buffer that holds any frame or message, with all its headers.
pub(crate) const BUFFER_LEN: usize = 65_536 + 512;
/// The frames that are read before the other direction gets its turn.
const FRAMES_PER_ROUND: usize = 16;

/// Messages for one peer that leave in one system call. All but the last have the same size.
struct Batch {
    buffer: Box<[u8]>,
    length: usize,
    message_len: usize,
    messages: usize,
    to: SocketAddr,
    tos: u8,
}

impl Batch {
    /// Returns whether a message of `length` bytes for `to` can join the batch.
    fn accepts(&self, length: usize, to: SocketAddr, tos: u8) -> bool {
        (self.to, self.tos) == (to, tos)
            && length <= self.message_len
            && self.length == self.messages * self.message_len
            && self.length + length <= MAX_BATCH_LEN
            && self.messages < MAX_BATCH_DATAGRAMS
    }

    /// Adds the `length` bytes behind the batch's end to it.
    fn commit(&mut self, length: usize, to: SocketAddr, tos: u8) {
        if self.messages == 0 {
            (self.message_len, self.to, self.tos) = (length, to, tos);
        }
        self.length += length;
        self.messages += 1;
    }

    fn send(&mut self, sockets: &Sockets, counters: &Counters) {
        if self.messages > 0 {
            let lost = sockets.send(
                &self.buffer[..self.length],
                self.message_len,
                self.to,
                self.tos,
            );
            counters.add(Counter::Io, lost);
        }
        (self.length, self.messages) = (0, 0);
    }
}

/// The buffers of a worker's sending direction.
pub(crate) struct Encryptor {
    frame: Box<[u8]>,
    virtio_len: usize,
    batch: Batch,
}

impl Encryptor {
    pub(crate) fn new(virtio_len: usize) -> Self {
        Self {
            frame: vec![0; BUFFER_LEN].into(),
            virtio_len,
            batch: Batch {
                buffer: vec![0; BUFFER_LEN + MAX_HANDSHAKE_LEN].into(),
                length: 0,
                message_len: 0,
                messages: 0,
                to: ([0; 4], 0).into(),
                tos: NOT_ECT,
            },
        }
    }

    /// Encrypts and sends the frames that wait at `tap`.
    pub(crate) fn run(
        &mut self,
        mut tap: &File,
        rounds: &mut Rounds<'_>,
        sockets: &Sockets,
        table: &PeerTable,
        counters: &Counters,
    ) {
        for number in 0..FRAMES_PER_ROUND {
            let Ok(length) = tap.read(&mut self.frame) else {
                break;
            };
            rounds.observe(&self.frame[self.virtio_len..]);
            if let Err(reason) = self.encrypt_frame(length, sockets, table, counters) {
                counters.add(reason, 1);
            }
            // A lone packet does not wait for the next read.
            if number == 0 {
                self.batch.send(sockets, counters);
            }
        }
        self.batch.send(sockets, counters);
    }

    fn encrypt_frame(
        &mut self,
        length: usize,
        sockets: &Sockets,
        table: &PeerTable,
        counters: &Counters,
    ) -> Result<(), Counter> {
        let parts =
            self.frame[..length].split_at_mut_checked(self.virtio_len + ethernet::HEADER_LEN);
        let (headers, packet) = parts.ok_or(Counter::Io)?;
        let offload = Offload::parse(&headers[..self.virtio_len]).ok_or(Counter::Io)?;
        let peer = Tunn::dst_address(packet).and_then(|it| table.by_address.get(&it));
        let peer = peer.ok_or(Counter::NoSession)?;
        let (mut session, to, batch) = (peer.session(), peer.config.endpoint, &mut self.batch);
        let tos = ecn::outer_tos(packet);
        let done = segment(packet, offload, |packet| {
            let expected = packet.len() + DATA_OVERHEAD;
            if !batch.accepts(expected, to, tos) {
                batch.send(sockets, counters);
            }
            let out = &mut batch.buffer[batch.length..];
            match session.encrypt(packet, out, counters) {
                0 => {}
                length if length == expected => batch.commit(length, to, tos),
                handshake => {
                    let lost = sockets.send(&out[..handshake], handshake, to, NOT_ECT);
                    counters.add(Counter::Io, lost);
                }
            }
        });
        done.ok_or(Counter::Io)
    }
}
