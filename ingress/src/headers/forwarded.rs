//! Forwarding headers, such as `X-Forwarded-For`, that describe the client to the backend.

use std::cell::OnceCell;
use std::net::IpAddr;

use http::header::FORWARDED;
use http::{HeaderMap, HeaderName, HeaderValue};

pub(crate) static X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) static X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
static X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(crate) static X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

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
pub(crate) fn resembles(name: &str, pattern: &str) -> bool {
    let stem = pattern.strip_suffix('*').unwrap_or(pattern);
    let same = |(a, b): (u8, u8)| a == b || (b == b'-' && !a.is_ascii_alphanumeric());
    (name.len() == stem.len() || (name.len() > stem.len() && stem.len() < pattern.len()))
        && name.bytes().zip(stem.bytes()).all(same)
}

pub(crate) fn remove_if(headers: &mut HeaderMap, is_removed: impl Fn(&str) -> bool) {
    let names = headers.keys().filter(|it| is_removed(it.as_str()));
    for name in names.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Removes a header, and the names that a CGI-style server would confuse with it.
pub(crate) fn remove_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    let pattern = name.as_str().replace(['_', '.'], "-");
    remove_if(headers, |it| resembles(it, &pattern));
}

/// Returns whether a header must be removed because the client is not trusted to send it.
pub(crate) fn is_spoofed(name: &HeaderName, is_trusted: bool) -> bool {
    let name = name.as_str();
    // Every pattern starts with one of these letters.
    if !name.starts_with(['c', 'f', 'p', 's', 'x']) {
        return false;
    }
    let is_among = |patterns: &[&str]| patterns.iter().any(|it| resembles(name, it));
    if is_trusted {
        // Another spelling would compete with the value that this proxy sets.
        is_among(&FORWARDING_HEADERS) && !FORWARDING_HEADERS.contains(&name)
    } else {
        is_among(&FORWARDING_HEADERS) || is_among(&PROXY_ONLY)
    }
}

/// The details of a client connection that go into forwarding headers.
pub(crate) struct ClientInfo {
    address: IpAddr,
    /// The formatted `address`.
    address_value: HeaderValue,
    /// Whether the client is a trusted proxy. If so, the forwarding headers that the client sent
    /// are kept.
    pub(crate) is_trusted: bool,
    pub(crate) scheme: &'static str,
    /// The port of the connection's first request, as a number and formatted.
    port: OnceCell<(u16, HeaderValue)>,
}

impl ClientInfo {
    pub(crate) fn new(address: IpAddr, is_trusted: bool, is_secure: bool) -> Self {
        Self {
            address,
            address_value: value(address.to_string()),
            is_trusted,
            scheme: if is_secure { "https" } else { "http" },
            port: OnceCell::new(),
        }
    }

    /// Sets the forwarding headers in `headers`, which must hold no spoofed ones. `host` and `port`
    /// are those that the client requested. The standard `Forwarded` header is set only if
    /// `forwarded` is `true`.
    pub(crate) fn set_headers(
        &self,
        headers: &mut HeaderMap,
        (host, port): (&HeaderValue, u16),
        forwarded: bool,
    ) {
        append_hop(headers, &X_FORWARDED_FOR, self.address_value.clone());
        if forwarded {
            append_hop(headers, &FORWARDED, self.forwarded_element(host));
        }
        let port = match self.port.get_or_init(|| (port, port.into())) {
            (first, formatted) if *first == port => formatted.clone(),
            _ => port.into(),
        };
        for (name, value) in [
            (&X_FORWARDED_PROTO, HeaderValue::from_static(self.scheme)),
            (&X_FORWARDED_PORT, port),
            (&X_FORWARDED_HOST, host.clone()),
            (&X_REAL_IP, self.address_value.clone()),
        ] {
            headers.entry(name).or_insert(value);
        }
    }

    /// Formats this hop's element of the `Forwarded` header (RFC 7239, section 4).
    fn forwarded_element(&self, host: &HeaderValue) -> HeaderValue {
        let from = match self.address {
            IpAddr::V4(it) => it.to_string(),
            // A token cannot contain colons, so the address is quoted.
            IpAddr::V6(it) => format!("\"[{it}]\""),
        };
        let host = host.to_str().unwrap_or_default();
        let host = host.replace('\\', r"\\").replace('"', "\\\"");
        value(format!("for={from};host=\"{host}\";proto={}", self.scheme))
    }
}

/// Converts text that consists of addresses and parts of other header values.
pub(crate) fn value(text: String) -> HeaderValue {
    HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static("unknown"))
}

/// Appends `last` to the header `name`, which lists the hops that a request has passed through.
fn append_hop(headers: &mut HeaderMap, name: &HeaderName, last: HeaderValue) {
    if !headers.append(name, last) {
        return;
    }
    let unknown = if name == FORWARDED {
        "for=unknown"
    } else {
        "unknown"
    };
    let hops = headers.get_all(name).iter();
    let hops: Vec<_> = hops.map(|it| it.to_str().unwrap_or(unknown)).collect();
    headers.insert(name, value(hops.join(", ")));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_kept(name: &str, is_trusted: bool) -> bool {
        !is_spoofed(&name.parse().expect("a header name"), is_trusted)
    }

    #[test]
    fn every_listed_header_counts_as_spoofed() {
        for pattern in FORWARDING_HEADERS.into_iter().chain(PROXY_ONLY) {
            assert!(
                is_spoofed(&HeaderName::from_static(pattern), false),
                "{pattern}"
            );
        }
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
