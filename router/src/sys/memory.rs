//! Keeps unused heap memory from being resident.

/// Returns the heap's free pages to the kernel. glibc keeps those that lie below a live allocation.
pub fn trim_heap() {
    // SAFETY: the call takes no pointer, is thread-safe and leaves allocated memory alone.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Allocates `len` zeroed values, whose pages become resident only when they are written. The
/// allocator does not do that for types with a large alignment.
pub(crate) fn zeroed_on_demand<T: zerocopy::FromZeros>(len: usize) -> Box<[T]> {
    /// The largest page size of the supported architectures.
    const PAGE: usize = 64 << 10;
    let mut values = Box::<[T]>::new_uninit_slice(len);
    let size = size_of_val(&*values);
    let start = values.as_mut_ptr().cast::<u8>();
    let head = start.align_offset(PAGE).min(size);
    let whole_pages = (size - head) & !(PAGE - 1);
    // SAFETY: all ranges lie within `values`. The heap is private anonymous memory, which reads as
    // zeros after MADV_DONTNEED. Every other byte is written, and zeros are a valid `T`.
    unsafe {
        let is_discarded =
            libc::madvise(start.add(head).cast(), whole_pages, libc::MADV_DONTNEED) == 0;
        let tail = if is_discarded {
            head + whole_pages
        } else {
            head
        };
        start.write_bytes(0, head);
        start.add(tail).write_bytes(0, size - tail);
        values.assume_init()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_heap_memory_is_zeroed() {
        for len in [0, 1, 4095, 70_000, 200_001, 1_000_003] {
            // The allocator serves the first large block by mmap(2), and later ones from its heap.
            for _ in 0..3 {
                let mut values = zeroed_on_demand::<u8>(len);
                assert!(values.iter().all(|it| *it == 0), "{len}");
                std::hint::black_box(&mut values).fill(0xff);
            }
        }
    }
}
