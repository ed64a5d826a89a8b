//! Keeps connections open across an upgrade from, and a rollback to, the releases that have no flow
//! table. Those pin the maps of layout 1, and tell a connection's client by its port.
//!
//! - An upgrade imports the DNATed flows from those maps, and the other TCP connections from the
//!   pods' sockets. The flows that conntrack knows move over with their next packet.
//! - A clean exit writes those maps. It also gives conntrack the flows under a policy whose client
//!   such a release could not tell.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};

use aya::maps::{MapData, MapInfo};
use aya::programs::ProgramInfo;
use ipnet::IpNet;
use libbpf_rs::libbpf_sys::bpf_map_create_opts;
use libbpf_rs::{MapHandle, MapType};
use socket2::{Domain, Socket, Type};
use viaduct_fib::{FIRST_CLIENT_PORT, Protocol};

use super::BpfDatapath;
use super::flow_table::{
    self, END_DONE, FlowEntry, FlowOperation, FlowTuple, OWNER_DNAT, OWNER_FLOW_TABLE,
};
use super::maps::BpfMap;
use super::nodeport::{fold, mix};
use crate::error::RouterError;
use crate::pins::{HOOK_MAP, attached_program_ids};
use crate::rtnetlink::{ACKED, GET, NEW, RawNetlinkRequest, attribute, read_u32, rtnetlink};
use crate::sock_diag::{ESTABLISHED, HALF_CLOSED, LISTENING, SockDiag};

const TCP: u8 = Protocol::Tcp.number();
/// The maps `translated_NAME`. The second one also holds SCTP.
const MAPS: [&str; 4] = ["tcp", "udp", "cells", "walk"];
const MAX_FLOWS: u32 = 65_536;
/// The size of the prefilter, whose cells hold the last garbage collection pass that used them.
const CELL_BITS: u32 = 18;
const FIRST_PASS: u32 = 1;
/// The TCP events of a flow.
const SEEN_ESTABLISHED: u32 = 1;
const SEEN_BOTH_FINS: u32 = 2 | 4;
const SEEN_RST: u32 = 8;

/// A DNATed flow's last pass and TCP events, and the cells of the flow and of its client.
type Translated = [u32; 4];

fn pin(pins: &Path, name: &str) -> PathBuf {
    pins.join(format!("{HOOK_MAP}translated_{name}-1"))
}

fn open<K: aya::Pod, V: aya::Pod>(pin: &Path) -> io::Result<BpfMap<K, V>> {
    let map = MapData::from_pin(pin).map_err(io::Error::other)?;
    BpfMap::new(map).map_err(io::Error::other)
}

/// Returns whether the attached programs are those of a release without a flow table. If so, removes
/// any table from before a rollback, which has missed the traffic since.
pub(super) fn prepare_upgrade(pins: &Path) -> bool {
    let paths = flow_table::pin_paths(pins);
    let attached = BTreeSet::from_iter(attached_program_ids(pins));
    let is_in_use = MapInfo::from_pin(&paths[0]).is_ok_and(|table| {
        let programs = aya::programs::loaded_programs().filter_map(Result::ok);
        let maps = |it: ProgramInfo| it.map_ids().ok().flatten().unwrap_or_default();
        (programs.filter(|it| attached.contains(&it.id())))
            .flat_map(maps)
            .any(|it| it == table.id())
    });
    if !is_in_use {
        for path in paths {
            let _ = fs::remove_file(path);
        }
    }
    !is_in_use && !attached.is_empty()
}

impl BpfDatapath {
    /// Replaces the previous agent's programs, and imports its connections if this is an upgrade.
    /// `namespaces` are those of the containers, and `cluster` holds the pod CIDRs.
    pub(crate) fn take_over_connections(
        &mut self,
        namespaces: &[&Path],
        cluster: &[IpNet],
    ) -> Vec<RouterError> {
        // The second pass finds the connections that opened during the first, and the same errors.
        let _ = self.import_connections(namespaces, cluster);
        let mut failed = self.take_over();
        if let Err(error) = self.import_connections(namespaces, cluster) {
            let doing = "cannot import all open connections, so idle ones may break";
            failed.push(RouterError::new(doing, error.to_string()));
        }
        for name in MAPS {
            let _ = fs::remove_file(pin(&self.pins, name));
        }
        failed
    }

    fn import_connections(&self, namespaces: &[&Path], cluster: &[IpNet]) -> io::Result<()> {
        if !self.is_upgrade {
            return Ok(());
        }
        let import = |tuple: &FlowTuple, owner| {
            let entry = FlowEntry {
                owner,
                ..FlowEntry::default()
            };
            FlowOperation::Import.on(*tuple, &entry)
        };
        let mut commands = Vec::new();
        let maps = MAPS[..2].iter().map(|name| pin(&self.pins, name));
        for map in maps.filter(|it| it.exists()) {
            open(&map)?.read_batches(1024, |tuples, flows: &[Translated]| {
                let is_open =
                    |seen| seen & SEEN_RST == 0 && seen & SEEN_BOTH_FINS != SEEN_BOTH_FINS;
                let open = tuples.iter().zip(flows).filter(|(_, it)| is_open(it[1]));
                commands.extend(open.map(|(tuple, _)| import(tuple, OWNER_DNAT)));
                Ok(())
            })?;
        }
        let (direct, listed) = direct_connections(namespaces, cluster);
        // If neither of two local ends listens, the next sender is the client.
        let clear = direct.iter().filter(|it| !direct.contains(&it.reversed()));
        commands.extend(clear.map(|it| import(it, OWNER_FLOW_TABLE)));
        // UDP queries must not take the room of connections.
        commands.sort_by_key(|it| it.tuple.protocol != TCP);
        match self.flows.run(&commands)? {
            0 => listed,
            left => Err(io::Error::other(format!("no room for {left} flows"))),
        }
    }

    /// Leaves the open connections where a release without a flow table finds them.
    pub(crate) fn export_connections(&self) -> io::Result<()> {
        let (mut dnated, mut allowed) = (Vec::new(), Vec::new());
        self.flows.visit(|key, entry| {
            let tuple = key.sent_by(entry.client);
            let [client, server] = tuple.ports.map(|it| it >= FIRST_CLIENT_PORT);
            let ports_show_client = tuple.protocol == TCP && client && !server;
            match entry.owner {
                _ if entry.ends.iter().any(|it| it.state >= END_DONE) => {}
                OWNER_DNAT => dnated.push(tuple),
                OWNER_FLOW_TABLE if entry.generation != 0 && !ports_show_client => {
                    allowed.push(tuple);
                }
                _ => {}
            }
            None
        })?;
        write_maps(&self.pins, &dnated).and(add_to_conntrack(&allowed))
    }
}

/// Returns the local pods' TCP connections within `cluster`, from the client to the server. Also
/// returns the last error.
fn direct_connections(
    containers: &[&Path],
    cluster: &[IpNet],
) -> (BTreeSet<FlowTuple>, io::Result<()>) {
    let named = fs::read_dir("/var/run/netns").into_iter().flatten();
    let mut paths: BTreeSet<PathBuf> = named.flatten().map(|it| it.path()).collect();
    paths.extend(containers.iter().map(PathBuf::from));
    let in_cluster = |end: SocketAddr| cluster.iter().any(|it| it.contains(&end.ip()));
    let mut connections = BTreeSet::new();
    let namespaces = paths.iter().flat_map(File::open).filter(is_peer_namespace);
    let results = namespaces.map(|namespace| {
        let mut sockets = SockDiag::open(namespace.as_fd(), Protocol::Tcp)?;
        let listeners = sockets.list(LISTENING)?;
        let ports: BTreeSet<u16> = listeners.iter().map(|it| it.local.port()).collect();
        for it in sockets.list(ESTABLISHED | HALF_CLOSED)? {
            if in_cluster(it.local) && in_cluster(it.peer) {
                let tuple = FlowTuple::new(Protocol::Tcp, it.local, it.peer);
                connections.insert(tuple.sent_by(ports.contains(&it.local.port()).into()));
            }
        }
        Ok(())
    });
    let error = results.filter_map(io::Result::<()>::err).last();
    (connections, error.map_or(Ok(()), Err))
}

/// Returns whether a namespace has an ID in this one, as it does if a veth pair joins the two.
fn is_peer_namespace(namespace: &File) -> bool {
    // `NETNSA_NSID` and `NETNSA_FD`.
    let (id, fd) = (1, 3);
    let request = RawNetlinkRequest::new(libc::RTM_GETNSID, GET, &[0; 4])
        .attribute(fd, &namespace.as_raw_fd().to_ne_bytes());
    let reply = rtnetlink().and_then(|mut socket| request.query(&mut socket));
    let id = reply.map(|it| read_u32(attribute(it.get(4..)?, id)?));
    matches!(id, Ok(Some(id)) if id.cast_signed() >= 0)
}

fn create<K: aya::Pod, V: aya::Pod>(
    pin: &Path,
    kind: MapType,
    capacity: u32,
) -> io::Result<BpfMap<K, V>> {
    let [key, value] = [size_of::<K>(), size_of::<V>()].map(|it| u32::try_from(it).unwrap_or(0));
    let options = bpf_map_create_opts {
        sz: size_of::<bpf_map_create_opts>() as _,
        ..Default::default()
    };
    MapHandle::create(kind, Some("translated"), key, value, capacity, &options)
        .and_then(|mut map| map.pin(pin))
        .map_err(io::Error::other)?;
    open(pin)
}

/// Writes the maps of layout 1, unless they would be empty. The release then creates them.
fn write_maps(pins: &Path, dnated: &[FlowTuple]) -> io::Result<()> {
    if dnated.is_empty() {
        return Ok(());
    }
    let [tcp, udp, cells, walk] = MAPS.map(|name| pin(pins, name));
    let tcp = create::<_, Translated>(&tcp, MapType::LruHash, MAX_FLOWS)?;
    let udp = create(&udp, MapType::LruHash, MAX_FLOWS)?;
    let cells = create(&cells, MapType::Array, 1 << CELL_BITS)?;
    let hash = |address, port: u16| mix(fold(address), u64::from(port) << 32);
    for tuple in dnated {
        let (client, backend) = (hash(tuple.saddr, 0), hash(tuple.daddr, tuple.ports[1]));
        let flow = hash(tuple.saddr, tuple.ports[0]) ^ backend;
        let used = [flow, client, client ^ backend].map(|it| (it >> (64 - CELL_BITS)) as u32);
        (used.iter()).try_for_each(|cell| cells.write(cell, &FIRST_PASS))?;
        let map = if tuple.protocol == TCP { &tcp } else { &udp };
        map.write(tuple, &[FIRST_PASS, SEEN_ESTABLISHED, used[0], used[1]])?;
    }
    create(&walk, MapType::Array, 1)?.write(&0_u32, &FIRST_PASS)
}

/// Creates or replaces conntrack entries. The numbers are those of
/// `linux/netfilter/nfnetlink_conntrack.h`.
fn add_to_conntrack(flows: &[FlowTuple]) -> io::Result<()> {
    const CT_NEW: u16 = 1 << 8;
    const CT_DELETE: u16 = CT_NEW | 2;
    const SEEN_REPLY_AND_CONFIRMED: u32 = 2 | 8;
    const TCP_ESTABLISHED: u8 = 3;
    let (original, reply, status, protoinfo, timeout) = (1, 2, 3, 4, 7);
    if flows.is_empty() {
        return Ok(());
    }
    let netfilter = Some(libc::NETLINK_NETFILTER.into());
    let mut socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, netfilter)?;
    let udp_timeout = flow_table::conntrack_sysctl("udp_timeout_stream").unwrap_or(120);
    for flow in flows {
        let family = if flow.ends().0.is_ipv4() { 2 } else { 10 };
        let request = |kind, flags| {
            RawNetlinkRequest::new(kind, flags, &[family, 0, 0, 0])
                .nest(original, |it| encode_tuple(it, flow))
        };
        // An existing entry may have seen only the SYN.
        let _ = request(CT_DELETE, ACKED).send(&mut socket);
        let seconds: u32 = if flow.protocol == TCP {
            86_400
        } else {
            udp_timeout
        };
        let created = request(CT_NEW, NEW)
            .nest(reply, |it| encode_tuple(it, &flow.reversed()))
            .attribute(status, &SEEN_REPLY_AND_CONFIRMED.to_be_bytes())
            .attribute(timeout, &seconds.to_be_bytes())
            .nest(protoinfo, |it| {
                it.nest(1, |tcp| tcp.attribute(1, &[TCP_ESTABLISHED]))
            })
            .send(&mut socket);
        // A DNATed flow may have the same reply tuple.
        if !matches!(&created, Err(e) if e.kind() == io::ErrorKind::AlreadyExists) {
            created?;
        }
    }
    Ok(())
}

fn encode_tuple(request: RawNetlinkRequest, tuple: &FlowTuple) -> RawNetlinkRequest {
    let (from, to) = tuple.ends();
    let address = |request: RawNetlinkRequest, kind, end: SocketAddr| match end.ip() {
        IpAddr::V4(ip) => request.attribute(kind, &ip.octets()),
        IpAddr::V6(ip) => request.attribute(kind + 2, &ip.octets()),
    };
    let request = request.nest(1, |it| address(address(it, 1, from), 2, to));
    request.nest(2, |it| {
        it.attribute(1, &[tuple.protocol])
            .attribute(2, &from.port().to_be_bytes())
            .attribute(3, &to.port().to_be_bytes())
    })
}
