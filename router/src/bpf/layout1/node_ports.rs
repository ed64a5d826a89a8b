//! Reads and writes the fast NodePorts' connections in their maps of layout 1.

use std::io;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use libbpf_rs::MapType;
use zerocopy::{FromBytes, IntoBytes, transmute};

use super::create;
use crate::bpf::flow_entry::FlowTuple;
use crate::bpf::flow_table::{FlowCommand, FlowOperation, FlowTable};
use crate::bpf::maps::BpfMap;
use crate::bpf::nodeport::{self, NodePortConnection, State};
use crate::pins::HOOK_MAP;

const CAPACITY: u32 = 4096;
const HANDSHAKE_TIME: Duration = Duration::from_millis(500);

/// A value of `nodeport_conns`: the tuple after NAT, the time of the SYN, and the state.
#[repr(C)]
#[derive(FromBytes, IntoBytes)]
struct Connection(FlowTuple, u64, State);

type Bytes = [u8; size_of::<Connection>()];

pub(super) fn pin_paths(pins: &Path) -> [PathBuf; 2] {
    ["conns", "replies"].map(|it| pins.join(format!("{HOOK_MAP}nodeport_{it}-1")))
}

pub(in crate::bpf) fn is_pinned(pins: &Path) -> bool {
    pin_paths(pins)[0].exists()
}

/// Appends the commands that add the connections to the flow table.
pub(super) fn import(pins: &Path, commands: &mut Vec<FlowCommand>) -> io::Result<()> {
    if !is_pinned(pins) {
        return Ok(());
    }
    BpfMap::from_pin(&pin_paths(pins)[0])?.read_batches(1024, |tuples, values: &[Bytes]| {
        for (&tuple, &value) in tuples.iter().zip(values) {
            let Connection(nat_tuple, opened_ns, state) = transmute!(value);
            let connection = NodePortConnection {
                tuple,
                nat_tuple,
                opened_ns,
                state,
            };
            commands.extend(connection.commands(FlowOperation::Add));
        }
        Ok(())
    })
}

/// Writes the maps, unless they would be empty.
pub(super) fn export(pins: &Path, flows: &FlowTable) -> io::Result<()> {
    let mut connections = nodeport::list(flows)?;
    // The maps would miss the rest of a handshake.
    let is_opening = |it: &NodePortConnection| !it.is_established() && it.age() < HANDSHAKE_TIME;
    while connections.iter().any(is_opening) {
        sleep(HANDSHAKE_TIME / 10);
        connections = nodeport::list(flows)?;
    }
    if connections.is_empty() {
        return Ok(());
    }
    let [requests, replies] = pin_paths(pins);
    let requests = create(&requests, MapType::Hash, CAPACITY)?;
    let replies = create(&replies, MapType::Hash, CAPACITY)?;
    connections.iter().try_for_each(|it| {
        let value: Bytes = transmute!(Connection(it.nat_tuple, it.opened_ns, it.state));
        requests.write(&it.tuple, &value)?;
        replies.write(&it.nat_tuple.reversed(), &it.tuple)
    })
}
