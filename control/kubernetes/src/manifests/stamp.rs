//! Detects changes to a file without reading it.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

/// A fingerprint that changes with a file's content or permissions. `None` if `stat` fails.
pub(super) type Stamp = Option<(u64, u64, u64, [i64; 4])>;

pub(super) fn stamp(it: &Metadata) -> (u64, u64, u64, [i64; 4]) {
    let times = [it.mtime(), it.mtime_nsec(), it.ctime(), it.ctime_nsec()];
    (it.dev(), it.ino(), it.size(), times)
}
