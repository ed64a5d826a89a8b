//! Compares this server's responses with those of CoreDNS for the same cluster, record by record.

#[path = "common/api.rs"]
mod api;
#[path = "common/client.rs"]
mod client;
mod common;
#[path = "../../kubernetes/tests/server/mod.rs"]
mod server;

use std::env;
use std::fs;
use std::net::IpAddr;
use std::process::{Child, Command, Stdio};

use api::api;
use client::{address, query_udp, request, serve, until};
use common::SHOP;
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{Name, RData, Record};
use viaduct_dns::{RecordType, Upstreams};

/// A CoreDNS process that is killed on drop.
struct CoreDns(Child);

impl Drop for CoreDns {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

const NAMES: &[&str] = &[
    "cluster.local.",
    "svc.cluster.local.",
    "pod.cluster.local.",
    "dns-version.cluster.local.",
    "nobody.cluster.local.",
    "shop.svc.cluster.local.",
    "empty.svc.cluster.local.",
    "nowhere.svc.cluster.local.",
    "shop.pod.cluster.local.",
    "nowhere.pod.cluster.local.",
    "web.shop.svc.cluster.local.",
    "WEB.Shop.svc.cluster.local.",
    "unnamed.shop.svc.cluster.local.",
    "proxied.shop.svc.cluster.local.",
    "db.shop.svc.cluster.local.",
    "idle.shop.svc.cluster.local.",
    "mail.shop.svc.cluster.local.",
    "front.shop.svc.cluster.local.",
    "nobody.shop.svc.cluster.local.",
    "web.nowhere.svc.cluster.local.",
    "_http._tcp.web.shop.svc.cluster.local.",
    "_dns._udp.web.shop.svc.cluster.local.",
    "_http._udp.web.shop.svc.cluster.local.",
    "_ftp._tcp.web.shop.svc.cluster.local.",
    "_sql._tcp.db.shop.svc.cluster.local.",
    "_sql._tcp.mail.shop.svc.cluster.local.",
    "db-0.db.shop.svc.cluster.local.",
    "db-1.db.shop.svc.cluster.local.",
    "db-9.db.shop.svc.cluster.local.",
    "10-244-3-3.db.shop.svc.cluster.local.",
    "fd00-244-3--0.db.shop.svc.cluster.local.",
    "10-244-9-9.shop.pod.cluster.local.",
    "fd00--9.shop.pod.cluster.local.",
    "10-244-9.shop.pod.cluster.local.",
    "10-244-9-9.nowhere.pod.cluster.local.",
    "www.example.com.shop.svc.cluster.local.",
    "www.example.com.svc.cluster.local.",
    "www.example.com.cluster.local.",
    "10-244-1-9.web.shop.svc.cluster.local.",
];

const KINDS: &[RecordType] = &[
    RecordType::A,
    RecordType::AAAA,
    RecordType::CNAME,
    RecordType::MX,
    RecordType::PTR,
    RecordType::SRV,
    RecordType::TXT,
];

/// Returns whether this server intentionally differs from CoreDNS for a query.
fn differs(name: &str, kind: RecordType) -> bool {
    let starts = |beginnings: &[&str]| beginnings.iter().any(|it| name.starts_with(it));
    match kind {
        // This server has SRV records only for ports and Services.
        RecordType::SRV => starts(&["db-", "10-", "fd00-", "mail.", "front."]),
        // A CNAME query needs no upstream.
        RecordType::CNAME => false,
        // Port names have no addresses here. The alias target needs an upstream, which the test
        // lacks.
        RecordType::A | RecordType::AAAA => starts(&["_", "mail."]),
        // CoreDNS omits the CNAME unless the query is for an address.
        _ => starts(&["_", "mail.", "front."]),
    }
}

/// Returns the response code and the answers, ignoring order, TTLs and SRV weights.
fn normalize(message: &Message) -> (ResponseCode, Vec<String>) {
    let data = |record: &Record| match &record.data {
        RData::SRV(srv) => format!("{} SRV {} {}", record.name, srv.port, srv.target),
        data => format!("{} {} {data}", record.name, record.record_type()),
    };
    let mut records: Vec<_> = message.answers.iter().map(data).collect();
    records.sort();
    records.dedup();
    (message.response_code, records)
}

#[test]
#[ignore = "needs CoreDNS, whose path is in COREDNS: ./dev test dns"]
fn coredns_has_the_same_records() {
    let program = env::var("COREDNS").expect("COREDNS is the path of CoreDNS");
    let (own, other) = (address(), address());
    let manifests = [SHOP, include_str!("common/endpoints.yaml")].join("---\n");
    let _server = serve(own, &manifests, Upstreams::Servers(Vec::new()), Vec::new());
    let directory = tempfile::tempdir().expect("a folder");
    let corefile = directory.path().join("Corefile");
    let text = format!(
        ".:{} {{\n  bind {}\n  errors\n  kubernetes cluster.local in-addr.arpa ip6.arpa {{\n    endpoint http://{}\n    pods insecure\n    fallthrough in-addr.arpa ip6.arpa\n  }}\n}}\n",
        other.port(),
        other.ip(),
        api(&manifests)
    );
    fs::write(&corefile, text).expect("a Corefile");
    let mut command = Command::new(program);
    command.arg("-conf").arg(&corefile).stdout(Stdio::null());
    let _coredns = CoreDns(command.spawn().expect("CoreDNS starts"));
    let web = request("web.shop.svc.cluster.local.", RecordType::A);
    until("CoreDNS knows the cluster", || {
        client::try_query_udp(other, &web).is_some_and(|it| !it.answers.is_empty())
    });

    let mut different = Vec::new();
    for name in NAMES {
        let query = |at, kind| normalize(&query_udp(at, &request(name, kind)));
        let denied = (ResponseCode::NXDomain, Vec::new());
        let theirs: Vec<_> = KINDS.iter().map(|kind| query(other, *kind)).collect();
        // CoreDNS returns NXDOMAIN for some record types of names that exist (RFC 8020, section 2).
        let exists = theirs.iter().any(|it| *it != denied);
        for (kind, theirs) in KINDS.iter().zip(&theirs) {
            let ours = query(own, *kind);
            let nothing =
                exists && *theirs == denied && ours == (ResponseCode::NoError, Vec::new());
            if ours != *theirs && !nothing && !differs(name, *kind) {
                different.push(format!(
                    "{name} {kind}\n  here:    {ours:?}\n  CoreDNS: {theirs:?}"
                ));
            }
        }
    }
    // Neither server has an upstream, so both fail a query that they would forward.
    let words = manifests.split([' ', '\n', '[', ']', ',', '"']);
    for ip in words.filter_map(|it| it.parse::<IpAddr>().ok()) {
        let request = request(&Name::from(ip).to_ascii(), RecordType::PTR);
        let [ours, theirs] = [own, other].map(|at| normalize(&query_udp(at, &request)));
        if ours != theirs {
            different.push(format!(
                "{ip} PTR\n  here:    {ours:?}\n  CoreDNS: {theirs:?}"
            ));
        }
    }
    assert!(different.is_empty(), "{}", different.join("\n"));
}
