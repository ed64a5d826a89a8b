//! Interface names in `nft` scripts. Every name enters a script through [`quoted`].
//!
//! A string of `nft` has no escape for `"`. A trailing `*` is a wildcard unless it is written `\*`,
//! and `nft` then removes every backslash of the string (`expr_evaluate_string`, `src/evaluate.c`).

use std::borrow::Cow;

/// The longest string that `nft` accepts as a name: `IFNAMSIZ` without the terminating zero.
const MAX_LENGTH: usize = 15;
/// A quoted interface name that matches no interface, because the kernel does not allow `/` in
/// interface names.
const NO_INTERFACE: &str = "\"/\"";

/// The error for an interface name that Linux accepts but an `nft` script cannot express.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("nftables cannot match the interface name `{name}`, because {reason}")]
pub struct UnsupportedName {
    name: String,
    reason: &'static str,
}

/// Checks that an nftables rule can express an exact match on the interface name `name`.
///
/// # Errors
///
/// If an `nft` script cannot express the name.
pub fn check_interface_name(name: &str) -> Result<(), UnsupportedName> {
    let reason = if name.contains('"') {
        "it contains a double quote"
    } else if name.contains(char::REPLACEMENT_CHARACTER) {
        "it is not UTF-8"
    } else if name.ends_with('*') && name.contains('\\') {
        "it contains a backslash and ends in `*`"
    } else if name.ends_with('*') && name.len() >= MAX_LENGTH {
        "it ends in `*` and is longer than 14 bytes"
    } else {
        return Ok(());
    };
    let name = name.to_owned();
    Err(UnsupportedName { name, reason })
}

/// Quotes an interface name so that `nft` matches it exactly. Callers should first reject names
/// that `nft` cannot express. For such a name, this returns a string that matches no interface but
/// keeps the script valid.
pub fn quoted(name: &str) -> String {
    if check_interface_name(name).is_err() {
        return NO_INTERFACE.to_owned();
    }
    match name.strip_suffix('*') {
        Some(stem) => format!("\"{stem}\\*\""),
        None => format!("\"{name}\""),
    }
}

/// Converts a set element from the form that `nft` lists to the form that a script uses. For
/// example, an element written as `"v\*"` is listed as `"v*"`.
pub(crate) fn as_written(element: &str) -> Cow<'_, str> {
    match element.split_once("*\"") {
        Some((stem, rest)) if !stem.ends_with('\\') => format!("{stem}\\*\"{rest}").into(),
        _ => element.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_quoted_exactly_or_refused() {
        for (name, expected) in [
            ("veth-a", Some(r#""veth-a""#)),
            ("a;b{c},$d#", Some(r#""a;b{c},$d#""#)),
            (r"a\", Some(r#""a\""#)),
            ("a*b", Some(r#""a*b""#)),
            ("*", Some(r#""\*""#)),
            ("v**", Some(r#""v*\*""#)),
            ("abcdefghijklm*", Some(r#""abcdefghijklm\*""#)),
            ("abcdefghijklmn*", None),
            (r"a\b*", None),
            ("a\"b", None),
            ("a\u{fffd}", None),
        ] {
            assert_eq!(check_interface_name(name).is_ok(), expected.is_some());
            assert_eq!(quoted(name), expected.unwrap_or(NO_INTERFACE));
        }
    }
}
