//! Shrinks the largest maps for end-to-end tests.
//!
//! The kernel initialises every bucket or entry when it creates a map. At full size that is
//! a quarter of an agent's start, and a test run starts more than a thousand agents.

use aya::EbpfLoader;

const LARGE_MAPS: [&str; 8] = [
    "flow_table",
    "first_paths",
    "next_hops",
    "nodes",
    "pods",
    "remotes",
    "sources",
    "ecmp_paths",
];

/// In debug builds, limits the large maps to `VIADUCT_TEST_MAP_ENTRIES` entries, if that
/// environment variable holds a number.
pub(super) fn configure(loader: &mut EbpfLoader<'_>) {
    if !cfg!(debug_assertions) {
        return;
    }
    let entries = std::env::var("VIADUCT_TEST_MAP_ENTRIES").ok();
    if let Some(entries) = entries.and_then(|it| it.parse().ok()) {
        for map in LARGE_MAPS {
            loader.map_max_entries(map, entries);
        }
    }
}
