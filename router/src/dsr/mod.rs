//! Direct server return (DSR). A client's packet to a Service is forwarded unchanged to a node with
//! a backend, and that node replies directly to the client. All packets of a flow reach the same
//! backend node, regardless of which node first receives them.
//!
//! On the backend's node, the kernel does the work (`control/services/src/ruleset/dsr.rs`). Traffic
//! that DSR does not cover is NATed by this node's kernel: packets from other nodes and their pods,
//! Services that treat clients differently, and Services without a backend on a cluster node.

mod maglev;
mod nodes;

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use viaduct_ir::{Frontend, Service, Services, changes};

pub use self::nodes::BackendNodes;
use crate::backend_groups::{BackendGroupRegistry, BpfBackendGroup};
pub use crate::bpf::DsrDrops;
use crate::bpf::{
    DsrProgram, GroupIndexKey, L4Addr, MAGLEV_CHUNK_SLOTS, MaglevChunk, MaglevTableRef, TunnelPath,
    format_error_chain, link_ifindex, to_mapped_octets,
};
use crate::error::RouterError;
use crate::pins::{DSR_LINK, dsr_pins, remove_empty_dirs, remove_unused_maps};

/// The placeholder that is stored as a backend's node address when the backend runs on this node.
const LOCAL_NODE: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// The settings for loading and attaching the DSR program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DsrOptions {
    /// This node's directory in bpffs. It is created if missing.
    pub pins: PathBuf,
    /// The name of the underlay interface, on which clients' packets also arrive.
    pub underlay: String,
    /// The ifindex of the underlay interface.
    pub index: u32,
    /// The VXLAN UDP port. Packets sent to this port are never treated as traffic from a Service's
    /// clients.
    pub tunnel_port: u16,
}

/// Manages the direct server return (DSR) eBPF program on the underlay interface. The program stays
/// attached and keeps its maps when this value is dropped. After a restart, the new agent replaces
/// the program atomically.
pub struct DsrBalancer {
    program: DsrProgram,
    options: DsrOptions,
    services: Services,
    nodes: Arc<BackendNodes>,
    groups: BackendGroupRegistry<DsrBackends>,
}

/// The backends of a Service, as pairs of backend address and node address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DsrBackends(Arc<[(IpAddr, IpAddr)]>);

impl DsrBackends {
    /// Returns a Service's backends, omitting any backend whose node is unknown. Returns `None` if
    /// no backends remain.
    fn from_service(service: &Service, nodes: &BackendNodes) -> Option<Self> {
        let node = |backend: &SocketAddr| {
            if service.local_backends.contains(backend) {
                return Some((backend.ip(), LOCAL_NODE));
            }
            Some((backend.ip(), nodes.node_for(backend.ip())?))
        };
        let mut members: Vec<_> = service.backends.iter().filter_map(node).collect();
        members.dedup();
        (!members.is_empty()).then(|| Self(members.into()))
    }

    fn table(&self) -> Vec<u16> {
        let addresses: Vec<_> = self.0.iter().map(|(backend, _)| *backend).collect();
        maglev::build_table(&addresses)
    }
}

impl BpfBackendGroup for DsrBackends {
    type Programs = DsrProgram;

    fn write(&self, group: u32, program: &mut DsrProgram) -> Result<(), RouterError> {
        let doing = "cannot write a Service's backend nodes to the DSR maps";
        for (number, (_, node)) in (0..).zip(&*self.0) {
            let key = GroupIndexKey { group, number };
            program.members.set(key, to_mapped_octets(*node), doing)?;
            program.group_nodes.set((group, *node).into(), 1, doing)?;
        }
        for (number, slots) in (0..).zip(self.table().chunks(MAGLEV_CHUNK_SLOTS as usize)) {
            let mut part = MaglevChunk([0; MAGLEV_CHUNK_SLOTS as usize]);
            part.0[..slots.len()].copy_from_slice(slots);
            let key = GroupIndexKey { group, number };
            program.maglev_chunks.set(key, part, doing)?;
        }
        Ok(())
    }

    fn remove(&self, group: u32, program: &mut DsrProgram) {
        let key = |number| GroupIndexKey { group, number };
        for (number, (_, node)) in (0..).zip(&*self.0) {
            let _ = program.group_nodes.unset(&(group, *node).into(), "");
            let _ = program.members.unset(&key(number), "");
        }
        for number in 0..maglev::table_size(self.0.len()).div_ceil(MAGLEV_CHUNK_SLOTS) {
            let _ = program.maglev_chunks.unset(&key(number), "");
        }
    }

    fn link(&self, group: u32, at: L4Addr, program: &mut DsrProgram) -> Result<(), RouterError> {
        let slots = maglev::table_size(self.0.len());
        let doing = "cannot write a Service to the DSR maps";
        (program.frontends).set(at, MaglevTableRef { group, slots }, doing)
    }

    fn unlink(at: L4Addr, program: &mut DsrProgram) {
        let _ = program.frontends.unset(&at, "");
    }
}

impl DsrBalancer {
    /// Loads the DSR program without attaching it.
    ///
    /// # Errors
    /// Fails if bpffs is not mounted, or if the kernel rejects the program. The error includes the
    /// verifier log.
    pub fn load(options: DsrOptions) -> Result<Self, RouterError> {
        let pins = &options.pins;
        fs::create_dir_all(pins).map_err(|e| {
            let doing = format!("cannot create {}", pins.display());
            RouterError::new(doing, e.to_string())
        })?;
        let program = DsrProgram::load(pins, options.tunnel_port);
        Ok(Self {
            program: program.inspect_err(|_| remove_unused_maps(pins, dsr_pins(pins)))?,
            options,
            services: Services::new(),
            nodes: Arc::default(),
            groups: BackendGroupRegistry::default(),
        })
    }

    /// Returns the options that the program was loaded with.
    pub const fn options(&self) -> &DsrOptions {
        &self.options
    }

    /// Updates the BPF maps to match `services` and the nodes that host their backends. A Service
    /// address is never left without a Maglev table while its backends are updated. Services that
    /// do not fit in the maps fall back to kernel NAT, and [`problems`](Self::problems) reports
    /// them.
    pub fn set(&mut self, services: &Services, nodes: &Arc<BackendNodes>) {
        self.groups.remove_retired(&mut self.program);
        if self.nodes != *nodes {
            let tunnels = nodes.tunnels().iter();
            let paths = tunnels
                .map(|(node, tunnel)| (to_mapped_octets(*node), TunnelPath::from_tunnel(tunnel)));
            let doing = "cannot write the routes to all nodes to the DSR maps";
            // A failed write is retried, and reported as a problem until it succeeds.
            let _ = self.program.node_paths.replace(paths.collect(), doing);
            let inside = nodes.addresses().map(|prefix| (prefix.into(), 1));
            let _ = self.program.node_prefixes.replace(inside.collect(), doing);
            self.nodes = Arc::clone(nodes);
            for (at, service) in &self.services.clone() {
                self.install(at, Some(service));
            }
        }
        let previous = std::mem::replace(&mut self.services, services.clone());
        for (at, _, now) in changes(&previous, services) {
            self.install(at, now.map(|it| &**it));
        }
    }

    fn install(&mut self, frontend: &Frontend, service: Option<&Service>) {
        let group = service.and_then(|it| DsrBackends::from_service(it, &self.nodes));
        self.groups.set(frontend.into(), group, &mut self.program);
    }

    /// Returns whether a frontend is in the maps.
    pub fn has(&self, frontend: &Frontend) -> bool {
        self.groups.installed.contains_key(&frontend.into())
    }

    /// Attaches the DSR program, or replaces the one that a previous agent attached. The program
    /// stays attached when this value is dropped.
    ///
    /// # Errors
    /// Fails if the kernel rejects the attachment, as it always does before Linux 6.6.
    pub fn attach(&mut self) -> Result<(), RouterError> {
        let failed = |why: String| {
            let doing = "cannot attach the eBPF program for direct server return";
            RouterError::new(doing, format!("{why} (it needs Linux 6.6)"))
        };
        let DsrOptions {
            pins,
            underlay,
            index,
            ..
        } = &self.options;
        let pin = pins.join(format!("{DSR_LINK}{index}"));
        // Skip a link whose device is gone: the ifindex may have been reused.
        if link_ifindex(&pin).is_ok_and(|device| device == *index) {
            let taken = self.program.take_over(&pin);
            return taken.map_err(|e| failed(format_error_chain(&e)));
        }
        for old in dsr_pins(pins).iter().flat_map(|[links, _]| links) {
            let _ = fs::remove_file(old);
        }
        let link = self.program.attach(underlay);
        let link = link.map_err(|e| failed(format_error_chain(&e)))?;
        link.pin(&pin).map_err(|e| failed(format_error_chain(&e)))?;
        // aya can attach only the variant that it has loaded.
        let taken = self.program.take_over(&pin);
        taken.map_err(|e| failed(format_error_chain(&e)))
    }

    /// Reads the program's drop counters.
    pub fn drops(&self) -> DsrDrops {
        self.program.drops()
    }

    /// Retries failed BPF map writes, and reverts changes that other processes made to the maps.
    /// Call this once per second. Returns the number of entries reverted.
    pub fn repair(&mut self) -> usize {
        self.groups.repair(&mut self.program);
        self.program.repair()
    }

    /// Returns a message for the operator about each current DSR problem.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.program.problems();
        if let Some((_, why)) = self.groups.overflowed.values().next() {
            problems.push(format!(
                "some Services use NAT on this node instead of direct server return: {why}"
            ));
        }
        problems
    }

    /// Detaches the DSR program pinned in `pins`, if any, so that the kernel NATs all Service
    /// traffic.
    ///
    /// # Errors
    /// Fails if a pin cannot be removed.
    pub fn remove(pins: &Path) -> io::Result<()> {
        for pin in dsr_pins(pins)?.iter().flatten() {
            fs::remove_file(pin)?;
        }
        remove_empty_dirs(pins);
        Ok(())
    }
}

impl Drop for DsrBalancer {
    fn drop(&mut self) {
        remove_unused_maps(&self.options.pins, dsr_pins(&self.options.pins));
    }
}
