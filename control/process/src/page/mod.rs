//! A web page in a single document, with inline style and script.
//!
//! The Content Security Policy forbids all other styles and scripts. Other sites can make a browser
//! send requests, but cannot read the responses: they are same-origin, and the `Host` header must
//! be an IP address or `localhost`.

use std::fmt::Write as _;
use std::net::IpAddr;

use data_encoding::BASE64;
use hyper::body::Incoming;
use hyper::header::{CONTENT_SECURITY_POLICY, HOST, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use ring::digest::{SHA256, digest};

use crate::http::text_response;

/// The content type of error messages.
pub const PLAIN: &str = "text/plain; charset=utf-8";
/// The content type of a page's data.
pub const JSON: &str = "application/json";

/// A page's HTML and its Content Security Policy.
pub struct Document {
    html: String,
    policy: HeaderValue,
}

impl Document {
    /// Replaces `{STYLE}` and `{PROGRAM}` in `html`. The shared style and script come first.
    pub fn new(html: &str, style: &str, script: &str) -> Self {
        let style = [include_str!("base.css"), style].concat();
        let script = [include_str!("base.js"), script].concat();
        let mut policy = "default-src 'none'; connect-src 'self'; img-src data:; base-uri 'none'; \
                          form-action 'none'; frame-ancestors 'none'"
            .to_owned();
        for (kind, text) in [("style", &style), ("script", &script)] {
            let sum = BASE64.encode(digest(&SHA256, text.as_bytes()).as_ref());
            let _ = write!(policy, "; {kind}-src 'sha256-{sum}'");
        }
        Self {
            html: html
                .replace("{STYLE}", &style)
                .replace("{PROGRAM}", &script),
            policy: HeaderValue::try_from(policy).expect("plain letters"),
        }
    }

    /// Returns the document as a response.
    pub fn response(&self) -> Response<String> {
        text_response(
            StatusCode::OK,
            "text/html; charset=utf-8",
            self.html.clone(),
        )
    }

    /// Awaits `response` if the request's method and host are acceptable, and otherwise rejects the
    /// request. Adds the security headers in both cases.
    pub async fn guard(
        &self,
        request: &Request<Incoming>,
        response: impl Future<Output = Response<String>>,
    ) -> Response<String> {
        let mut response = match rejection(request) {
            Some((status, why)) => text_response(status, PLAIN, why.to_owned()),
            None => response.await,
        };
        let headers = response.headers_mut();
        headers.insert(CONTENT_SECURITY_POLICY, self.policy.clone());
        for (name, value) in [
            ("x-content-type-options", "nosniff"),
            ("referrer-policy", "no-referrer"),
            ("cache-control", "no-store"),
            ("cross-origin-resource-policy", "same-origin"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

/// Returns the HTTP status and message with which to reject a request, or `None` if the request is
/// acceptable.
fn rejection(request: &Request<Incoming>) -> Option<(StatusCode, &'static str)> {
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        return Some((
            StatusCode::METHOD_NOT_ALLOWED,
            "method not allowed: use GET\n",
        ));
    }
    let host = request.headers().get(HOST).and_then(|it| it.to_str().ok());
    let why = "host names are not accepted: use this host's IP address, or localhost\n";
    (!host.is_some_and(is_allowed_host)).then_some((StatusCode::MISDIRECTED_REQUEST, why))
}

/// Returns whether a `Host` header is `localhost` or an IP address, with an optional port. Other
/// hostnames are not allowed, because DNS rebinding could make them resolve to this server.
fn is_allowed_host(host: &str) -> bool {
    let port = |text: &str| {
        text.is_empty()
            || text
                .strip_prefix(':')
                .is_some_and(|it| it.parse::<u16>().is_ok())
    };
    if let Some((address, rest)) = host.strip_prefix('[').and_then(|it| it.split_once(']')) {
        return address.parse::<IpAddr>().is_ok_and(|it| it.is_ipv6()) && port(rest);
    }
    let (name, rest) = host.split_at(host.find(':').unwrap_or(host.len()));
    let known = name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok();
    known && port(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_localhost_and_ip_addresses_are_allowed_hosts() {
        for own in [
            "127.0.0.1:7952",
            "localhost",
            "LOCALHOST:80",
            "[::1]:7952",
            "[::1]",
            "192.0.2.1",
        ] {
            assert!(is_allowed_host(own), "{own}");
        }
        for other in [
            "",
            "evil.example",
            "evil.example:7952",
            "localhost.evil.example",
            "127.0.0.1.evil.example",
            "127.0.0.1:x",
            "127.0.0.1@evil.example",
            "[::1",
            "[evil.example]",
            "[::1]evil.example",
            "::1",
        ] {
            assert!(!is_allowed_host(other), "{other}");
        }
    }
}
