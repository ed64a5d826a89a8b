//! A blocking netlink(7) client on the rust-netlink codecs. It sends one request at a time.
//!
//! The kernel replies within the system call, so a read does not wait. Requests are typed messages.
//! Replies can be parsed one attribute at a time, because the codecs reject a whole message over one
//! attribute that they cannot parse: a struct that has another size in this kernel, or a name in a
//! foreign tc filter that is not UTF-8.
#![expect(
    clippy::missing_errors_doc,
    reason = "each call fails with the error of its socket, or of the kernel's reply"
)]

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use netlink_packet_core::{
    Emitable, NLA_HEADER_SIZE, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_EXCL,
    NLM_F_REQUEST, NLMSG_ALIGNTO, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NetlinkHeader,
    NetlinkMessage, NetlinkPayload, NetlinkSerializable, NlaBuffer, NlasIterator, Parseable,
};
use rustix::buffer::spare_capacity;
use rustix::io::{Errno, retry_on_intr};
pub use rustix::net::netlink::{GENERIC, NETFILTER, SOCK_DIAG, XFRM};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType, recv, socket_with};

/// The length of `struct nfgenmsg`, which precedes the attributes of a netfilter message.
pub const NETFILTER_HEADER_LEN: usize = 4;
/// The size of the longest datagram that the kernel sends, in bytes.
const MAX_DATAGRAM: usize = 64 << 10;
/// The time after which a missing reply counts as lost.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// A netlink socket. It stays in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct Netlink {
    socket: OwnedFd,
    datagram: Vec<u8>,
    is_interrupted: bool,
}

/// The result in an `NLMSG_ERROR` or `NLMSG_DONE` message.
#[derive(Clone, Copy, Debug)]
pub struct Status {
    /// The request's sequence number.
    pub sequence: u32,
    /// Zero if the request has succeeded.
    pub errno: i32,
}

impl AsFd for Netlink {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Netlink {
    /// Opens a socket for a protocol such as [`NETFILTER`].
    pub fn open(protocol: Protocol) -> io::Result<Self> {
        Self::new(Some(protocol))
    }

    /// Opens an rtnetlink socket.
    pub fn route() -> io::Result<Self> {
        Self::new(None)
    }

    fn new(protocol: Option<Protocol>) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
        Self::with_socket(socket)
    }

    /// Uses a netlink socket whose options the caller has set.
    pub fn with_socket(socket: OwnedFd) -> io::Result<Self> {
        set_socket_timeout(&socket, Timeout::Recv, Some(REPLY_TIMEOUT))?;
        Ok(Self {
            socket,
            datagram: Vec::with_capacity(MAX_DATAGRAM),
            is_interrupted: false,
        })
    }

    /// Sends a request, and waits for the acknowledgement.
    pub fn send(&mut self, request: impl NetlinkSerializable) -> io::Result<()> {
        self.write([request], NLM_F_ACK)?;
        self.read_all(|_, _| {})
    }

    /// Creates an object. Fails with `EEXIST` if it exists.
    pub fn create(&mut self, request: impl NetlinkSerializable) -> io::Result<()> {
        self.write([request], NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)?;
        self.read_all(|_, _| {})
    }

    /// Requests one object, and returns the payload of the reply.
    pub fn get(&mut self, request: impl NetlinkSerializable) -> io::Result<Vec<u8>> {
        self.write([request], 0)?;
        let mut reply = None;
        self.read(|_, payload| reply = Some(payload.to_vec()))?;
        reply.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    /// Requests a dump, and returns the payload of each reply.
    pub fn dump(&mut self, request: impl NetlinkSerializable) -> io::Result<Vec<Vec<u8>>> {
        self.write([request], NLM_F_DUMP)?;
        let mut all = Vec::new();
        self.read_all(|_, payload| all.push(payload.to_vec()))?;
        Ok(all)
    }

    /// Requests a dump, and returns whether any payload satisfies `predicate`. Closes the socket,
    /// because the rest of the dump stays unread.
    pub fn dump_any(
        mut self,
        request: impl NetlinkSerializable,
        mut predicate: impl FnMut(&[u8]) -> bool,
    ) -> io::Result<bool> {
        self.write([request], NLM_F_DUMP)?;
        let (mut found, mut is_done) = (false, false);
        while !found && !is_done {
            is_done = self.read(|_, payload| found = found || predicate(payload))?;
        }
        Ok(found)
    }

    /// Sends requests in one datagram. `flags` are added to `NLM_F_REQUEST`.
    pub fn write<T: NetlinkSerializable>(
        &mut self,
        requests: impl IntoIterator<Item = T>,
        flags: u16,
    ) -> io::Result<()> {
        let mut bytes = Vec::new();
        for request in requests {
            // The sequence number stays 0, because only one datagram is in flight.
            let payload = NetlinkPayload::InnerMessage(request);
            let mut message = NetlinkMessage::new(NetlinkHeader::default(), payload);
            message.header.flags = NLM_F_REQUEST | flags;
            message.finalize();
            bytes.extend(encode(&message));
        }
        self.write_encoded(&bytes)
    }

    /// Sends a datagram of encoded requests.
    pub fn write_encoded(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.is_interrupted = false;
        retry_on_intr(|| rustix::io::write(&self.socket, bytes))?;
        Ok(())
    }

    /// Reads one datagram, and passes each reply's header and payload to `visit`. Returns whether the
    /// response has ended, with an acknowledgement or the end of a dump.
    pub fn read(&mut self, visit: impl FnMut(&NetlinkHeader, &[u8])) -> io::Result<bool> {
        match self.receive(RecvFlags::empty(), visit)? {
            Some(Status {
                errno: errno @ 1.., ..
            }) => Err(io::Error::from_raw_os_error(errno)),
            status => Ok(status.is_some()),
        }
    }

    /// Reads all queued replies to a datagram of several requests, and returns the first failure.
    pub fn first_failure(&mut self) -> io::Result<Option<Status>> {
        let mut outcome = Ok(None);
        loop {
            match self.receive(RecvFlags::DONTWAIT, |_, _| {}) {
                Ok(Some(status)) if status.errno != 0 && !matches!(outcome, Ok(Some(_))) => {
                    outcome = Ok(Some(status));
                }
                Ok(_) => {}
                Err(error) => match Errno::from_io_error(&error) {
                    Some(Errno::AGAIN) => return outcome,
                    // More errors occurred than the buffer holds. The first ones follow.
                    Some(Errno::NOBUFS) if matches!(outcome, Ok(None)) => outcome = Err(error),
                    Some(Errno::NOBUFS) => {}
                    _ => return Err(error),
                },
            }
        }
    }

    fn receive(
        &mut self,
        flags: RecvFlags,
        mut visit: impl FnMut(&NetlinkHeader, &[u8]),
    ) -> io::Result<Option<Status>> {
        self.datagram.clear();
        retry_on_intr(|| recv(&self.socket, spare_capacity(&mut self.datagram), flags))?;
        let mut rest = &self.datagram[..];
        while !rest.is_empty() {
            let message = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
            let header = NetlinkHeader::parse(&message).map_err(io::Error::other)?;
            self.is_interrupted |= header.flags & NLM_F_DUMP_INTR != 0;
            if matches!(header.message_type, NLMSG_ERROR | NLMSG_DONE) {
                // Both start with zero or a negative errno.
                let code = message.payload().first_chunk().copied();
                return Ok(Some(Status {
                    sequence: header.sequence_number,
                    errno: -i32::from_ne_bytes(code.unwrap_or_default()).min(0),
                }));
            }
            visit(&header, message.payload());
            let next = (header.length as usize).next_multiple_of(NLMSG_ALIGNTO.into());
            rest = rest.get(next..).unwrap_or_default();
        }
        Ok(None)
    }

    /// Like [`read`](Self::read), up to the end of the response.
    pub fn read_all(&mut self, mut visit: impl FnMut(&NetlinkHeader, &[u8])) -> io::Result<()> {
        while !self.read(&mut visit)? {}
        Ok(())
    }

    /// Returns whether a concurrent change has interrupted the last dump, which may lack entries.
    #[must_use]
    pub const fn is_interrupted(&self) -> bool {
        self.is_interrupted
    }
}

/// A request of a family that has no codec.
#[derive(Debug)]
pub struct RawMessage {
    /// The value of `nlmsg_type`.
    pub kind: u16,
    /// The bytes after the netlink header.
    pub payload: Vec<u8>,
}

impl NetlinkSerializable for RawMessage {
    fn message_type(&self) -> u16 {
        self.kind
    }

    fn buffer_len(&self) -> usize {
        self.payload.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer.copy_from_slice(&self.payload);
    }
}

/// Encodes a message or its attributes.
pub fn encode(value: &impl Emitable) -> Vec<u8> {
    let mut bytes = vec![0; value.buffer_len()];
    value.emit(&mut bytes);
    bytes
}

/// Parses the attributes in a buffer, and skips those that the codec rejects.
pub fn parse_each<'a, T>(buffer: &'a [u8]) -> impl Iterator<Item = T>
where
    T: Parseable<NlaBuffer<&'a [u8]>>,
{
    NlasIterator::new(buffer).filter_map(|it| T::parse(&it.ok()?).ok())
}

/// Iterates over the attributes in a buffer, as `(type, value)` pairs.
pub fn attributes(buffer: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    NlasIterator::new(buffer).flatten().map(|it| {
        // `NlaBuffer::value` would borrow from `it`, not from `buffer`.
        let value = &it.into_inner()[NLA_HEADER_SIZE..usize::from(it.length())];
        (it.kind(), value)
    })
}

/// Returns the value of the first attribute of the given type.
#[must_use]
pub fn attribute(buffer: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(buffer).find_map(|(it, value)| (it == kind).then_some(value))
}
