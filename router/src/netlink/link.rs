//! Creates, changes and reads the interfaces of this thread's network namespace, with rtnetlink(7).

use std::io;

use netlink_packet_route::RouteNetlinkMessage::{DelLink, GetLink, NewLink, SetLink};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage, LinkMessageBuffer};

use super::Netlink;

/// Builds a link message that changes no flags. The index of a new interface is 0.
pub(crate) fn message(index: u32, attributes: Vec<LinkAttribute>) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.attributes = attributes;
    message
}

pub(crate) fn create(attributes: Vec<LinkAttribute>) -> io::Result<()> {
    Netlink::route()?.create(NewLink(message(0, attributes)))
}

pub(crate) fn delete(index: u32) -> io::Result<()> {
    Netlink::route()?.send(DelLink(message(index, Vec::new())))
}

pub(crate) fn set_tx_queue_len(index: u32, packets: u32) -> io::Result<()> {
    let attributes = vec![LinkAttribute::TxQueueLen(packets)];
    Netlink::route()?.send(SetLink(message(index, attributes)))
}

/// Sets attributes of an interface, and brings it up.
pub(crate) fn set_up(index: u32, attributes: Vec<LinkAttribute>) -> io::Result<()> {
    let mut request = message(index, attributes);
    request.header.flags = LinkFlags::Up;
    request.header.change_mask = LinkFlags::Up;
    Netlink::route()?.send(SetLink(request))
}

/// Returns the encoded `IFLA_*` attributes of an interface.
pub(crate) fn get(index: u32) -> io::Result<Vec<u8>> {
    let reply = Netlink::route()?.get(GetLink(message(index, Vec::new())))?;
    let attributes = reply.get(size_of::<LinkMessageBuffer>()..);
    Ok(attributes.unwrap_or_default().to_vec())
}
