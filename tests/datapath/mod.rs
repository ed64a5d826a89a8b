//! Tests of forwarding between pods: the fast path, the workers and the kernel fallback.

mod antispoof;
mod big_tcp;
mod burst;
mod clsact;
mod conntrack_parity;
mod exceptions;
mod flow_lookups;
mod flow_table;
mod jumbo;
mod kernel_fallback;
mod maps;
mod memif;
mod nested_tunnels;
mod networks;
mod offloads;
mod overlay;
mod packet_order;
mod parity;
mod qos;
mod tc_programs;
mod traffic;
mod vxlan_validation;
