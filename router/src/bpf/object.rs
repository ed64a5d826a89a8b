//! The ELF object of the forwarding programs.

use std::borrow::Cow;

/// Returns the object, with XDP programs that accept multi-buffer packets or not.
///
/// aya derives `BPF_F_XDP_HAS_FRAGS` from the section name alone, and kernels before 5.18 reject
/// that flag. Without `multi_buffer`, the name is therefore shortened in the string tables.
pub(super) fn forwarding_programs(multi_buffer: bool) -> Cow<'static, [u8]> {
    const SECTION: &[u8] = b"xdp.frags\0";
    let object = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/hooks.bpf.o"));
    if multi_buffer {
        return Cow::Borrowed(object);
    }
    let mut patched = object.to_vec();
    for (at, window) in object.windows(SECTION.len()).enumerate() {
        if window == SECTION {
            patched[at + "xdp".len()] = 0;
        }
    }
    Cow::Owned(patched)
}
