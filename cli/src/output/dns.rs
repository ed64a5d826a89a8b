//! The DNS line of `viaduct status`.

use viaduct_api::status::DnsServer;

/// Renders the DNS server's addresses and query counts.
pub(super) fn dns_text(dns: &DnsServer) -> String {
    let own = ["cluster", "forwarded"];
    let [cluster, forwarded] = own.map(|label| dns.queries.get(label).copied().unwrap_or(0));
    let others = dns.queries.iter();
    let others = others.filter(|(label, count)| !own.contains(&label.as_str()) && **count != 0);
    let others: Vec<_> = others
        .map(|(label, count)| format!(", {label} {count}"))
        .collect();
    let listening = match &dns.listening[..] {
        [] => "-".to_owned(),
        all => all.join(" "),
    };
    let upstreams = match &dns.upstreams[..] {
        [] => "(no upstream servers)".to_owned(),
        all => format!("to {}", all.join(" ")),
    };
    format!(
        "listening on {listening}; {cluster} queries for cluster names, {forwarded} forwarded \
         {upstreams}{}",
        others.concat()
    )
}
