//! Finds the manifests that are not read because of their file name or directory.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::Read;
use std::mem::take;
use std::path::{Path, PathBuf};

use viaduct_model::{ObjectRef, Problem};

use super::reader::{self, ReadMode};
use super::stamp::{Stamp, stamp};
use super::text;

/// The effect that is reported for a skipped file.
pub(super) const NOT_READ: &str = "its objects are not in effect";
/// The number of bytes at the start of a file in which to look for objects.
const SAMPLE_BYTES: u64 = 64 << 10;
/// The maximum number of paths that one poll examines.
const MAX_PATHS: usize = 1000;

/// Returns whether `path` is a regular file with an object of a kind that Viaduct reads.
pub(crate) fn holds_objects(path: &Path) -> bool {
    let mut bytes = Vec::new();
    let sample = |file: File| file.take(SAMPLE_BYTES).read_to_end(&mut bytes);
    if !path.is_file() || File::open(path).and_then(sample).is_err() {
        return false;
    }
    let is_truncated = bytes.len() as u64 == SAMPLE_BYTES;
    let reading = reader::read(&text::decode(&bytes), None, ReadMode::Decode);
    !reading.store.lines.is_empty()
        || !reading.rejections.is_empty()
        || (is_truncated && reading.damage.iter().any(|it| !it.intents.is_empty()))
}

/// The files below a manifest directory that are not read.
#[derive(Debug, Default)]
pub(super) struct SkippedFiles {
    /// Each file's fingerprint, and whether it holds objects. A file is examined once it has stayed
    /// unchanged between two polls, so that temporary files are not reported.
    files: BTreeMap<PathBuf, (Stamp, Option<bool>)>,
    has_polled: bool,
    pub(super) problems: Vec<Problem>,
}

impl SkippedFiles {
    /// Examines `entries` of `root` and the files below them. `in_use` has the fingerprints of the
    /// files that are read, possibly through links. Returns whether the problems changed.
    pub(super) fn poll(&mut self, root: &Path, entries: Vec<PathBuf>, in_use: &[Stamp]) -> bool {
        let previous = take(&mut self.files);
        for (path, stamp) in files_below(entries) {
            let is_manifest = match previous.get(&path).filter(|it| it.0 == stamp) {
                _ if in_use.contains(&stamp) => continue,
                Some((_, Some(known))) => Some(*known),
                None if self.has_polled => None,
                _ => Some(holds_objects(&path)),
            };
            self.files.insert(path, (stamp, is_manifest));
        }
        self.has_polled = true;
        let reported = take(&mut self.problems);
        let manifests = self.files.iter().filter(|(_, it)| it.1 == Some(true));
        self.problems = manifests.map(|(path, _)| problem(root, path)).collect();
        self.problems != reported
    }
}

/// Lists the files among and below `entries`. Leaves out hidden directories, such as `.git` and the
/// `..data` of a mounted ConfigMap, and follows only the directory links in `entries`.
fn files_below(entries: Vec<PathBuf>) -> Vec<(PathBuf, Stamp)> {
    let top_level = entries.len();
    let (mut queue, mut files) = (VecDeque::from(entries), Vec::new());
    for index in 0..MAX_PATHS {
        let Some(path) = queue.pop_front() else { break };
        let Ok(metadata) = fs::metadata(&path) else {
            continue;
        };
        if metadata.is_file() {
            files.push((path, Some(stamp(&metadata))));
        } else if !is_hidden(&path) && (index < top_level || !path.is_symlink()) {
            let children = fs::read_dir(&path).into_iter().flatten().flatten();
            let room = MAX_PATHS.saturating_sub(index + queue.len());
            queue.extend(children.take(room).map(|it| it.path()));
        }
    }
    files
}

fn is_hidden(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|it| it.as_encoded_bytes().starts_with(b"."))
}

fn problem(root: &Path, path: &Path) -> Problem {
    let rename = || "rename or remove the file".to_owned();
    let (cause, fix) = if path.parent() != Some(root) {
        let fix = format!("move the file to {}, or remove it", root.display());
        ("subdirectories are not read", fix)
    } else if is_hidden(path) {
        ("the name starts with a dot", rename())
    } else {
        ("the name does not end in .yaml, .yml or .json", rename())
    };
    let mut name = path.display().to_string();
    if name.contains(char::is_control) {
        name = name.escape_debug().to_string();
    }
    Problem::new(
        ObjectRef::cluster_scoped("", "File", &name),
        "",
        cause,
        NOT_READ,
        fix,
    )
}
