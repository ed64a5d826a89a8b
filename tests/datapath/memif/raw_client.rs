//! A memif client that can break the protocol's rules. It shares no code with the agent.

use std::fs::File;
use std::io::{IoSlice, Read};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use socket2::{Domain, SockAddr, Socket, Type};

use super::rig::TIMEOUT;
use crate::common::Namespace;

const INIT: u8 = 3;
const ADD_REGION: u8 = 4;
const ADD_RING: u8 = 5;
const CONNECT: u8 = 6;
const CONNECTED: u8 = 7;
const COOKIE: u32 = 0x03e3_1f20;
const LOG2_SLOTS: u8 = 6;
pub(super) const REGION_LEN: u32 = 1 << 16;
/// The offsets of the ring to the agent, of the ring from it, and of a buffer.
pub(super) const TX: u32 = 0;
pub(super) const RX: u32 = 2048;
pub(super) const BUFFER: u32 = 8192;
/// A second ring to the agent, so that the directions differ in their number of rings.
const SPARE: u32 = 4096;

/// The parameters of a handshake. The default is valid.
pub(super) struct Offer {
    pub(super) name: String,
    pub(super) mode: u8,
    /// A second region, as from a zero-copy client.
    pub(super) pool: Option<File>,
    pub(super) seals: SealFlags,
    pub(super) file_len: u64,
    pub(super) region_len: u64,
    pub(super) rx_offset: u32,
    pub(super) rx_interrupt: OwnedFd,
}

fn blocking_eventfd() -> OwnedFd {
    eventfd(0, EventfdFlags::CLOEXEC).unwrap()
}

impl Default for Offer {
    fn default() -> Self {
        Self {
            // It fills its field without a terminator.
            name: "n".repeat(32),
            mode: 0,
            pool: None,
            seals: SealFlags::SHRINK,
            file_len: REGION_LEN.into(),
            region_len: REGION_LEN.into(),
            rx_offset: RX,
            rx_interrupt: blocking_eventfd(),
        }
    }
}

/// A descriptor's flags, region, length and offset.
pub(super) type Descriptor = (u16, u16, u32, u32);

pub(super) struct RawClient {
    pub(super) socket: Socket,
    pub(super) memory: File,
    tx_interrupt: OwnedFd,
}

impl RawClient {
    /// Connects, and reads the agent's first message.
    pub(super) fn open(pod: &Namespace) -> Self {
        let socket = pod
            .enter(|| Socket::new(Domain::UNIX, Type::SEQPACKET, None))
            .unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
            .connect(&SockAddr::unix("\0viaduct/memif").unwrap())
            .unwrap();
        assert_eq!((&socket).read(&mut [0; 256]).unwrap(), 128);
        let memory = memfd_create("raw", MemfdFlags::ALLOW_SEALING | MemfdFlags::CLOEXEC);
        Self {
            socket,
            memory: memory.unwrap().into(),
            tx_interrupt: blocking_eventfd(),
        }
    }

    /// Sends a message, and returns the type of the reply.
    pub(super) fn request(&self, kind: u8, fields: &[&[u8]], files: &[RawFd]) -> Option<u8> {
        let mut bytes = [vec![kind, 0], fields.concat()].concat();
        bytes.resize(128, 0);
        let (parts, rights) = ([IoSlice::new(&bytes)], [ControlMessage::ScmRights(files)]);
        sendmsg::<()>(
            self.socket.as_raw_fd(),
            &parts,
            &rights,
            MsgFlags::empty(),
            None,
        )
        .ok()?;
        (&self.socket).read_exact(&mut bytes).ok()?;
        Some(bytes[0])
    }

    /// Returns whether the agent accepts `offer`.
    pub(super) fn handshake(&self, offer: &Offer) -> bool {
        self.memory.set_len(offer.file_len).unwrap();
        fcntl_add_seals(&self.memory, offer.seals).unwrap();
        for ring in [TX, RX, SPARE] {
            self.write(ring, &COOKIE.to_le_bytes());
        }
        // Version 2.0, the ID 0, and no secret.
        let fields = [0, 2, 0, 0, 0, 0, offer.mode];
        self.request(INIT, &[&fields, &[0; 24], offer.name.as_bytes()], &[]);
        let length = offer.region_len.to_le_bytes();
        self.request(ADD_REGION, &[&[0, 0], &length], &[self.memory.as_raw_fd()]);
        if let Some(pool) = &offer.pool {
            let length = pool.metadata().unwrap().len().to_le_bytes();
            self.request(ADD_REGION, &[&[1, 0], &length], &[pool.as_raw_fd()]);
        }
        for (to_agent, index, offset, interrupt) in [
            (1, 0, TX, &self.tx_interrupt),
            (1, 1, SPARE, &blocking_eventfd()),
            (0, 0, offer.rx_offset, &offer.rx_interrupt),
        ] {
            let fields: [&[u8]; 3] = [
                &[to_agent, 0, index, 0, 0, 0],
                &offset.to_le_bytes(),
                &[LOG2_SLOTS],
            ];
            self.request(ADD_RING, &fields, &[interrupt.as_raw_fd()]);
        }
        self.request(CONNECT, &[], &[]) == Some(CONNECTED)
    }

    pub(super) fn write(&self, offset: u32, bytes: &[u8]) {
        self.memory.write_all_at(bytes, offset.into()).unwrap();
    }

    fn index(&self, offset: u32) -> u16 {
        let mut bytes = [0; 2];
        self.memory
            .read_exact_at(&mut bytes, offset.into())
            .unwrap();
        u16::from_le_bytes(bytes)
    }

    pub(super) fn tail(&self, ring: u32) -> u16 {
        self.index(ring + 64)
    }

    pub(super) fn set_head(&self, ring: u32, head: u16) {
        self.write(ring + 6, &head.to_le_bytes());
        rustix::io::write(&self.tx_interrupt, &1_u64.to_ne_bytes()).unwrap();
    }

    /// Appends descriptors to a ring.
    pub(super) fn push(&self, ring: u32, descriptors: &[Descriptor]) {
        let mut head = self.index(ring + 6);
        for &(flags, region, length, offset) in descriptors {
            let words = [u32::from(flags) | u32::from(region) << 16, length, offset];
            let slot = u32::from(head) % (1 << LOG2_SLOTS);
            self.write(
                ring + 128 + 16 * slot,
                &words.map(u32::to_le_bytes).concat(),
            );
            head += 1;
        }
        self.set_head(ring, head);
    }
}
