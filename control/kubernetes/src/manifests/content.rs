//! Reads a manifest file's content, unless the file is still being written.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use viaduct_mounts::lease::{Writers, exclude_writers};

use super::stamp::{Stamp, stamp};

const MAX_FILE_BYTES: u64 = 256 << 20;
/// How long a file may be incomplete before that is reported. Where writers cannot be detected, an
/// empty file counts as incomplete for this long.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads a regular file of bounded size.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_all(&open(path)?)
}

/// Like [`read`], but returns `None` for a file that is still being written. Without a lease, the
/// `watched` writers decide, and the file must still have the fingerprint `listed`. An empty file
/// with unknown writers is complete if it `is_overdue`.
pub(super) fn read_complete(
    path: &Path,
    listed: Stamp,
    watched: Writers,
    is_overdue: bool,
) -> io::Result<Option<Vec<u8>>> {
    let file = open(path)?;
    let leased = exclude_writers(&file);
    let has_lease = leased != Writers::Unknown;
    let writers = if has_lease { leased } else { watched };
    if writers == Writers::Some {
        return Ok(None);
    }
    let bytes = read_all(&file)?;
    if !has_lease && listed != Some(stamp(&file.metadata()?)) {
        return Ok(None);
    }
    let may_be_truncated = writers == Writers::Unknown && bytes.is_empty();
    Ok((!may_be_truncated || is_overdue).then_some(bytes))
}

/// Returns the time since a file's content last changed.
pub(super) fn age(path: &Path) -> Duration {
    let modified = fs::metadata(path).and_then(|it| it.modified());
    modified.map_or(Duration::ZERO, |it| it.elapsed().unwrap_or_default())
}

fn open(path: &Path) -> io::Result<File> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    if metadata.len() > MAX_FILE_BYTES {
        return Err(io::Error::other("larger than 256 MiB"));
    }
    File::open(path)
}

fn read_all(mut file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}
