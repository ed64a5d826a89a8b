//! Loads the program that corrects conntrack's timeout after an RST
//! (`router/bpf/services/reset_timeout.bpf.c`).

use std::os::fd::AsFd;
use std::path::Path;

use aya::{Ebpf, EbpfLoader};

use super::flow_timeouts::conntrack_sysctl;
use super::libbpf::{SharedMaps, set_program};
use super::{BpfDatapath, failed, udp_flows};
use crate::error::RouterError;
use crate::pins::FORWARDING_MAP;

const SLOTS: &str = "reset_program";

pub(super) fn pin_map(loader: &mut EbpfLoader<'_>, pins: &Path) {
    loader.map_pin_path(SLOTS, pins.join(format!("{FORWARDING_MAP}{SLOTS}-1")));
}

/// Returns the maps that the program needs, or `None` if the kernel cannot run it.
pub(super) fn shared_maps(ebpf: &Ebpf) -> Result<Option<SharedMaps>, RouterError> {
    let maps = udp_flows::is_supported().then(|| SharedMaps::new(ebpf, &[SLOTS, "flow_config"]));
    (maps.transpose()).map_err(failed("cannot load the BPF programs"))
}

fn load(maps: &SharedMaps) -> Result<(), String> {
    let elf = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/reset_timeout.bpf.o"));
    let object = maps.load(elf, |_| Ok(()))?;
    let program = object.progs().next().ok_or("the object is incomplete")?;
    set_program(&object, SLOTS, 0, program.as_fd())
}

impl BpfDatapath {
    /// Loads the program, once the nftables table has loaded the module with its kfuncs.
    ///
    /// # Errors
    /// Fails once if the kernel rejects the program. Conntrack then keeps its own timeouts.
    pub fn correct_reset_timeouts(&mut self) -> Result<(), RouterError> {
        let has_ruleset = self.has_ruleset();
        let maps = (self.reset_maps)
            .take_if(|_| has_ruleset && conntrack_sysctl("tcp_timeout_established").is_some());
        (maps.as_ref().map_or(Ok(()), load))
            .map_err(failed("cannot load the program for TCP resets"))
    }
}
