//! Loads and runs the program that grants leases (`router/bpf/workers/leases.bpf.c`).

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use libbpf_rs::libbpf_sys::{bpf_prog_test_run_opts, bpf_test_run_opts};
use zerocopy::FromZeros;

use super::BpfDatapath;
use super::libbpf::{create_maps, only_program};

pub(super) const SHARED_MAPS: [&str; 19] = [
    "capture_filter",
    "cluster",
    "ecmp_paths",
    "egress_rules",
    "first_paths",
    "flow_config",
    "flow_table",
    "generation",
    "heartbeat",
    "identities",
    "ingress_rules",
    "lengths_in_use",
    "locals",
    "next_hops",
    "policies",
    "pod_interfaces",
    "remotes",
    "ruleset_epoch",
    "vnis",
];

/// `struct lease_request`.
#[repr(C)]
#[derive(Clone, Copy, FromZeros)]
pub(crate) struct LeaseRequest {
    pub(crate) nat_addresses: [u8; 32],
    pub(crate) nat_ports: [u8; 4],
    pub(crate) releases: u32,
    pub(crate) addresses: [u64; 4],
    pub(crate) bytes: u64,
    pub(crate) packets: u32,
    pub(crate) ifindex: u32,
    pub(crate) vni: u32,
    pub(crate) interface_id: u32,
    pub(crate) ports: [u16; 2],
    pub(crate) protocol: u32,
    pub(crate) len: u32,
    pub(crate) ack: u32,
}
bpf_struct! { LeaseRequest = lease_request {
    nat_addresses, nat_ports, releases, addresses, bytes, packets, ifindex, vni, interface_id, ports,
    protocol, len, ack
} }

/// One worker's access to the flow table.
#[derive(Debug)]
pub(crate) struct LeaseProgram(OwnedFd);

impl LeaseProgram {
    /// Returns an `enum admission`, and writes any NAT to the request. Only the worker may pass a
    /// `len` other than 0.
    pub(crate) fn request(&self, request: &mut LeaseRequest) -> u8 {
        self.run(request)
            .and_then(|it| it.try_into().ok())
            .unwrap_or(0)
    }

    /// Returns a hash of the versions of everything that a lease depends on.
    pub(crate) fn inputs(&self) -> Option<u32> {
        self.run(&mut LeaseRequest::new_zeroed())
    }

    fn run(&self, request: &mut LeaseRequest) -> Option<u32> {
        let (data, len) = (
            std::ptr::from_mut(request),
            size_of::<LeaseRequest>().try_into().ok()?,
        );
        let mut run = bpf_test_run_opts {
            sz: size_of::<bpf_test_run_opts>() as _,
            data_in: data.cast_const().cast(),
            data_size_in: len,
            data_out: data.cast(),
            data_size_out: len,
            ..Default::default()
        };
        // SAFETY: both pointers are to `request`, which has that length and is valid with any bytes.
        let result = unsafe { bpf_prog_test_run_opts(self.0.as_raw_fd(), &raw mut run) };
        (result == 0).then_some(run.retval)
    }
}

impl BpfDatapath {
    pub(crate) fn load_lease_programs(
        &self,
        count: usize,
    ) -> Result<Vec<Arc<LeaseProgram>>, String> {
        let elf = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/leases.bpf.o"));
        let maps = self.lease_maps.as_ref()?;
        let load = |_| {
            let object = maps.load(elf, |it| {
                create_maps(it, &[".rodata", "route_cache", "scratch_space"])
            })?;
            Ok(Arc::new(LeaseProgram(only_program(&object)?)))
        };
        (0..count).map(load).collect()
    }
}
