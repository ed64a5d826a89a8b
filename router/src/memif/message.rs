//! The messages on the control socket. Each has 128 bytes, with packed fields in host byte order.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

const LEN: usize = 128;
const NAME_LEN: usize = 32;
const REASON_LEN: usize = 96;

/// A control message. The server sends `Hello`, and then responds to each of the client's.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are the protocol's")]
pub enum Message {
    /// Accepts the client's last message.
    Ack,
    /// The server's highest indexes, and its largest ring.
    Hello {
        max_region: u16,
        max_ring: u16,
        max_log2_size: u8,
    },
    /// Selects the interface. Mode 0 is Ethernet, and 1 is IP.
    Init {
        version: u16,
        mode: u8,
        name: String,
    },
    /// Comes with a memfd.
    AddRegion { index: u16, size: u64 },
    /// Comes with an eventfd.
    AddRing {
        from_client: bool,
        index: u16,
        region: u16,
        offset: u32,
        log2_size: u8,
    },
    /// Ends the handshake.
    Connect,
    /// Accepts `Connect`.
    Connected,
    /// Ends the connection, with a reason.
    Disconnect(String),
}

impl Message {
    /// The protocol version, 2.0.
    pub const VERSION: u16 = 0x200;

    /// Returns the message's bytes.
    pub fn encode(&self) -> [u8; LEN] {
        let mut bytes = [0; LEN];
        let mut put = |at: usize, field: &[u8]| bytes[at..][..field.len()].copy_from_slice(field);
        let kind: u16 = match self {
            Self::Ack => 1,
            Self::Hello {
                max_region,
                max_ring,
                max_log2_size,
            } => {
                let words = [
                    Self::VERSION,
                    Self::VERSION,
                    *max_region,
                    *max_ring,
                    *max_ring,
                ];
                put(2, b"Viaduct");
                put(34, words.map(u16::to_ne_bytes).as_flattened());
                put(44, &[*max_log2_size]);
                2
            }
            Self::Init {
                version,
                mode,
                name,
            } => {
                put(2, &version.to_ne_bytes());
                put(8, &[*mode]);
                put(33, &name.as_bytes()[..name.len().min(NAME_LEN - 1)]);
                3
            }
            Self::AddRegion { index, size } => {
                put(2, &index.to_ne_bytes());
                put(4, &size.to_ne_bytes());
                4
            }
            Self::AddRing {
                from_client,
                index,
                region,
                offset,
                log2_size,
            } => {
                let words = [u16::from(*from_client), *index, *region];
                put(2, words.map(u16::to_ne_bytes).as_flattened());
                put(8, &offset.to_ne_bytes());
                put(12, &[*log2_size]);
                5
            }
            Self::Connect | Self::Connected => {
                put(2, b"memif");
                6 + u16::from(*self == Self::Connected)
            }
            Self::Disconnect(reason) => {
                put(6, &reason.as_bytes()[..reason.len().min(REASON_LEN - 1)]);
                8
            }
        };
        put(0, &kind.to_ne_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = <&[u8; LEN]>::try_from(bytes).ok()?;
        let word = |at: usize| u16::from_ne_bytes([bytes[at], bytes[at + 1]]);
        Some(match word(0) {
            1 => Self::Ack,
            2 => Self::Hello {
                max_region: word(38),
                max_ring: word(40).min(word(42)),
                max_log2_size: bytes[44],
            },
            3 => Self::Init {
                version: word(2),
                mode: bytes[8],
                name: text(&bytes[33..][..NAME_LEN]),
            },
            4 => Self::AddRegion {
                index: word(2),
                size: u64::from_ne_bytes(*bytes[4..].first_chunk()?),
            },
            // No implementation has private headers.
            5 if word(13) == 0 => Self::AddRing {
                from_client: word(2) & 1 != 0,
                index: word(4),
                region: word(6),
                offset: u32::from_ne_bytes(*bytes[8..].first_chunk()?),
                log2_size: bytes[12],
            },
            6 => Self::Connect,
            7 => Self::Connected,
            8 => Self::Disconnect(text(&bytes[6..][..REASON_LEN])),
            _ => return None,
        })
    }

    /// Sends the message without blocking.
    ///
    /// # Errors
    /// Returns the socket's error.
    pub fn send(&self, socket: impl AsFd, file: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if file.is_some() {
            control.push(SendAncillaryMessage::ScmRights(file.as_slice()));
        }
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        sendmsg(socket, &[IoSlice::new(&self.encode())], &mut control, flags)?;
        Ok(())
    }

    /// Receives a message, and the first file that came with it.
    ///
    /// # Errors
    /// Returns `InvalidData` for an invalid message, and `UnexpectedEof` if the peer has closed.
    pub fn receive(socket: impl AsFd) -> io::Result<(Self, Option<OwnedFd>)> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut bytes = [0; LEN + 1];
        let len = rustix::io::retry_on_intr(|| {
            recvmsg(
                &socket,
                &mut [IoSliceMut::new(&mut bytes)],
                &mut control,
                RecvFlags::CMSG_CLOEXEC,
            )
        })?
        .bytes;
        let file = control.drain().find_map(|it| match it {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        if len == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok((
            Self::decode(&bytes[..len]).ok_or(io::ErrorKind::InvalidData)?,
            file,
        ))
    }
}

/// Reads a C string, and makes it safe to print.
fn text(bytes: &[u8]) -> String {
    let printable = |it: &u8| {
        if matches!(it, b' '..=b'~') {
            char::from(*it)
        } else {
            '?'
        }
    };
    bytes
        .iter()
        .take_while(|it| **it != 0)
        .map(printable)
        .collect()
}
