//! Tests the server on real sockets: UDP and TCP, forwarding to upstreams, and abusive clients.

#[path = "common/client.rs"]
mod client;
mod common;
#[path = "../../../tests/common/needs.rs"]
mod needs;
#[path = "common/upstream.rs"]
mod upstream;

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};

use client::{TIMEOUT, address, name, query_tcp, query_udp, request, serve, until};
use common::SHOP;
use hickory_proto::op::{Edns, Message, ResponseCode};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rand::{RngExt, SeedableRng};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use upstream::{queries, refusing, upstream};
use viaduct_dns::{DnsServer, Outcome, RecordType, StubZone, Upstreams};

fn data(message: &Message) -> Vec<String> {
    let mut all: Vec<_> = message
        .answers
        .iter()
        .map(|it| it.data.to_string())
        .collect();
    all.sort();
    all
}

fn count(server: &DnsServer, outcome: Outcome) -> u64 {
    let counts = server.status().counts;
    let found = counts.iter().find(|(it, _)| *it == outcome);
    found.expect("each is counted").1
}

#[test]
fn udp_and_tcp_agree_and_large_responses_are_truncated() {
    use std::fmt::Write as _;
    let mut many = String::from(SHOP);
    many += "---\napiVersion: v1\nkind: Service\nmetadata: {name: many, namespace: shop}\nspec: {clusterIP: None}\n---\n\
             apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {name: many-1, namespace: shop, labels: {kubernetes.io/service-name: many}}\naddressType: IPv4\nendpoints:\n";
    for last in 1..=200 {
        writeln!(many, "- {{addresses: [10.244.7.{last}]}}").expect("text");
    }
    let at = address();
    let _server = serve(at, &many, Upstreams::Servers(Vec::new()), Vec::new());
    let mut stream = TcpStream::connect(at).expect("a connection");

    let asked = request("many.shop.svc.cluster.local.", RecordType::A);
    let cut = query_udp(at, &asked);
    assert!(
        cut.truncation && cut.answers.len() < 200,
        "{}",
        cut.answers.len()
    );
    let whole = query_tcp(&mut stream, &asked);
    assert_eq!((whole.truncation, whole.answers.len()), (false, 200));

    for (asked, kind, code) in [
        (
            "wEb.shop.svc.cluster.local.",
            RecordType::A,
            ResponseCode::NoError,
        ),
        (
            "web.shop.svc.cluster.local.",
            RecordType::MX,
            ResponseCode::NoError,
        ),
        (
            "nobody.shop.svc.cluster.local.",
            RecordType::A,
            ResponseCode::NXDomain,
        ),
    ] {
        let mut asked = request(asked, kind);
        asked.set_edns(Edns::new());
        let answer = query_udp(at, &asked);
        assert_eq!(answer.response_code, code);
        assert!(answer.authoritative && answer.recursion_available && answer.edns.is_some());
        assert_eq!(
            answer.queries[0].name().to_ascii(),
            asked.queries[0].name().to_ascii()
        );
        assert_eq!(
            answer.authorities.len(),
            usize::from(answer.answers.is_empty())
        );
        assert_eq!(query_tcp(&mut stream, &asked), answer);
    }
}

#[test]
fn search_paths_resolve_locally_and_upstream_responses_are_cached() {
    let (at, other, corp) = (address(), address(), address());
    let (received, received_corp) = (upstream(other), upstream(corp));
    let stub = StubZone {
        zone: name("corp.example."),
        servers: vec![corp],
    };
    let server = serve(at, SHOP, Upstreams::Servers(vec![other]), vec![stub]);
    let ask = |name: &str, kind| query_udp(at, &request(name, kind));
    // Send the queries of a pod's resolver for www.example.com with `ndots:5`, twice.
    for _ in 0..2 {
        for suffix in [
            "shop.svc.cluster.local.",
            "svc.cluster.local.",
            "cluster.local.",
        ] {
            let answer = ask(&format!("www.example.com.{suffix}"), RecordType::A);
            assert_eq!(answer.response_code, ResponseCode::NXDomain);
        }
        assert_eq!(
            data(&ask("www.example.com.", RecordType::A)),
            ["192.0.2.80"]
        );
        let none = ask("no.example.com.", RecordType::A);
        assert_eq!(none.response_code, ResponseCode::NXDomain);
        assert_eq!(none.authorities.len(), 1, "how long that may be kept");
    }
    assert_eq!(
        data(&ask("www.corp.example.", RecordType::A)),
        ["192.0.2.80"]
    );
    // An ExternalName whose target is resolved upstream.
    let mail = ask("mail.shop.svc.cluster.local.", RecordType::A);
    assert_eq!(data(&mail), ["192.0.2.80", "mail.example.com."]);
    // An ExternalName that points to a cluster name, and one that points to itself.
    let front = ask("front.shop.svc.cluster.local.", RecordType::A);
    assert_eq!(data(&front), ["10.96.0.10", "web.shop.svc.cluster.local."]);
    let circle = ask("circle.shop.svc.cluster.local.", RecordType::A);
    assert_eq!(circle.response_code, ResponseCode::ServFail);
    // The response is too large for UDP, both from the upstream and to the client.
    let large = request("large.example.com.", RecordType::TXT);
    assert!(query_udp(at, &large).truncation);
    let mut stream = TcpStream::connect(at).expect("a connection");
    assert_eq!(query_tcp(&mut stream, &large).answers.len(), 20);
    assert_eq!(
        ask("broken.example.com.", RecordType::A).response_code,
        ResponseCode::ServFail
    );

    let received = queries(&received);
    let times = |name: &str| received.iter().filter(|it| it.starts_with(name)).count();
    assert_eq!(times("www.example.com. A"), 1, "{received:?}");
    assert_eq!(times("no.example.com. A"), 1, "{received:?}");
    assert!(
        !received
            .iter()
            .any(|it| it.contains("cluster.local") || it.contains("corp")),
        "{received:?}"
    );
    assert_eq!(queries(&received_corp), ["www.corp.example. A"]);
    assert_eq!(count(&server, Outcome::UpstreamFailed), 1);
}

#[test]
fn abusive_clients_do_not_block_other_queries() {
    let at = address();
    let server = serve(at, SHOP, Upstreams::Servers(Vec::new()), Vec::new());
    let seed = rand::random();
    println!("seed {seed}");
    let mut random = rand::rngs::StdRng::seed_from_u64(seed);
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
    let valid = request("web.shop.svc.cluster.local.", RecordType::A).to_vec();
    let valid = valid.expect("a question");
    for _ in 0..2000 {
        let mut packet = valid.clone();
        match random.random_range(0..3) {
            0 => packet.truncate(random.random_range(0..valid.len())),
            1 => {
                packet = (0..random.random_range(0..600))
                    .map(|_| random.random())
                    .collect();
            }
            _ => {
                let place = random.random_range(2..packet.len());
                packet[place] = random.random();
            }
        }
        // The server may not keep up.
        let _ = socket.send_to(&packet, at);
    }
    // An unsolicited response, a compression pointer loop, and a wrong question count.
    let mut response = valid.clone();
    response[2] |= 0x80;
    let mut circle = valid.clone();
    circle[12..14].copy_from_slice(&[0xc0, 12]);
    let mut lie = valid.clone();
    lie[5] = 0xff;
    for packet in [response, circle, lie] {
        socket.send_to(&packet, at).expect("sent");
    }
    let mut liar = TcpStream::connect(at).expect("a connection");
    liar.write_all(&[0xff, 0xff, 0]).expect("sent");
    liar.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    assert!(
        matches!(liar.read(&mut [0]), Ok(0) | Err(_)),
        "it is closed"
    );

    // Connections beyond the per-client limit are closed immediately.
    let connect = || TcpStream::connect(at).expect("a connection");
    let held: Vec<TcpStream> = (0..80).map(|_| connect()).collect();
    until("connections are refused", || {
        count(&server, Outcome::TooManyConnections) >= 16
    });
    let web = request("web.shop.svc.cluster.local.", RecordType::A);
    assert_eq!(data(&query_udp(at, &web)), ["10.96.0.10"]);
    until("silent clients are closed", || {
        count(&server, Outcome::SilentClient) >= 64
    });
    drop(held);
    assert_eq!(data(&query_tcp(&mut connect(), &web)), ["10.96.0.10"]);
    assert!(count(&server, Outcome::Malformed) > 0);
}

#[test]
fn queries_fail_over_past_refusing_and_unresponsive_upstreams() {
    let [at, refuses, silent, answers] = [(); 4].map(|()| address());
    refusing(refuses);
    let silent_socket = UdpSocket::bind(silent).expect("a socket");
    upstream(answers);
    let servers = Upstreams::Servers(vec![refuses, silent, answers]);
    let _server = serve(at, SHOP, servers, Vec::new());
    for n in 0..20 {
        let answer = query_udp(at, &request(&format!("www.n{n}.example."), RecordType::A));
        assert_eq!(data(&answer), ["192.0.2.80"]);
    }
    // The unresponsive server is not tried for every query.
    silent_socket.set_nonblocking(true).expect("a socket");
    let (mut packet, mut names) = ([0; 512], BTreeSet::new());
    while let Ok(length) = silent_socket.recv(&mut packet) {
        let question = Message::from_vec(&packet[..length]).expect("a question");
        names.insert(question.queries[0].name().clone());
    }
    assert!(names.len() < 10, "{names:?}");
}

/// Raises `RLIMIT_NOFILE` as the agent does, and returns it.
fn raise_file_limit() -> u64 {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("a limit");
    hard
}

#[test]
fn a_burst_of_4096_lookups_is_answered_and_blocks_no_other_client() {
    // Only root may exceed `net.core.rmem_max`.
    needs::root();
    needs::that(raise_file_limit() >= 16_384, "16,384 open files");
    let (at, slow) = (address(), address());
    let held = UdpSocket::bind(slow).expect("a socket");
    set_socket_recv_buffer_size_force(&held, 32 << 20).expect("a buffer");
    // Each repetition extends the time that a query waits.
    let server = serve(at, SHOP, Upstreams::Servers(vec![slow; 20]), Vec::new());
    for (from, count) in [((Ipv4Addr::LOCALHOST, 0).into(), 4097), (address(), 1)] {
        let client = UdpSocket::bind(from).expect("a socket");
        for n in 0..count {
            let query = request(&format!("n{n}.of{count}.example."), RecordType::A);
            (client.send_to(&query.to_vec().expect("a query"), at)).expect("sent");
        }
    }
    let refused = || count(&server, Outcome::TooManyQuestions);
    until("the limit", || refused() > 0);
    // A client at its limit still resolves the cluster's names.
    let web = request("web.shop.svc.cluster.local.", RecordType::A);
    assert_eq!(data(&query_udp(at, &web)), ["10.96.0.10"]);
    held.set_nonblocking(true).expect("a socket");
    until("the responses", || {
        let mut packet = [0; 512];
        while let Ok((length, sender)) = held.recv_from(&mut packet) {
            // A recursive server's NXDOMAIN.
            packet[2..4].copy_from_slice(&[0x81, 0x83]);
            held.send_to(&packet[..length], sender).expect("sent");
        }
        assert_eq!(refused(), 1);
        count(&server, Outcome::Forwarded) == 4097
    });
}

#[test]
fn queries_to_an_unresponsive_upstream_time_out() {
    let (at, silent) = (address(), address());
    let _silent = UdpSocket::bind(silent).expect("a socket");
    let server = serve(at, SHOP, Upstreams::Servers(vec![silent]), Vec::new());
    let www = request("www.example.com.", RecordType::A);
    assert_eq!(query_udp(at, &www).response_code, ResponseCode::ServFail);
    assert_eq!(count(&server, Outcome::UpstreamFailed), 1);
}

#[test]
fn upstreams_follow_resolv_conf_and_exclude_the_server_itself() {
    // resolv.conf implies port 53.
    needs::root();
    let [at, other] = [(); 2].map(|()| SocketAddr::new(address().ip(), 53));
    let received = upstream(other);
    let directory = tempfile::tempdir().expect("a folder");
    let file = directory.path().join("resolv.conf");
    fs::write(
        &file,
        format!("search example.com\nnameserver {}\n", at.ip()),
    )
    .expect("written");
    let server = serve(at, SHOP, Upstreams::File(file.clone()), Vec::new());
    let status = server.status();
    assert_eq!(status.upstreams, []);
    assert!(
        status.problems[0].contains("this node's own DNS server"),
        "{:?}",
        status.problems
    );
    let www = request("www.example.com.", RecordType::A);
    assert_eq!(query_udp(at, &www).response_code, ResponseCode::ServFail);

    fs::write(
        &file,
        format!("nameserver {}\noptions ndots:2\n", other.ip()),
    )
    .expect("written");
    until("the file is read again", || {
        server.status().upstreams == [other]
    });
    assert_eq!(data(&query_udp(at, &www)), ["192.0.2.80"]);
    assert_eq!(server.status().problems, Vec::<String>::new());
    fs::remove_file(&file).expect("removed");
    until("it is said that the file has gone", || {
        !server.status().problems.is_empty()
    });
    assert_eq!(server.status().upstreams, [other], "they stay");
    assert!(
        queries(&received)
            .iter()
            .any(|it| it == "www.example.com. A")
    );
}

#[test]
fn forwarding_loops_are_detected() {
    let (one, other) = (address(), address());
    let first = serve(one, SHOP, Upstreams::Servers(vec![other]), Vec::new());
    let second = serve(other, SHOP, Upstreams::Servers(vec![one]), Vec::new());
    let noticed = |server: &DnsServer| {
        let problems = server.status().problems;
        problems
            .iter()
            .any(|it| it.contains("forward queries back to this node's DNS"))
    };
    until("one of them is told", || {
        noticed(&first) || noticed(&second)
    });
    let www = request("www.example.com.", RecordType::A);
    assert_eq!(query_udp(one, &www).response_code, ResponseCode::ServFail);
}

/// Checks interoperability with `dig`.
#[test]
fn dig_accepts_the_responses() {
    let at = address();
    let _server = serve(at, SHOP, Upstreams::Servers(Vec::new()), Vec::new());
    let IpAddr::V4(server) = at.ip() else {
        unreachable!("an IPv4 address");
    };
    let dig = |arguments: &[&str]| {
        let server = [format!("@{server}"), format!("-p{}", at.port())];
        let output = needs::command("dig").args(server).args(arguments).output();
        let output = output.expect("dig runs");
        String::from_utf8(output.stdout).expect("text")
    };
    let whole = dig(&["web.shop.svc.cluster.local"]);
    for part in [
        "status: NOERROR",
        "flags: qr aa rd ra;",
        "EDNS: version: 0",
        "IN\tA\t10.96.0.10",
    ] {
        assert!(whole.contains(part), "{part}: {whole}");
    }
    assert_eq!(
        dig(&["+short", "+tcp", "web.shop.svc.cluster.local", "AAAA"]),
        "fd00:96::10\n"
    );
    assert_eq!(
        dig(&["+short", "-x", "10.96.0.10"]),
        "web.shop.svc.cluster.local.\n"
    );
    let srv = dig(&["_sql._tcp.db.shop.svc.cluster.local", "SRV"]);
    assert!(srv.contains("ADDITIONAL: 6"), "{srv}");
    assert!(dig(&["cluster.local", "AXFR"]).contains("Transfer failed"));
    assert!(dig(&["version.bind", "CH", "TXT"]).contains("status: REFUSED"));
}
