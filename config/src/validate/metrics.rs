//! Validates the `[metrics]` table.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::path::PathBuf;

use ipnet::IpNet;
use toml::Spanned;

use super::prefix::special_use;
use super::values::{UniqueValues, parse_socket_addr, required_list};
use crate::model::{DEFAULT_METRICS_PORT, MetricsConfig};
use crate::raw::Metrics;
use crate::source::ErrorCollector;

pub(super) fn metrics(
    raw: Option<&Spanned<Metrics>>,
    problems: &mut ErrorCollector<'_>,
) -> Option<MetricsConfig> {
    let at = raw?.span();
    let raw = raw?.get_ref();
    let listen = match &raw.listen {
        None => vec![(Ipv6Addr::UNSPECIFIED, DEFAULT_METRICS_PORT).into()],
        list => {
            let all = required_list(list.as_ref(), &at, "\"127.0.0.1:7951\"", problems);
            let mut seen = UniqueValues::default();
            let mut found = Vec::new();
            for (text, at) in all {
                if let Some(address) =
                    parse_listen_address(text, DEFAULT_METRICS_PORT, &at, problems)
                    && seen.insert_or_report(address, &address, &at, problems)
                {
                    found.push((address, at));
                }
            }
            check_wildcard_overlap(&found, problems);
            found.into_iter().map(|(address, _)| address).collect()
        }
    };
    let token_file = raw.token_file.as_ref().map(|text| {
        // The message omits the value, which may be the token itself.
        if !text.get_ref().starts_with('/') {
            let message = "`token_file` must be the absolute path of a file with the token";
            problems.report(&text.span(), message.to_owned());
        }
        PathBuf::from(text.get_ref())
    });
    Some(MetricsConfig {
        listen,
        per_pod: raw.per_pod.unwrap_or(true),
        token_file,
    })
}

/// Parses a listen address, which is a host address or a wildcard address. Uses `default_port` if
/// `text` has no port.
pub(super) fn parse_listen_address(
    text: &str,
    default_port: u16,
    at: &Range<usize>,
    problems: &mut ErrorCollector<'_>,
) -> Option<SocketAddr> {
    let message = match parse_socket_addr(text, default_port) {
        Some(address) => match special_use(IpNet::from(address.ip())) {
            None | Some("loopback" | "unspecified") => return Some(address),
            Some("link-local") if address.is_ipv4() => return Some(address),
            Some(kind) => format!(
                "{} is {kind}; give an address of this host, or [::] for all",
                address.ip()
            ),
        },
        None => format!(
            "{text:?} is not an address; write it like 127.0.0.1:{default_port} or \
             [::]:{default_port}"
        ),
    };
    problems.report(at, message);
    None
}

/// Reports each listen address that is already covered by a wildcard address with the same port.
/// The kernel would bind only one of the two addresses.
fn check_wildcard_overlap(all: &[(SocketAddr, Range<usize>)], problems: &mut ErrorCollector<'_>) {
    let includes = |one: &SocketAddr, other: &SocketAddr| {
        one != other
            && one.port() == other.port()
            && match one.ip() {
                IpAddr::V4(ip) => ip.is_unspecified() && other.is_ipv4(),
                IpAddr::V6(ip) => ip.is_unspecified(),
            }
    };
    for (address, at) in all {
        if let Some((all, _)) = all.iter().find(|(it, _)| includes(it, address)) {
            problems.report(
                at,
                format!("{all} includes {address}; remove one of the two"),
            );
        }
    }
}
