//! Loads the direct server return (DSR) program, and defines its map types. Mirrors
//! `router/bpf/dsr/dsr.bpf.c`.

use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use aya::maps::{MapData, PerCpuArray};
use aya::programs::links::{FdLink, LinkOrder};
use aya::programs::tc::TcAttachOptions;
use aya::programs::{ProgramError, SchedClassifier, TcAttachType};
use aya::{Ebpf, EbpfLoader};
use ipnet::IpNet;
use viaduct_fib::DSR_MARK;

use super::fast_path::TunnelPath;
use super::gauges::{LruGauges, MapGauge};
use super::keys::to_mapped_octets;
use super::libbpf::SharedMaps;
use super::link::replace_program;
use super::maps::{MirroredHash, RepairMap};
use super::{GroupIndexKey, L4Addr, classifier, failed, format_error_chain};
use crate::error::RouterError;
use crate::pins::DSR_MAP;

const PROGRAM: &str = "viaduct_dsr";
/// The layout version of the pinned flow maps, with which the names of their pins end.
const LAYOUT_VERSION: u32 = 1;
/// The number of Maglev table slots in one map entry.
pub(crate) const MAGLEV_CHUNK_SLOTS: u32 = 64;

/// The maps that `dsr_conntrack.bpf.c` shares.
const MAPS: [&str; 14] = [
    ".rodata",
    "datagrams",
    "dsr_drops",
    "error_buckets",
    "flows",
    "frontends",
    "group_nodes",
    "held_frames",
    "maglev_chunks",
    "members",
    "node_paths",
    "node_prefixes",
    "packet_copy",
    "udp_flows",
];

/// The clients' packets that the DSR program has dropped (`enum dsr_drop_reason`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DsrDrops {
    /// Packets that exceed the tunnel's MTU, and must not be fragmented.
    pub too_big: u64,
    /// GRO packets that are too long for the outer length field.
    pub gro_too_long: u64,
    /// Packets that could not be encapsulated, fragmented or replayed.
    pub rewrite_failed: u64,
}

/// A reference to a Service's Maglev lookup table, made of the backend group ID and the size of the
/// table (`struct maglev_table_ref`).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MaglevTableRef {
    pub(crate) group: u32,
    pub(crate) slots: u32,
}
bpf_struct! { MaglevTableRef = maglev_table_ref { group, slots } }

/// A chunk of a Maglev table, with one backend index per slot (`struct maglev_chunk`).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MaglevChunk(pub(crate) [u16; MAGLEV_CHUNK_SLOTS as usize]);
bpf_struct! { MaglevChunk = maglev_chunk { 0: members } }

/// A node of a backend group (`struct group_node_key`).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupNodeKey {
    group: u32,
    node: [u8; 16],
}
bpf_struct! { GroupNodeKey = group_node_key { group, node } }

impl From<(u32, IpAddr)> for GroupNodeKey {
    fn from((group, node): (u32, IpAddr)) -> Self {
        let node = to_mapped_octets(node);
        Self { group, node }
    }
}

/// An LPM trie key for IP addresses (`struct source_prefix_key`, `struct address_prefix`).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SourcePrefixKey {
    bits: u32,
    address: [u8; 16],
}
bpf_struct! { SourcePrefixKey = source_prefix_key { bits, address } }

impl From<IpNet> for SourcePrefixKey {
    fn from(prefix: IpNet) -> Self {
        let mapping = if prefix.addr().is_ipv4() { 96 } else { 0 };
        Self {
            bits: mapping + u32::from(prefix.prefix_len()),
            address: to_mapped_octets(prefix.network()),
        }
    }
}

/// The loaded DSR program and its maps.
pub(crate) struct DsrProgram {
    ebpf: Ebpf,
    /// The variant that recognises replies by conntrack, or the reason why it cannot be loaded.
    with_conntrack: Result<OwnedFd, String>,
    _gauges: LruGauges,
    pub(crate) frontends: MirroredHash<L4Addr, MaglevTableRef>,
    pub(crate) maglev_chunks: MirroredHash<GroupIndexKey, MaglevChunk>,
    /// Maps each backend to the underlay IP address of the node that hosts the backend. An all-zero
    /// address means that the backend is on this node.
    pub(crate) members: MirroredHash<GroupIndexKey, [u8; 16]>,
    pub(crate) group_nodes: MirroredHash<GroupNodeKey, u32>,
    pub(crate) node_paths: MirroredHash<[u8; 16], TunnelPath>,
    /// The IP prefixes that cover the addresses of other nodes and of the pods on those nodes.
    pub(crate) node_prefixes: MirroredHash<SourcePrefixKey, u32>,
}

impl DsrProgram {
    /// Loads the DSR program. `pins` is a directory in bpffs, and `tunnel_port` is the VXLAN UDP
    /// port.
    pub(crate) fn load(pins: &Path, tunnel_port: u16) -> Result<Self, RouterError> {
        let doing = "cannot load the BPF program for direct server return";
        let pin = |name| pins.join(format!("{DSR_MAP}{name}-{LAYOUT_VERSION}"));
        let mut ebpf = EbpfLoader::new()
            .override_global("dsr_mark", &DSR_MARK, true)
            .override_global("tunnel_port", &u32::from(tunnel_port), true)
            .map_pin_path("flows", pin("flows"))
            .map_pin_path("udp_flows", pin("udp_flows"))
            .load(aya::include_bytes_aligned!(concat!(
                env!("OUT_DIR"),
                "/dsr.bpf.o"
            )))
            .map_err(|e| failed(doing)(format_error_chain(&e)))?;
        let loaded = classifier(&mut ebpf, PROGRAM)?.load();
        loaded.map_err(|e| failed(doing)(format_error_chain(&e)))?;
        Ok(Self {
            _gauges: MapGauge::of_lru_maps(&ebpf, "dsr"),
            with_conntrack: load_with_conntrack(&ebpf),
            frontends: MirroredHash::from_ebpf(&mut ebpf, "dsr/frontends")?,
            maglev_chunks: MirroredHash::from_ebpf(&mut ebpf, "dsr/maglev_chunks")?,
            members: MirroredHash::from_ebpf(&mut ebpf, "dsr/members")?,
            group_nodes: MirroredHash::from_ebpf(&mut ebpf, "dsr/group_nodes")?,
            node_paths: MirroredHash::from_ebpf(&mut ebpf, "dsr/node_paths")?,
            node_prefixes: MirroredHash::from_ebpf(&mut ebpf, "dsr/node_prefixes")?,
            ebpf,
        })
    }

    /// Attaches the program to an interface's tcx ingress hook, after any existing programs.
    pub(crate) fn attach(&mut self, interface: &str) -> Result<FdLink, ProgramError> {
        let program = self.program()?;
        let order = TcAttachOptions::TcxOrder(LinkOrder::default());
        let id = program.attach_with_options(interface, TcAttachType::Ingress, order)?;
        let link = program.take_link(id)?;
        FdLink::try_from(link).map_err(|_| ProgramError::NotAttached)
    }

    /// Installs the best variant of the program in the BPF link that is pinned at `pin`.
    pub(crate) fn take_over(&mut self, pin: &Path) -> Result<(), ProgramError> {
        if let Ok(program) = &self.with_conntrack {
            return Ok(replace_program(pin, program.as_fd())?);
        }
        Ok(replace_program(pin, self.program()?.fd()?.as_fd())?)
    }

    pub(crate) fn drops(&self) -> DsrDrops {
        let read = |index: u32| -> Option<u64> {
            let map = PerCpuArray::<&MapData, u64>::try_from(self.ebpf.map("dsr_drops")?).ok()?;
            Some(map.get(&index, 0).ok()?.iter().sum())
        };
        let [too_big, gro_too_long, rewrite_failed] = [0, 1, 2].map(|it| read(it).unwrap_or(0));
        DsrDrops {
            too_big,
            gro_too_long,
            rewrite_failed,
        }
    }

    fn program(&mut self) -> Result<&mut SchedClassifier, ProgramError> {
        let program = self.ebpf.program_mut(PROGRAM);
        program.ok_or(ProgramError::NotLoaded)?.try_into()
    }

    /// Retries failed BPF map writes, and reverts changes that other processes made to the maps.
    /// Returns the number of entries reverted.
    pub(crate) fn repair(&mut self) -> usize {
        let maps: [&mut dyn RepairMap; 6] = [
            &mut self.node_prefixes,
            &mut self.node_paths,
            &mut self.members,
            &mut self.group_nodes,
            &mut self.maglev_chunks,
            &mut self.frontends,
        ];
        maps.into_iter().map(RepairMap::repair).sum()
    }

    /// Returns a message for each BPF map that is out of sync, and one if conntrack is unreadable.
    pub(crate) fn problems(&self) -> Vec<String> {
        let maps: [&dyn RepairMap; 6] = [
            &self.node_prefixes,
            &self.node_paths,
            &self.members,
            &self.group_nodes,
            &self.maglev_chunks,
            &self.frontends,
        ];
        let no_conntrack = self.with_conntrack.as_ref().err().map(|why| {
            format!(
                "outgoing connections fail if their source port is a NodePort, because DSR cannot \
                 read conntrack: {why}; use a kernel with BTF, or snat forwarding"
            )
        });
        maps.iter()
            .filter_map(|map| map.problem())
            .chain(no_conntrack)
            .collect()
    }
}

/// Call this before any map is taken out of `ebpf`.
fn load_with_conntrack(ebpf: &Ebpf) -> Result<OwnedFd, String> {
    let elf = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/dsr_conntrack.bpf.o"));
    let object = SharedMaps::new(ebpf, &MAPS)?.load(elf, |_| Ok(()))?;
    let program = object.progs().next().ok_or("the object is incomplete")?;
    program
        .as_fd()
        .try_clone_to_owned()
        .map_err(|e| e.to_string())
}
