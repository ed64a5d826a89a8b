//! Provides the `loopback` plugin, which containerd calls for every pod. k3s and RKE2 have none
//! when their bundled CNI is disabled.
//!
//! The file is a copy of `viaduct-cni`. A symbolic link would break on a rollback to a release
//! without this mode, and another installer's `cp` would overwrite the link's target.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::{PLUGIN, install_file};

const NAME: &str = "loopback";

/// Installs `program` as the loopback plugin, and returns its path. Returns `None` if `bin_dir`
/// already has a file of that name, which is never replaced.
pub(super) fn provide(bin_dir: &Path, program: &[u8]) -> anyhow::Result<Option<PathBuf>> {
    let path = bin_dir.join(NAME);
    if path.symlink_metadata().is_ok() {
        return Ok(None);
    }
    // Unlike rename(2), link(2) fails if another installer has created the file meanwhile.
    let staged = bin_dir.join(".viaduct-loopback");
    install_file(&staged, program, 0o755)?;
    let linked = fs::hard_link(&staged, &path);
    let _ = fs::remove_file(&staged);
    match linked {
        Ok(()) => Ok(Some(path)),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot create {}", path.display())),
    }
}

/// Returns the path of the loopback plugin if it is a copy of any release of `viaduct-cni`.
pub(super) fn provided(bin_dir: &Path) -> Option<PathBuf> {
    let path = bin_dir.join(NAME);
    let program = fs::read(&path).ok()?;
    let mut windows = program.windows(PLUGIN.len());
    windows.any(|it| it == PLUGIN.as_bytes()).then_some(path)
}
