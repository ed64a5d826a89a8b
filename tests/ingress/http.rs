//! Tests of the ingress proxy's HTTP semantics (RFC 9110 and RFC 9112), byte by byte.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use super::{ingress, routes, server, site};
use crate::common::edge::{gateway, route, service};
use crate::common::{IngressSite, PYTHON, Process, run_ok, script, wait_for};

const RULES: &str = "
  - backendRefs: [{name: web, port: 80}]
  - matches: [{path: {value: /stalled}}]
    timeouts: {request: 3s}
    backendRefs: [{name: web, port: 80}]
  - matches: [{path: {value: /copied}}]
    filters: [{type: RequestMirror, requestMirror: {backendRef: {name: mirror, port: 80}}}]
    backendRefs: [{name: web, port: 80}]
  - matches: [{path: {value: /trailers}}]
    backendRefs: [{name: http2, port: 80}]
";
/// The end of a request header for the routed host.
const HOST: &str = "Host: a.example\r\n\r\n";
/// Like [`HOST`], for the last request on a connection.
const LAST: &str = "Host: a.example\r\nConnection: close\r\n\r\n";
const CURL_HOST: [&str; 2] = ["--header", "Host: a.example"];

/// Starts the proxy in front of `http_wire.py`.
fn start() -> IngressSite {
    let h2c = "{port: 80, appProtocol: kubernetes.io/h2c}";
    let objects = [
        gateway("{name: http, port: 80, protocol: HTTP}"),
        service("shop", "web", "127.0.0.2", 9000),
        service("shop", "mirror", "127.0.0.3", 9000),
        service("shop", "http2", "127.0.0.4", 9000).replace("{port: 80}", h2c),
        route("HTTPRoute", "web", "hostnames: [a.example]", RULES),
    ];
    let mut site = IngressSite::new(&[], &objects.concat(), "");
    serve(&mut site, "127.0.0.2");
    wait_for("the Gateway", || site.curl(&["http://127.0.0.1"]).is_some());
    site
}

fn serve(site: &mut IngressSite, address: &str) {
    let mut command = site.namespace.command(PYTHON);
    command.arg(script("http_wire.py")).args(["serve", address]);
    let mut backend = Process::start(command);
    assert_eq!(backend.line(), "ready");
    site.servers.push(backend);
}

/// Sends `text`, and returns all data up to the end of the connection.
fn send(site: &IngressSite, text: &str) -> String {
    let mut command = site.namespace.command(PYTHON);
    run_ok(command.arg(script("http_wire.py")).args(["send", text]))
}

fn statuses(responses: &str) -> Vec<&str> {
    let starts = responses.match_indices("HTTP/1.1 ");
    starts.map(|(at, _)| &responses[at + 9..at + 12]).collect()
}

#[test]
fn upgrades_are_forwarded_unless_they_carry_http() {
    let site = start();
    let upgrade = |request: &str, protocol: &str, then: &str| {
        let header = format!("Connection: Upgrade\r\nUpgrade: {protocol}\r\nContent-Length: 0");
        send(
            &site,
            &format!("{request} HTTP/1.1\r\n{header}\r\n{HOST}{then}"),
        )
    };
    for (request, protocol) in [("POST /exec", "SPDY/3.1"), ("GET /exec", "websocket")] {
        let response = upgrade(request, protocol, "hello\n");
        assert_eq!(statuses(&response), ["101"], "{response}");
        let confirmed = format!("upgrade: {protocol}\r\n").to_lowercase();
        assert!(response.to_lowercase().contains(&confirmed), "{response}");
        assert!(response.trim_end().ends_with("\r\n\r\nHELLO"), "{response}");
    }
    let last = format!("GET / HTTP/1.1\r\n{LAST}");
    for protocol in ["h2c", "H2C", "TLS/1.2", "HTTP/2.0", "websocket, h2c"] {
        let response = upgrade("GET /exec", protocol, &last);
        assert_eq!(statuses(&response), ["200", "200"], "{response}");
        assert!(!response.to_lowercase().contains("upgrade"), "{response}");
    }
    // A backend can decline an upgrade, but cannot force one.
    assert_eq!(statuses(&upgrade("GET /", "SPDY/3.1", &last)), ["200"; 2]);
    assert_eq!(statuses(&upgrade("GET /h2c", "websocket", "")), ["502"]);
    let unasked = send(&site, &format!("GET /unasked HTTP/1.1\r\n{HOST}"));
    assert_eq!(statuses(&unasked), ["502"]);
}

#[test]
fn absolute_form_requests_are_routed_by_their_target() {
    let site = start();
    let get = |target: &str, host: &str| {
        let header = format!("Host: {host}\r\nConnection: close\r\n\r\n");
        send(&site, &format!("GET {target} HTTP/1.1\r\n{header}"))
    };
    for (target, host, forwarded) in [
        ("http://a.example/a?b", "a.example", "/a?b"),
        ("http://a.example/a", "b.example", "/a"),
        ("http://a.example", "a.example", "/"),
        ("http://a.example?b", "a.example", "/?b"),
    ] {
        let response = get(target, host);
        let expected = format!("GET {forwarded} HTTP/1.1\r\nHost: a.example\r\n");
        assert!(response.contains(&expected), "{target}: {response}");
        assert!(!response.contains("b.example"), "{response}");
    }
    for (target, status) in [
        ("http://b.example/", "404"),
        ("http://a.example/a/../b", "400"),
        ("http://a.example:x@b.example/", "400"),
        ("ftp://a.example/", "400"),
    ] {
        assert_eq!(statuses(&get(target, "a.example")), [status], "{target}");
    }
}

#[test]
fn http_1_0_clients_get_no_chunked_body() {
    let site = start();
    for option in ["", "Connection: keep-alive\r\n"] {
        let response = send(&site, &format!("GET /chunked HTTP/1.0\r\n{option}{HOST}"));
        let response = response.to_lowercase();
        assert!(response.ends_with("\r\n\r\nhello"), "{response}");
        assert!(!response.contains("chunked") && !response.contains("keep-alive"));
    }
    let response = send(&site, &format!("GET /chunked HTTP/1.1\r\n{LAST}"));
    assert!(response.contains("\r\n5\r\nhello\r\n0"), "{response}");
}

#[test]
fn hop_by_hop_headers_are_removed_and_others_keep_their_spelling() {
    let site = start();
    // The backend connections that these requests leave in the pools do not record the spelling.
    let by_http2 = ["--http2-prior-knowledge", "http://127.0.0.1/"];
    for _ in 0..4 {
        site.curl(&[&CURL_HOST[..], &by_http2].concat());
    }
    let response = send(&site, &format!("GET /hops HTTP/1.1\r\n{LAST}"));
    assert!(response.contains("ETag: kept"), "{response}");
    for name in ["x-hop", "keep-alive", "proxy-", "upgrade"] {
        assert!(!response.to_lowercase().contains(name), "{response}");
    }
    let hops = "Connection: X-Hop\r\nX-Hop: 1\r\nKeep-Alive: 5\r\nProxy-Authorization: x";
    let request = format!("GET / HTTP/1.1\r\n{hops}\r\nSOAPAction: kept\r\n{LAST}");
    let seen = send(&site, &request);
    assert!(seen.contains("SOAPAction: kept"), "{seen}");
    for name in ["x-hop", "keep-alive", "proxy-"] {
        assert!(!seen.to_lowercase().contains(name), "{seen}");
    }
    let protected = format!("GET / HTTP/1.1\r\nConnection: X-Forwarded-For\r\n{LAST}");
    assert_eq!(statuses(&send(&site, &protected)), ["400"]);
}

#[test]
fn pipelined_requests_are_answered_in_order() {
    let site = start();
    let requests = [
        format!("GET /first HTTP/1.1\r\n{HOST}"),
        format!("POST /second HTTP/1.1\r\nContent-Length: 2\r\n{HOST}hi"),
        "POST / HTTP/1.1\r\nContent-Length: 2\r\nHost: b.example\r\n\r\nhi".to_owned(),
        format!("GET /third HTTP/1.1\r\n{LAST}"),
    ];
    let responses = send(&site, &requests.concat());
    assert_eq!(statuses(&responses), ["200", "200", "404", "200"]);
    let places = ["/first", "/second", "/third"].map(|it| responses.find(it));
    assert!(places[0].is_some() && places.is_sorted(), "{responses}");
}

/// Each message that needs hyper's full options follows enough plain ones to find them off.
#[test]
fn spelling_and_long_headers_survive_after_plain_messages() {
    let site = start();
    let get = |path: &str, lines: &str| format!("GET {path} HTTP/1.1\r\n{lines}{HOST}");
    let post = format!("POST /before HTTP/1.1\r\nContent-Length: 2\r\n{HOST}hi");
    let plain = post + &get("/before", "").repeat(70);
    let (last, many) = (format!("GET /after HTTP/1.1\r\n{LAST}"), "X-Many: 1\r\n");
    for (request, expected) in [
        (get("/", "SOAPAction: kept\r\n"), "SOAPAction: kept"),
        (get("/", &many.repeat(200)), &many.repeat(200)),
        (get("/hops", ""), "ETag: kept"),
        (get("/many", ""), &many.repeat(200)),
        (get("/hints", ""), "ETag: hints"),
        (format!("HEAD /head HTTP/1.1\r\n{HOST}"), "ETag: head"),
    ] {
        let responses = send(&site, &format!("{plain}{request}{last}"));
        assert_eq!(statuses(&responses), ["200"; 73], "{request}");
        let (_, rest) = responses.split_once(expected).expect(&request);
        assert!(
            rest.contains("GET /after") && !rest.contains("/before"),
            "{rest}"
        );
    }
    let too_long = plain.clone() + &get("/", &many.repeat(256));
    assert_eq!(statuses(&send(&site, &too_long))[71..], ["431"]);
    for closing in [last, get("/a/../b", "")] {
        let responses = send(
            &site,
            &format!("{plain}{closing}{}", get("/", "odd: 1\r\n")),
        );
        assert_eq!(statuses(&responses).len(), 72, "{closing}");
    }
    let by_http2 = [
        "--http2-prior-knowledge",
        "--include",
        "http://127.0.0.1/many",
    ];
    let response = site.curl(&[&CURL_HOST[..], &by_http2].concat());
    assert_eq!(
        response.expect("a response").1.matches("x-many").count(),
        200
    );
}

/// Some clients send an empty line after a request.
#[test]
fn a_stray_line_end_does_not_delay_the_drain() {
    let site = start();
    let connect = || TcpStream::connect("127.0.0.1:80");
    let mut client = site.namespace.enter(connect).expect("a connection");
    (client.set_read_timeout(Some(Duration::from_secs(20)))).expect("a timeout");
    let request = format!("GET / HTTP/1.1\r\n{HOST}\r\n");
    client.write_all(request.as_bytes()).expect("a request");
    client.read_exact(&mut [0]).expect("a response");
    site.ingress.signal("-TERM");
    client.read_to_end(&mut Vec::new()).expect("a close");
}

/// The backend closes a pooled connection after it has read the request.
#[test]
fn only_idempotent_requests_are_resent_after_a_stale_connection() {
    let site = start();
    for (method, status) in [("GET", "200"), ("PUT", "200"), ("POST", "502")] {
        let first = format!("GET / HTTP/1.1\r\n{HOST}");
        let second = format!("{method} /stale HTTP/1.1\r\nContent-Length: 4\r\n{LAST}body");
        let responses = send(&site, &(first + &second));
        assert_eq!(statuses(&responses), ["200", status], "{responses}");
        assert_eq!(responses.ends_with("body"), status == "200", "{responses}");
    }
}

#[test]
fn unfinished_responses_do_not_look_complete() {
    let mut site = start();
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        for (path, is_complete) in [("chunked", true), ("truncated", false), ("stalled", false)] {
            let url = format!("http://127.0.0.1/{path}");
            let response = site.curl(&[&CURL_HOST[..], &[version, &url]].concat());
            assert_eq!(response.is_some(), is_complete, "{version} {path}");
        }
    }
    while !site.ingress.line().contains("ReadTimedout") {}
}

/// The client sends its whole body before it reads, so closing the connection would reset it.
#[test]
fn early_responses_reach_a_client_that_is_still_uploading() {
    let site = start();
    let client = "import http.client, sys\n\
                  it = http.client.HTTPConnection('127.0.0.1', timeout=60)\n\
                  it.request('POST', '/early', bytes(32 << 20), {'Host': sys.argv[1]})\n\
                  print(it.getresponse().status)";
    for (host, status) in [("a.example", "413"), ("b.example", "404")] {
        let output = run_ok(site.namespace.command(PYTHON).args(["-c", client, host]));
        assert_eq!(output.trim(), status);
    }
}

#[test]
fn mirrors_receive_the_request_body() {
    let mut site = start();
    serve(&mut site, "127.0.0.3");
    for (framing, body, decoded) in [
        ("Content-Length: 3", "one", "one"),
        (
            "Transfer-Encoding: chunked",
            "1\r\nt\r\n2\r\nwo\r\n0\r\n\r\n",
            "two",
        ),
    ] {
        let request = format!("POST /copied HTTP/1.1\r\n{framing}\r\n{LAST}{body}");
        assert!(send(&site, &request).ends_with(decoded));
        wait_for("the copy", || {
            let last = site.curl(&["http://127.0.0.3:9000/last"]);
            last.is_some_and(|(_, it)| it.ends_with(decoded))
        });
    }
}

/// gRPC sends its status in trailers. HAProxy makes the backend speak HTTP/2.
#[test]
fn trailers_pass_from_an_http2_backend_to_an_http2_client() {
    let site = start();
    let config = site.directory().join("haproxy.cfg");
    let text = "global\n maxconn 50\nlisten web\n mode http\n timeout connect 1m\n timeout client 1m\n \
                timeout server 1m\n bind 127.0.0.4:9000 proto h2\n server web 127.0.0.2:9000\n";
    fs::write(&config, text).expect("a file");
    let mut haproxy = site.namespace.command("haproxy");
    haproxy.arg("-f").arg(config);
    let _haproxy = Process::start(haproxy);
    let options = ["--http2-prior-knowledge", "--include", "--data", "x"];
    let arguments = [&CURL_HOST[..], &options, &["http://127.0.0.1/trailers"]].concat();
    wait_for("the trailers", || {
        let response = site.curl(&arguments);
        response.is_some_and(|(_, it)| it.contains("hellogrpc-status: 7"))
    });
}

#[test]
fn external_name_backends_are_reported_as_unsupported() {
    let alias = "{apiVersion: v1, kind: Service, metadata: {name: alias, namespace: shop}, \
                 spec: {type: ExternalName, externalName: b.example, ports: [{port: 80}]}}\n---\n";
    let objects = alias.to_owned() + &ingress("shop", &[("a.example", "/", "alias")], "");
    let site = site(&[], &objects, "");
    assert_eq!(server(&site, "a.example", "/"), 503);
    let problems = routes(&site).problems;
    let is_named = problems.iter().any(|it| it.text.contains("ExternalName"));
    assert!(is_named, "{problems:?}");
}
