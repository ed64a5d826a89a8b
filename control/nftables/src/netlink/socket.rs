//! A netlink socket that commits nftables transactions and reads the ruleset. Its calls block, for
//! seconds if another program's transaction holds the kernel's lock.

use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{SndBuf, SndBufForce};
use rtnetlink::packet_core::NLM_F_DUMP;
use rtnetlink::sys::Socket;
use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use viaduct_netlink_client::Netlink;

use super::batch::Batch;
use super::message::{Encoder, Message, MessageType};
use crate::error::NftError;

/// The smallest send buffer, in bytes.
const MIN_SEND_BUFFER: usize = 64 << 10;
/// How often a dump is attempted while transactions keep interrupting it.
const DUMP_ATTEMPTS: usize = 10;

/// A socket for nftables requests. It acts on the network namespace in which it was opened.
#[derive(Clone)]
pub(crate) struct NftSocket {
    /// Its lock is held from any request to the end of its replies, because clones share it.
    socket: Arc<Mutex<Netlink>>,
    port: u32,
}

impl NftSocket {
    pub(crate) fn open() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        let port = socket.bind_auto()?.port_number();
        // An error would otherwise quote its whole request.
        socket.set_cap_ack(true)?;
        let socket = Netlink::with_socket(socket.as_fd().try_clone_to_owned()?)?;
        Ok(Self {
            socket: Arc::new(Mutex::new(socket)),
            port,
        })
    }

    /// Returns the socket's netlink port ID, which identifies its transactions in notifications.
    pub(crate) const fn port(&self) -> u32 {
        self.port
    }

    /// Locks the socket, and discards the replies that a failed request has left unread.
    fn lock(&self) -> MutexGuard<'_, Netlink> {
        let mut socket = self.socket.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = socket.first_failure();
        socket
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
        let mut socket = self.lock();
        // A transaction is one datagram. Only the host's root may exceed `net.core.wmem_max`.
        let size = batch.as_bytes().len().max(MIN_SEND_BUFFER);
        let _ = setsockopt(&*socket, SndBufForce, &size)
            .or_else(|_| setsockopt(&*socket, SndBuf, &size));
        socket.write_encoded(batch.as_bytes())?;
        // The kernel processes the batch within the send call, so its errors are already queued.
        socket.first_failure()?.map_or(Ok(()), |it| {
            Err(NftError::Rejected {
                object: batch.describe(it.sequence as usize),
                errno: it.errno,
            })
        })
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
        let mut socket = self.lock();
        let mut request = Encoder::default();
        filter(request.message(kind.code(), NLM_F_DUMP, family, 0));
        for _ in 0..DUMP_ATTEMPTS {
            socket.write_encoded(request.as_bytes())?;
            let mut found = Vec::new();
            let result = socket.read_all(|header, payload| {
                let message = Message {
                    code: header.message_type,
                    payload,
                };
                parse(&message, &mut found);
            });
            match result {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
                Err(error) => return Err(error),
                Ok(()) if socket.is_interrupted() => {}
                Ok(()) => return Ok(found),
            }
        }
        Err(io::Error::other("the ruleset keeps changing"))
    }
}
