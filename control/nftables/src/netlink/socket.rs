//! A netlink socket that commits nftables transactions and reads the ruleset. Its calls block, for
//! seconds if another program's transaction holds the kernel's lock.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use nix::errno::Errno;
use nix::sys::socket::sockopt::{SndBuf, SndBufForce};
use nix::sys::socket::{MsgFlags, setsockopt};
use rtnetlink::packet_core::{NLM_F_DUMP, NLMSG_DONE, NLMSG_ERROR};
use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use rtnetlink::sys::{Socket, SocketAddr};
use viaduct_netlink_client::{NETFILTER, Netlink};

use super::batch::Batch;
use super::message::{Encoder, Message, MessageType, messages};
use crate::error::NftError;

/// The size of the longest datagram that the kernel sends, in bytes.
const MAX_DATAGRAM: usize = 64 << 10;
/// How often a dump is attempted while transactions keep interrupting it.
const DUMP_ATTEMPTS: usize = 10;

/// A socket for nftables requests. It acts on the network namespace in which it was opened.
#[derive(Clone)]
pub(crate) struct NftSocket {
    socket: Arc<Socket>,
    /// The socket for dumps. Its lock is held from any request to the end of its replies, because
    /// clones share both sockets.
    reader: Arc<Mutex<Netlink>>,
    port: u32,
}

impl NftSocket {
    pub(crate) fn open() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        let port = socket.bind_auto()?.port_number();
        // An error would otherwise quote its whole request.
        socket.set_cap_ack(true)?;
        Ok(Self {
            socket: Arc::new(socket),
            reader: Arc::new(Mutex::new(Netlink::open(NETFILTER)?)),
            port,
        })
    }

    /// Returns the socket's netlink port ID, which identifies its transactions in notifications.
    pub(crate) const fn port(&self) -> u32 {
        self.port
    }

    /// Commits a transaction.
    ///
    /// # Errors
    ///
    /// If the kernel rejects any part of it. The ruleset is then unchanged.
    pub(crate) fn commit(&self, mut batch: Batch<'_>) -> Result<(), NftError> {
        batch.end();
        self.send_batch(&batch)
    }

    /// Sends a batch, and returns the kernel's first error. Only a batch that has been ended takes
    /// effect.
    pub(crate) fn send_batch(&self, batch: &Batch<'_>) -> Result<(), NftError> {
        let _in_use = self.reader.lock().unwrap_or_else(PoisonError::into_inner);
        // A transaction is one datagram. Only the host's root may exceed `net.core.wmem_max`.
        let size = batch.as_bytes().len().max(MAX_DATAGRAM);
        let _ = setsockopt(&self.socket, SndBufForce, &size)
            .or_else(|_| setsockopt(&self.socket, SndBuf, &size));
        (self.socket).send_to(batch.as_bytes(), &SocketAddr::new(0, 0), 0)?;
        // The kernel processes the batch within the send call, so its errors are already queued.
        let mut buffer = vec![0; MAX_DATAGRAM];
        let (mut rejected, mut overrun) = (None, None);
        loop {
            match (self.socket).recv(&mut &mut *buffer, MsgFlags::MSG_DONTWAIT.bits()) {
                Ok(length) => {
                    let mut errors = messages(&buffer[..length]).filter_map(|message| {
                        let object = batch.describe(message.sequence as usize);
                        errno(&message).map(|errno| NftError::Rejected { object, errno })
                    });
                    rejected = rejected.or_else(|| errors.next());
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // More errors occurred than the buffer holds. The first ones follow.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {
                    overrun = Some(error.into());
                }
                Err(error) => return Err(error.into()),
            }
        }
        rejected.or(overrun).map_or(Ok(()), Err)
    }

    /// Lists the objects of one kind in `family`, or in all families if it is 0. `filter` appends
    /// the request's attributes, and `parse` converts each reply. The list is empty if the table
    /// or set does not exist.
    pub(crate) fn dump<T>(
        &self,
        kind: MessageType,
        family: u8,
        filter: impl FnOnce(&mut Encoder) -> &mut Encoder,
        mut parse: impl FnMut(&Message<'_>, &mut Vec<T>),
    ) -> io::Result<Vec<T>> {
        let mut reader = self.reader.lock().unwrap_or_else(PoisonError::into_inner);
        let mut request = Encoder::default();
        filter(request.message(kind.code(), NLM_F_DUMP, family, 0));
        for _ in 0..DUMP_ATTEMPTS {
            reader.write_encoded(request.as_bytes())?;
            let mut found = Vec::new();
            let result = reader.read_all(|header, payload| {
                let message = Message {
                    code: header.message_type,
                    sequence: header.sequence_number,
                    payload,
                };
                parse(&message, &mut found);
            });
            match result {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
                Err(error) => return Err(error),
                Ok(()) if reader.is_interrupted() => {}
                Ok(()) => return Ok(found),
            }
        }
        Err(io::Error::other("the ruleset keeps changing"))
    }
}

/// Returns the error number in a message that reports a failure.
fn errno(message: &Message<'_>) -> Option<i32> {
    let code = i32::from_ne_bytes(*message.payload.first_chunk()?);
    (matches!(message.code, NLMSG_ERROR | NLMSG_DONE) && code < 0).then(|| -code)
}
