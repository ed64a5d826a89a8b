//! The datapath: the eBPF fast path and the AF_XDP workers.
//!
//! [`Router`] loads the eBPF programs, attaches them to interfaces, mirrors the FIB into their maps
//! and runs the workers. Each worker polls its AF_XDP rings ([`xsk`]) and calls [`forward()`],
//! which turns a [`Frame`] into a [`Verdict`]. [`explain()`] is a dry run of the same code.
//! [`SocketLb`] implements socket load balancing, and [`DsrBalancer`] direct server return.
//! [`EncryptionSteering`] passes the traffic between nodes to WireGuard.
//!
//! Start reading at `forward/` for packet handling, and at `router/` for the control plane's API.
//! `docs/internals/datapath.md` describes the design.
#![deny(unsafe_code)]
#![expect(
    clippy::vec_box,
    reason = "a boxed link crosses to its worker and back in one word, and is not moved among the others"
)]

#[macro_use]
#[path = "../bpf/layout.rs"]
mod layout;

mod backend_groups;
mod bpf;
mod clsact;
mod counters;
mod drop_reason;
mod dsr;
mod encryption;
mod error;
mod explain;
mod fd_limit;
mod flow_cache;
mod flow_tuple;
mod forward;
mod frame;
mod leases;
pub mod memif;
#[cfg(test)]
#[path = "../../tests/common/needs.rs"]
mod needs;
mod netlink;
mod netns;
mod observer;
mod pins;
mod router;
mod socket_lb;
mod sys;
mod tap;
mod tick;
mod tun;
mod upcall;
mod worker;
pub mod xsk;

pub use bpf::{
    BpfDatapath, BpfTestRunner, BpfVerdictCounts, ClusterPrefix, FastPathCounters, FastPathFib,
    FlowCounts, FlowKey, FlowOrigin, FlowUsage, MAX_SAMPLE_LEN, MIN_DEFAULT_FLOWS, MapGauge,
    NatCandidate, NatOffload, NativeChange, NativePath, NativeState, NodePortConnection,
    NodePortTable, ObservabilityLevel, OriginalTuple, PacketHandler, PacketSample, PolicyMaps,
    SampleFilter, TestProgram, TestRunVerdict, XdpMode, max_queue_wait, node_number,
    tunnels_big_tcp,
};
pub use counters::{InterfaceTotals, SocketTotals, WorkerTotals};
pub use drop_reason::DropReason;
pub use dsr::{BackendNodes, DsrBalancer, DsrDrops, DsrOptions};
pub use encryption::{
    EncryptionHeartbeat, EncryptionSteering, KernelPeer, KernelWireguard, NOTICE_LEN,
    NOTICE_PRIORITY, Notice, SteeringCounters, SteeringOptions, SteeringTable, check_encryption,
    remove_encryption,
};
pub use error::RouterError;
pub use explain::{EgressFrame, FastPathMiss, FastPathMode, ForwardingPrediction, explain};
pub use flow_cache::{FromPod, FromUnderlay, IngressSide};
pub use flow_tuple::FiveTuple;
pub use forward::{
    DEFAULT_NETWORK, Exception, Pipeline, Prefetched, Verdict, WorkerState, forward, originate,
    pod_pipeline, prepare_fragments, reply_with_icmp_error, underlay_pipeline,
};
pub use frame::Frame;
pub use observer::{Observer, ObserverWaker, WallClock};
pub use pins::{attached_program_ids, own_program_ids, remove_attachments};
pub use router::{
    AttachHook, AttachedInterface, Attachment, DatapathChoice, FallbackReason, NicProperties,
    PodAttachment, RetiredCounters, Router, RouterOptions, UpcallVeths, WorkerHealth,
    WorkerLiveness, WorkerPool, may_support_zero_copy, xdp_obstacle,
};
pub use socket_lb::{
    SocketLb, SocketLbChanges, SocketLbOptions, find_redirect_rules, netns_cookie_of,
};
pub use sys::{
    DeviceDriverInfo, denied_system_calls, device_driver_info, disable_tx_vlan_offload,
    netns_cookie, receive_pressure, set_tcp_md5_key, trim_heap,
};
pub use tap::Tap;
pub use tick::Tick;
pub use tun::check_tun;
#[doc(hidden)]
pub use worker::HandoffPair;
pub use worker::drop_samples::DropSample;
