//! Tests how the ingress learns client addresses by the PROXY protocol, and passes them to
//! backends. HAProxy acts as both the load balancer and the backend. Everything runs on the
//! loopback interface of one namespace.

use std::fs;

use serde_json::Value;

use crate::common::edge::{gateway, route, service};
use crate::common::{HTTP, IngressSite, Process, wait_for};

/// The source address from which the load balancer connects to the ingress.
const BALANCER: &str = "127.0.0.9";

const HAPROXY: &str = "defaults
  mode tcp
  timeout client 60s
  timeout server 60s
  timeout connect 3s
listen first
  bind 127.0.0.1:8001
  server ingress 127.0.0.1:80 source 127.0.0.9 send-proxy
listen second
  bind 127.0.0.1:8002
  server ingress 127.0.0.1:80 source 127.0.0.9 send-proxy-v2
listen secure
  bind 127.0.0.1:8003
  server ingress 127.0.0.1:443 source 127.0.0.9 send-proxy-v2
listen plain
  bind 127.0.0.1:8004
  server ingress 127.0.0.1:9100 source 127.0.0.9 send-proxy-v2
frontend told
  mode http
  bind 127.0.0.3:9000 accept-proxy
  http-request set-header x-told \"%[src] %[dst] %[dst_port]\"
  default_backend web
backend web
  mode http
  server web 127.0.0.2:9000
";

/// Returns a Service whose endpoint expects this version of the PROXY protocol.
fn proxy_protocol_service(version: &str) -> String {
    let metadata = format!("annotations: {{viaduct/proxy-protocol: {version}}}, name: {version}");
    let service = service("shop", version, "127.0.0.3", 9000);
    service.replacen(&format!("name: {version}"), &metadata, 1)
}

fn start_site(keys: &str) -> (IngressSite, Process) {
    let to = |name: &str| format!("  - backendRefs: [{{name: {name}, port: 80}}]\n");
    let at = |path: &str| {
        to(path).replacen(
            "- ",
            &format!("- matches: [{{path: {{value: /{path}}}}}]\n    "),
            1,
        )
    };
    let listeners = "{name: http, port: 80, protocol: HTTP}, {name: plain, port: 9100, protocol: TCP}, \
        {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: one}]}}";
    let objects = [
        gateway(listeners),
        service("shop", "web", "127.0.0.2", 9000),
        proxy_protocol_service("v1"),
        proxy_protocol_service("v2"),
        route("HTTPRoute", "all", "", &(to("web") + &at("v1") + &at("v2"))),
        route("TCPRoute", "plain", "", &to("v2")),
    ];
    let keys = format!("proxy_protocol = [\"{BALANCER}/32\"]\n{keys}");
    let site = IngressSite::new(&["127.0.0.2"], &objects.concat(), &keys);
    site.certificate("one", "a.example");
    let file = site.directory().join("haproxy");
    fs::write(&file, HAPROXY).expect("a file");
    let mut command = site.namespace.command("haproxy");
    command.arg("-db").arg("-f").arg(file);
    let haproxy = Process::start(command);
    for port in [8001, 8003, 8004] {
        let scheme = if port == 8003 { "https" } else { "http" };
        let url = format!("{scheme}://127.0.0.1:{port}/");
        wait_for("every frontend to respond", || {
            site.curl(&["--insecure", &url])
                .is_some_and(|(status, _)| status == 200)
        });
    }
    (site, haproxy)
}

/// Sends a request from the address `from`, and returns the request as the backend saw it.
fn backend_view(site: &IngressSite, from: &str, url: &str, curl_args: &[&str]) -> Value {
    let arguments = [&["--insecure", "--interface", from, url], curl_args].concat();
    let (status, response) = site.curl(&arguments).expect("a reply");
    serde_json::from_str(&response).unwrap_or_else(|_| panic!("{status}: {response}"))
}

#[test]
fn proxy_headers_are_validated_and_passed_on() {
    let (mut site, _haproxy) = start_site("");
    client_address_is_taken_from_the_proxy_header(&mut site);
    connections_without_a_valid_proxy_header_are_closed(&site);
    annotated_services_get_a_proxy_header_per_client(&site);
}

fn client_address_is_taken_from_the_proxy_header(site: &mut IngressSite) {
    for (url, client) in [
        ("http://127.0.0.1:8001/", "127.0.0.21"),
        ("http://127.0.0.1:8002/", "127.0.0.22"),
        ("https://127.0.0.1:8003/", "127.0.0.23"),
        // A direct client is identified by its source address.
        ("http://127.0.0.1/", "127.0.0.24"),
    ] {
        let spoofed = ["--header", "X-Forwarded-For: 192.0.2.9"];
        let seen = backend_view(site, client, &format!("{url}{client}"), &spoofed);
        let headers = &seen["headers"];
        assert_eq!(headers["x-forwarded-for"], client, "{url}: {headers}");
        assert_eq!(headers["x-real-ip"], client, "{url}: {headers}");
        let logged = loop {
            let line: Value = serde_json::from_str(&site.ingress.line()).expect("JSON");
            if line["path"] == format!("/{client}") {
                break line;
            }
        };
        assert_eq!(logged["client"], client, "{url}: {logged}");
    }
}

fn connections_without_a_valid_proxy_header_are_closed(site: &IngressSite) {
    let request = "GET / HTTP/1.1\r\nHost: a.example\r\n\r\n";
    let binary = "\r\n\r\n\0\r\nQUIT\n";
    let client = "\u{c0}\0\x02\x01\u{c0}\0\x02\x02\0\x01\0\x50";
    let refused = [
        String::new(),
        "PROXY TCP4 192.0.2.1 192.0.2.2 1\r\n".to_owned(),
        "PROXY TCP4 192.0.2.1\r\nX: 192.0.2.2 1 80\r\n".to_owned(),
        format!("PROXY UNKNOWN {}", " ".repeat(200)),
        // The family is IPv6, but the length is that of IPv4 addresses.
        format!("{binary}\x21\x21\0\x0c{client}"),
        format!("{binary}\x21\x12\0\x0c{client}"),
        format!("{binary}\x31\x11\0\x0c{client}"),
        format!("{}\x21\x11\0\x0c{client}", binary.replace("QUIT", "quit")),
    ];
    let refused = refused.map(|it| it + request);
    let messages: Vec<_> = refused.iter().map(|it| &it[..]).collect();
    let responses = site.raw(BALANCER, &messages);
    assert_eq!(responses, [""; 8]);
    let counted = "viaduct_ingress_refused_proxy_headers_total 8";
    let metrics = site.metrics();
    assert!(metrics.contains(counted), "{metrics}");
    // Valid headers: LOCAL, IPv4 with a TLV, and UNKNOWN. The HTTP request follows each.
    let valid = [
        format!("{binary}\x20\0\0\0{request}"),
        format!("{binary}\x21\x11\0\x0f{client}\x04\0\0{request}"),
        format!("PROXY UNKNOWN\r\n{request}"),
    ];
    let valid: Vec<_> = valid.iter().map(|it| &it[..]).collect();
    for response in site.raw(BALANCER, &valid) {
        assert!(response.starts_with("HTTP/1.1 404"), "{response}");
    }
    // A PROXY header from any other source is not trusted.
    let untrusted = format!("PROXY TCP4 192.0.2.1 192.0.2.2 1 80\r\n{request}");
    let response = &site.raw("127.0.0.1", &[&untrusted])[0];
    assert!(
        response.starts_with("HTTP/1.1 400") || response.is_empty(),
        "{response}"
    );
    assert!(site.metrics().contains(counted));
    assert!(site.curl(&[HTTP]).is_some());
}

fn annotated_services_get_a_proxy_header_per_client(site: &IngressSite) {
    // Backend connections stay open, but are never reused for another client.
    for last in 21..=40 {
        let client = format!("127.0.0.{last}");
        for (url, reached) in [
            ("http://127.0.0.1/v1", "127.0.0.1 80"),
            ("http://127.0.0.1/v2", "127.0.0.1 80"),
            ("http://127.0.0.1:8001/v2", "127.0.0.1 8001"),
            ("http://127.0.0.1:8004/", "127.0.0.1 8004"),
        ] {
            let seen = backend_view(site, &client, url, &[]);
            let header = &seen["headers"]["x-told"];
            assert_eq!(*header, format!("{client} {reached}"), "{url}: {seen}");
        }
    }
}

/// Tests the `Forwarded` header of RFC 7239.
#[test]
fn forwarded_header_identifies_the_client() {
    let (site, _haproxy) = start_site("forwarded = true\ntrusted_proxies = [\"127.0.0.30/32\"]");
    let request_headers = [
        "--header",
        "Host: a\"b.example",
        "--header",
        "Forwarded: for=192.0.2.9",
    ];
    let own = |client: &str| format!("for={client};host=\"a\\\"b.example\";proto=http");
    for (client, url, expected) in [
        ("127.0.0.21", "http://127.0.0.1:8001/", own("127.0.0.21")),
        // The header from a trusted proxy is kept and extended.
        (
            "127.0.0.30",
            "http://127.0.0.1:8001/",
            format!("for=192.0.2.9, {}", own("127.0.0.30")),
        ),
        ("::1", "http://[::1]/", own("\"[::1]\"")),
    ] {
        let headers = &backend_view(&site, client, url, &request_headers)["headers"];
        assert_eq!(headers["forwarded"], expected, "{headers}");
    }
}
