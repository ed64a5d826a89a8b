//! The map of flows that the kernel has allowed under network policies (`router/bpf/policy.h`).
//! Only the eBPF programs write it, except in test runs.

use std::io;
use std::net::SocketAddr;

use aya::{Ebpf, Pod};
use viaduct_fib::Protocol;

use super::kernel_nat::BpfFlowTuple;
use super::maps::BpfMap;
use super::mirror::MapOps;
use super::nat_offload::flow_tuple;
use crate::error::RouterError;
use crate::sys::coarse_now;

/// The state of an allowed flow (`struct allowed_flow_entry`).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AllowedFlowEntry {
    since: u64,
    turn: u64,
    policies: u32,
    over: u32,
}

// SAFETY: it is plain data without padding (24 bytes).
unsafe impl Pod for AllowedFlowEntry {}

/// The BPF map of flows that network policies allow.
pub(super) struct AllowedFlows(BpfMap<BpfFlowTuple, AllowedFlowEntry>);

impl AllowedFlows {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf) -> Result<Self, RouterError> {
        BpfMap::from_ebpf(ebpf, "permitted").map(Self)
    }

    /// Inserts one direction of a UDP flow into the map, as if the kernel had just allowed the flow
    /// under generation 0 (the first version) of the network policies.
    pub(super) fn simulate_allow(&mut self, from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        let since = coarse_now().0;
        let permit = AllowedFlowEntry {
            since,
            turn: since,
            policies: 0,
            over: 0,
        };
        self.0.put(&flow_tuple(Protocol::Udp, from, to), &permit)
    }
}
