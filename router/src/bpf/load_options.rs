//! The settings with which the forwarding programs are loaded: their globals and their maps' sizes.

use std::path::Path;
use std::time::Duration;

use aya::{Ebpf, EbpfLoader};
use viaduct_fib::{
    ALLOWED_PRIORITY, BACKEND_HASH_SEED, CONNTRACK_MARK, DNAT_MARK, EGRESS_MARK,
    FAST_PATH_SNAT_PORTS, FLOW_MARK, KNOWN_SENDER_MARK, NAT_REPLY_MARK, POD_DNAT_MARK,
    REVERSE_NAT_MARK, VALIDATED_MARK,
};

use super::{
    MAX_INTERFACES, MAX_NEXT_HOPS, failed, flow_resize, format_error_chain, kernel_at_least,
    max_queue_wait, nodeport, object, reset_timeout, small_maps, udp_flows,
};
use crate::error::RouterError;
use crate::upcall;
use crate::xsk::has_multi_buffer;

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
    /// Lets the programs enforce bandwidth limits.
    pub(crate) limits: bool,
    /// Steers leased flows to memif pods at tc.
    pub(crate) memif: bool,
    /// The size of the flow table, unless it is [`MIN_DEFAULT_FLOWS`].
    pub(crate) max_flows: Option<u32>,
}

/// The smallest size of the flow table, unless one is configured.
pub const MIN_DEFAULT_FLOWS: u32 = 131_072;

/// Load-time settings of the forwarding programs.
#[derive(Clone, Copy)]
pub(crate) struct BpfLoadOptions {
    /// The size of the XSK map.
    pub(crate) slots: u32,
    pub(crate) workers: u32,
    pub(crate) heartbeat_timeout: Duration,
    pub(crate) features: BpfFeatures,
    pub(crate) observability: ObservabilityLevel,
    /// Lets the programs read kernel memory, which needs BTF.
    pub(crate) reads_kernel: bool,
}

impl BpfLoadOptions {
    pub(super) fn flow_capacity(&self) -> u32 {
        let wanted = self.features.max_flows.unwrap_or(MIN_DEFAULT_FLOWS);
        small_maps::limit().map_or(wanted, |it| it.min(wanted))
    }

    /// Loads the object. The maps that survive agent restarts are pinned in `pins`.
    pub(super) fn load(&self, pins: Option<&Path>, is_resizing: bool) -> Result<Ebpf, RouterError> {
        let mut loader = EbpfLoader::new();
        small_maps::configure(&mut loader);
        if let Some(pins) = pins {
            flow_resize::pin_maps(&mut loader, pins, is_resizing);
            reset_timeout::pin_map(&mut loader, pins);
        }
        nodeport::configure_maps(&mut loader, pins.filter(|_| self.features.node_ports));
        let native_peers = if self.features.native_routing {
            MAX_NEXT_HOPS
        } else {
            1
        };
        let timeout_ns = u64::try_from(self.heartbeat_timeout.as_nanos()).unwrap_or(u64::MAX);
        let max_wait = max_queue_wait().unwrap_or_default();
        let max_wait_ns = u64::try_from(max_wait.as_nanos()).unwrap_or(u64::MAX);
        let ports = FAST_PATH_SNAT_PORTS;
        let has_kfuncs = udp_flows::is_supported();
        let cast_id = (has_kfuncs && self.reads_kernel)
            .then(object::rdonly_cast_id)
            .flatten();
        loader
            .override_global("heartbeat_timeout_ns", &timeout_ns, true)
            .override_global("max_queue_wait_ns", &max_wait_ns, true)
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
            .override_global("has_rdonly_cast", &u32::from(cast_id.is_some()), true)
            .override_global("has_multi_buffer", &u32::from(has_multi_buffer()), true)
            .override_global("upcall_max_frame_len", &upcall::max_frame_len(), true)
            .override_global("has_memif", &u32::from(self.features.memif), true)
            .override_global("has_5_13", &u32::from(kernel_at_least(5, 13)), true)
            .override_global("has_7_3", &u32::from(kernel_at_least(7, 3)), true)
            .override_global("has_nodeport", &u32::from(self.features.node_ports), true)
            .override_global(
                "locks_all_pods",
                &u32::from(self.features.locks_all_pods),
                true,
            )
            .override_global("enforces_limits", &u32::from(self.features.limits), true)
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
            .override_global("egress_mark", &EGRESS_MARK, true)
            .override_global("reverse_nat_mark", &REVERSE_NAT_MARK, true)
            .map_max_entries("flow_table", self.flow_capacity())
            .map_max_entries("xsks", self.slots)
            .map_max_entries("queue_credits", self.slots)
            .map_max_entries("native_peers", native_peers)
            .map_max_entries("native_leases", 2 * native_peers)
            .map_max_entries("upcall_shares", self.workers.saturating_mul(MAX_INTERFACES))
            .load(&object::forwarding_programs(
                has_multi_buffer(),
                has_kfuncs,
                cast_id,
            ))
            .map_err(|e| failed("cannot load the BPF programs")(format_error_chain(&e)))
    }
}
