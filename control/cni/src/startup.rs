//! The file `NODE.starting`, in which an agent says why it has no control socket yet.
//!
//! The agent holds a lock on the file, so the file of a killed agent is ignored.

use std::cell::RefCell;
use std::fs::{self, File, TryLockError};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use viaduct_mounts::state_files;

const EXTENSION: &str = "starting";

/// Returns the path of a node's file in the runtime directory.
pub fn path(directory: &Path, node: &str) -> PathBuf {
    directory.join(format!("{node}.{EXTENSION}"))
}

/// The agent's handle to its file. Dropping it removes the file.
#[derive(Debug)]
pub struct StartupNote {
    path: PathBuf,
    locked: RefCell<Option<File>>,
}

impl StartupNote {
    /// The reason of an agent that waits for nothing.
    pub const BUSY: &str = "it needs a few seconds";

    /// Records that the agent of `node` is starting.
    pub fn new(directory: &Path, node: &str) -> Self {
        let this = Self {
            path: path(directory, node),
            locked: RefCell::default(),
        };
        this.set(Self::BUSY);
        this
    }

    /// Records what the agent waits for. A failure to write only makes messages less helpful.
    pub fn set(&self, reason: &str) {
        let replaced = state_files::replace_with(&self.path, 0o644, |file| {
            file.get_ref().try_lock()?;
            file.write_all(reason.as_bytes())
        });
        if let Ok(file) = replaced {
            self.locked.replace(Some(file));
        }
    }
}

impl Drop for StartupNote {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Describes the agent of `node`, or of any node, if that agent is starting.
pub fn describe(directory: &Path, node: Option<&str>) -> Option<String> {
    fs::read_dir(directory).ok()?.flatten().find_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let name = name.strip_suffix(EXTENSION)?.strip_suffix('.')?;
        node.is_none_or(|it| it == name).then_some(())?;
        let mut file = File::open(entry.path()).ok()?;
        matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)).then_some(())?;
        let mut reason = String::new();
        file.read_to_string(&mut reason).ok()?;
        Some(format!("the agent on node {name} is starting: {reason}"))
    })
}
