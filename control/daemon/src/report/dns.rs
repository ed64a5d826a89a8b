//! Reports the status of this node's DNS server.

use viaduct_api::status::DnsServer;
use viaduct_dns::DnsServerStatus;

pub(super) fn dns(status: &DnsServerStatus) -> DnsServer {
    let counts = status.counts.iter();
    let queries = counts.map(|(outcome, count)| (outcome.label().to_owned(), *count));
    DnsServer {
        listening: status.listening.iter().map(ToString::to_string).collect(),
        upstreams: status.upstreams.iter().map(ToString::to_string).collect(),
        queries: queries.collect(),
    }
}
