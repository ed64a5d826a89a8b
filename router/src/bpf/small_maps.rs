//! Shrinks the largest maps for end-to-end tests.
//!
//! The kernel initialises every bucket or entry when it creates a map. At full size that is
//! a quarter of an agent's start, and a test run starts more than a thousand agents.

use aya::EbpfLoader;

const LARGE_MAPS: [&str; 8] = [
    "evicted_flows",
    "first_paths",
    "next_hops",
    "nodes",
    "pods",
    "remotes",
    "sources",
    "ecmp_paths",
];

/// In debug builds, returns the number in the environment variable `VIADUCT_TEST_MAP_ENTRIES`.
pub(super) fn limit() -> Option<u32> {
    let entries = std::env::var("VIADUCT_TEST_MAP_ENTRIES").ok();
    entries.filter(|_| cfg!(debug_assertions))?.parse().ok()
}

/// Applies the limit to the large maps other than the flow table.
pub(super) fn configure(loader: &mut EbpfLoader<'_>) {
    if let Some(entries) = limit() {
        for map in LARGE_MAPS {
            loader.map_max_entries(map, entries);
        }
    }
}
