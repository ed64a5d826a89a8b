//! The reconciler: applies a node's desired pods and routes to the datapath and the kernel.
//! [`sources`] merges configuration, commands, gossip and Kubernetes into the desired state.
//! [`Agent`] starts from [`AgentOptions`], takes updates through an [`AgentHandle`] and watches
//! netlink events. Its pure core resolves next hops and programs the forwarding table
//! ([`viaduct_fib::FibPublisher`]) and the [`DataPlane`]. The kernel fallback (`fallback/`)
//! programs routes and VXLAN devices from the same state. Its sync pass also calls `firewall.rs`,
//! which installs the `ruleset/` and scans the `host_firewall/`, and sets the `sysctls/`. Start
//! reading at `event_loop/mod.rs`.

#![forbid(unsafe_code)]

mod binding;
mod cidr_overlaps;
mod data_plane;
pub mod egress;
mod encryption;
mod error;
mod event_loop;
mod fallback;
mod firewall;
mod host_firewall;
mod interval;
mod local_addresses;
mod netns_id;
mod next_hop;
mod observe;
mod options;
mod preview;
mod reconciler;
mod route_diff;
mod rules_first;
mod ruleset;
mod server_interface;
pub mod sources;
mod status;
mod sysctls;
#[cfg(test)]
mod testing;

pub use binding::{InterfaceBinding, InterfaceId};
pub use cidr_overlaps::CidrOverlaps;
pub use data_plane::{
    DataPlane, DataPlaneError, MemifPod, PodAttachParams, TrackedFlows, VethEnds,
};
pub use encryption::{EncryptingInterface, EncryptionOptions, PeerFrontends};
pub use error::AgentError;
pub use event_loop::{Agent, AgentHandle};
pub use fallback::{
    FallbackError, GATEWAY_V4, GATEWAY_V6, Leftovers, LeftoversError, has_fallback,
    preflight_problems,
};
pub use netns_id::NetnsId;
pub use next_hop::overlay_mtu;
pub use options::{
    AgentOptions, FallbackOptions, HostPort, InterfaceOptions, NetworkOptions, OptionsError,
    RouteOptions, UnderlayAddresses, UnderlayOptions,
};
pub use preview::{StartupPreview, preview};
pub use ruleset::deny_counters::{DenyCounter, DropCounters, drop_counters};
pub use ruleset::render::ruleset;
pub use server_interface::{
    ServerInterfaceError, ensure_server_interface, remove_server_interface,
};
pub use status::{
    AgentStatus, FallbackStatus, FirstHop, InterfaceState, InterfaceStatus, MtuSource, NarrowPaths,
    RouteList, RouteState, RouteStatus, ShapingDrops, ShapingStatus, StatusHandle,
};
pub use sysctls::store::record_netns;
pub use viaduct_config::Endpoint;
