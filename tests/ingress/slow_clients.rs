//! Tests that the ingress closes stalled connections after `client_timeout_s`, and that slow
//! clients do not affect others.

use std::fs;

use serde_json::{Map, Value};

use crate::common::edge::{gateway, route, service};
use crate::common::{IngressSite, PYTHON, Process, run_ok, script, wait_for};

/// The value of the ingress proxy's `client_timeout_s` configuration key in these tests.
const CLIENT_TIMEOUT_S: &str = "6";
/// The URL of the Gateway's HTTP listener.
const WEB: &str = "http://127.0.0.1";

#[test]
fn stalled_connections_are_closed_and_working_ones_are_kept() {
    let objects = [
        gateway(
            "{name: http, port: 80, protocol: HTTP}, {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: own}]}}",
        ),
        service("shop", "web", "127.0.0.2", 9000),
        route(
            "HTTPRoute",
            "web",
            "hostnames: [a.example]",
            "  - backendRefs: [{name: web, port: 80}]\n",
        ),
    ];
    let keys = format!("client_timeout_s = {CLIENT_TIMEOUT_S}");
    let site = IngressSite::new(&["127.0.0.2"], &objects.concat(), &keys);
    site.certificate("own", "a.example");
    let secure = [
        "--insecure",
        "--resolve",
        "a.example:443:127.0.0.1",
        "https://a.example",
    ];
    wait_for("HTTPS", || site.curl(&secure).is_some_and(|it| it.0 == 200));

    let mut clients = site.namespace.command(PYTHON);
    let output = run_ok(clients.arg(script("slow.py")).arg(CLIENT_TIMEOUT_S));
    let mut outcomes: Map<String, Value> = serde_json::from_str(&output).expect("JSON");
    outcomes.retain(|_, outcome| outcome == "kept");
    let mut kept: Vec<_> = outcomes.keys().collect();
    kept.sort();
    assert_eq!(kept, ["long upload", "many requests", "quiet WebSocket"]);
    let metrics = site.metrics();
    assert!(metrics.contains("code=\"408\""), "{metrics}");
}

/// Starts an ingress proxy with a route of the given `kind` to a Service whose `appProtocol` is
/// `protocol`. The backend is HAProxy, with the extra options in `bind`. HAProxy reports each
/// request's HTTP version in the `x-version` header.
fn behind_haproxy(kind: &str, protocol: &str, bind: &str) -> (IngressSite, Process) {
    let port = format!("{{port: 80, appProtocol: {protocol}}}");
    let objects = [
        gateway("{name: http, port: 80, protocol: HTTP}"),
        service("shop", "web", "127.0.0.3", 9000).replace("{port: 80}", &port),
        route(
            kind,
            "web",
            "",
            "  - backendRefs: [{name: web, port: 80}]\n",
        ),
    ];
    let site = IngressSite::new(&["127.0.0.2"], &objects.concat(), "client_timeout_s = 600");
    let [both, config] = ["both.pem", "haproxy.cfg"].map(|it| site.directory().join(it));
    let files = site.certificate("own", "a.example");
    let pem = files.map(|it| fs::read_to_string(it).expect("a file"));
    fs::write(&both, pem.concat()).expect("a file");
    let bind = bind.replace("CERTIFICATE", &both.to_string_lossy());
    let text = format!(
        "global\n maxconn 500\nlisten web\n mode http\n timeout connect 10m\n timeout client 10m\n timeout server 10m\n \
         bind 127.0.0.3:9000 {bind}\n http-request set-header x-version %HV\n server web 127.0.0.2:9000\n"
    );
    fs::write(&config, text).expect("a file");
    let mut haproxy = site.namespace.command("haproxy");
    haproxy.arg("-f").arg(config);
    let haproxy = Process::start(haproxy);
    wait_for("haproxy", || {
        // Send a body, so that the pool gets an HTTP/1 connection if the server offers HTTP/1.
        site.curl(&["--data", "x", WEB])
            .is_some_and(|it| it.0 == 200)
    });
    (site, haproxy)
}

/// Clients share connections to an HTTP/2 backend. A client that stops reading must not block the
/// others by using up the connection-level flow control window.
#[test]
fn stalled_readers_do_not_block_a_shared_http2_backend() {
    let (site, _haproxy) = behind_haproxy("HTTPRoute", "kubernetes.io/h2c", "proto h2");
    let mut clients = site.namespace.command(PYTHON);
    clients
        .arg(script("slow.py"))
        .args([CLIENT_TIMEOUT_S, "hold"]);
    let mut clients = Process::start_with_input(clients);
    assert_eq!(clients.line(), "ready");
    let large = site.curl(&["--output", "/dev/null", &format!("{WEB}/large")]);
    assert_eq!(large.map(|it| it.0), Some(200));
}

#[test]
fn grpc_route_uses_http2_regardless_of_app_protocol() {
    let (site, _haproxy) = behind_haproxy("GRPCRoute", "null", "proto h2");
    let seen = site.backend_request("a.example", WEB, &[]);
    assert_eq!(seen["headers"]["x-version"], "HTTP/2.0");
}

/// The proxy sends uploads to the backend over HTTP/1.1, so that they do not compete with other
/// requests for an HTTP/2 flow-control window.
#[test]
fn uploads_to_a_server_that_offers_both_versions_use_http1() {
    let (site, _haproxy) =
        behind_haproxy("HTTPRoute", "https", "ssl crt CERTIFICATE alpn h2,http/1.1");
    let version = |arguments: &[&str]| {
        let (_, seen) = site.curl(arguments).expect("a reply");
        let mut seen: Value = serde_json::from_str(&seen).expect("JSON");
        seen["headers"]["x-version"].take()
    };
    assert_eq!(version(&[WEB]), "HTTP/2.0");
    assert_eq!(version(&["--data", "x", WEB]), "HTTP/1.1");
    let grpc = "Content-Type: application/grpc";
    assert_eq!(version(&["--data", "x", "--header", grpc, WEB]), "HTTP/2.0");
}
