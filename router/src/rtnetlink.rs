//! A minimal blocking rtnetlink client that sends one request at a time (Linux
//! `include/uapi/linux/netlink.h`).

use std::io::{self, Read, Write};

use socket2::{Domain, Protocol, Socket, Type};

/// The flags of a request that expects an acknowledgement.
pub(crate) const ACKED: u16 = flags(libc::NLM_F_REQUEST | libc::NLM_F_ACK);
/// The netlink flags for a request that creates an object. The request fails if the object already
/// exists.
pub(crate) const NEW: u16 = ACKED | flags(libc::NLM_F_CREATE | libc::NLM_F_EXCL);
/// The flags of a request that reads a single object.
pub(crate) const GET: u16 = flags(libc::NLM_F_REQUEST);
const DUMP: u16 = GET | flags(libc::NLM_F_DUMP);
const HEADER_LEN: usize = 16;
/// The maximum size of a netlink datagram from the kernel.
const RECV_BUFFER_LEN: usize = 32_768;

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a message's flags have 16 bits (struct nlmsghdr)"
)]
const fn flags(flags: libc::c_int) -> u16 {
    flags as u16
}

/// Opens an rtnetlink socket in this thread's network namespace.
///
/// # Errors
/// Returns the socket(2) error.
pub(crate) fn rtnetlink() -> io::Result<Socket> {
    let protocol = Protocol::from(libc::NETLINK_ROUTE);
    Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(protocol))
}

/// Encodes a string as a NUL-terminated attribute value.
pub(crate) fn nul_terminated(text: &str) -> Vec<u8> {
    text.bytes().chain([0]).collect()
}

/// A netlink request under construction.
pub(crate) struct RawNetlinkRequest(Vec<u8>);

impl RawNetlinkRequest {
    /// Starts a request. `family_header` is the fixed struct, such as `ifinfomsg`, between the
    /// netlink header and the attributes.
    pub(crate) fn new(kind: u16, flags: u16, family_header: &[u8]) -> Self {
        let mut bytes = vec![0; 4];
        bytes.extend(kind.to_ne_bytes());
        bytes.extend(flags.to_ne_bytes());
        // The sequence number and port ID stay 0, because only one request is in flight.
        bytes.extend([0; 8]);
        Self(bytes).bytes(family_header)
    }

    pub(crate) fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self
    }

    pub(crate) fn attribute(self, kind: u16, value: &[u8]) -> Self {
        self.nest(kind, |inside| inside.bytes(value))
    }

    pub(crate) fn nest(mut self, kind: u16, inside: impl FnOnce(Self) -> Self) -> Self {
        let at = self.0.len();
        self.0.extend([0; 2]);
        self.0.extend(kind.to_ne_bytes());
        let mut all = inside(self);
        let length = all.0.len().saturating_sub(at);
        let length = u16::try_from(length).unwrap_or(u16::MAX);
        if let Some(field) = all.0.get_mut(at..).and_then(|it| it.first_chunk_mut()) {
            *field = length.to_ne_bytes();
        }
        let padded = all.0.len().next_multiple_of(4);
        all.0.resize(padded, 0);
        all
    }

    fn write(mut self, socket: &mut Socket) -> io::Result<()> {
        let length = u32::try_from(self.0.len()).unwrap_or(u32::MAX);
        if let Some(field) = self.0.first_chunk_mut() {
            *field = length.to_ne_bytes();
        }
        socket.write_all(&self.0)
    }

    /// Sends the request, and returns the first reply without its netlink header.
    ///
    /// # Errors
    /// Returns the socket or netlink error, or `UnexpectedEof` if there is no reply.
    pub(crate) fn query(self, socket: &mut Socket) -> io::Result<Vec<u8>> {
        self.write(socket)?;
        let (replies, _) = read(socket)?;
        replies
            .into_iter()
            .next()
            .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    /// Sends the request and waits for the acknowledgement.
    ///
    /// # Errors
    /// Returns the socket or netlink error.
    pub(crate) fn send(self, socket: &mut Socket) -> io::Result<()> {
        self.write(socket)?;
        read(socket).map(drop)
    }

    /// Sends a dump request, and returns every reply without its netlink header. See
    /// [`new`](Self::new) for `family_header`.
    ///
    /// # Errors
    /// Returns the socket or netlink error.
    pub(crate) fn dump(
        kind: u16,
        family_header: &[u8],
        socket: &mut Socket,
    ) -> io::Result<Vec<Vec<u8>>> {
        Self::new(kind, DUMP, family_header).write(socket)?;
        let mut all = Vec::new();
        loop {
            let (replies, done) = read(socket)?;
            all.extend(replies);
            if done {
                return Ok(all);
            }
        }
    }

    /// Sends a dump request, and returns whether any reply satisfies `predicate`. Reading stops at
    /// that reply, so the socket must not be reused.
    ///
    /// # Errors
    /// Returns the socket or netlink error.
    pub(crate) fn dump_any(
        kind: u16,
        family_header: &[u8],
        socket: &mut Socket,
        mut predicate: impl FnMut(&[u8]) -> bool,
    ) -> io::Result<bool> {
        Self::new(kind, DUMP, family_header).write(socket)?;
        loop {
            let (replies, done) = read(socket)?;
            let found = replies.iter().any(|reply| predicate(reply));
            if found || done {
                return Ok(found);
            }
        }
    }
}

/// Reads one datagram. Returns its messages without their headers, and whether the response is
/// complete.
fn read(socket: &mut Socket) -> io::Result<(Vec<Vec<u8>>, bool)> {
    let mut bytes = vec![0; RECV_BUFFER_LEN];
    let length = socket.read(&mut bytes)?;
    let mut rest = bytes.get(..length).unwrap_or_default();
    let mut messages = Vec::new();
    while let Some((&[l0, l1, l2, l3, k0, k1, ..], _)) = rest.split_first_chunk::<HEADER_LEN>() {
        let length = u32::from_ne_bytes([l0, l1, l2, l3]) as usize;
        let body = rest.get(HEADER_LEN..length).unwrap_or_default();
        match i32::from(u16::from_ne_bytes([k0, k1])) {
            libc::NLMSG_ERROR => {
                let error = body.first_chunk().map_or(0, |e| i32::from_ne_bytes(*e));
                if error != 0 {
                    return Err(io::Error::from_raw_os_error(error.saturating_neg()));
                }
                return Ok((messages, true));
            }
            libc::NLMSG_DONE => return Ok((messages, true)),
            _ => messages.push(body.to_vec()),
        }
        let next = length.max(HEADER_LEN).next_multiple_of(4);
        rest = rest.get(next..).unwrap_or_default();
    }
    Ok((messages, false))
}

/// Iterates over the netlink attributes in a buffer, as `(type, value)` pairs.
pub(crate) fn attributes(mut rest: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let &[l0, l1, k0, k1] = rest.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([l0, l1])).max(4);
        let value = rest.get(4..length).unwrap_or_default();
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([k0, k1]), value))
    })
}

/// Returns the value of the first netlink attribute of the given type.
pub(crate) fn attribute(buffer: &[u8], kind: u16) -> Option<&[u8]> {
    // The top two bits of the type are flags (`NLA_F_NESTED`, `NLA_F_NET_BYTEORDER`).
    attributes(buffer)
        .find(|(it, _)| it & 0x3fff == kind)
        .map(|(_, value)| value)
}

/// Reads a native-endian `u32` from the start of a buffer.
pub(crate) fn read_u32(value: &[u8]) -> Option<u32> {
    value.first_chunk().map(|it| u32::from_ne_bytes(*it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_round_trip() {
        let message = RawNetlinkRequest(Vec::new())
            .attribute(1, b"odd")
            .nest(2, |inside| inside.attribute(3, &7_u32.to_ne_bytes()));
        assert_eq!(attribute(&message.0, 1), Some(&b"odd"[..]));
        let inside = attribute(&message.0, 2).expect("a nest");
        assert_eq!(attribute(inside, 3).and_then(read_u32), Some(7));
        assert_eq!(attribute(inside, 1), None);
        // A truncated attribute, and attributes of length zero.
        for damaged in [&[9, 0, 1, 0, 5][..], &[0; 9]] {
            assert!(attributes(damaged).count() <= 3, "{damaged:?}");
        }
    }
}
