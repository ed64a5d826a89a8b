//! Reads the fixtures of each release, and tracks which ones a test has read.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use serde_json::Value;

/// The directory that held the nodes' files when the fixtures were recorded.
pub(super) const RECORDED_ROOT: &str = "/run/compat";
/// The name of the gossip cluster in which the fixtures were recorded.
pub(super) const CLUSTER: &str = "compat";

/// The fixtures of one release.
pub(super) struct Release {
    directory: PathBuf,
    read: RefCell<BTreeSet<String>>,
}

/// Returns every release that has recorded fixtures. The fixtures of release a9f2b56 are read
/// separately, by `tests/compat/first_release.rs`.
pub(super) fn releases() -> impl Iterator<Item = Release> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat");
    let mut directories = entries(&root);
    directories.retain(|it| it.is_dir() && !it.ends_with("record") && !it.ends_with("a9f2b56"));
    assert!(!directories.is_empty(), "no release in {}", root.display());
    directories.into_iter().map(|directory| {
        println!("release {}", directory.display());
        Release {
            directory,
            read: RefCell::default(),
        }
    })
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).expect("a directory");
    entries.map(|it| it.expect("an entry").path()).collect()
}

impl Release {
    /// Lists the fixtures whose path starts with `prefix`, in sorted order.
    pub(super) fn files(&self, prefix: &str) -> BTreeSet<String> {
        let mut files = BTreeSet::new();
        let mut pending = vec![self.directory.clone()];
        while let Some(path) = pending.pop() {
            if path.is_dir() {
                pending.extend(entries(&path));
            } else if let Ok(name) = path.strip_prefix(&self.directory) {
                files.insert(name.display().to_string());
            }
        }
        files.retain(|it| it.starts_with(prefix));
        files
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.directory.join(name).exists()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.read.borrow_mut().insert(name.to_owned());
        self.directory.join(name)
    }

    pub(super) fn text(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    pub(super) fn json(&self, name: &str) -> Value {
        serde_json::from_str(&self.text(name)).expect("JSON")
    }

    /// Returns the content of a binary file, which is stored as `NAME.hex`.
    pub(super) fn binary(&self, name: &str) -> Vec<u8> {
        unhex(&self.text(&format!("{name}.hex")).replace('\n', ""))
    }

    pub(super) fn assert_read(&self, prefix: &str) {
        let (files, read) = (self.files(prefix), self.read.borrow());
        let unread: Vec<_> = files.difference(&read).collect();
        assert!(unread.is_empty(), "the check did not read {unread:?}");
    }
}

pub(super) fn unhex(text: &str) -> Vec<u8> {
    HEXLOWER.decode(text.as_bytes()).expect("hexadecimal")
}
