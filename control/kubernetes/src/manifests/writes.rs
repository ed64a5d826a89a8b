//! Tracks the writers of manifest files with inotify(7), for the files that allow no lease.
//!
//! inotify needs no privilege, and also reports this host's writers on NFS and SMB. It misses a
//! writer that is older than the watch until that one writes again.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use viaduct_mounts::lease::Writers;

/// The writes in the directories that hold manifest files.
#[derive(Debug)]
pub(super) struct WriteWatch {
    /// `None` if the user has no inotify instance left.
    inotify: Option<OwnedFd>,
    /// The result of the last event, by the watch of the directory and the file's name.
    files: HashMap<(i32, OsString), Writers>,
}

impl WriteWatch {
    pub(super) fn new() -> Self {
        Self {
            inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok(),
            files: HashMap::new(),
        }
    }

    /// Returns the watch of a directory, and adds it if it is new.
    fn watch(&self, directory: &Path) -> Option<i32> {
        let events = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE | WatchFlags::MOVE;
        let flags = events | WatchFlags::DELETE | WatchFlags::EXCL_UNLINK;
        inotify::add_watch(self.inotify.as_ref()?, directory, flags).ok()
    }

    /// Watches `directory`, which may have been replaced, and reads the queued events.
    pub(super) fn poll(&mut self, directory: &Path) {
        self.watch(directory);
        let Some(inotify) = &self.inotify else { return };
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(inotify, &mut buffer);
        while let Ok(event) = reader.next() {
            let flags = event.events();
            if flags.contains(ReadFlags::QUEUE_OVERFLOW) {
                self.files.clear();
            }
            let Some(name) = event.file_name() else {
                continue;
            };
            let key = (event.wd(), OsStr::from_bytes(name.to_bytes()).to_owned());
            if flags.contains(ReadFlags::MODIFY) {
                self.files.insert(key, Writers::Some);
            } else if flags.intersects(ReadFlags::CLOSE_WRITE | ReadFlags::MOVED_TO) {
                self.files.insert(key, Writers::None);
            } else {
                self.files.remove(&key);
            }
        }
    }

    /// Returns the writers of a file. A close is returned only once, because the next change may
    /// come from another host.
    pub(super) fn take(&mut self, path: &Path) -> Writers {
        // The events of a symlink's target occur in the target's directory.
        let key = fs::canonicalize(path).ok().and_then(|target| {
            Some((
                self.watch(target.parent()?)?,
                target.file_name()?.to_owned(),
            ))
        });
        match key {
            Some(key) if self.files.get(&key) == Some(&Writers::Some) => Writers::Some,
            Some(key) => self.files.remove(&key).unwrap_or(Writers::Unknown),
            None => Writers::Unknown,
        }
    }
}
