//! A copy of the checkpoint in kernel memory.
//!
//! The copy outlives the agent, does not depend on the runtime directory, and ends with the boot,
//! like the interfaces and routes that it describes. It lives in bpffs, which has no regular files
//! but does have symbolic links: the text is split over the targets of the links `0`, `1`, ….
//! Writing is not atomic. The checkpoint's checksum rejects a partial copy.
//!
//! The copy exists because labels, `hostPort`s and rate limits cannot be recovered from the
//! interfaces.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::PathBuf;
use std::{ffi::OsStr, fs, io};

use crate::util::files::is_trusted;

/// The size in bytes of one chunk of the checkpoint's backup copy. Each chunk is stored as the
/// target of a symbolic link, so the size must stay below `PATH_MAX`, which is 4,096.
const CHUNK: usize = 4000;

/// A backup copy of one node's checkpoint, stored in bpffs.
#[derive(Clone)]
pub(super) struct Mirror {
    directory: PathBuf,
    pins: PathBuf,
}

impl Mirror {
    /// Creates the mirror, which holds a backup copy of the checkpoint. The mirror's directory is
    /// next to the node's bpffs pin directory `pins`, and has the same name with a leading
    /// underscore. That name cannot collide with another node's pin directory, because no node name
    /// starts with an underscore.
    pub(super) fn beside(pins: PathBuf) -> Self {
        let name = pins.file_name().unwrap_or_default().display();
        Self {
            directory: pins.with_file_name(format!("_{name}")),
            pins,
        }
    }

    fn link(&self, number: usize) -> PathBuf {
        self.directory.join(number.to_string())
    }

    /// Returns the text of the checkpoint's backup copy. The text is empty if there is no copy.
    pub(super) fn read(&self) -> Vec<u8> {
        // Without pins the node was cleaned up, possibly by a release that knows no mirror.
        if !self.pins.exists() {
            return Vec::new();
        }
        let chunk = |number| {
            let link = self.link(number);
            // bpffs is world-writable unless it is mounted with `mode=`.
            let owner = fs::symlink_metadata(&link).ok()?.uid();
            let target = fs::read_link(link).ok().filter(|_| is_trusted(owner))?;
            Some(target.into_os_string().into_encoded_bytes())
        };
        (0..usize::MAX).map_while(chunk).flatten().collect()
    }

    /// Replaces the checkpoint's backup copy with `text`.
    pub(super) fn write(&self, text: &[u8]) -> io::Result<()> {
        self.clear();
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(&self.directory)?;
        let mut chunks = text.chunks(CHUNK).enumerate();
        chunks.try_for_each(|(number, chunk)| symlink(OsStr::from_bytes(chunk), self.link(number)))
    }

    /// Removes the checkpoint's backup copy. Also removes the enclosing bpffs directory if that
    /// directory is then empty.
    pub(super) fn remove(&self) {
        self.clear();
        if fs::remove_dir(&self.directory).is_ok()
            && let Some(parent) = self.directory.parent()
        {
            let _ = fs::remove_dir(parent);
        }
    }

    /// Removes the numbered symbolic links that hold the checkpoint's backup copy. The link with
    /// the highest number is removed first, so that an interruption leaves no gap in the numbering.
    fn clear(&self) {
        let links = (0..usize::MAX).take_while(|number| self.link(*number).is_symlink());
        for number in (0..links.count()).rev() {
            let _ = fs::remove_file(self.link(number));
        }
    }
}
