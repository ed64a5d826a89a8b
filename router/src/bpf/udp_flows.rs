//! Loads and configures the program that opens UDP flows (`router/bpf/services/udp_flows.bpf.c`).

use std::os::fd::AsFd;
use std::time::Duration;
use std::{fs, mem};

use aya::Ebpf;
use libbpf_rs::MapCore;
use nix::time::ClockId;
use viaduct_ir::{FastPathBackends, Frontend, Protocol};

use super::backend_slots::BackendSlots;
use super::flow_timeouts::conntrack_sysctl;
use super::gauges::{LruGauges, MapGauge};
use super::libbpf::{SharedMaps, set_program};
use super::maps::{MirroredArray, RepairMap};
use super::{BpfDatapath, failed, has_btf, kernel_at_least};
use crate::error::RouterError;

const OWN_MAPS: [&str; 1] = ["udp_backoffs"];
const SHARED_MAPS: [&str; 20] = [
    "backend_slots",
    "cluster",
    "egress_rules",
    "evicted_flows",
    "flow_config",
    "flow_table",
    "flow_usage",
    "identities",
    "ingress_rules",
    "lengths_in_use",
    "locals",
    "next_hops",
    "overlays",
    "policies",
    "pod_interfaces",
    "remotes",
    "ruleset_epoch",
    "scratch_space",
    "udp_config",
    "udp_programs",
];
/// In seconds. A conntrack entry must outlive the fast path's entries.
const OFFLOAD_EXPIRY: u32 = 3;

/// `struct udp_config`.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
struct UdpConfig {
    timeout_ms: u32,
    min_stream_jiffies: u32,
    has_services: u32,
}
bpf_struct! { UdpConfig = udp_config { timeout_ms, min_stream_jiffies, has_services } }

impl UdpConfig {
    /// Reads conntrack's UDP timeout. Returns `None` if it rules the fast path out.
    fn from_sysctls() -> Option<Self> {
        let timeout = conntrack_sysctl("udp_timeout").filter(|it| *it > OFFLOAD_EXPIRY)?;
        let stream = Duration::from_secs(conntrack_sysctl("udp_timeout_stream")?.into());
        let jiffy = Duration::from(ClockId::CLOCK_MONOTONIC_COARSE.res().ok()?);
        let jiffies = (stream * 3 / 4).as_nanos().checked_div(jiffy.as_nanos())?;
        Some(Self {
            min_stream_jiffies: jiffies.try_into().ok()?,
            timeout_ms: timeout.saturating_mul(1000),
            has_services: 0,
        })
    }
}

/// Returns whether the kernel may be able to run the program. Older kernels lack the kfuncs, or give
/// a new entry the wrong status or timeout.
pub(super) fn is_supported() -> bool {
    let jit = fs::read_to_string("/proc/sys/net/core/bpf_jit_enable");
    kernel_at_least(6, 6) && has_btf() && !jit.is_ok_and(|it| it.trim() == "0")
}

pub(super) struct UdpFlows {
    /// `None` if the kernel is too old, and after the one attempt to load the program.
    shared_maps: Option<SharedMaps>,
    /// `None` until the program is loaded.
    gauges: Option<LruGauges>,
    /// Whether nftables has the same Services.
    services_are_current: bool,
    /// Whether the conntrack quota has to see every new flow.
    is_paused: bool,
    /// `None` while the fast path opens no flows.
    limits: Option<UdpConfig>,
    config: MirroredArray<UdpConfig>,
    services: BackendSlots,
}

impl UdpFlows {
    /// Call this before any map is taken out of `ebpf`.
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        let shared_maps = is_supported().then(|| SharedMaps::new(ebpf, &SHARED_MAPS));
        Ok(Self {
            shared_maps: (shared_maps.transpose())
                .map_err(failed("cannot load the BPF programs"))?,
            gauges: None,
            services_are_current: false,
            is_paused: false,
            limits: None,
            config: MirroredArray::from_ebpf(ebpf, "udp_config")?,
            services: BackendSlots::from_ebpf(ebpf)?,
        })
    }

    /// Loads and attaches the program, if the kernel is new enough. Only the first call tries.
    pub(super) fn start(&mut self, ebpf: &Ebpf) -> Result<(), RouterError> {
        if let Some(maps) = self.shared_maps.take() {
            let gauges =
                attach(&maps, ebpf).map_err(failed("cannot load the program for UDP flows"))?;
            self.gauges = Some(gauges);
            self.repair();
        }
        Ok(())
    }

    fn write_config(&mut self) {
        let has_services = self.services_are_current
            && !self.is_paused
            && self.services.used_by_udp > 0
            && self.services.map.problem().is_none();
        let config = self.limits.map(|it| UdpConfig {
            has_services: has_services.into(),
            ..it
        });
        let _ = self.config.set(0, config.unwrap_or_default(), "");
    }

    /// Rereads the sysctls, and repairs the maps. Returns the number of entries restored.
    pub(super) fn repair(&mut self) -> usize {
        let repaired = self.config.repair() + self.services.map.repair();
        if self.gauges.is_some() {
            self.limits = UdpConfig::from_sysctls();
        }
        self.write_config();
        repaired
    }

    /// Returns a message for each map that is out of sync.
    pub(super) fn problems(&self) -> impl Iterator<Item = String> {
        self.config
            .problem()
            .into_iter()
            .chain(self.services.map.problem())
    }
}

fn attach(maps: &SharedMaps, ebpf: &Ebpf) -> Result<LruGauges, String> {
    let elf = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/udp_flows.bpf.o"));
    let object = maps.load(elf, |object| {
        (object.maps_mut())
            .filter(|map| OWN_MAPS.iter().any(|it| map.name() == *it))
            .try_for_each(|mut map| map.set_autocreate(true))
    })?;
    let program = object.progs().next().ok_or("the object is incomplete")?;
    let caller = ebpf.program("viaduct_tc_pod").and_then(|it| it.fd().ok());
    let caller = caller.ok_or("the pods' program is not loaded")?;
    // The slots of `enum udp_program`. The program comes last, because it needs its caller.
    set_program(&object, "udp_programs", 1, caller.as_fd())?;
    set_program(&object, "udp_programs", 0, program.as_fd())?;
    let gauge =
        |name: &str| MapGauge::counted(name, object.maps().find(|it| it.name() == name)?.as_fd());
    Ok(OWN_MAPS.into_iter().filter_map(gauge).collect())
}

impl BpfDatapath {
    /// Returns whether the map of backends has no failed write, and so no stale entry.
    pub(crate) fn backends_are_in_sync(&self) -> bool {
        self.udp_flows.services.map.problem().is_none()
    }

    /// Returns whether a frontend is in the map and, for UDP, whether flows are opened.
    pub(crate) fn has_frontend(&self, at: &Frontend) -> bool {
        let flows = &self.udp_flows;
        flows.services.counts.contains_key(at)
            && (at.protocol != Protocol::Udp || flows.limits.is_some())
    }

    /// Sets whether the fast path opens UDP flows to Services, or leaves them to the kernel.
    pub fn allow_udp_services(&mut self, is_allowed: bool) {
        self.udp_flows.services_are_current = is_allowed;
        self.udp_flows.write_config();
    }

    /// Sets whether new UDP flows go to the kernel, so that the conntrack quota counts them.
    pub fn pause_udp_flows(&mut self, is_paused: bool) {
        if mem::replace(&mut self.udp_flows.is_paused, is_paused) != is_paused {
            self.udp_flows.write_config();
        }
    }

    /// Writes the backends, and starts opening UDP flows once a Service needs that.
    pub(crate) fn write_backends(
        &mut self,
        backends: &FastPathBackends,
    ) -> Result<(), RouterError> {
        self.udp_flows.services.set(backends);
        let is_needed = self.udp_flows.services.used_by_udp > 0;
        // The nftables table loads the modules that have the kfuncs.
        if is_needed && self.has_ruleset() {
            self.udp_flows.start(&self.ebpf)?;
        }
        Ok(())
    }
}
