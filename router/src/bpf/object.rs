//! The ELF object of the forwarding programs.

use std::borrow::Cow;

use libbpf_rs::btf::Btf;
use libbpf_rs::btf::types::Func;

const XDP_SECTION: &[u8] = b"xdp.frags\0";
/// The instructions `r4 = 0x76647463` and `call bpf_tail_call` (`router/bpf/base/tail_call.h`).
const TAIL_CALL: &[u8] = b"\xb7\x04\0\0ctdv\x85\0\0\0\x0c\0\0\0";
/// The instructions `r4 = 0x76647263` and `call 5` (`rdonly_cast` in `router/bpf/xdp/xdp_buff.h`).
const CAST: &[u8] = b"\xb7\x04\0\0crdv\x85\0\0\0\x05\0\0\0";
/// The start of an instruction that calls a kfunc of the kernel itself.
const KFUNC_CALL: [u8; 4] = [0x85, 0x20, 0, 0];

/// Returns the BTF ID of the kfunc `bpf_rdonly_cast`.
pub(super) fn rdonly_cast_id() -> Option<u32> {
    let btf = Btf::from_vmlinux().ok()?;
    Some(
        btf.type_by_name::<Func<'_>>("bpf_rdonly_cast")?
            .type_id()
            .into(),
    )
}

/// Returns the object, without the features that the kernel would reject.
///
/// aya derives `BPF_F_XDP_HAS_FRAGS` from the section name alone, and kernels before 5.18 reject
/// that flag. Without `multi_buffer`, the name is therefore shortened in the string tables.
/// Without `tail_calls`, the instruction before each tail call replaces it. `cast_id` links the
/// calls of `bpf_rdonly_cast`.
pub(super) fn forwarding_programs(
    multi_buffer: bool,
    tail_calls: bool,
    cast_id: Option<u32>,
) -> Cow<'static, [u8]> {
    let object: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/forwarding.bpf.o"));
    let find = |pattern: &'static [u8]| {
        (0..object.len()).filter(move |at| object[*at..].starts_with(pattern))
    };
    let mut patched = Cow::Borrowed(object);
    if !multi_buffer {
        find(XDP_SECTION).for_each(|at| patched.to_mut()[at + "xdp".len()] = 0);
    }
    if !tail_calls {
        find(TAIL_CALL).for_each(|at| patched.to_mut().copy_within(at..at + 8, at + 8));
    }
    if let Some(id) = cast_id {
        let call = [KFUNC_CALL, id.to_le_bytes()].concat();
        find(CAST).for_each(|at| patched.to_mut()[at + 8..at + 16].copy_from_slice(&call));
    }
    patched
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_calls_are_found_and_removed() {
        let has_tail_call = |enabled| {
            let object = forwarding_programs(true, enabled, None);
            object.windows(TAIL_CALL.len()).any(|it| it == TAIL_CALL)
        };
        assert_eq!([true, false].map(has_tail_call), [true, false]);
    }

    #[test]
    fn each_cast_is_linked() {
        let count = |id, pattern: &[u8]| {
            let object = forwarding_programs(true, true, id);
            object
                .windows(pattern.len())
                .filter(|it| *it == pattern)
                .count()
        };
        let call = [KFUNC_CALL, [7, 7, 0, 0]].concat();
        // Both XDP programs cast twice.
        assert_eq!([count(None, CAST), count(Some(0x707), &call)], [4, 4]);
    }
}
