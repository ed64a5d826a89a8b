//! What servers are told of clients.

use std::fmt::Write;
use std::net::IpAddr;

use http::HeaderName;
use pingora_core::Result;
use pingora_http::RequestHeader;

/// The headers that say it.
const OWN: [&str; 6] = [
    "x-forwarded-for",
    "x-forwarded-proto",
    "x-forwarded-port",
    "x-forwarded-host",
    "x-real-ip",
    "forwarded",
];

/// What is known of a client.
pub(crate) struct Client<'a> {
    pub(crate) address: Option<IpAddr>,
    /// Whether it says truly who has asked it.
    pub(crate) is_trusted: bool,
    pub(crate) scheme: &'static str,
    /// The port that it has reached.
    pub(crate) port: u16,
    /// The host that it has asked for.
    pub(crate) host: &'a str,
}

/// What a header says that names each proxy on the way, with this one; what came before counts if the client is trusted.
fn path(request: &RequestHeader, client: &Client<'_>, name: &str, last: &str) -> String {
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

/// What this proxy says in `Forwarded` (RFC 7239, section 4).
fn element(client: &Client<'_>) -> String {
    let from = match client.address {
        Some(IpAddr::V4(it)) => it.to_string(),
        // With colons it is no token.
        Some(IpAddr::V6(it)) => format!("\"[{it}]\""),
        None => "unknown".to_owned(),
    };
    let host = client.host.replace('\\', r"\\").replace('"', "\\\"");
    format!("for={from};host=\"{host}\";proto={}", client.scheme)
}

/// Has a request say whose it is, by the header `Forwarded` only if that is wanted.
pub(crate) fn tell(
    request: &mut RequestHeader,
    client: &Client<'_>,
    forwarded: bool,
) -> Result<()> {
    let address = client.address.map(|it| it.to_string());
    let address = address.unwrap_or_default();
    let from = path(request, client, "x-forwarded-for", &address);
    request.insert_header("x-forwarded-for", from)?;
    if forwarded {
        let path = path(request, client, "forwarded", &element(client));
        request.insert_header("forwarded", path)?;
    } else if !client.is_trusted {
        // Others could say by it what they like.
        request.remove_header("forwarded");
    }
    let says = [
        ("x-forwarded-proto", client.scheme.to_owned()),
        ("x-forwarded-port", client.port.to_string()),
        ("x-forwarded-host", client.host.to_owned()),
        ("x-real-ip", address),
    ];
    // Many servers take these for the same names.
    let alike = |it: &&HeaderName| {
        let name = it.as_str();
        name.contains('_') && OWN.contains(&&*name.replace('_', "-"))
    };
    let alike: Vec<_> = request.headers.keys().filter(alike).cloned().collect();
    for name in &alike {
        request.remove_header(name);
    }
    for (name, value) in says {
        if !client.is_trusted || !request.headers.contains_key(name) {
            request.insert_header(name, value)?;
        }
    }
    Ok(())
}
