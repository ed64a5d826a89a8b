//! Loads the program that steers a memif pod's packets (`router/bpf/workers/memif_tap.bpf.c`).

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use ipnet::IpNet;
use libbpf_rs::{MapCore, MapFlags};
use zerocopy::IntoBytes;

use super::gauges::MapGauge;
use super::keys::to_mapped_octets;
use super::libbpf::{SharedMaps, create_maps, only_program};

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
