//! Unlinked temporary files for buffered request bodies. Like nginx, workers access them with
//! blocking calls, which the page cache usually serves.
//!
//! The files are in `kubernetes.state`, or in `/var/tmp` without an API server. All bodies share 1
//! GB. Of the space that others leave, an Ingress gets a quarter and a namespace half.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;

/// The size of the chunks that are read back.
const CHUNK: usize = 64 << 10;
/// The maximum size of all files together.
const CAPACITY: usize = 1 << 30;
/// The minimum time between two warnings about one Ingress.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The bytes in use, by the keys of [`Reservation::accounts`].
static USAGE: Mutex<BTreeMap<Arc<str>, usize>> = Mutex::new(BTreeMap::new());

/// Logs that a body for `ingress` is not buffered, at a limited rate.
pub(crate) fn warn(ingress: &str, directory: &Path, why: &io::Error) {
    static WARNED: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());
    let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
    let is_recent = |it: &Instant| it.elapsed() < WARNING_INTERVAL;
    if !warned.get(ingress).is_some_and(is_recent) {
        warned.retain(|_, it| is_recent(it));
        warned.insert(ingress.to_owned(), Instant::now());
        tracing::warn!(ingress, ?directory, "cannot buffer a request body: {why}");
    }
}

/// One file's part of [`CAPACITY`].
struct Reservation {
    /// The Ingress as `namespace/name`, its namespace, and the empty string for the total.
    accounts: [Arc<str>; 3],
    bytes: usize,
}

impl Reservation {
    /// Reserves more bytes. Of the space that others leave, an Ingress gets at most a quarter, and
    /// a namespace at most half.
    fn grow(&mut self, bytes: usize) -> io::Result<()> {
        let mut usage = USAGE.lock().unwrap_or_else(PoisonError::into_inner);
        let wanted = (self.accounts.each_ref()).map(|it| usage.get(it).unwrap_or(&0) + bytes);
        let [ingress, namespace, total] = wanted;
        if total + namespace.max(3 * ingress) > CAPACITY {
            return Err(io::Error::other("the Ingress has used its share of 1 GB"));
        }
        usage.extend(self.accounts.iter().cloned().zip(wanted));
        self.bytes += bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut usage = USAGE.lock().unwrap_or_else(PoisonError::into_inner);
        for account in &self.accounts {
            if let Some(used) = usage.remove(account).filter(|it| *it > self.bytes) {
                usage.insert(Arc::clone(account), used - self.bytes);
            }
        }
    }
}

/// The buffered part of a body.
pub(crate) struct Spool {
    file: File,
    space: Reservation,
    /// The size of the file.
    pub(crate) size: usize,
    /// The number of bytes that have been read back.
    offset: usize,
    /// The chunk that did not fit, and that follows the file's content.
    overflow: Option<Bytes>,
}

impl Spool {
    pub(crate) fn create(directory: &Path, ingress: &str) -> io::Result<Self> {
        let path = directory.join(format!("viaduct-body-{:x}", rand::random::<u128>()));
        let mut options = File::options();
        options.read(true).write(true).create_new(true).mode(0o600);
        let file = options.open(&path)?;
        fs::remove_file(path)?;
        let namespace = ingress.split('/').next().unwrap_or_default();
        Ok(Self {
            file,
            space: Reservation {
                accounts: [ingress, namespace, ""].map(Into::into),
                bytes: 0,
            },
            size: 0,
            offset: 0,
            overflow: None,
        })
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.offset == self.size && self.overflow.is_none()
    }

    /// Appends a chunk. After an error, the chunk is kept in memory, and must be the last one.
    pub(crate) fn push(&mut self, data: Bytes) -> io::Result<()> {
        self.write(&data)
            .inspect_err(|_| self.overflow = Some(data))
    }

    fn write(&mut self, data: &[u8]) -> io::Result<()> {
        self.space.grow(data.len())?;
        self.file.write_all_at(data, self.size as u64)?;
        self.size += data.len();
        Ok(())
    }

    /// Reads the next chunk back.
    pub(crate) fn pop(&mut self) -> io::Result<Bytes> {
        let mut chunk = vec![0; CHUNK.min(self.size - self.offset)];
        if chunk.is_empty() {
            return Ok(self.overflow.take().unwrap_or_default());
        }
        self.file.read_exact_at(&mut chunk, self.offset as u64)?;
        self.offset += chunk.len();
        Ok(chunk.into())
    }
}
