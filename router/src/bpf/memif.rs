//! Loads and runs the programs for memif (`router/bpf/memif_*.bpf.c`).

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use ipnet::IpNet;
use libbpf_rs::libbpf_sys::{bpf_prog_test_run_opts, bpf_test_run_opts};
use libbpf_rs::{MapCore, MapFlags, Object, OpenObject};
use zerocopy::{FromZeros, IntoBytes};

use super::BpfDatapath;
use super::gauges::MapGauge;
use super::keys::to_mapped_octets;
use super::libbpf::SharedMaps;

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
    pub(crate) header: [u8; 48],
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
    header, addresses, bytes, packets, ifindex, vni, interface_id, ports, protocol, len, ack
} }

/// One worker's access to the flow table.
#[derive(Debug)]
pub(crate) struct LeaseProgram(OwnedFd);

impl LeaseProgram {
    /// Returns 0 for a refusal, 1 for a plain flow, 2 for one to a pod under a policy, and more if
    /// the request's `header` now has a NAT. Only the worker may pass a `len` other than 0.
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
        &mut self,
        count: usize,
    ) -> Result<Vec<Arc<LeaseProgram>>, String> {
        let elf = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/memif_leases.bpf.o"));
        let maps = self.memif_maps.take().ok_or("memif is off")??;
        let load = |_| {
            let object = maps.load(elf, |it| {
                create_maps(it, &[".rodata", "route_cache", "scratch_space"])
            })?;
            Ok(Arc::new(LeaseProgram(only_program(&object)?)))
        };
        (0..count).map(load).collect()
    }
}

/// Loads the program that steers between a TAP device and an interface. Also returns the gauges of
/// its maps, whose names have `host_ifindex`, because each pod has its own.
pub(crate) fn load_memif_steering(
    tap: u32,
    interface: u32,
    to_ingress: bool,
    port_bits: &[u8],
    prefixes: &[IpNet],
    host_ifindex: u32,
) -> Result<(OwnedFd, Vec<Arc<MapGauge>>), String> {
    let elf = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/memif_tap.bpf.o"));
    let object = SharedMaps::default().load(elf, |it| {
        create_maps(it, &["memif_config", "memif_fragments", "memif_prefixes"])
    })?;
    let config = [[tap, interface, to_ingress.into()].as_bytes(), port_bits].concat();
    let map = |name: &str| {
        let found = object.maps().find(|it| it.name() == name);
        found.ok_or("the object is incomplete")
    };
    (map("memif_config")?.update(&[0; 4], &config, MapFlags::ANY)).map_err(|e| e.to_string())?;
    let trie = map("memif_prefixes")?;
    for prefix in prefixes {
        let bits = 128 - u32::from(prefix.max_prefix_len() - prefix.prefix_len());
        let key = [bits.as_bytes(), &to_mapped_octets(prefix.network())].concat();
        (trie.update(&key, &[1], MapFlags::ANY)).map_err(|e| e.to_string())?;
    }
    let path = |name| format!("memif/{host_ifindex}/{name}");
    let trie_gauge = MapGauge::new(&path("memif_prefixes"), trie.max_entries() as usize);
    trie_gauge.set(prefixes.len());
    let fragments = MapGauge::counted(&path("memif_fragments"), map("memif_fragments")?.as_fd());
    let gauges = fragments.into_iter().chain([trie_gauge]).collect();
    Ok((only_program(&object)?, gauges))
}

fn create_maps(object: &mut OpenObject, names: &[&str]) -> libbpf_rs::Result<()> {
    (object.maps_mut())
        .filter(|map| {
            names
                .iter()
                .any(|it| map.name().to_string_lossy().ends_with(it))
        })
        .try_for_each(|mut map| map.set_autocreate(true))
}

fn only_program(object: &Object) -> Result<OwnedFd, String> {
    let program = object.progs().next().ok_or("the object is incomplete")?;
    program
        .as_fd()
        .try_clone_to_owned()
        .map_err(|e| e.to_string())
}
