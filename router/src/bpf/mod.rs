//! Loads the eBPF programs and manages their maps.
#![allow(unsafe_code)]

#[deny(unsafe_code)]
pub(crate) mod attach;
mod backend_slots;
mod backpressure;
mod bandwidth;
mod capture;
mod dsr;
pub(crate) mod encryption;
mod exported_flows;
mod fast_path;
mod flow_entry;
mod flow_eviction;
mod flow_resize;
mod flow_sweep;
mod flow_table;
mod flow_timeouts;
mod flows;
mod gauges;
mod heartbeat;
mod keys;
mod leases;
mod libbpf;
mod link;
mod load_options;
mod local_input;
mod lookup;
mod maps;
mod memif;
mod mirror;
mod nat_offload;
mod native;
mod netfilter;
mod nodeport;
mod object;
mod outcomes;
mod policy;
mod reset_timeout;
mod ruleset_epoch;
mod shared_array;
mod small_maps;
mod socket_lb;
mod steering;
mod test_run;
mod udp_flows;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aya::Ebpf;
use aya::programs::{Program, SchedClassifier, Xdp};
use aya::util::KernelVersion;

use self::attach::{AttachPoint, AttachedProgram, egress_filter_devices};
use self::backpressure::CREDIT_BYTES;
pub(crate) use self::backpressure::QueueCredit;
pub use self::backpressure::max_queue_wait;
pub(crate) use self::capture::SampleRing;
pub use self::capture::{MAX_SAMPLE_LEN, PacketSample, SampleFilter};
pub use self::dsr::DsrDrops;
pub(crate) use self::dsr::{DsrProgram, MAGLEV_CHUNK_SLOTS, MaglevChunk, MaglevTableRef};
pub(crate) use self::fast_path::TunnelPath;
pub use self::fast_path::{FastPathCounters, FastPathFib};
use self::flow_resize::OldFlowTable;
pub(crate) use self::flow_sweep::FlowSweeper;
use self::flow_table::FlowTable;
pub use self::flow_table::FlowUsage;
pub use self::flows::{FlowCounts, FlowKey, FlowOrigin, PacketHandler, node_number};
pub use self::gauges::MapGauge;
use self::heartbeat::HEARTBEAT_BYTES;
pub(crate) use self::heartbeat::{Intake, MAX_WORKERS, WorkerHeartbeat};
pub(crate) use self::keys::{DeviceEntry, UpcallEntry, to_mapped_octets};
pub(crate) use self::leases::{LeaseProgram, LeaseRequest};
use self::libbpf::SharedMaps;
pub(crate) use self::link::{link_ifindex, replace_program};
pub(crate) use self::load_options::{BpfFeatures, BpfLoadOptions};
pub use self::load_options::{MIN_DEFAULT_FLOWS, ObservabilityLevel};
use self::maps::{BpfArray, SteeringMaps};
pub(crate) use self::memif::load_memif_steering;
pub use self::nat_offload::{NatCandidate, NatOffload, OriginalTuple};
pub use self::native::{NativeChange, NativePath, NativeState};
pub(crate) use self::native::{NativeRouting, ProbeLink};
pub(crate) use self::netfilter::NetfilterLinks;
pub use self::nodeport::{NodePortConnection, NodePortTable};
pub use self::outcomes::BpfVerdictCounts;
pub use self::policy::PolicyMaps;
use self::shared_array::SharedArray;
pub(crate) use self::socket_lb::{
    GroupIndexKey, L4Addr, ServiceMapEntry, SocketPrograms, socket_map_pins,
};
pub use self::steering::ClusterPrefix;
pub use self::test_run::{BpfTestRunner, TestProgram, TestRunVerdict};
use self::udp_flows::UdpFlows;
use crate::error::RouterError;
use crate::pins::{owner, remove_unused};

/// The number of interface IDs that the maps can hold. Must match `router/bpf/forward/fib.h`.
const MAX_INTERFACES: u32 = 4096;

/// The number of next hop IDs that the maps can hold. Must match `router/bpf/forward/fib.h`.
const MAX_NEXT_HOPS: u32 = 65536;

/// XDP mode of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XdpMode {
    /// The program runs in the driver.
    Native,
    /// The program runs after the kernel has allocated an skb.
    Generic,
}

/// Returns whether the running kernel is at least this version. An unknown version counts as new
/// enough.
pub(crate) fn kernel_at_least(major: u8, minor: u8) -> bool {
    KernelVersion::current().map_or(true, |this| this >= KernelVersion::new(major, minor, 0))
}

/// Returns whether the kernel can tunnel GSO packets above 64 kB.
pub fn tunnels_big_tcp() -> bool {
    kernel_at_least(7, 3)
}

/// Returns whether the kernel describes its own types.
pub(crate) fn has_btf() -> bool {
    Path::new("/sys/kernel/btf/vmlinux").exists()
}

fn classifier<'a>(ebpf: &'a mut Ebpf, name: &str) -> Result<&'a mut SchedClassifier, RouterError> {
    let program = ebpf.program_mut(name).and_then(|p| p.try_into().ok());
    program.ok_or_else(|| {
        RouterError::new(
            format!("cannot find the tc program {name}"),
            "it is not in the eBPF object file",
        )
    })
}

/// The loaded XDP and tc programs, with their maps and attachments.
pub struct BpfDatapath {
    ebpf: Ebpf,
    maps: SteeringMaps,
    /// The fast path's copy of the FIB.
    pub fast_path: FastPathFib,
    /// `None` if native routing is off.
    pub(crate) native: Option<NativeRouting>,
    flows: Arc<FlowTable>,
    /// The table of another size that the previous programs use until the takeover.
    old_flows: Option<OldFlowTable>,
    /// The problems of loading that did not stop it.
    pub load_warnings: Vec<RouterError>,
    /// The conntrack entries that the takeover removes.
    exported_flows: Vec<flow_entry::FlowTuple>,
    /// The maps of the network policies.
    pub policies: PolicyMaps,
    udp_flows: UdpFlows,
    /// `None` if the kernel is too old, and after the one attempt to load the program for resets.
    reset_maps: Option<SharedMaps>,
    /// Likewise for the interlock's netfilter program.
    local_input_maps: Option<SharedMaps>,
    /// The result of attaching that program.
    local_input: Result<(), String>,
    lease_maps: Result<SharedMaps, String>,
    /// The sweeper of the flow table and the ring buffer of captured packets. This is `None` once
    /// both have been handed to the `Observer` that reads them.
    pub(crate) observed: Option<(FlowSweeper, SampleRing)>,
    /// The BPF maps for offloading NAT to the fast path. This is `None` once the maps have been
    /// handed to the task that manages NAT offload.
    pub(crate) translations: Option<NatOffload>,
    /// The connections that the fast path has opened, until their task takes the table.
    pub node_ports: Option<NodePortTable>,
    /// The map with the number of completed nftables transactions, and its value.
    ruleset_epoch: (BpfArray<u32>, u32),
    heartbeat: Arc<SharedArray<HEARTBEAT_BYTES>>,
    queue_credits: Arc<SharedArray<CREDIT_BYTES>>,
    pub(crate) pins: PathBuf,
    pub(crate) links: BTreeMap<(AttachPoint, u32), AttachedProgram>,
    /// Whether tc ingress programs attach as clsact filters instead of tcx links.
    pub(crate) clsact: bool,
    /// Whether the XDP programs can read the skb behind a packet.
    pub(crate) reads_kernel: bool,
    /// The last filter that `repair_filters` checked.
    pub(crate) filter_cursor: (AttachPoint, u32),
    /// The last ifindex that `convert_filter_to_link` visited.
    pub(crate) convert_cursor: u32,
    /// The ifindexes of the pods that keep an egress filter because a policy selects them.
    selected_pods: BTreeSet<u32>,
    /// Whether the programs stay attached when this value is dropped.
    pub(crate) keep_attached: bool,
    /// The devices on which the previous agent's programs track connections that the kernel NATs.
    /// The set is cleared when this agent replaces those programs.
    pub(crate) inherited_nat_devices: BTreeSet<u32>,
}

fn failed(context: impl Into<String>) -> impl FnOnce(String) -> RouterError {
    let doing = context.into();
    move |cause| RouterError::new(doing, cause)
}

pub(crate) fn format_error_chain(e: &dyn std::error::Error) -> String {
    let mut text = e.to_string();
    let mut source = e.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

impl BpfDatapath {
    /// Loads the forwarding programs.
    ///
    /// - `pins` is a directory in bpffs, which is created if missing.
    /// - `unused` names programs to skip, which saves verifier time.
    pub(crate) fn load(
        pins: &Path,
        unused: &[&str],
        mut options: BpfLoadOptions,
    ) -> Result<Self, RouterError> {
        // A previous agent's connections have to be forwarded until they are handed over.
        options.features.node_ports |= nodeport::pin_path(pins).exists();
        // XDP cannot see offloaded VLAN tags without BTF, or if lockdown forbids reading kernel
        // memory.
        options.reads_kernel &= has_btf();
        let mut loaded = Self::load_into(pins, &options, unused);
        if options.reads_kernel
            && let Err(error) = loaded
        {
            options.reads_kernel = false;
            loaded = Self::load_into(pins, &options, unused).map(|mut datapath| {
                let doing = "cannot load the eBPF programs with access to kernel memory";
                let text = format_error_chain(&error);
                let lines: Vec<_> = text.trim_end().lines().collect();
                let cause = lines[lines.len().saturating_sub(4)..].join("; ");
                datapath.load_warnings.push(RouterError::new(doing, cause));
                datapath
            });
        }
        if loaded.is_err() {
            remove_unused(pins);
        }
        loaded
    }

    fn load_into(pins: &Path, load: &BpfLoadOptions, unused: &[&str]) -> Result<Self, RouterError> {
        fs::create_dir_all(pins).map_err(|e| {
            RouterError::new(
                format!("cannot create {}", pins.display()),
                format!("{e}; is a BPF filesystem mounted there? (mount -t bpf bpf /sys/fs/bpf)"),
            )
        })?;
        flow_table::remove_if_stale(pins);
        let old_flows = OldFlowTable::open(pins, load.flow_capacity());
        let mut ebpf = load.load(Some(pins), old_flows.is_some())?;
        let heartbeat = SharedArray::map(&ebpf, "heartbeat", MAX_WORKERS)?;
        let queue_credits = SharedArray::map(&ebpf, "queue_credits", load.slots as usize)?;
        let lease_maps = SharedMaps::new(&ebpf, &leases::SHARED_MAPS);
        let reset_maps = reset_timeout::shared_maps(&ebpf)?;
        let local_input_maps = local_input::shared_maps(&ebpf)?;
        let udp_flows = UdpFlows::from_ebpf(&mut ebpf)?;
        let flows = Arc::new(FlowTable::from_ebpf(&mut ebpf, old_flows.is_some())?);
        if let Some(old) = &old_flows {
            // The takeover copies again, and reports errors.
            let _ = old.copy_to(&flows, true);
        }
        let kept_size = (flows.entries.capacity != load.flow_capacity()).then(|| {
            let cause = "its flows would fill over half of it; restart when the node is less busy";
            RouterError::new("cannot shrink the flow table to ebpf.max_flows", cause)
        });
        let native = load
            .features
            .native_routing
            .then(|| NativeRouting::from_ebpf(&mut ebpf));
        let node_ports = load.features.node_ports;
        let node_ports = node_ports.then(|| NodePortTable::from_ebpf(&mut ebpf, &flows, pins));
        let mut datapath = Self {
            node_ports: node_ports.transpose()?,
            ruleset_epoch: (BpfArray::from_ebpf(&mut ebpf, "ruleset_epoch")?, 0),
            native: native.transpose()?,
            maps: SteeringMaps::from_ebpf(&mut ebpf)?,
            fast_path: FastPathFib::from_ebpf(&mut ebpf)?,
            policies: PolicyMaps::from_ebpf(&mut ebpf)?,
            udp_flows,
            reset_maps,
            local_input_maps,
            local_input: Ok(()),
            lease_maps,
            observed: Some((
                FlowSweeper::from_ebpf(&mut ebpf, &flows)?,
                SampleRing::from_ebpf(&mut ebpf)?,
            )),
            translations: Some(NatOffload::from_ebpf(&mut ebpf, &flows)?),
            exported_flows: exported_flows::list(&flows),
            flows,
            old_flows,
            load_warnings: kept_size.into_iter().collect(),
            ebpf,
            heartbeat,
            queue_credits,
            pins: pins.to_owned(),
            links: BTreeMap::new(),
            clsact: false,
            reads_kernel: load.reads_kernel,
            filter_cursor: (AttachPoint::Xdp, 0),
            convert_cursor: 0,
            selected_pods: BTreeSet::new(),
            keep_attached: false,
            inherited_nat_devices: egress_filter_devices(owner(pins)),
        };
        for (name, program) in datapath.ebpf.programs_mut() {
            let loaded = match program {
                _ if unused.contains(&name) || name == flow_table::CONTROL_PROGRAM => Ok(()),
                Program::Xdp(program) => program.load(),
                Program::SchedClassifier(program) => program.load(),
                _ => Ok(()),
            };
            loaded.map_err(|e| failed(format!("cannot load {name}"))(format_error_chain(&e)))?;
        }
        // Only the programs use these maps, so close their descriptors.
        for own in [
            "route_cache",
            "last_detour",
            "queue_credits",
            "queued_rounds",
            "upcall_usage",
            "upcall_shares",
            "scratch_space",
            "candidates",
            "evicted_flows",
            "reset_program",
            "trace_records",
        ] {
            drop(datapath.ebpf.take_map(own));
        }
        for unused in native::MAPS.into_iter().chain(nodeport::MAPS) {
            drop(datapath.ebpf.take_map(unused));
        }
        Ok(datapath)
    }

    pub(crate) fn program(&mut self, name: &str) -> Result<&mut Xdp, RouterError> {
        let program = self.ebpf.program_mut(name);
        program.and_then(|p| p.try_into().ok()).ok_or_else(|| {
            RouterError::new(
                format!("cannot find the XDP program {name}"),
                "it is not in the eBPF object file",
            )
        })
    }

    pub(crate) fn classifier(&mut self, name: &str) -> Result<&mut SchedClassifier, RouterError> {
        classifier(&mut self.ebpf, name)
    }

    pub(crate) fn beat(&self, worker: usize) -> WorkerHeartbeat {
        WorkerHeartbeat(self.heartbeat.value(worker))
    }

    /// Returns the credit of the socket in a slot of the XSK map.
    pub(crate) fn queue_credit(&self, slot: u32) -> QueueCredit {
        QueueCredit(self.queue_credits.value(slot as usize))
    }

    /// Retries failed BPF map writes, and reverts changes that other processes made to the maps and
    /// tc filters. Returns the number of entries and filters restored.
    pub(crate) fn repair(&mut self) -> usize {
        self.convert_filter_to_link();
        // Without flow accounting, no observer sweeps the table. The next call retries.
        if let Some((flows, _)) = &mut self.observed
            && flows.is_due(true)
        {
            let _ = flows.sweep(&mut |_, _| {});
        }
        let native = self.native.as_mut().map_or(0, NativeRouting::repair);
        let maps = self.maps.repair() + self.fast_path.repair() + self.policies.repair();
        maps + native + self.udp_flows.repair() + self.repair_filters()
    }

    /// Returns a message for each map that is full or out of sync.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.maps.problems();
        problems.extend(self.fast_path.problems());
        problems.extend(self.native.iter().flat_map(NativeRouting::problems));
        problems.extend(self.policies.problems());
        problems.extend(self.udp_flows.problems());
        problems
    }
}

impl Drop for BpfDatapath {
    fn drop(&mut self) {
        self.release_attachments();
        remove_unused(&self.pins);
    }
}

#[cfg(test)]
mod tests;
