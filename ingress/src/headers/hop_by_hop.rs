//! Headers that apply to one connection and are not forwarded (RFC 9110, section 7.6.1), and
//! protocol upgrades (section 7.8).

use http::header::{CONNECTION, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue};

/// The maximum number of options in a request's `Connection` headers.
const MAX_OPTIONS: usize = 9;
/// The headers that a request must not name in `Connection`, because backends rely on them.
const PROTECTED: [&str; 4] = [
    "host",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
];

/// Returns whether a header is hop-by-hop even if `Connection` does not name it.
pub(crate) fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "http2-settings"
            | "keep-alive"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "proxy-connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// Returns the elements of the comma-separated lists in all headers called `name`.
pub(crate) fn elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(name).into_iter();
    let all = values.flat_map(|it| it.as_bytes().split(|byte| *byte == b','));
    all.map(<[u8]>::trim_ascii).filter(|it| !it.is_empty())
}

/// Returns the headers that `Connection` names, apart from the usual options.
pub(crate) fn nominated(headers: &HeaderMap) -> Vec<HeaderName> {
    let options = elements(headers, CONNECTION);
    let names = options.filter(|it| !it.eq_ignore_ascii_case(b"keep-alive"));
    let names = names.filter_map(|it| HeaderName::from_bytes(it).ok());
    names.collect()
}

/// Returns whether a request's `Connection` headers are acceptable.
pub(crate) fn has_valid_options(headers: &HeaderMap) -> bool {
    let is_protected = |option: &[u8]| {
        let mut names = PROTECTED.iter();
        names.any(|it| option.eq_ignore_ascii_case(it.as_bytes()))
    };
    let mut options = elements(headers, CONNECTION).enumerate();
    options.all(|(index, it)| index < MAX_OPTIONS && !is_protected(it))
}

/// Returns whether a message has a transfer coding other than `chunked`. The proxy cannot decode
/// such a body.
pub(crate) fn has_unknown_coding(headers: &HeaderMap) -> bool {
    let mut codings = elements(headers, TRANSFER_ENCODING).enumerate();
    codings.any(|(index, it)| index > 0 || !it.eq_ignore_ascii_case(b"chunked"))
}

/// Removes the hop-by-hop headers of a response.
pub(crate) fn remove(headers: &mut HeaderMap) {
    for name in nominated(headers) {
        headers.remove(name);
    }
    while let Some(name) = headers.keys().find(|it| is_hop_by_hop(it)).cloned() {
        headers.remove(name);
    }
}

/// Returns the `Upgrade` header, unless it lists a protocol that carries HTTP, such as h2c or TLS.
/// Requests in such a tunnel would reach the backend without being routed or restricted.
pub(crate) fn permitted_upgrade(headers: &HeaderMap) -> Option<&HeaderValue> {
    let value = headers.get(UPGRADE).filter(|it| !it.is_empty())?;
    let carries_http = |protocol: &[u8]| {
        let name = protocol.split(|it| !it.is_ascii_alphanumeric()).next();
        let name = name.unwrap_or_default().to_ascii_lowercase();
        matches!(&name[..], b"" | b"h2" | b"h2c" | b"http" | b"tls")
    };
    (!elements(headers, UPGRADE).any(carries_http)).then_some(value)
}

/// Adds the headers that request or confirm an upgrade to `protocol`.
pub(crate) fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, protocol);
}
