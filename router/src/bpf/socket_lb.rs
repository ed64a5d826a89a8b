//! Loads the socket load balancing programs, and defines their map types. Mirrors
//! `router/bpf/services/sockets.bpf.c`.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aya::maps::Map;
use aya::programs::links::FdLink;
use aya::programs::{CgroupAttachMode, CgroupSockAddr, Program, ProgramError};
use aya::{Ebpf, EbpfLoader};
use viaduct_ir::{Frontend, Protocol};

use super::gauges::MapGauge;
use super::keys::to_mapped_octets;
use super::link::replace_program;
use super::maps::{BpfMap, MirroredHash, RepairMap};
use super::mirror::MapOps;
use super::{failed, format_error_chain};
use crate::error::RouterError;
use crate::pins::SOCKET_MAP;

/// The version of the BPF map layouts, which is part of each pinned map's name. Increment it when a
/// map's layout changes, so that the next agent starts with empty maps.
const LAYOUT_VERSION: u32 = 1;
/// The pinned maps that count connections per backend.
const COUNTING_MAPS: [&str; 2] = ["connections", "counted"];
/// The number of entries read per system call.
const BATCH_SIZE: usize = 1024;

/// Returns the name and the versioned pin of each map that the programs keep in `pins`.
pub(crate) fn socket_map_pins(pins: &Path, counts: bool) -> Vec<(&'static str, PathBuf)> {
    let counting = COUNTING_MAPS.into_iter().filter(|_| counts);
    let maps = ["peers"].into_iter().chain(counting);
    let pin = |map| pins.join(format!("{SOCKET_MAP}{map}-{LAYOUT_VERSION}"));
    maps.map(|map| (map, pin(map))).collect()
}

/// The IP address, port and protocol of a Service or backend (`struct l4_addr`).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct L4Addr {
    address: [u8; 16],
    port: [u8; 2],
    protocol: u8,
    zero: u8,
}
bpf_struct! { L4Addr = l4_addr { address, port, protocol, zero } }

impl From<&Frontend> for L4Addr {
    fn from(at: &Frontend) -> Self {
        Self::new(SocketAddr::new(at.address, at.port), at.protocol)
    }
}

impl L4Addr {
    pub(crate) fn new(addr: SocketAddr, protocol: Protocol) -> Self {
        Self {
            address: to_mapped_octets(addr.ip()),
            port: addr.port().to_be_bytes(),
            protocol: protocol.number(),
            zero: 0,
        }
    }

    /// Returns the IP address and port, with IPv4-mapped addresses converted back to IPv4.
    pub(crate) fn socket_addr(self) -> SocketAddr {
        let address = Ipv6Addr::from(self.address).to_canonical();
        SocketAddr::new(address, u16::from_be_bytes(self.port))
    }
}

/// The backend group of a Service address (`struct service_map_entry`).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceMapEntry {
    pub(crate) group: u32,
    pub(crate) backends: u32,
}
bpf_struct! { ServiceMapEntry = service_map_entry { group, backends: backend_count } }

/// A map key made of a backend group ID and an index within the group (`struct group_index_key`).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupIndexKey {
    pub(crate) group: u32,
    pub(crate) number: u32,
}
bpf_struct! { GroupIndexKey = group_index_key { group, number: index } }

/// The loaded socket load balancing programs and their maps.
pub(crate) struct SocketPrograms {
    ebpf: Ebpf,
    _gauge: Option<Arc<MapGauge>>,
    pub(crate) frontends: MirroredHash<L4Addr, ServiceMapEntry>,
    pub(crate) backends: MirroredHash<GroupIndexKey, L4Addr>,
    pub(crate) namespaces: MirroredHash<u64, u32>,
    /// The number of connections from this node to each backend. Only the eBPF programs update the
    /// counts.
    connections: BpfMap<L4Addr, u32>,
}

impl SocketPrograms {
    /// Loads the socket load balancing programs, with maps sized for `services` Service addresses
    /// and `backends` backends. `pins` is a directory in bpffs. If `balance` is true, new
    /// connections prefer backends with fewer connections.
    pub(crate) fn load(
        pins: &Path,
        services: u32,
        backends: u32,
        balance: bool,
    ) -> Result<Self, RouterError> {
        // Only the verifier knows whether the kernel has the helper for MPTCP.
        let load = |has_mptcp| Self::load_with(pins, services, backends, balance, has_mptcp);
        load(true).or_else(|_| load(false))
    }

    fn load_with(
        pins: &Path,
        services: u32,
        backends: u32,
        balance: bool,
        has_mptcp: bool,
    ) -> Result<Self, RouterError> {
        let (balances, has_mptcp) = (u32::from(balance), u32::from(has_mptcp));
        let mut loader = EbpfLoader::new();
        loader
            .override_global("balances_by_load", &balances, true)
            .override_global("has_mptcp", &has_mptcp, true)
            .map_max_entries("frontends", services)
            .map_max_entries("backends", backends)
            .map_max_entries("connections", backends);
        for (map, pin) in socket_map_pins(pins, balance) {
            loader.map_pin_path(map, pin);
        }
        let mut ebpf = loader
            .load(aya::include_bytes_aligned!(concat!(
                env!("OUT_DIR"),
                "/sockets.bpf.o"
            )))
            .map_err(|e| {
                failed("cannot load the BPF programs for sockets")(format_error_chain(&e))
            })?;
        for (name, program) in ebpf.programs_mut() {
            let result = match program {
                Program::SockOps(_) if !balance => continue,
                Program::SockOps(program) => program.load(),
                program => <&mut CgroupSockAddr>::try_from(program).and_then(CgroupSockAddr::load),
            };
            result.map_err(|e| failed(format!("cannot load {name}"))(format_error_chain(&e)))?;
        }
        let gauge = match ebpf.map("connections") {
            Some(Map::HashMap(map)) if balance => {
                MapGauge::counted("socket_lb/connections", map.fd().as_fd())
            }
            _ => None,
        };
        Ok(Self {
            _gauge: gauge,
            frontends: MirroredHash::from_ebpf(&mut ebpf, "socket_lb/frontends")?,
            backends: MirroredHash::from_ebpf(&mut ebpf, "socket_lb/backends")?,
            namespaces: MirroredHash::from_ebpf(&mut ebpf, "socket_lb/namespaces")?,
            connections: BpfMap::from_ebpf(&mut ebpf, "connections")?,
            ebpf,
        })
    }

    /// Returns the number of connections from this node to each backend. Backends whose connections
    /// have all closed are listed with 0.
    pub(crate) fn connections(&self) -> io::Result<BTreeMap<L4Addr, u32>> {
        let mut all = BTreeMap::new();
        (self.connections).read_batches(BATCH_SIZE, |backends, counts| {
            all.extend(backends.iter().copied().zip(counts.iter().copied()));
            Ok(())
        })?;
        Ok(all)
    }

    /// Deletes a backend's connection counter. The caller must ensure that the backend has no
    /// connections and that no new connection can select this backend.
    pub(crate) fn remove_counter(&mut self, backend: &L4Addr) -> io::Result<()> {
        self.connections.delete(backend)
    }

    /// Attaches the eBPF program for a cgroup hook, such as `connect4`. Any other programs on that
    /// hook stay attached.
    pub(crate) fn attach(&mut self, hook: &str, cgroup: impl AsFd) -> Result<FdLink, ProgramError> {
        // Links always allow multiple programs, whatever the mode.
        let mode = CgroupAttachMode::Single;
        let link = match self.program(hook)? {
            Program::SockOps(program) => {
                let id = program.attach(cgroup, mode)?;
                program.take_link(id)?.try_into()
            }
            program => {
                let program: &mut CgroupSockAddr = program.try_into()?;
                let id = program.attach(cgroup, mode)?;
                program.take_link(id)?.try_into()
            }
        };
        link.map_err(|_| ProgramError::NotAttached)
    }

    /// Replaces the program in the link that a previous agent pinned for the cgroup hook `hook`.
    pub(crate) fn take_over(&mut self, hook: &str, pin: &Path) -> Result<(), ProgramError> {
        let program = self.program(hook)?.fd()?;
        replace_program(pin, program.as_fd()).map_err(ProgramError::IOError)
    }

    fn program(&mut self, hook: &str) -> Result<&mut Program, ProgramError> {
        let program = self.ebpf.program_mut(&format!("viaduct_{hook}"));
        program.ok_or(ProgramError::NotLoaded)
    }

    /// Retries failed BPF map writes, and reverts changes that other processes made to the maps.
    /// Returns the number of entries reverted.
    pub(crate) fn repair(&mut self) -> usize {
        let maps: [&mut dyn RepairMap; 3] = [
            &mut self.backends,
            &mut self.frontends,
            &mut self.namespaces,
        ];
        maps.into_iter().map(RepairMap::repair).sum()
    }

    /// Returns a message for each BPF map whose contents differ from the desired contents.
    pub(crate) fn problems(&self) -> Vec<String> {
        let maps: [&dyn RepairMap; 3] = [&self.backends, &self.frontends, &self.namespaces];
        maps.iter().filter_map(|map| map.problem()).collect()
    }
}
