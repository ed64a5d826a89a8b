//! BPF arrays that are mapped into this process's memory.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};

use aya::Ebpf;
use aya::maps::Map;

use crate::error::RouterError;

/// The mapping of a `BPF_F_MMAPABLE` array whose values have `BYTES` bytes.
#[derive(Debug)]
pub(super) struct SharedArray<const BYTES: usize> {
    start: NonNull<libc::c_void>,
    entries: usize,
}

// SAFETY: the mapping is only read and written as atomics.
unsafe impl<const BYTES: usize> Send for SharedArray<BYTES> {}
// SAFETY: as above.
unsafe impl<const BYTES: usize> Sync for SharedArray<BYTES> {}

impl<const BYTES: usize> SharedArray<BYTES> {
    /// Maps the first `entries` values of the array `name`.
    pub(super) fn map(ebpf: &Ebpf, name: &str, entries: usize) -> Result<Arc<Self>, RouterError> {
        let failed = |why| RouterError::new(format!("cannot map the BPF array {name}"), why);
        let Some(Map::Array(data)) = ebpf.map(name) else {
            return Err(failed("it is not in the eBPF object file".to_owned()));
        };
        // SAFETY: mmap(2) at an address of the kernel's choice; the result is checked.
        let start = unsafe {
            libc::mmap(
                ptr::null_mut(),
                entries * BYTES,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED,
                data.fd().as_fd().as_raw_fd(),
                0,
            )
        };
        let start = NonNull::new(start).filter(|_| start != libc::MAP_FAILED);
        let start = start.ok_or_else(|| failed(io::Error::last_os_error().to_string()))?;
        Ok(Arc::new(Self { start, entries }))
    }

    /// Returns the value at `index`, or the last value if there are fewer.
    pub(super) fn value(self: &Arc<Self>, index: usize) -> SharedValue<BYTES> {
        SharedValue {
            array: Arc::clone(self),
            offset: index.min(self.entries - 1) * BYTES,
        }
    }
}

impl<const BYTES: usize> Drop for SharedArray<BYTES> {
    fn drop(&mut self) {
        // SAFETY: this value owns the mapping, and every `SharedValue` holds an `Arc` of it.
        unsafe { libc::munmap(self.start.as_ptr(), self.entries * BYTES) };
    }
}

/// One value of a [`SharedArray`]. Its fields are selected by their byte offsets.
#[derive(Debug, Clone)]
pub(super) struct SharedValue<const BYTES: usize> {
    array: Arc<SharedArray<BYTES>>,
    offset: usize,
}

impl<const BYTES: usize> SharedValue<BYTES> {
    #[inline]
    pub(super) fn u32<const AT: usize>(&self) -> &AtomicU32 {
        const { assert!(BYTES.is_multiple_of(4) && AT.is_multiple_of(4) && AT < BYTES) };
        // SAFETY: the field is aligned, and inside the mapping.
        unsafe { self.array.start.byte_add(self.offset + AT).cast().as_ref() }
    }

    #[inline]
    pub(super) fn u64<const AT: usize>(&self) -> &AtomicU64 {
        const { assert!(BYTES.is_multiple_of(8) && AT.is_multiple_of(8) && AT < BYTES) };
        // SAFETY: the field is aligned, and inside the mapping.
        unsafe { self.array.start.byte_add(self.offset + AT).cast().as_ref() }
    }
}
