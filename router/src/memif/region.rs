//! Maps a client's memory.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::fs::{SealFlags, fcntl_get_seals, fstat, fstatfs};

/// A mapping that the peer can write at any time, so only raw pointers and atomics access it.
#[derive(Debug)]
pub(super) struct Region {
    start: *mut u8,
    len: usize,
}

// SAFETY: the mapping belongs to no thread, and this type never accesses it.
unsafe impl Send for Region {}
// SAFETY: as above.
unsafe impl Sync for Region {}

impl Region {
    /// Maps a file on which no access can raise SIGBUS or hang. That rules out one
    /// that can shrink, huge pages, which can run out, and FUSE.
    pub(super) fn map(file: BorrowedFd<'_>, size: u64) -> io::Result<Self> {
        // This check is first, because it does not call the file system.
        if !fcntl_get_seals(file).is_ok_and(|it| it.contains(SealFlags::SHRINK)) {
            return Err(io::Error::other(
                "a region must be a memfd with F_SEAL_SHRINK",
            ));
        }
        if i128::from(fstatfs(file)?.f_type) != i128::from(libc::TMPFS_MAGIC) {
            return Err(io::Error::other("a region must not use huge pages"));
        }
        if fstat(file)?.st_size.unsigned_abs() < size {
            return Err(io::Error::other("a region is larger than its file"));
        }
        let len = usize::try_from(size).map_err(io::Error::other)?;
        let (access, fd) = (libc::PROT_READ | libc::PROT_WRITE, file.as_raw_fd());
        // SAFETY: the kernel picks an unused address, and the result is checked.
        let start =
            unsafe { libc::mmap(std::ptr::null_mut(), len, access, libc::MAP_SHARED, fd, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // A transparent huge page would cost the agent more than the budget has counted.
        // SAFETY: the range is the new mapping, and the advice does not change its contents.
        unsafe { libc::madvise(start, len, libc::MADV_NOHUGEPAGE) };
        Ok(Self {
            start: start.cast(),
            len,
        })
    }

    /// Returns the address of a range, if it is within the region.
    #[inline]
    pub(super) fn range(&self, offset: u32, len: u32) -> Option<*mut u8> {
        let is_within = u64::from(offset) + u64::from(len) <= self.len as u64;
        is_within.then(|| self.start.wrapping_add(offset as usize))
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: this value owns the mapping, and each ring in it keeps this value alive.
        unsafe { libc::munmap(self.start.cast(), self.len) };
    }
}
