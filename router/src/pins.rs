//! Finds and removes the eBPF state that outlives an agent: links and maps pinned in bpffs, and tc
//! filters.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use aya::programs::links::{FdLink, PinnedLink};

use crate::clsact;

/// Lists the pinned XDP and tcx links in a directory. The list is empty if the directory does not
/// exist.
pub(crate) fn link_pins(dir: &Path) -> io::Result<Vec<PathBuf>> {
    pins_with_prefix(dir, "link-")
}

/// Lists the BPF links and maps that are pinned in `dir` for socket load balancing. The result is
/// `[links, maps]`.
pub(crate) fn socket_pins(dir: &Path) -> io::Result<[Vec<PathBuf>; 2]> {
    Ok([
        pins_with_prefix(dir, SOCKET_LINK)?,
        pins_with_prefix(dir, SOCKET_MAP)?,
    ])
}

/// Lists the BPF links and maps that are pinned in `dir` for direct server return. The result is
/// `[links, maps]`.
pub(crate) fn dsr_pins(dir: &Path) -> io::Result<[Vec<PathBuf>; 2]> {
    Ok([
        pins_with_prefix(dir, DSR_LINK)?,
        pins_with_prefix(dir, DSR_MAP)?,
    ])
}

/// Removes the pins of a program's maps, unless it has a pinned link.
pub(crate) fn remove_unused_maps(dir: &Path, pins: io::Result<[Vec<PathBuf>; 2]>) {
    if let Ok([links, maps]) = pins
        && links.is_empty()
    {
        for map in maps {
            let _ = fs::remove_file(map);
        }
        remove_empty_dirs(dir);
    }
}

/// The name prefix of the pinned links of direct server return (DSR).
pub(crate) const DSR_LINK: &str = "dsr-link-";
pub(crate) const DSR_MAP: &str = "dsr-map-";
/// The name prefix of the pinned links of the encryption programs.
pub(crate) const ENCRYPTION_LINK: &str = "encryption-link-";
pub(crate) const INTERLOCK_LINK: &str = "interlock-link-";
pub(crate) const SOCKET_LINK: &str = "sockets-link-";
pub(crate) const SOCKET_MAP: &str = "sockets-map-";
/// The name prefix of the forwarding programs' pinned maps.
pub(crate) const FORWARDING_MAP: &str = "hooks-map-";

pub(crate) fn pins_with_prefix(dir: &Path, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut pins = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            pins.push(entry.path());
        }
    }
    Ok(pins)
}

/// Returns the name of the node that owns a bpffs pin directory. The directory is named after that
/// node.
pub(crate) fn owner(dir: &Path) -> &str {
    let name = dir.file_name().and_then(|name| name.to_str());
    name.unwrap_or_default()
}

/// Returns the IDs of the programs in the XDP and tcx links pinned in `dir`.
pub(crate) fn pinned_programs(dir: &Path) -> Vec<u32> {
    let pins = link_pins(dir).unwrap_or_default();
    let links = pins.iter().filter_map(|pin| PinnedLink::from_pin(pin).ok());
    links
        .filter_map(|link| FdLink::from(link).info().ok())
        .map(|info| info.program_id())
        .collect()
}

/// Returns the IDs of the XDP and tc programs attached by the agent whose pin directory is `dir`.
/// The result covers the agent's pinned BPF links, and the agent's tc filters in the current
/// network namespace.
pub fn attached_program_ids(dir: &Path) -> Vec<u32> {
    let mut programs = pinned_programs(dir);
    let filters = clsact::list_by_owner(owner(dir)).unwrap_or_default();
    programs.extend(filters.iter().map(|filter| filter.program));
    programs
}

/// Like [`attached_program_ids`], but with every program that shares their maps. That includes
/// the generic XDP programs, whose links are not pinned.
pub fn own_program_ids(dir: &Path) -> Vec<u32> {
    let mut programs = attached_program_ids(dir);
    let maps = map_ids(&programs);
    for program in aya::programs::loaded_programs().filter_map(Result::ok) {
        let used = program.map_ids().ok().flatten().unwrap_or_default();
        if used.iter().any(|it| maps.contains(it)) {
            programs.push(program.id());
        }
    }
    programs
}

/// Returns the IDs of the maps that these programs use.
pub(crate) fn map_ids(programs: &[u32]) -> BTreeSet<u32> {
    let loaded = aya::programs::loaded_programs().filter_map(Result::ok);
    (loaded.filter(|it| programs.contains(&it.id())))
        .flat_map(|it| it.map_ids().ok().flatten().unwrap_or_default())
        .collect()
}

/// Removes the links, maps and tc filters left by a stopped agent whose pin directory is `dir`.
/// Returns the number of links and filters removed.
///
/// # Errors
/// Fails if a pin or filter cannot be listed or removed.
pub fn remove_attachments(dir: &Path) -> io::Result<usize> {
    let mut links = link_pins(dir)?;
    links.extend(pins_with_prefix(dir, INTERLOCK_LINK)?);
    let mut maps = pins_with_prefix(dir, FORWARDING_MAP)?;
    for [more_links, more_maps] in [socket_pins(dir)?, dsr_pins(dir)?] {
        links.extend(more_links);
        maps.extend(more_maps);
    }
    // Removing a link's pin detaches it.
    for pin in links.iter().chain(&maps) {
        fs::remove_file(pin)?;
    }
    let filters = clsact::list_by_owner(owner(dir))?;
    for filter in &filters {
        filter.remove()?;
    }
    remove_empty_dirs(dir);
    Ok(links.len() + filters.len())
}

/// Removes the forwarding programs' pinned maps and the interlock's link from `dir`, if none of
/// this node's links or tc filters remain. Then removes the directory if it is empty.
pub(crate) fn remove_unused(dir: &Path) {
    let links = link_pins(dir).is_ok_and(|links| links.is_empty());
    if links && clsact::list_by_owner(owner(dir)).is_ok_and(|filters| filters.is_empty()) {
        let pins = [FORWARDING_MAP, INTERLOCK_LINK].map(|it| pins_with_prefix(dir, it));
        for pin in pins.into_iter().flatten().flatten() {
            let _ = fs::remove_file(pin);
        }
    }
    remove_empty_dirs(dir);
}

/// Removes a pin directory and its parent, if they are empty.
pub(crate) fn remove_empty_dirs(dir: &Path) {
    let _ = fs::remove_dir(dir);
    if let Some(parent) = dir.parent() {
        let _ = fs::remove_dir(parent);
    }
}
