//! Checks the structs that mirror an eBPF program's types against the compiled objects' BTF.

/// Declares that a `#[repr(C)]` struct mirrors a C struct: `bpf_struct!(Type = c_name { FIELDS })`.
/// A field is `name`, or `name: c_name`.
///
/// Implements `Pod`, and adds a test that compares the size, and each field's name and offset.
macro_rules! bpf_struct {
    ($type:ident = $name:ident { $($field:tt $(: $c_field:ident)?),* $(,)? }) => {
        const _: () = {
            const fn size<T: aya::Pod>(_: fn(&$type) -> &T) -> usize {
                size_of::<T>()
            }
            assert!(size_of::<$type>() == 0 $(+ size(|it| &it.$field))*, "it has padding");
        };

        #[allow(unsafe_code)]
        // SAFETY: the assertion shows that the struct consists only of `Pod` fields.
        unsafe impl aya::Pod for $type {}

        #[cfg(test)]
        mod $name {
            #[test]
            fn matches_the_btf() {
                let fields = [$((
                    [$(stringify!($c_field),)? stringify!($field)][0],
                    std::mem::offset_of!(super::$type, $field),
                )),*];
                crate::layout::assert_layout(stringify!($name), size_of::<super::$type>(), &fields);
            }
        }
    };
}

/// Asserts the layout of `struct NAME` in each of this crate's objects that has it.
#[cfg(test)]
pub(crate) fn assert_layout(name: &str, size: usize, fields: &[(&str, usize)]) {
    use libbpf_rs::btf::types::{MemberAttr, Struct, Union};
    use libbpf_rs::{Btf, HasSize};

    let files = std::fs::read_dir(env!("OUT_DIR")).expect("the objects");
    let objects = files.flatten().flat_map(|it| Btf::from_path(it.path()));
    let mut is_found = false;
    for btf in objects {
        let mut structs = btf.type_by_kind::<Struct<'_>>();
        if let Some(found) = structs.find(|it| it.name().is_some_and(|it| it == name)) {
            let members = found.iter().map(|it| match it.attr {
                MemberAttr::Normal { offset } => {
                    // An anonymous union is mirrored by its first member.
                    let first = || btf.type_by_id::<Union<'_>>(it.ty)?.get(0)?.name;
                    Some((it.name.or_else(first)?.to_str()?, offset as usize / 8))
                }
                MemberAttr::BitField { .. } => None,
            });
            assert_eq!(members.collect::<Option<Vec<_>>>().as_deref(), Some(fields));
            assert_eq!(found.size(), size);
            is_found = true;
        }
    }
    assert!(is_found, "no object has struct {name}");
}
