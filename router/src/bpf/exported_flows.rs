//! Removes the copies of the open connections that release 0.3.0 writes when it exits: pinned maps,
//! and conntrack entries (`linux/netfilter/nfnetlink_conntrack.h`). The flow table has them all.

use std::fs;
use std::path::Path;

use netlink_packet_netfilter::conntrack::ConntrackAttribute::CtaTupleOrig;
use netlink_packet_netfilter::conntrack::{ConntrackMessage, IPTuple, ProtoTuple, Tuple};
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterProtoFamily};
use viaduct_fib::FIRST_CLIENT_PORT;
use viaduct_ir::Protocol;

use super::flow_entry::{FlowEntry, FlowTuple, OWNER_FLOW_TABLE};
use super::flow_table::FlowTable;
use crate::netlink::Netlink;
use crate::pins::FORWARDING_MAP;

const MAPS: [&str; 6] = [
    "translated_tcp",
    "translated_udp",
    "translated_cells",
    "translated_walk",
    "nodeport_conns",
    "nodeport_replies",
];

/// Returns the flows that the last exit may have added to conntrack. Call this before any sweep.
pub(super) fn list(table: &FlowTable) -> Vec<FlowTuple> {
    let mut found = Vec::new();
    let _ = table.visit(|key, entry| {
        found.extend(Some(key.sent_by(entry.client)).filter(|it| is_exported(it, entry)));
        None
    });
    found
}

/// Returns whether the flow is direct, is under a policy, and has ports that do not show its client.
fn is_exported(tuple: &FlowTuple, entry: &FlowEntry) -> bool {
    let ports_show_client = tuple.protocol == Protocol::Tcp.number()
        && tuple.ports.map(|it| it >= FIRST_CLIENT_PORT) == [true, false];
    let is_direct = entry.ends.iter().all(|it| it.alias_port == 0);
    entry.owner == OWNER_FLOW_TABLE && entry.generation != 0 && is_direct && !ports_show_client
}

/// Unpins the maps, and deletes `flows` from conntrack, which would not see them close.
pub(super) fn remove(pins: &Path, flows: &[FlowTuple]) {
    if let Ok(mut conntrack) = Netlink::open(viaduct_netlink_client::NETFILTER) {
        for flow in flows {
            let _ = conntrack.send(delete_request(flow));
        }
    }
    for map in MAPS {
        let _ = fs::remove_file(pins.join(format!("{FORWARDING_MAP}{map}-1")));
    }
}

fn delete_request(flow: &FlowTuple) -> NetfilterMessage {
    let (from, to) = flow.ends();
    let tuple = vec![
        Tuple::Ip(vec![
            IPTuple::SourceAddress(from.ip()),
            IPTuple::DestinationAddress(to.ip()),
        ]),
        Tuple::Proto(vec![
            ProtoTuple::Protocol(flow.protocol.into()),
            ProtoTuple::SourcePort(from.port()),
            ProtoTuple::DestinationPort(to.port()),
        ]),
    ];
    let family = if from.is_ipv4() {
        NetfilterProtoFamily::IPv4
    } else {
        NetfilterProtoFamily::IPv6
    };
    let delete = ConntrackMessage::Delete(vec![CtaTupleOrig(tuple)]);
    NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), delete)
}
