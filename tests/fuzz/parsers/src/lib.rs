//! Fuzz targets for the parsers of protocols, state files and manifests. Start at [`TARGETS`].
//!
//! This crate is separate from `viaduct-fuzz`, which is optimised and so compiles more slowly.
#![forbid(unsafe_code)]

mod bfd;
mod bgp;
mod cni;
mod config;
mod control;
mod dns;
mod gossip_files;
mod included;
mod neighbour;
mod objects;
mod proxy;
mod state_files;

use std::fs;
use std::path::PathBuf;

use tempfile::TempDir;

// The included files expect these modules at the root of their crate.
use self::included::{counters, decode, environment, netconf, parse, query};
mod util {
    pub(crate) use crate::included::files;
}

/// Passes an input to a parser, and panics if an invariant is violated. Returns whether the parser
/// accepted the input.
pub type Check = fn(&[u8]) -> bool;

/// The targets, by the name of their directory in `tests/fuzz/corpus/`.
pub const TARGETS: &[(&str, Check)] = &[
    ("bfd", bfd::check),
    ("bgp", bgp::check),
    ("cluster", objects::check_cluster_cache),
    ("cni", cni::check),
    ("commands", state_files::check_commands),
    ("config", config::check),
    ("control", control::check),
    ("dns", dns::check),
    ("identity", gossip_files::check_identity),
    ("leases", state_files::check_leases),
    ("manifest-cache", objects::check_manifest_cache),
    ("manifests", objects::check_manifest),
    ("neighbour", neighbour::check),
    ("proxy", proxy::check),
    ("records", gossip_files::check_records),
    ("settings", state_files::check_settings),
];

/// The name of the local node, as in the corpus.
const NODE: &str = "node-a";

/// A temporary directory for the files of one input.
struct Scratch(TempDir);

impl Scratch {
    /// Creates the directory in memory if possible, because state files are written with fsync.
    fn new() -> Self {
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        Self(directory.expect("a temporary directory"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Writes a file and its missing parent directories. Returns the file's path.
    fn write(&self, name: &str, content: &[u8]) -> PathBuf {
        let path = self.path(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(&path, content).expect("written");
        path
    }
}
