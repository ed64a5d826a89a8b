//! Reads and changes the kernel's network state: links, addresses, routes, neighbours and
//! conntrack. [`Kernel`] is the request socket of one network namespace, and each module adds the
//! methods for one kind of object. [`NetlinkMonitor`] delivers change notifications, and
//! [`KernelEntry`] is one address, route, neighbour or FDB entry. [`delete_conntrack_entries`]
//! removes stale connections, and [`prepare_nat_offload`] looks up a connection's DNAT and SNAT.
//! Start reading at `socket.rs`, then `links.rs`.
//!
//! Most operations use rtnetlink (Linux `include/uapi/linux/rtnetlink.h`). Requests and events use
//! separate sockets. The kernel stamps an event with the sequence number of the request that caused
//! it, so on a shared socket it could be mistaken for a reply.

#![forbid(unsafe_code)]

mod addresses;
mod bridges;
mod conntrack;
mod conntrack_expected;
mod conntrack_insert;
mod conntrack_lookup;
mod conntrack_marks;
mod conntrack_nat;
mod conntrack_sweep;
mod entries;
mod error;
mod events;
mod exported_routes;
mod foreign_routes;
mod ipsec;
mod links;
mod neighbours;
mod path_mtu;
mod routes;
mod shaping;
mod socket;
mod veth;
mod vxlan;

pub use addresses::InterfaceAddress;
pub use bridges::Bridge;
pub use conntrack::{
    ConntrackFlow, connected_addresses, delete_conntrack_entries, delete_flowtable_entries,
    delete_unanswered_connections, heaviest_conntrack_client, translated_tuples,
};
pub use conntrack_expected::{ControlConnection, delete_expected_flows};
pub use conntrack_insert::{TcpPhase, delete_tcp_connection, insert_nat_connection};
pub use conntrack_lookup::OriginalDestinations;
pub use conntrack_marks::{delete_marked_connections, failed_conntrack_insertions};
pub use conntrack_nat::{
    NatOffloadBlocker, PreNatTuple, prepare_nat_offload, translated_destination,
};
pub use conntrack_sweep::{ConntrackEntry, retain_conntrack_entries};
pub use entries::{
    EntryChange, IfindexNames, KernelEntries, KernelEntry, KernelEntryKey, KernelRouteTarget,
    MarkRule, PROTOCOL,
};
pub use error::KernelError;
pub use events::{KernelChange, KernelEvent, NetlinkMonitor};
pub use foreign_routes::ForeignRoute;
pub use ipsec::has_ipsec_policies;
pub use links::{LinkInfo, LinkPeer, XdpAttached, XdpMode};
pub use neighbours::{Neighbour, NeighbourState};
pub use path_mtu::lifetime as path_mtu_lifetime;
pub use path_mtu::{PathMtuListener, PathMtuReport};
pub use routes::{KernelNextHop, RouteLookup, RouteMtu, UdpFlow};
pub use shaping::{RedirectTarget, TokenBucket};
pub use socket::Kernel;
pub use veth::VethPair;
pub use vxlan::{LinkState, VxlanDevice, VxlanSettings};
