//! Writes state files, and remembers for the whole process which of them are out of date.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The error of each file whose last write failed.
static FAILURES: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());
/// The content and mode that [`retry`] writes. It is locked during a write, so that a retry cannot
/// replace newer content.
static PENDING: Mutex<BTreeMap<PathBuf, (Vec<u8>, u32)>> = Mutex::new(BTreeMap::new());

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Replaces the file at `path` atomically and durably, by way of `PATH.new`.
///
/// # Errors
/// Fails if either file cannot be written.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace_with(path, mode, |file| file.write_all(bytes)).map(drop)
}

/// Like [`replace`], with the content that `write` produces. Returns the file, open at its end.
///
/// # Errors
/// As for [`replace`].
pub fn replace_with(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut BufWriter<File>) -> io::Result<()>,
) -> io::Result<File> {
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    // The data may be secret, so the file has its mode before it has any.
    let mut options = File::options();
    let options = options.write(true).create(true).truncate(true).mode(mode);
    let replaced = options.open(&new).and_then(|file| {
        file.set_permissions(Permissions::from_mode(mode))?;
        let mut file = BufWriter::new(file);
        write(&mut file)?;
        let file = file.into_inner()?;
        file.sync_all()?;
        fs::rename(&new, path).map(|()| file)
    });
    // A partial file would keep the disk full.
    let file = replaced.inspect_err(|_| drop(fs::remove_file(&new)))?;
    // Sync the directory too, so that the rename survives a crash.
    let directory = path.parent().filter(|it| !it.as_os_str().is_empty());
    directory.map_or(Ok(()), |it| File::open(it)?.sync_all())?;
    Ok(file)
}

/// Replaces a file that the process can do without for a while, and creates its directory.
///
/// # Errors
/// Fails if the file cannot be written. [`failures`] then lists it until [`retry`] succeeds.
pub fn store(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut pending = lock(&PENDING);
    let result = write(path, bytes, mode);
    if result.is_ok() {
        pending.remove(path);
    } else {
        pending.insert(path.to_owned(), (bytes.to_vec(), mode));
    }
    result
}

fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    // Without the directory, the write fails and reports it.
    let _ = path.parent().map(fs::create_dir_all);
    let result = replace(path, bytes, mode);
    record(path, &result);
    result
}

/// Repeats the failed writes of [`store`], unless a write is in progress.
pub fn retry() {
    if let Ok(mut pending) = PENDING.try_lock() {
        pending.retain(|path, (bytes, mode)| write(path, bytes, *mode).is_err());
    }
}

/// Records the result of a write that the caller repeats by itself.
pub fn record(path: &Path, result: &io::Result<()>) {
    match result {
        Ok(()) => lock(&FAILURES).remove(path),
        Err(error) => lock(&FAILURES).insert(path.to_owned(), error.to_string()),
    };
}

/// Returns the error of each file whose last write failed.
pub fn failures() -> BTreeMap<PathBuf, String> {
    lock(&FAILURES).clone()
}
