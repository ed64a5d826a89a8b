//! Finds the original destination of a flow that was DNATed to a local socket. `SO_ORIGINAL_DST`
//! does not work for UDP.

use std::io;
use std::net::SocketAddr;

use netlink_packet_netfilter::conntrack::{ConntrackAttribute, ConntrackMessage};
use viaduct_ir::Protocol;
use viaduct_netlink_client::{NETFILTER, Netlink};

use crate::conntrack::{ends, family_of, netfilter_message, parse_reply, tuples};
use crate::conntrack_nat::tuple;

/// A socket for frequent lookups. It never waits, because the kernel replies within `send`.
#[derive(Debug)]
pub struct OriginalDestinations(Netlink);

impl OriginalDestinations {
    /// Opens the socket in the thread's network namespace.
    ///
    /// # Errors
    /// Fails if the kernel refuses the socket.
    pub fn open() -> io::Result<Self> {
        Netlink::open(NETFILTER).map(Self)
    }

    /// Returns the destination before DNAT of the flow that arrives from `client` at `local`.
    pub fn get(
        &mut self,
        protocol: Protocol,
        client: SocketAddr,
        local: SocketAddr,
    ) -> Option<SocketAddr> {
        let reply = ConntrackAttribute::CtaTupleReply(tuple(protocol, local, client));
        let request = netfilter_message(family_of(client), ConntrackMessage::Get(vec![reply]));
        self.0.write([request], 0).ok()?;
        let mut entry = None;
        let parse = |header: &_, payload: &_| entry = parse_reply(header, payload).ok().flatten();
        self.0.read(parse).ok()?;
        // The lookup matches original tuples too.
        let (source, destination) = ends(tuples(&entry?)?.0)?;
        (source.ip() == client.ip()).then_some(destination)
    }
}
