//! Finds the original destination of a flow that was DNATed to a local socket. `SO_ORIGINAL_DST`
//! does not work for UDP.

use std::io;
use std::net::SocketAddr;

use netlink_packet_netfilter::conntrack::{ConntrackAttribute, ConntrackMessage};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterMessageInner};
use rtnetlink::packet_core::{NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use rtnetlink::sys::{self, Socket};
use viaduct_ir::Protocol;

use crate::conntrack::{ends, family_of, tuples};
use crate::conntrack_nat::tuple;

/// A socket for frequent lookups. It never waits, because the kernel replies within `send`.
#[derive(Debug)]
pub struct OriginalDestinations(Socket);

impl OriginalDestinations {
    /// Opens the socket in the thread's network namespace.
    ///
    /// # Errors
    /// Fails if the kernel refuses the socket.
    pub fn open() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        socket.bind_auto()?;
        socket.connect(&sys::SocketAddr::new(0, 0))?;
        socket.set_non_blocking(true)?;
        Ok(Self(socket))
    }

    /// Returns the destination before DNAT of the flow that arrives from `client` at `local`.
    pub fn get(
        &mut self,
        protocol: Protocol,
        client: SocketAddr,
        local: SocketAddr,
    ) -> Option<SocketAddr> {
        let reply = ConntrackAttribute::CtaTupleReply(tuple(protocol, local, client));
        let family = NetfilterHeader::new(family_of(client), 0, 0);
        let message = NetfilterMessage::new(family, ConntrackMessage::Get(vec![reply]));
        let mut request =
            NetlinkMessage::new(NetlinkHeader::default(), NetlinkPayload::from(message));
        request.header.flags = NLM_F_REQUEST;
        request.finalize();
        let mut bytes = vec![0; request.buffer_len()];
        request.serialize(&mut bytes);
        self.0.send(&bytes, 0).ok()?;
        let mut bytes = Vec::<u8>::with_capacity(4096);
        self.0.recv(&mut bytes, 0).ok()?;
        let response = NetlinkMessage::<NetfilterMessage>::deserialize(&bytes).ok()?;
        if let NetlinkPayload::InnerMessage(message) = response.payload
            && let NetfilterMessageInner::Conntrack(entry) = message.inner
        {
            // The lookup matches original tuples too.
            let (source, destination) = ends(tuples(&entry)?.0)?;
            return (source.ip() == client.ip()).then_some(destination);
        }
        None
    }
}
