//! Tests that upstream responses are relayed, also from old, faulty and looping upstreams.

#[path = "common/client.rs"]
mod client;
mod common;
#[path = "common/scripted.rs"]
mod scripted;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};

use client::{
    TIMEOUT, address, name, options, query_tcp, query_udp, read_tcp, request, serve, serve_with,
    try_query_udp, until, write_tcp,
};
use common::SHOP;
use hickory_proto::op::ResponseCode::{FormErr, NXDomain, NoError, NotImp, ServFail};
use hickory_proto::op::{Edns, Message};
use hickory_proto::rr::rdata::{A, CNAME, NS, NULL, SOA};
use hickory_proto::rr::{Name, RData, Record};
use scripted::{Scripted, Seen, packets};
use viaduct_dns::{DnsOptions, DnsServer, Outcome, RecordType, StaticHost, StubZone, Upstreams};

/// Starts a server for the test cluster that forwards to `upstreams`.
fn forwarder(upstreams: &[SocketAddr]) -> (SocketAddr, DnsServer) {
    let (at, upstreams) = (address(), Upstreams::Servers(upstreams.to_vec()));
    (at, serve(at, SHOP, upstreams, Vec::new()))
}

fn record(owner: &str, data: RData) -> Record {
    Record::from_rdata(name(owner), 20, data)
}

/// Returns `count` A records, starting at 198.18.0.1.
fn addresses(owner: &str, count: u32) -> Vec<Record> {
    let address = |n: u32| RData::A(A(Ipv4Addr::from(0xc612_0000 + n)));
    (1..=count).map(|n| record(owner, address(n))).collect()
}

fn cname(owner: &str, target: &str) -> Record {
    record(owner, RData::CNAME(CNAME(name(target))))
}

fn soa() -> Record {
    let soa = SOA::new(name("ns.example."), Name::root(), 1, 1, 1, 1, 20);
    record("example.", RData::SOA(soa))
}

fn opaque(owner: &str, code: RecordType, bytes: &[u8]) -> Record {
    let rdata = NULL::with(bytes.to_vec());
    record(owner, RData::Unknown { code, rdata })
}

/// Builds a mock upstream server's response to the query `seen`. The response contains one A
/// record.
fn one_address(seen: &Seen) -> Vec<Vec<u8>> {
    packets(&seen.response(NoError, addresses(&seen.name, 1)))
}

fn resolve(at: SocketAddr, name: &str) -> Message {
    query_udp(at, &request(name, RecordType::A))
}

/// Returns the data of the answers, in order.
fn data(message: &Message) -> Vec<String> {
    let answers = message.answers.iter();
    answers.map(|it| it.data.to_string()).collect()
}

#[test]
fn all_sections_and_negative_responses_are_relayed_and_cached() {
    let upstream_response = |seen: &Seen| {
        let mut response = seen.response(NoError, vec![cname(&seen.name, "target.example.")]);
        if seen.name == "full.example." {
            response.add_answers(addresses("target.example.", 1));
            response.add_answer(opaque(
                "target.example.",
                RecordType::Unknown(65280),
                b"\xc0\x0c",
            ));
            response.add_authority(record("example.", RData::NS(NS(name("ns.example.")))));
            response.add_additionals(addresses("ns.example.", 1));
        } else {
            response.add_authority(soa());
        }
        if seen.name == "dangling.example." {
            response.metadata.response_code = NXDomain;
        }
        response
    };
    let upstream = Scripted::start(move |seen| packets(&upstream_response(seen)));
    let (at, server) = forwarder(&[upstream.at]);
    for queried in ["full.example.", "nodata.example.", "dangling.example."] {
        for spelling in [queried.to_owned(), queried.to_uppercase()] {
            let relayed = resolve(at, &spelling);
            let seen = upstream.seen(queried);
            assert_eq!(seen.len(), 1, "{queried}");
            let original = upstream_response(&seen[0]);
            assert_eq!(relayed.response_code, original.response_code);
            assert_eq!(relayed.answers, original.answers);
            assert_eq!(relayed.authorities, original.authorities);
            assert_eq!(relayed.additionals, original.additionals);
            assert_eq!(relayed.answers[0].name.to_ascii(), spelling);
        }
    }
    let status = server.status();
    let cache = status.cache;
    assert_eq!((cache.hits, cache.misses, cache.entries), (3, 3, 3));
    assert!(status.responses.codes().any(|it| it == ("NXDOMAIN", 2)));
    let waited = status.responses.upstream.buckets();
    assert_eq!(waited.iter().map(|(_, count)| count).sum::<u64>(), 3);
}

#[test]
fn dnssec_bits_and_signatures_are_relayed() {
    let dnssec_ok = |it: &Message| it.edns.as_ref().is_some_and(|it| it.flags().dnssec_ok);
    let upstream = Scripted::start(move |seen| {
        let mut response = seen.response(NoError, addresses(&seen.name, 1));
        response.metadata.authentic_data = !seen.request.checking_disabled;
        if dnssec_ok(&seen.request) {
            response.add_answer(opaque(&seen.name, RecordType::RRSIG, b"signature"));
        }
        packets(&response)
    });
    let (at, _server) = forwarder(&[upstream.at]);
    // The query's DO, CD and AD bits, and the response's AD bit.
    for (queried, [wants_dnssec, unchecked, wants_ad], authentic) in [
        ("www.example.", [false, false, false], false),
        ("www.example.", [false, false, true], true),
        ("www.example.", [true, false, false], true),
        ("www.example.", [true, true, false], false),
        ("mail.shop.svc.cluster.local.", [true, false, true], false),
    ] {
        let mut query = request(queried, RecordType::A);
        let mut edns = Edns::new();
        edns.set_dnssec_ok(wants_dnssec);
        query.set_edns(edns);
        query.metadata.checking_disabled = unchecked;
        query.metadata.authentic_data = wants_ad;
        let response = query_udp(at, &query);
        let mut kinds = response.answers.iter().map(Record::record_type);
        assert_eq!(kinds.any(|it| it == RecordType::RRSIG), wants_dnssec);
        assert_eq!(dnssec_ok(&response), wants_dnssec);
        assert_eq!(response.checking_disabled, unchecked);
        assert_eq!(response.authentic_data, authentic, "{query}");
    }
}

#[test]
fn mismatched_responses_are_ignored_and_queries_are_unpredictable() {
    let upstream = Scripted::start(|seen| {
        let mut wrong_id = seen.response(NXDomain, Vec::new());
        let (mut wrong_name, mut wrong_type) = (wrong_id.clone(), wrong_id.clone());
        wrong_id.metadata.id ^= 1;
        wrong_name.queries[0].set_name(name("other.example."));
        wrong_type.queries[0].set_query_type(RecordType::MX);
        let wrong = [&wrong_id, &wrong_name, &wrong_type, &seen.request];
        let mut all = wrong.map(packets).concat();
        all.push(vec![0xff; 5]);
        all.extend(one_address(seen));
        all
    });
    let (at, _server) = forwarder(&[upstream.at]);
    for n in 0..10 {
        let mut query = request(&format!("n{n}.example."), RecordType::A);
        query.metadata.id = 7;
        let response = query_udp(at, &query);
        assert_eq!(response.id, 7);
        assert_eq!(data(&response), ["198.18.0.1"]);
    }
    let seen = upstream.seen("example.");
    let ids: BTreeSet<_> = seen.iter().map(|it| it.request.id).collect();
    let ports: BTreeSet<_> = seen.iter().map(|it| it.source_port).collect();
    assert!(ids.len() > 5 && ports.len() > 5, "{ids:?} {ports:?}");
}

#[test]
fn truncated_oversized_and_cut_responses_are_retried_over_tcp() {
    let upstream = Scripted::start(|seen| {
        let count = if seen.name == "huge." { 1000 } else { 100 };
        let response = seen.response(NoError, addresses(&seen.name, count));
        let mut whole = packets(&response);
        match (seen.name.as_str(), seen.is_tcp) {
            ("truncated.", false) => return packets(&response.truncate()),
            ("cut.", false) => whole[0].truncate(512),
            ("udp-only.", true) => whole.clear(),
            _ => {}
        }
        whole
    });
    let (at, _server) = forwarder(&[upstream.at]);
    let mut stream = TcpStream::connect(at).expect("a connection");
    for (queried, count) in [
        ("truncated.", 100),
        ("oversized.", 100),
        ("huge.", 1000),
        ("cut.", 100),
        ("udp-only.", 100),
    ] {
        assert!(resolve(at, queried).truncation, "{queried}");
        let whole = query_tcp(&mut stream, &request(queried, RecordType::A));
        assert_eq!((whole.truncation, whole.answers.len()), (false, count));
        assert!(upstream.seen(queried).iter().any(|it| it.is_tcp));
    }
}

#[test]
fn upstreams_that_reject_or_drop_edns_are_queried_without_it() {
    for rejection in [Some(FormErr), Some(NotImp), Some(ServFail), None] {
        let upstream = Scripted::start(move |seen| {
            if seen.request.edns.is_none() {
                return one_address(seen);
            }
            let (id, op_code) = (seen.request.id, seen.request.op_code);
            let header = rejection.map(|code| Message::error_msg(id, op_code, code));
            header.as_ref().map(packets).unwrap_or_default()
        });
        let (at, _server) = forwarder(&[upstream.at]);
        for queried in ["first.example.", "second.example."] {
            assert_eq!(data(&resolve(at, queried)), ["198.18.0.1"], "{rejection:?}");
        }
        let later = upstream.seen("second.example.");
        assert!(later.iter().all(|it| it.request.edns.is_none()));
    }
}

#[test]
fn queries_fail_over_past_errors_referrals_and_garbage() {
    let failing = Scripted::start(|seen| packets(&seen.response(ServFail, Vec::new())));
    let referring = Scripted::start(|seen| {
        let mut response = seen.response(NoError, Vec::new());
        response.metadata.recursion_available = false;
        response.add_authority(record(".", RData::NS(NS(name("ns.example.")))));
        packets(&response)
    });
    let garbling = Scripted::start(|seen| {
        let short = opaque(&seen.name, RecordType::A, b"ab");
        packets(&seen.response(NoError, vec![short]))
    });
    let (closed, healthy) = (address(), Scripted::start(one_address));
    let (at, _server) = forwarder(&[failing.at, referring.at, garbling.at, closed, healthy.at]);
    assert_eq!(data(&resolve(at, "www.example.")), ["198.18.0.1"]);
    let (at, _only_referrals) = forwarder(&[referring.at]);
    assert_eq!(resolve(at, "www.example.").response_code, ServFail);
}

#[test]
fn cnames_into_the_cluster_zone_are_resolved_locally() {
    const WEB: &str = "web.shop.svc.cluster.local.";
    let upstream = Scripted::start(|seen| {
        let alias = |target: &str| vec![cname(&seen.name, target)];
        let (code, answers) = match seen.name.as_str() {
            "bare." => (NoError, alias(WEB)),
            "denied." => (NXDomain, alias(WEB)),
            "spoofed." => (NoError, [alias(WEB), addresses(WEB, 1)].concat()),
            "missing." => (NoError, alias("nobody.shop.svc.cluster.local.")),
            "outward." => (NXDomain, alias("mail.shop.svc.cluster.local.")),
            "unresolved." => (NoError, alias("www.example.")),
            "bloated." => (NoError, vec![cname(&seen.name, WEB); 200]),
            "endless." => (NoError, alias("circle.shop.svc.cluster.local.")),
            _ => return one_address(seen),
        };
        packets(&seen.response(code, answers))
    });
    let (at, _server) = forwarder(&[upstream.at]);
    // The second round is answered from the cache.
    for _ in 0..2 {
        for queried in ["bare.", "denied.", "spoofed."] {
            let response = resolve(at, queried);
            assert_eq!(response.response_code, NoError);
            assert_eq!(data(&response), [WEB, "10.96.0.10"]);
        }
        let missing = resolve(at, "missing.");
        assert_eq!(
            (missing.response_code, missing.answers.len()),
            (NXDomain, 1)
        );
        assert_eq!(
            data(&resolve(at, "outward."))[1..],
            ["mail.example.com.", "198.18.0.1"]
        );
        let unresolved = resolve(at, "unresolved.");
        assert_eq!(data(&unresolved), ["www.example.", "198.18.0.1"]);
        for queried in ["bloated.", "endless."] {
            assert_eq!(resolve(at, queried).response_code, ServFail);
        }
    }
    assert!(upstream.seen("cluster.local.").is_empty());
}

#[test]
fn forwarded_addresses_are_rotated_behind_their_cname() {
    let upstream = Scripted::start(|seen| {
        let mut answers = vec![cname(&seen.name, "pool.example.")];
        answers.extend(addresses("pool.example.", 3));
        packets(&seen.response(NoError, answers))
    });
    let (at, _server) = forwarder(&[upstream.at]);
    let mut leaders = BTreeSet::new();
    until("each address has come first", || {
        let answers = data(&resolve(at, "www.example."));
        assert_eq!((answers[0].as_str(), answers.len()), ("pool.example.", 4));
        leaders.insert(answers[1].clone());
        leaders.len() == 3
    });
}

#[test]
fn a_large_headless_service_is_complete_over_tcp() {
    const SERVICE: &str = "node-exporter-headless-of-prometheus";
    let mut manifests = format!(
        "{SHOP}---\napiVersion: v1\nkind: Service\nmetadata: {{name: {SERVICE}, namespace: shop}}\n\
         spec: {{clusterIP: None}}\n"
    );
    for slice in 0..10 {
        writeln!(
            manifests,
            "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata: {{name: \
             s{slice}, namespace: shop, labels: {{kubernetes.io/service-name: {SERVICE}}}}}\n\
             addressType: IPv4\nendpoints:"
        )
        .expect("text");
        for last in 1..=200 {
            writeln!(manifests, "- {{addresses: [10.245.{slice}.{last}]}}").expect("text");
        }
    }
    let at = address();
    let _server = serve(at, &manifests, Upstreams::Servers(Vec::new()), Vec::new());
    let query = request(&format!("{SERVICE}.shop.svc.cluster.local."), RecordType::A);
    let whole = query_tcp(&mut TcpStream::connect(at).expect("a connection"), &query);
    let distinct: BTreeSet<_> = data(&whole).into_iter().collect();
    assert_eq!((whole.truncation, distinct.len()), (false, 2000));
}

#[test]
fn pipelined_queries_do_not_wait_for_each_other() {
    let upstream = Scripted::start(|seen| match seen.name.as_str() {
        "slow.example." => Vec::new(),
        _ => one_address(seen),
    });
    let (at, _server) = forwarder(&[upstream.at]);
    let mut stream = TcpStream::connect(at).expect("a connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    for queried in [
        "slow.example.",
        "slow.example.",
        "fast.example.",
        "web.shop.svc.cluster.local.",
    ] {
        let packet = request(queried, RecordType::A).to_vec().expect("a query");
        write_tcp(&mut stream, &packet);
    }
    stream.shutdown(Shutdown::Write).expect("a half-close");
    let codes = [(); 4].map(|()| read_tcp(&mut stream).response_code);
    assert_eq!(codes, [NoError, NoError, ServFail, ServFail]);
    assert_eq!(upstream.seen("slow.example.").len(), 1, "they are merged");
}

#[test]
fn a_looping_upstream_is_skipped_unless_a_stub_zone_has_no_other() {
    let (at, looping, healthy) = (address(), address(), Scripted::start(one_address));
    let socket = UdpSocket::bind(looping).expect("a socket");
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let query = Message::from_vec(&buffer[..length]).expect("a query");
            if *query.queries[0].name() == name("own.corp.example.") {
                let mut response = Message::response(query.id, query.op_code);
                response.queries = query.queries;
                response.answers = addresses("own.corp.example.", 1);
                let _ = socket.send_to(&packets(&response)[0], client);
            } else if let Some(response) = try_query_udp(at, &query) {
                let _ = socket.send_to(&packets(&response)[0], client);
            }
        }
    });
    let stub = StubZone {
        zone: name("corp.example."),
        servers: vec![looping],
    };
    let upstreams = Upstreams::Servers(vec![looping, healthy.at]);
    let server = serve(at, SHOP, upstreams, vec![stub]);
    until("both loops are reported", || {
        server.status().problems.len() == 2
    });
    let problem = &server.status().problems[1];
    assert!(problem.contains(&looping.to_string()) && problem.contains("corp.example"));
    assert_eq!(data(&resolve(at, "www.example.")), ["198.18.0.1"]);
    assert_eq!(data(&resolve(at, "own.corp.example.")), ["198.18.0.1"]);
    assert_eq!(resolve(at, "www.corp.example.").response_code, ServFail);
}

#[test]
fn static_hosts_take_precedence() {
    let (at, upstream) = (address(), Scripted::start(one_address));
    let host = StaticHost {
        name: name("mail.example.com."),
        addresses: vec![Ipv4Addr::new(192, 0, 2, 7).into()],
    };
    let options = DnsOptions {
        hosts: vec![host],
        ..options(at, Upstreams::Servers(vec![upstream.at]))
    };
    let server = serve_with(options, SHOP);
    assert_eq!(data(&resolve(at, "MAIL.example.com.")), ["192.0.2.7"]);
    let aliased = resolve(at, "mail.shop.svc.cluster.local.");
    assert_eq!(data(&aliased), ["mail.example.com.", "192.0.2.7"]);
    let reverse = query_udp(at, &request("7.2.0.192.in-addr.arpa.", RecordType::PTR));
    assert_eq!(data(&reverse), ["mail.example.com."]);
    let no_data = query_udp(at, &request("mail.example.com.", RecordType::AAAA));
    assert_eq!((no_data.response_code, no_data.answers.len()), (NoError, 0));
    assert!(upstream.seen(".").is_empty());
    assert!(server.status().counts.contains(&(Outcome::Hosts, 4)));
    assert_eq!(data(&resolve(at, "a.mail.example.com.")), ["198.18.0.1"]);
}
