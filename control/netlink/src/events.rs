//! Change notifications from the rtnetlink multicast groups.

use std::net::IpAddr;

use futures::channel::mpsc::UnboundedReceiver;
use futures::{FutureExt, StreamExt};
use ipnet::IpNet;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::{AsyncSocket, SocketAddr};
use rtnetlink::{MulticastGroup, new_multicast_connection};

use crate::entries::{self, EntryChange};
use crate::routes::ip;
use crate::socket::AbortOnDrop;
use crate::{KernelError, LinkInfo, PROTOCOL};

/// The requested size of the socket's receive buffer, in bytes. The default of 208 kB holds only a
/// few hundred events. The kernel may grant less.
const RECEIVE_BUFFER: i32 = 4 << 20;

/// A change to the kernel's links, addresses, routes, rules or neighbours.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KernelEvent {
    /// An interface appeared or changed.
    LinkChanged(LinkInfo),
    /// An interface was deleted or moved to another network namespace.
    LinkRemoved {
        /// The ifindex that the interface had in this network namespace.
        index: u32,
        /// The name that the interface had in this network namespace.
        name: String,
    },
    /// An interface gained or lost an address.
    AddressChanged {
        /// The ifindex of the interface.
        interface: u32,
    },
    /// A route was added, changed or deleted.
    RouteChanged {
        /// The route's destination prefix. Only traffic to this prefix is affected.
        destination: IpNet,
        /// Whether Viaduct installed the route ([`PROTOCOL`](super::PROTOCOL)).
        ours: bool,
    },
    /// A policy routing rule (`ip rule`) was added or deleted.
    RuleChanged,
    /// A neighbour entry was added, changed or deleted.
    NeighbourChanged {
        /// The ifindex of the neighbour's interface.
        interface: u32,
        /// The neighbour's address.
        address: IpAddr,
    },
    /// An FDB entry of a bridge or VXLAN device was added, changed or deleted.
    FdbChanged {
        /// The ifindex of the device.
        interface: u32,
    },
    /// The receive buffer overflowed and events were lost, so anything may have changed. Later
    /// changes are reported normally.
    Resync,
}

/// A kernel event, with its effect on the addresses, routes, neighbours and FDB entries that
/// Viaduct manages for kernel forwarding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelChange {
    /// The kind of change and the object that it affects.
    pub event: KernelEvent,
    /// The entry that was added or removed, if it is of a kind that Viaduct manages for kernel
    /// forwarding.
    pub entry: Option<EntryChange>,
}

impl From<KernelEvent> for KernelChange {
    fn from(event: KernelEvent) -> Self {
        Self { event, entry: None }
    }
}

/// A stream of rtnetlink notifications. It reports the changes made after the call to
/// [`NetlinkMonitor::subscribe`].
#[derive(Debug)]
pub struct NetlinkMonitor {
    messages: UnboundedReceiver<(NetlinkMessage<RouteNetlinkMessage>, SocketAddr)>,
    _connection: AbortOnDrop,
}

impl NetlinkMonitor {
    /// Subscribes to changes of links, addresses, routes, rules and neighbours in the thread's
    /// network namespace. Like [`Kernel::open`](super::Kernel::open), this function needs a tokio
    /// runtime.
    ///
    /// Subscribe before reading the initial state, so that no change is missed.
    ///
    /// # Errors
    ///
    /// [`KernelError::Socket`] if the socket cannot be opened.
    pub fn subscribe() -> Result<Self, KernelError> {
        let groups = [
            MulticastGroup::Link,
            MulticastGroup::Ipv4Ifaddr,
            MulticastGroup::Ipv6Ifaddr,
            MulticastGroup::Ipv4Route,
            MulticastGroup::Ipv6Route,
            MulticastGroup::Ipv4Rule,
            MulticastGroup::Ipv6Rule,
            MulticastGroup::Neigh,
        ];
        let (mut connection, _, messages) =
            new_multicast_connection(&groups).map_err(KernelError::Socket)?;
        connection
            .socket_mut()
            .socket_mut()
            .set_rx_buf_sz(RECEIVE_BUFFER)
            .map_err(KernelError::Socket)?;
        let task = tokio::spawn(connection);
        Ok(Self {
            messages,
            _connection: AbortOnDrop(task.abort_handle()),
        })
    }

    /// Waits for the next change. Returns `None` if the netlink socket failed and could not be
    /// reopened, after which no more changes are reported. This method is cancel-safe.
    pub async fn next(&mut self) -> Option<KernelChange> {
        loop {
            let (message, _) = self.messages.next().await?;
            let change = change(message.payload);
            if change
                .as_ref()
                .is_some_and(|it| it.event == KernelEvent::Resync)
            {
                // After it reports one overrun, the kernel drops events silently until the socket
                // is drained (`NETLINK_S_CONGESTED`, Linux `net/netlink/af_netlink.c`). A new
                // socket avoids that loss.
                *self = Self::subscribe().ok()?;
            }
            if change.is_some() {
                return change;
            }
        }
    }

    /// Returns the next change if one is queued, without waiting.
    pub fn try_next(&mut self) -> Option<KernelChange> {
        self.next().now_or_never().flatten()
    }
}

fn change(payload: NetlinkPayload<RouteNetlinkMessage>) -> Option<KernelChange> {
    let entry = match &payload {
        NetlinkPayload::InnerMessage(message) => entries::change(message),
        _ => None,
    };
    event(payload).map(|event| KernelChange { event, entry })
}

fn event(payload: NetlinkPayload<RouteNetlinkMessage>) -> Option<KernelEvent> {
    let message = match payload {
        NetlinkPayload::InnerMessage(message) => message,
        // The library reports ENOBUFS, which means lost events, as an overrun.
        NetlinkPayload::Overrun(_) => return Some(KernelEvent::Resync),
        _ => return None,
    };
    match message {
        RouteNetlinkMessage::NewLink(message) => {
            LinkInfo::from_message(&message).map(KernelEvent::LinkChanged)
        }
        RouteNetlinkMessage::DelLink(message) => {
            LinkInfo::from_message(&message).map(|link| KernelEvent::LinkRemoved {
                index: link.index,
                name: link.name,
            })
        }
        RouteNetlinkMessage::NewAddress(message) | RouteNetlinkMessage::DelAddress(message) => {
            Some(KernelEvent::AddressChanged {
                interface: message.header.index,
            })
        }
        RouteNetlinkMessage::NewRoute(message) | RouteNetlinkMessage::DelRoute(message) => {
            route_changed(&message)
        }
        RouteNetlinkMessage::NewRule(_) | RouteNetlinkMessage::DelRule(_) => {
            Some(KernelEvent::RuleChanged)
        }
        RouteNetlinkMessage::NewNeighbour(message) | RouteNetlinkMessage::DelNeighbour(message) => {
            Some(neighbour_changed(&message))
        }
        _ => None,
    }
}

/// Converts a netlink route message to an event. A message without a destination attribute
/// describes a default route.
fn route_changed(message: &RouteMessage) -> Option<KernelEvent> {
    let header = &message.header;
    let mut attributes = message.attributes.iter();
    let destination = attributes.find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => ip(address),
        _ => None,
    });
    let any = match header.address_family {
        AddressFamily::Inet => IpAddr::from([0; 4]),
        AddressFamily::Inet6 => IpAddr::from([0; 16]),
        _ => return None,
    };
    let destination = destination.unwrap_or(any);
    Some(KernelEvent::RouteChanged {
        destination: IpNet::new(destination, header.destination_prefix_length).ok()?,
        ours: u8::from(header.protocol) == PROTOCOL,
    })
}

/// Converts a netlink neighbour message to an event. A message without an IP address describes an
/// FDB entry.
fn neighbour_changed(message: &NeighbourMessage) -> KernelEvent {
    let interface = message.header.ifindex;
    let mut addresses = message.attributes.iter();
    let address = addresses.find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some((*ip).into()),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some((*ip).into()),
        _ => None,
    });
    address.map_or(KernelEvent::FdbChanged { interface }, |address| {
        KernelEvent::NeighbourChanged { interface, address }
    })
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
    use rtnetlink::packet_route::route::RouteAddress;

    use super::*;

    #[test]
    fn overrun_triggers_a_resync() {
        let overrun = NetlinkPayload::Overrun(Vec::new());
        assert_eq!(event(overrun), Some(KernelEvent::Resync));
    }

    #[test]
    fn route_event_reports_its_destination() {
        let changed = |message: &RouteMessage| {
            let message = RouteNetlinkMessage::DelRoute(message.clone());
            event(NetlinkPayload::InnerMessage(message))
        };
        let of = |destination: &str, ours| {
            let destination = destination.parse().unwrap();
            Some(KernelEvent::RouteChanged { destination, ours })
        };
        let mut message = RouteMessage::default();
        assert_eq!(changed(&message), None, "neither IPv4 nor IPv6");
        message.header.address_family = AddressFamily::Inet6;
        assert_eq!(changed(&message), of("::/0", false));
        message.header.address_family = AddressFamily::Inet;
        assert_eq!(changed(&message), of("0.0.0.0/0", false));
        message.header.destination_prefix_length = 24;
        message.header.protocol = PROTOCOL.into();
        let destination = RouteAttribute::Destination(RouteAddress::Inet([192, 0, 2, 0].into()));
        message.attributes.push(destination);
        assert_eq!(changed(&message), of("192.0.2.0/24", true));
    }

    #[test]
    fn leaving_a_bridge_is_not_a_link_removal() {
        let mut message = LinkMessage::default();
        message.header.index = 9;
        message
            .attributes
            .push(LinkAttribute::IfName("pod0".into()));
        let removal = |message: &LinkMessage| {
            event(NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelLink(
                message.clone(),
            )))
        };
        let removed = KernelEvent::LinkRemoved {
            index: 9,
            name: "pod0".into(),
        };
        assert_eq!(removal(&message), Some(removed));
        message.header.interface_family = AddressFamily::Bridge;
        assert_eq!(removal(&message), None);
    }
}
