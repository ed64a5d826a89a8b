//! Loads the eBPF programs and manages their maps.
#![allow(unsafe_code)]

#[deny(unsafe_code)]
pub(crate) mod attach;
mod backend_slots;
mod capture;
mod dsr;
pub(crate) mod encryption;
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
mod layout1;
mod libbpf;
mod link;
mod lookup;
mod maps;
mod mirror;
mod nat_offload;
mod native;
mod nodeport;
mod object;
mod outcomes;
mod policy;
mod ruleset_epoch;
mod small_maps;
mod socket_lb;
mod steering;
mod test_run;
mod udp_flows;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aya::maps::Map;
use aya::programs::{Program, SchedClassifier, Xdp};
use aya::util::KernelVersion;
use aya::{Ebpf, EbpfLoader};
use viaduct_fib::{
    ALLOWED_PRIORITY, BACKEND_HASH_SEED, CONNTRACK_MARK, DNAT_MARK, FAST_PATH_SNAT_PORTS,
    FLOW_MARK, KNOWN_SENDER_MARK, NAT_REPLY_MARK, POD_DNAT_MARK, REVERSE_NAT_MARK, VALIDATED_MARK,
};

use self::attach::{AttachPoint, Attachment, egress_filter_devices};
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
use self::heartbeat::{HeartbeatMap, map_heartbeat};
pub(crate) use self::heartbeat::{MAX_WORKERS, WorkerHeartbeat};
pub(crate) use self::keys::{DeviceEntry, UpcallEntry, to_mapped_octets};
pub(crate) use self::link::{link_ifindex, replace_program};
use self::maps::{BpfArray, SteeringMaps};
pub use self::nat_offload::{NatCandidate, NatOffload, OriginalTuple};
pub use self::native::{NativeChange, NativePath, NativeState};
pub(crate) use self::native::{NativeRouting, ProbeLink};
pub use self::nodeport::{NodePortConnection, NodePortTable};
pub use self::outcomes::BpfVerdictCounts;
pub use self::policy::PolicyMaps;
pub(crate) use self::socket_lb::{
    GroupIndexKey, GroupMemberKey, L4Addr, ServiceMapEntry, SocketPeerKey, SocketPrograms,
    counting_pins,
};
pub use self::steering::ClusterPrefix;
pub use self::test_run::{BpfTestRunner, TestProgram, TestRunVerdict};
use self::udp_flows::UdpFlows;
use crate::error::RouterError;
use crate::pins::{owner, remove_unused};
use crate::upcall;
use crate::xsk::has_multi_buffer;

/// The number of port IDs that the maps can hold. Must match `router/bpf/fib.h`.
const MAX_PORTS: u32 = 4096;

/// The number of next hop IDs that the maps can hold. Must match `router/bpf/fib.h`.
const MAX_NEXT_HOPS: u32 = 65536;

/// XDP mode of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XdpMode {
    /// The program runs in the driver.
    Native,
    /// The program runs after the kernel has allocated an skb.
    Generic,
}

/// The level of flow observability that is enabled in the eBPF programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObservabilityLevel {
    /// No flow counting or packet capture.
    Off,
    /// Flows are counted.
    Flows,
    /// Flows are counted, and packets are copied while a capture is active.
    Packets,
}

/// The optional behaviour of the forwarding programs.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct BpfFeatures {
    /// Drops a dead worker's packets.
    pub(crate) fail_closed: bool,
    /// Lets the programs forward packets themselves.
    pub(crate) fast_path: bool,
    /// Lets them skip encapsulation.
    pub(crate) native_routing: bool,
    /// Lets them open external clients' connections.
    pub(crate) node_ports: bool,
    /// Lets the kernel forward no pod's packets without Viaduct's nftables table.
    pub(crate) locks_all_pods: bool,
    /// The size of the flow table, unless it is [`MIN_DEFAULT_FLOWS`].
    pub(crate) max_flows: Option<u32>,
}

/// The smallest size of the flow table, unless one is configured.
pub const MIN_DEFAULT_FLOWS: u32 = 131_072;

/// Load-time settings of the forwarding programs.
struct BpfLoadOptions<'a> {
    /// The directory in which to pin the maps that survive agent restarts.
    pins: Option<&'a Path>,
    /// The size of the XSK map.
    slots: u32,
    workers: u32,
    heartbeat_timeout_ns: u64,
    features: BpfFeatures,
    observability: ObservabilityLevel,
    reads_kernel: bool,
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

impl BpfLoadOptions<'_> {
    fn flow_capacity(&self) -> u32 {
        let wanted = self.features.max_flows.unwrap_or(MIN_DEFAULT_FLOWS);
        small_maps::limit().map_or(wanted, |it| it.min(wanted))
    }

    fn load(&self, is_resizing: bool) -> Result<Ebpf, RouterError> {
        let mut loader = EbpfLoader::new();
        small_maps::configure(&mut loader);
        if let Some(pins) = self.pins {
            flow_resize::pin_maps(&mut loader, pins, is_resizing);
        }
        nodeport::configure_maps(&mut loader, self.pins.filter(|_| self.features.node_ports));
        let native_peers = if self.features.native_routing {
            MAX_NEXT_HOPS
        } else {
            1
        };
        let ports = FAST_PATH_SNAT_PORTS;
        loader
            .override_global("heartbeat_timeout_ns", &self.heartbeat_timeout_ns, true)
            .override_global("fail_closed", &u32::from(self.features.fail_closed), true)
            .override_global("has_fast_path", &u32::from(self.features.fast_path), true)
            .override_global(
                "native_routing",
                &u32::from(self.features.native_routing),
                true,
            )
            .override_global(
                "counts_flows",
                &u32::from(self.observability >= ObservabilityLevel::Flows),
                true,
            )
            .override_global(
                "captures_packets",
                &u32::from(self.observability >= ObservabilityLevel::Packets),
                true,
            )
            .override_global("reads_kernel", &u32::from(self.reads_kernel), true)
            .override_global("has_multi_buffer", &u32::from(has_multi_buffer()), true)
            .override_global("upcall_max_frame_len", &upcall::max_frame_len(), true)
            .override_global("has_5_13", &u32::from(kernel_at_least(5, 13)), true)
            .override_global("has_7_3", &u32::from(kernel_at_least(7, 3)), true)
            .override_global("has_nodeport", &u32::from(self.features.node_ports), true)
            .override_global(
                "locks_all_pods",
                &u32::from(self.features.locks_all_pods),
                true,
            )
            .override_global("backend_hash_seed", &BACKEND_HASH_SEED, true)
            .override_global("first_snat_port", &u32::from(ports.start), true)
            .override_global("snat_port_count", &u32::from(ports.end - ports.start), true)
            .override_global("validated_mark", &VALIDATED_MARK, true)
            .override_global("known_sender_mark", &KNOWN_SENDER_MARK, true)
            .override_global("pod_dnat_mark", &POD_DNAT_MARK, true)
            .override_global("nat_reply_mark", &NAT_REPLY_MARK, true)
            .override_global("flow_mark", &FLOW_MARK, true)
            .override_global("allowed_priority", &ALLOWED_PRIORITY, true)
            .override_global("conntrack_mark", &CONNTRACK_MARK, true)
            .override_global("dnat_mark", &DNAT_MARK, true)
            .override_global("reverse_nat_mark", &REVERSE_NAT_MARK, true)
            .map_max_entries("flow_table", self.flow_capacity())
            .map_max_entries("xsks", self.slots)
            .map_max_entries("native_peers", native_peers)
            .map_max_entries("native_leases", 2 * native_peers)
            .map_max_entries("upcall_shares", self.workers.saturating_mul(MAX_PORTS))
            .load(&object::forwarding_programs(
                has_multi_buffer(),
                udp_flows::is_supported(),
            ))
            .map_err(|e| failed("cannot load the BPF programs")(format_error_chain(&e)))
    }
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
    heartbeat: Arc<HeartbeatMap>,
    pub(crate) pins: PathBuf,
    pub(crate) links: BTreeMap<(AttachPoint, u32), Attachment>,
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
    /// - `slots` is the size of the XSK map.
    /// - `flows` enables flow counting and packet capture.
    pub(crate) fn load(
        pins: &Path,
        unused: &[&str],
        (slots, workers): (u32, u32),
        heartbeat_timeout: Duration,
        mut features: BpfFeatures,
        flows: bool,
    ) -> Result<Self, RouterError> {
        // A previous agent's connections have to be forwarded until they are handed over.
        features.node_ports |=
            nodeport::pin_path(pins).exists() || layout1::node_ports::is_pinned(pins);
        // XDP cannot see offloaded VLAN tags without BTF, or if lockdown forbids reading kernel
        // memory.
        let reads_kernel = has_btf();
        let load = |reads_kernel| {
            let load = BpfLoadOptions {
                pins: Some(pins),
                slots,
                workers,
                heartbeat_timeout_ns: u64::try_from(heartbeat_timeout.as_nanos())
                    .unwrap_or(u64::MAX),
                features,
                observability: if flows {
                    ObservabilityLevel::Packets
                } else {
                    ObservabilityLevel::Off
                },
                reads_kernel,
            };
            Self::load_into(pins, &load, unused)
        };
        let mut loaded = load(reads_kernel);
        if reads_kernel && let Err(error) = loaded {
            loaded = load(false).map(|mut datapath| {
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

    fn load_into(
        pins: &Path,
        load: &BpfLoadOptions<'_>,
        unused: &[&str],
    ) -> Result<Self, RouterError> {
        fs::create_dir_all(pins).map_err(|e| {
            RouterError::new(
                format!("cannot create {}", pins.display()),
                format!("{e}; is a BPF filesystem mounted there? (mount -t bpf bpf /sys/fs/bpf)"),
            )
        })?;
        let is_upgrade = layout1::prepare_upgrade(pins);
        let old_flows = OldFlowTable::open(pins, load.flow_capacity());
        let mut ebpf = load.load(old_flows.is_some())?;
        let Some(Map::Array(data)) = ebpf.map("heartbeat") else {
            return Err(RouterError::new(
                "cannot load the BPF programs",
                "no heartbeat map",
            ));
        };
        let heartbeat = Arc::new(map_heartbeat(data)?);
        let udp_flows = UdpFlows::from_ebpf(&mut ebpf)?;
        let flows = Arc::new(FlowTable::from_ebpf(
            &mut ebpf,
            is_upgrade,
            old_flows.is_some(),
        )?);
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
            observed: Some((
                FlowSweeper::from_ebpf(&mut ebpf, &flows)?,
                SampleRing::from_ebpf(&mut ebpf)?,
            )),
            translations: Some(NatOffload::from_ebpf(&mut ebpf, &flows)?),
            exported_flows: layout1::exported_flows(&flows),
            flows,
            old_flows,
            load_warnings: kept_size.into_iter().collect(),
            ebpf,
            heartbeat,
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
            "last_gro",
            "queued_rounds",
            "handed",
            "upcall_usage",
            "upcall_shares",
            "scratch_space",
            "candidates",
            "evicted_flows",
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
        WorkerHeartbeat::new(&self.heartbeat, worker)
    }

    /// Retries failed BPF map writes, and reverts changes that other processes made to the maps and
    /// tc filters. Returns the number of entries and filters restored.
    pub(crate) fn repair(&mut self) -> usize {
        self.convert_filter_to_link();
        // Without flow accounting, no observer sweeps the table. The next call retries.
        if let Some((flows, _)) = &mut self.observed
            && flows.is_due(true)
        {
            let _ = flows.sweep(|_, _| {});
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
