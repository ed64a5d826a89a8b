//! Tests of the paths between nodes: underlays, next hops, path MTU and native routing.

mod dual_stack;
mod interop;
mod narrow_path;
mod native_routing;
mod next_hops;
mod outer_ipv6;
mod path_mtu;
mod underlay;
mod underlay_kinds;
mod vxlan_device;
