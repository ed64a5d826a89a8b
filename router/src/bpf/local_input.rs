//! Attaches the interlock's program for packets to the host (`router/bpf/policy/local_input.bpf.c`).

use std::path::Path;

use aya::Ebpf;
use libbpf_rs::{NF_INET_LOCAL_IN, NFPROTO_IPV4, NFPROTO_IPV6};

use super::libbpf::SharedMaps;
use super::netfilter::NetfilterLinks;
use super::{BpfDatapath, failed, udp_flows};
use crate::error::RouterError;
use crate::pins::INTERLOCK_LINK;

/// Returns the maps that the program needs, or `None` if the kernel cannot run it.
pub(super) fn shared_maps(ebpf: &Ebpf) -> Result<Option<SharedMaps>, RouterError> {
    let maps = udp_flows::is_supported().then(|| SharedMaps::new(ebpf, &["interlocked"]));
    (maps.transpose()).map_err(failed("cannot load the BPF programs"))
}

fn attach(maps: &SharedMaps, pins: &Path) -> Result<(), String> {
    let elf = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/local_input.bpf.o"));
    let program = Some(maps.load(elf, |_| Ok(()))?);
    let prefix = INTERLOCK_LINK.to_owned();
    let mut links = NetfilterLinks::new(
        program,
        NF_INET_LOCAL_IN,
        &[NFPROTO_IPV4, NFPROTO_IPV6],
        prefix,
    );
    links.attach(pins).map_err(|e| e.to_string())
}

impl BpfDatapath {
    /// Attaches the program at the first call. It stays for as long as the forwarding programs.
    /// Later calls repeat the result.
    pub(crate) fn guard_local_input(&mut self) -> Result<(), RouterError> {
        if let Some(maps) = self.local_input_maps.take() {
            self.local_input = attach(&maps, &self.pins);
        }
        (self.local_input.clone())
            .map_err(failed("cannot attach the interlock's netfilter program"))
    }
}
