//! A blocking netlink(7) client on the rust-netlink codecs. It sends one request at a time.
//!
//! Requests are typed messages. Replies are parsed one attribute at a time, because the codecs
//! reject a whole message over one attribute that they cannot parse: a struct that has another size
//! in this kernel, or a name in a foreign tc filter that is not UTF-8.

pub(crate) mod generic;
pub(crate) mod link;

use std::convert::Infallible;
use std::io::{self, Read, Write};

use netlink_packet_core::{
    Emitable, NLA_HEADER_SIZE, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REQUEST,
    NLMSG_ALIGNTO, NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkPayload,
    NetlinkSerializable, NlaBuffer, NlasIterator, Parseable,
};
use socket2::{Domain, Socket, Type};

/// The length of `struct nfgenmsg`, which precedes the attributes of a netfilter message.
pub(crate) const NETFILTER_HEADER_LEN: usize = 4;
/// The maximum size of a netlink datagram from the kernel.
const RECV_BUFFER_LEN: usize = 32_768;

/// A netlink socket. It stays in the network namespace of the thread that opened it.
pub(crate) struct Netlink(Socket);

impl Netlink {
    /// Opens a socket for one of the `NETLINK_*` protocols.
    pub(crate) fn open(protocol: libc::c_int) -> io::Result<Self> {
        let domain = Domain::from(libc::AF_NETLINK);
        Socket::new(domain, Type::RAW, Some(protocol.into())).map(Self)
    }

    /// Opens an rtnetlink socket.
    pub(crate) fn route() -> io::Result<Self> {
        Self::open(libc::NETLINK_ROUTE)
    }

    /// Sends a request, and waits for the acknowledgement.
    pub(crate) fn send(&mut self, request: impl NetlinkSerializable) -> io::Result<()> {
        self.write(request, NLM_F_ACK)?;
        self.read().map(drop)
    }

    /// Creates an object. Fails with `EEXIST` if it exists.
    pub(crate) fn create(&mut self, request: impl NetlinkSerializable) -> io::Result<()> {
        self.write(request, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)?;
        self.read().map(drop)
    }

    /// Requests one object, and returns the payload of the reply.
    pub(crate) fn get(&mut self, request: impl NetlinkSerializable) -> io::Result<Vec<u8>> {
        self.write(request, 0)?;
        let (replies, _) = self.read()?;
        let first = replies.into_iter().next();
        first.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    /// Requests a dump, and returns the payload of each reply.
    pub(crate) fn dump(&mut self, request: impl NetlinkSerializable) -> io::Result<Vec<Vec<u8>>> {
        self.write(request, NLM_F_DUMP)?;
        let mut all = Vec::new();
        loop {
            let (replies, done) = self.read()?;
            all.extend(replies);
            if done {
                return Ok(all);
            }
        }
    }

    /// Requests a dump, and returns whether any payload satisfies `predicate`. Closes the socket,
    /// because the rest of the dump stays unread.
    pub(crate) fn dump_any(
        mut self,
        request: impl NetlinkSerializable,
        mut predicate: impl FnMut(&[u8]) -> bool,
    ) -> io::Result<bool> {
        self.write(request, NLM_F_DUMP)?;
        loop {
            let (replies, done) = self.read()?;
            let found = replies.iter().any(|reply| predicate(reply));
            if found || done {
                return Ok(found);
            }
        }
    }

    fn write(&mut self, request: impl NetlinkSerializable, flags: u16) -> io::Result<()> {
        // The sequence number stays 0, because only one request is in flight.
        let payload = NetlinkPayload::InnerMessage(request);
        let mut message = NetlinkMessage::new(NetlinkHeader::default(), payload);
        message.header.flags = NLM_F_REQUEST | flags;
        message.finalize();
        self.0.write_all(&encode(&message))
    }

    /// Reads one datagram. Returns its payloads, and whether the response is complete.
    fn read(&mut self) -> io::Result<(Vec<Vec<u8>>, bool)> {
        let mut bytes = vec![0; RECV_BUFFER_LEN];
        let length = self.0.read(&mut bytes)?;
        let mut rest = &bytes[..length];
        let mut payloads = Vec::new();
        while !rest.is_empty() {
            let message = NetlinkMessage::<RawMessage>::deserialize(rest);
            let (header, payload) = message.map_err(io::Error::other)?.into_parts();
            match payload {
                NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.into()),
                NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => return Ok((payloads, true)),
                NetlinkPayload::InnerMessage(reply) => payloads.push(reply.payload),
                _ => {}
            }
            let next = (header.length as usize).next_multiple_of(NLMSG_ALIGNTO.into());
            rest = rest.get(next..).unwrap_or_default();
        }
        Ok((payloads, false))
    }
}

/// A reply that is not parsed yet, or a request of a family that has no codec.
pub(crate) struct RawMessage {
    pub(crate) kind: u16,
    pub(crate) payload: Vec<u8>,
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

impl NetlinkDeserializable for RawMessage {
    type Error = Infallible;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, Infallible> {
        Ok(Self {
            kind: header.message_type,
            payload: payload.to_vec(),
        })
    }
}

fn encode(value: &impl Emitable) -> Vec<u8> {
    let mut bytes = vec![0; value.buffer_len()];
    value.emit(&mut bytes);
    bytes
}

/// Parses the attributes in a buffer, and skips those that the codec rejects.
pub(crate) fn parse_each<'a, T>(buffer: &'a [u8]) -> impl Iterator<Item = T>
where
    T: Parseable<NlaBuffer<&'a [u8]>>,
{
    NlasIterator::new(buffer).filter_map(|it| T::parse(&it.ok()?).ok())
}

/// Iterates over the attributes in a buffer, as `(type, value)` pairs.
pub(crate) fn attributes(buffer: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    NlasIterator::new(buffer).flatten().map(|it| {
        // `NlaBuffer::value` would borrow from `it`, not from `buffer`.
        let value = &it.into_inner()[NLA_HEADER_SIZE..usize::from(it.length())];
        (it.kind(), value)
    })
}

/// Returns the value of the first attribute of the given type.
pub(crate) fn attribute(buffer: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(buffer).find_map(|(it, value)| (it == kind).then_some(value))
}

#[cfg(test)]
mod tests {
    use netlink_packet_route::tc::TcFilterBpfOption;

    use super::generic::{nested, nla};
    use super::*;

    #[test]
    fn attributes_round_trip() {
        let message = encode(&[nla(1, b"odd"), nested(2, &[nla(3, &[7])])].as_slice());
        assert_eq!(attribute(&message, 1), Some(&b"odd"[..]));
        let inside = attribute(&message, 2).expect("a nest");
        assert_eq!(attribute(inside, 3), Some(&[7][..]));
        assert_eq!(attribute(inside, 1), None);
        // A truncated attribute, and attributes of length zero.
        for damaged in [&[9, 0, 1, 0, 5][..], &[0; 9]] {
            assert_eq!(attributes(damaged).count(), 0, "{damaged:?}");
        }
    }

    #[test]
    fn a_rejected_attribute_hides_no_other() {
        let (name, long_tag) = (nla(7, b"\xff\0"), nla(10, &[0; 32]));
        let options = encode(&[name, long_tag, nla(11, &5_u32.to_ne_bytes())].as_slice());
        let parsed: Vec<TcFilterBpfOption> = parse_each(&options).collect();
        assert_eq!(parsed, [TcFilterBpfOption::ProgId(5)]);
    }
}
