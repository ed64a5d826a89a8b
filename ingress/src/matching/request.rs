//! Normalizes the host, path and query parameters of a request for rule matching.

use std::borrow::Cow;
use std::fmt::Write;

/// The reason why a request is rejected before rule matching.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InvalidTarget {
    /// The host is missing, malformed or given more than once.
    Host,
    /// The path is not absolute, is not valid UTF-8, or has segments such as `..` that different
    /// servers resolve differently.
    Path,
}

/// Returns the host of `host[:port]`, in lowercase and without a trailing dot.
///
/// # Errors
/// Fails if the host is empty or malformed.
pub(crate) fn normalize_host(authority: &str) -> Result<Cow<'_, str>, InvalidTarget> {
    let host = match authority.strip_prefix('[') {
        // An IPv6 address.
        Some(rest) => rest.split_once(']').ok_or(InvalidTarget::Host)?.0,
        None => authority
            .split_once(':')
            .map_or(authority, |(host, _)| host),
    };
    let host = host.strip_suffix('.').unwrap_or(host);
    // 253 characters is the maximum length of a domain name (RFC 1035, section 2.3.4).
    if host.is_empty() || host.len() > 253 || authority.contains(['/', '@', ' ']) {
        return Err(InvalidTarget::Host);
    }
    Ok(if host.bytes().any(|it| it.is_ascii_uppercase()) {
        host.to_ascii_lowercase().into()
    } else {
        host.into()
    })
}

/// Returns the normalized path of a request target. Strips the query, decodes unreserved characters
/// (RFC 3986, section 6.2.2.2), and merges repeated slashes as most servers do.
///
/// # Errors
/// Fails if servers could interpret the path in different ways.
pub(crate) fn normalize_path(target: &[u8]) -> Result<Cow<'_, str>, InvalidTarget> {
    let end = target.iter().position(|it| matches!(it, b'?' | b'#'));
    let path = &target[..end.unwrap_or(target.len())];
    let path = str::from_utf8(path).map_err(|_| InvalidTarget::Path)?;
    if path == "*" {
        // The target of `OPTIONS *`.
        return Ok("/".into());
    }
    if !path.starts_with('/') {
        return Err(InvalidTarget::Path);
    }
    let path = if !path.is_ascii() || path.contains('%') || path.contains("//") {
        normalize_encoding(path).into()
    } else {
        Cow::Borrowed(path)
    };
    // Some servers ignore everything after `;` in a segment, and treat `\`, `%2F` or `%5C` as a
    // slash.
    let is_dot_segment = |segment: &str| {
        let name = segment.split(';').next();
        matches!(name, Some("." | ".."))
    };
    let segments = path.split(['/', '\\']).flat_map(|it| it.split("%2F"));
    if path.contains('.') && segments.flat_map(|it| it.split("%5C")).any(is_dot_segment) {
        return Err(InvalidTarget::Path);
    }
    Ok(path)
}

/// Decodes the reserved characters in a normalized path, as nginx and many backends do before they
/// route a request. `%`, `?` and `#` stay encoded, so that the result is still a path.
pub(crate) fn decode_reserved(path: &str) -> Cow<'_, str> {
    let Some((start, rest)) = path.split_once('%') else {
        return path.into();
    };
    let mut decoded = start.to_owned();
    for piece in rest.split('%') {
        let byte = piece
            .get(..2)
            .and_then(|it| u8::from_str_radix(it, 16).ok());
        match byte.filter(|it| it.is_ascii_graphic() && !b"%?#".contains(it)) {
            Some(byte) => decoded.extend([char::from(byte)].into_iter().chain(piece[2..].chars())),
            None => decoded.extend(["%", piece]),
        }
    }
    decoded.into()
}

/// Returns the decoded value of the first query parameter called `name`.
pub(crate) fn parameter<'a>(query: &'a [u8], name: &str) -> Option<Cow<'a, [u8]>> {
    let mut all = query.split(|it| *it == b'&').map(|it| {
        let end = it.iter().position(|it| *it == b'=').unwrap_or(it.len());
        (&it[..end], it.get(end + 1..).unwrap_or_default())
    });
    let found = all.find(|(it, _)| *form_decode(it) == *name.as_bytes());
    found.map(|(_, value)| form_decode(value))
}

/// Decodes `application/x-www-form-urlencoded` text.
fn form_decode(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.iter().any(|it| matches!(it, b'%' | b'+')) {
        return text.into();
    }
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [next, after @ ..] = rest {
        let code = after.get(..2).filter(|_| *next == b'%');
        let code = code.filter(|it| it.iter().all(u8::is_ascii_hexdigit));
        let code = code.and_then(|code| str::from_utf8(code).ok());
        let byte = code.and_then(|code| u8::from_str_radix(code, 16).ok());
        decoded.push(byte.unwrap_or(if *next == b'+' { b' ' } else { *next }));
        rest = if byte.is_some() { &after[2..] } else { after };
    }
    decoded.into()
}

/// Decodes unreserved characters, percent-encodes non-ASCII ones, and merges repeated slashes.
fn normalize_encoding(path: &str) -> String {
    let mut plain = String::with_capacity(path.len());
    let mut rest = path;
    while let Some(next) = rest.chars().next() {
        let code = rest.get(1..3).filter(|_| next == '%');
        let code = code.filter(|it| it.bytes().all(|it| it.is_ascii_hexdigit()));
        let byte = code.and_then(|code| u8::from_str_radix(code, 16).ok());
        if let Some(byte) = byte {
            if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
                plain.push(char::from(byte));
            } else {
                // Writing into a String does not fail.
                let _ = write!(plain, "%{byte:02X}");
            }
            rest = &rest[3..];
        } else {
            if !next.is_ascii() {
                for byte in next.encode_utf8(&mut [0; 4]).bytes() {
                    let _ = write!(plain, "%{byte:02X}");
                }
            } else if next != '/' || !plain.ends_with('/') {
                plain.push(next);
            }
            rest = &rest[next.len_utf8()..];
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_normalized() {
        for (authority, expected) in [
            ("shop.example", "shop.example"),
            ("Shop.Example.:8443", "shop.example"),
            ("192.0.2.1:80", "192.0.2.1"),
            ("[2001:db8::1]:80", "2001:db8::1"),
        ] {
            assert_eq!(
                normalize_host(authority).as_deref(),
                Ok(expected),
                "{authority}"
            );
        }
        let long = "a.".repeat(128);
        for authority in [
            "",
            ":80",
            ".",
            "[::1",
            "user@shop.example",
            "a:b@c",
            "a/b",
            &long,
        ] {
            assert_eq!(
                normalize_host(authority),
                Err(InvalidTarget::Host),
                "{authority}"
            );
        }
    }

    #[test]
    fn parameters_are_found_in_a_query() {
        let query = b"animal=whale&color=deep+blue&%61=%2&animal=dog&b";
        for (name, value) in [
            ("animal", Some("whale")),
            ("color", Some("deep blue")),
            ("a", Some("%2")),
            ("b", Some("")),
            ("Animal", None),
            ("", None),
        ] {
            let found = parameter(query, name);
            assert_eq!(found.as_deref(), value.map(str::as_bytes), "{name}");
        }
    }

    #[test]
    fn paths_are_normalized() {
        for (target, expected) in [
            ("/", "/"),
            ("/a/b?x=/../", "/a/b"),
            ("//a///b/", "/a/b/"),
            ("/%61dmin/%2fb%2", "/admin/%2Fb%2"),
            ("/%+1", "/%+1"),
            ("/%e4%b8%ad", "/%E4%B8%AD"),
            ("/ä/.well-known/...", "/%C3%A4/.well-known/..."),
            ("*", "/"),
        ] {
            assert_eq!(
                normalize_path(target.as_bytes()).as_deref(),
                Ok(expected),
                "{target}"
            );
        }
    }

    #[test]
    fn ambiguous_paths_are_rejected() {
        for target in [
            "",
            "a",
            "/..",
            "/a/../b",
            "/a/./b",
            "/%2e%2E/b",
            "/a/.%2e",
            "/a/..;x=1/b",
            "/a/..%2fb",
            "/a/..%5Cb",
            "/a/..\\b",
            "http://a/",
        ] {
            assert_eq!(
                normalize_path(target.as_bytes()),
                Err(InvalidTarget::Path),
                "{target}"
            );
        }
        assert_eq!(normalize_path(b"/\xff"), Err(InvalidTarget::Path));
    }
}
