//! Finds the local pods' open TCP connections, and their clients.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use netlink_packet_route::RouteNetlinkMessage::GetNsId;
use netlink_packet_route::nsid::{NsidAttribute, NsidMessage, NsidMessageBuffer};
use viaduct_ir::Protocol;

use super::conntrack::Conntrack;
use super::ports_show_client;
use crate::bpf::flow_entry::{FlowTuple, OWNER_CONNTRACK, OWNER_FLOW_TABLE};
use crate::netlink::{Netlink, parse_each};
use crate::sock_diag::{ESTABLISHED, HALF_CLOSED, LISTENING, SockDiag};

/// Adds the connections within `cluster` to `found`, as the client's tuple and the flow's owner. It
/// omits those whose client is unclear. An error in one namespace does not affect the others.
pub(super) fn find_connections(
    containers: &[&Path],
    cluster: &[IpNet],
    found: &mut BTreeSet<(FlowTuple, u8)>,
) -> io::Result<()> {
    let named = fs::read_dir("/var/run/netns").into_iter().flatten();
    let mut paths: BTreeSet<PathBuf> = named.flatten().map(|it| it.path()).collect();
    paths.extend(containers.iter().map(PathBuf::from));
    let in_cluster = |end: SocketAddr| cluster.iter().any(|it| it.contains(&end.ip()));
    let mut conntrack = Conntrack::open()?;
    let namespaces = paths.iter().flat_map(File::open).filter(is_peer_namespace);
    let results = namespaces.map(|namespace| {
        let mut sockets = SockDiag::open(namespace.as_fd(), Protocol::Tcp)?;
        let listeners = sockets.list(LISTENING)?;
        let ports: BTreeSet<u16> = listeners.iter().map(|it| it.local.port()).collect();
        for it in sockets.list(ESTABLISHED | HALF_CLOSED)? {
            if in_cluster(it.local) && in_cluster(it.peer) {
                let sent = FlowTuple::new(Protocol::Tcp, it.local, it.peer);
                found.extend(classify(
                    sent,
                    ports.contains(&it.local.port()),
                    &mut conntrack,
                ));
            }
        }
        Ok(())
    });
    let errors: Vec<io::Error> = results.filter_map(Result::err).collect();
    let all = found.clone();
    found.retain(|(tuple, owner)| !all.contains(&(tuple.reversed(), *owner)));
    errors.into_iter().next().map_or(Ok(()), Err)
}

/// Returns the entries for a socket that sends with the tuple `sent`.
fn classify(sent: FlowTuple, listens: bool, conntrack: &mut Conntrack) -> Vec<(FlowTuple, u8)> {
    let is_server = match conntrack.get(&sent) {
        Some(it) if it.source_ports[0] != it.source_ports[1] => {
            // The kernel has resolved a clash of source ports.
            let request = sent.sent_by((it.source_ports[0] != sent.ports[0]).into());
            let ports = it.source_ports.map(|port| [port, request.ports[1]]);
            return (ports.map(|ports| (FlowTuple { ports, ..request }, OWNER_CONNTRACK))).into();
        }
        _ if listens => true,
        Some(it) => (it.source_ports[0] == sent.ports[0]) == it.is_reversed,
        // The release took this end for the server, which may have closed its listener.
        None if ports_show_client(&sent.reversed()) => return Vec::new(),
        None => false,
    };
    vec![(sent.sent_by(is_server.into()), OWNER_FLOW_TABLE)]
}

/// Returns whether a namespace has an ID in this one, as it does if a veth pair joins the two.
fn is_peer_namespace(namespace: &File) -> bool {
    let mut request = NsidMessage::default();
    request.attributes = vec![NsidAttribute::Fd(namespace.as_raw_fd().cast_unsigned())];
    let reply = Netlink::route().and_then(|mut socket| socket.get(GetNsId(request)));
    let reply = reply.unwrap_or_default();
    let attributes = reply.get(size_of::<NsidMessageBuffer>()..);
    parse_each(attributes.unwrap_or_default()).any(|it| matches!(it, NsidAttribute::Id(0..)))
}
