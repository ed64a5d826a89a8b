//! Forwarding headers, such as `X-Forwarded-For`, that describe the client to the backend.

use std::fmt::Write;
use std::net::IpAddr;

use http::HeaderName;
use pingora_core::Result;
use pingora_http::RequestHeader;

/// The forwarding headers that this proxy sets.
const FORWARDING_HEADERS: [&str; 6] = [
    "x-forwarded-for",
    "x-forwarded-proto",
    "x-forwarded-port",
    "x-forwarded-host",
    "x-real-ip",
    "forwarded",
];

/// The names of headers that backends trust because they expect only a proxy to set them. The
/// forwarding headers that this proxy sets are listed separately. A trailing `*` in a name matches
/// any suffix.
const PROXY_ONLY: [&str; 20] = [
    "client-cert",
    "client-cert-chain",
    "front-end-https",
    // CGI turns it into `HTTP_PROXY` (httpoxy).
    "proxy",
    "ssl-client-*",
    "x-auth-request-*",
    "x-client-cert*",
    "x-client-ip",
    "x-client-verify",
    "x-forwarded-*",
    "x-original-forwarded-*",
    "x-original-host",
    "x-original-method",
    "x-original-proto",
    "x-original-uri",
    "x-original-url",
    "x-rewrite-url",
    "x-scheme",
    "x-ssl-*",
    "x-url-scheme",
];

/// Returns whether a header name matches a pattern. A `_` or `.` in the name also matches a `-` in
/// the pattern, because CGI-style servers treat these characters alike.
fn resembles(name: &str, pattern: &str) -> bool {
    let stem = pattern.strip_suffix('*').unwrap_or(pattern);
    let same = |(a, b): (u8, u8)| a == b || (b == b'-' && !a.is_ascii_alphanumeric());
    (name.len() == stem.len() || (name.len() > stem.len() && stem.len() < pattern.len()))
        && name.bytes().zip(stem.bytes()).all(same)
}

/// Removes the headers that the client is not trusted to send.
fn remove_spoofed(request: &mut RequestHeader, is_trusted: bool) {
    let is_spoofed = |name: &&HeaderName| {
        let name = name.as_str();
        let is_among = |patterns: &[&str]| patterns.iter().any(|it| resembles(name, it));
        if is_trusted {
            // Another spelling would compete with the value that this proxy sets.
            is_among(&FORWARDING_HEADERS) && !FORWARDING_HEADERS.contains(&name)
        } else {
            is_among(&FORWARDING_HEADERS) || is_among(&PROXY_ONLY)
        }
    };
    let spoofed: Vec<_> = request.headers.keys().filter(is_spoofed).cloned().collect();
    for name in &spoofed {
        request.remove_header(name);
    }
}

/// The client details that go into forwarding headers.
pub(crate) struct ClientInfo<'a> {
    pub(crate) address: Option<IpAddr>,
    /// Whether the client is a trusted proxy. If so, the forwarding headers that the client sent
    /// are kept.
    pub(crate) is_trusted: bool,
    pub(crate) scheme: &'static str,
    /// The port that the client connected to.
    pub(crate) port: u16,
    /// The authority of the request, as the client sent it.
    pub(crate) host: &'a str,
}

/// Returns the value of the header `name`, which lists the hops that a request has passed through,
/// with the hop `last` appended. The existing hops are kept only if the client is a trusted proxy.
fn append_hop(request: &RequestHeader, client: &ClientInfo<'_>, name: &str, last: &str) -> String {
    let mut path = String::new();
    let unknown = if name == "forwarded" {
        "for=unknown"
    } else {
        "unknown"
    };
    if client.is_trusted {
        for before in request.headers.get_all(name) {
            // Writing into a String does not fail.
            let _ = write!(path, "{}, ", before.to_str().unwrap_or(unknown));
        }
    }
    path + last
}

/// Formats this hop's element of the `Forwarded` header (RFC 7239, section 4).
fn forwarded_element(client: &ClientInfo<'_>) -> String {
    let from = match client.address {
        Some(IpAddr::V4(it)) => it.to_string(),
        // A token cannot contain colons, so the address is quoted.
        Some(IpAddr::V6(it)) => format!("\"[{it}]\""),
        None => "unknown".to_owned(),
    };
    let host = client.host.replace('\\', r"\\").replace('"', "\\\"");
    format!("for={from};host=\"{host}\";proto={}", client.scheme)
}

/// Removes spoofed headers and sets the forwarding headers. The standard `Forwarded` header is set
/// only if the parameter `forwarded` is `true`.
pub(crate) fn set_forwarding_headers(
    request: &mut RequestHeader,
    client: &ClientInfo<'_>,
    forwarded: bool,
) -> Result<()> {
    remove_spoofed(request, client.is_trusted);
    let address = client.address.map(|it| it.to_string());
    let address = address.unwrap_or_default();
    let from = append_hop(request, client, "x-forwarded-for", &address);
    request.insert_header("x-forwarded-for", from)?;
    if forwarded {
        let path = append_hop(request, client, "forwarded", &forwarded_element(client));
        request.insert_header("forwarded", path)?;
    }
    let defaults = [
        ("x-forwarded-proto", client.scheme.to_owned()),
        ("x-forwarded-port", client.port.to_string()),
        ("x-forwarded-host", client.host.to_owned()),
        ("x-real-ip", address),
    ];
    for (name, value) in defaults {
        if !request.headers.contains_key(name) {
            request.insert_header(name, value)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_kept(name: &'static str, is_trusted: bool) -> bool {
        let mut request = RequestHeader::build("GET", b"/", None).expect("a request");
        for _ in 0..2 {
            request.append_header(name, "value").expect("a header");
        }
        remove_spoofed(&mut request, is_trusted);
        request.headers.contains_key(name)
    }

    #[test]
    fn only_a_trusted_proxy_sets_the_headers_that_backends_trust() {
        for name in [
            "ssl-client-verify",
            "SSL_CLIENT_SUBJECT_DN",
            "X-Original-URI",
            "x.original.url",
            "X-Forwarded-Ssl",
            "X-Forwarded-Client-Cert",
            "X-SSL-Client-CN",
            "PROXY",
            "Forwarded",
        ] {
            assert!(!is_kept(name, false) && is_kept(name, true), "{name}");
        }
        assert!(!is_kept("X_Real_IP", true));
        for name in ["Proxy-Status", "Authorization", "X-Original-Name", "ssl"] {
            assert!(is_kept(name, false), "{name}");
        }
    }
}
