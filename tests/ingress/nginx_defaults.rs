//! Tests of `compatibility = "ingress-nginx"`, with Viaduct's own defaults as the control.

use std::fs;
use std::process::Command;
use std::time::Instant;

use serde_json::Value;
use viaduct_api::finding::Verdict;
use viaduct_api::migrate::IngressCheck;

use super::annotations::{
    MOCK, MUTE, NEXT, NGINX, WEB, annotated, annotated_rule, expect, get_https, start,
    start_python, start_with,
};
use super::restart::restart;
use super::{CLASS, ingress, service};
use crate::common::{HTTP, IngressSite, PYTHON, decode, run_ok, wait_for};

const VISITOR: [&str; 4] = [
    "--interface",
    "127.0.0.9",
    "-H",
    "X-Forwarded-For: 192.0.2.1, 192.0.2.7",
];

fn logged(site: &mut IngressSite, path: &str) -> Value {
    loop {
        let line: Value = serde_json::from_str(&site.ingress.line()).expect("JSON");
        if line["path"] == path {
            return line;
        }
    }
}

fn loose_paths() -> String {
    let rules = [("plain", "/api", "next"), ("plain", "/app/", "next")];
    ingress("loose", &rules, "").replace("Prefix", "ImplementationSpecific")
}

#[test]
fn a_trusted_proxy_reports_the_client_address() {
    let mut site = start(&[]);
    expect(
        &site,
        &[
            ("plain/a", &VISITOR, 200, r#"real-ip": "192.0.2.7""#),
            ("plain/", &VISITOR[2..], 200, "!192.0.2"),
        ],
    );
    assert_eq!(logged(&mut site, "/a")["client"], "192.0.2.7");
}

#[test]
fn compatibility_changes_headers_and_paths() {
    let objects = [
        loose_paths(),
        annotated("a", ""),
        ingress("tls", &[], "tls: [{hosts: [a], secretName: a}]"),
    ];
    for (keys, not, slash) in [("", "!", 200), (NGINX, "", 301)] {
        let site = start_with(keys, &objects);
        let chunked = ["-H", "Transfer-Encoding: chunked", "-d", "hello"];
        for (target, options, text) in [
            ("plain/", &[][..], "x-request-id"),
            ("plain/", &[], r#"x-forwarded-scheme": "http""#),
            ("plain/", &VISITOR, r#"x-forwarded-for": "192.0.2.7""#),
            ("plain/", &VISITOR, "x-original-forwarded-for"),
            ("plain/", &chunked, r#"content-length": "5""#),
            ("plain/api-docs", &[], NEXT),
        ] {
            expect(&site, &[(target, options, 200, &format!("{not}{text}"))]);
        }
        let location = format!("{not}location: http://plain/app/?q\r");
        let underscore = if keys == NGINX { "!a_b" } else { "a_b" };
        expect(
            &site,
            &[
                ("plain/app?q", &[], slash, &location),
                ("plain/app/", &[], 200, NEXT),
                ("plain/API", &[], 200, WEB),
                ("plain/", &["-H", "a_b: 1"], 200, underscore),
                ("plain/", &[], 200, "!strict-transport"),
            ],
        );
        site.certificate("a", "a");
        wait_for("HTTPS", || get_https(&site, "a", &[]).0 == 200);
        let hsts = "strict-transport-security: max-age=31536000; includesubdomains";
        assert_eq!(get_https(&site, "a", &[]).1.contains(hsts), keys == NGINX);
    }
}

#[test]
fn request_ids_are_generated_kept_and_logged() {
    let mut site = start_with("request_id = true", &[]);
    for (header, length) in [("X-Request-ID:", 32), ("X-Request-ID: mine", 4)] {
        let seen = site.backend_request("plain", &format!("{HTTP}/a"), &[header]);
        let id = &seen["headers"]["x-request-id"];
        assert_eq!(id.as_str().map(str::len), Some(length));
        assert_eq!(logged(&mut site, "/a")["request_id"], *id);
    }
}

#[test]
fn bodies_are_limited_and_buffered_outside_memory() {
    let site = start_with(
        NGINX,
        &[
            annotated("large", "proxy-body-size=0"),
            annotated("stream", "proxy-request-buffering=off"),
        ],
    );
    let empty = "PUT / HTTP/1.1\r\nHost: plain\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n";
    assert!(site.raw("127.0.0.1", &[empty])[0].contains(r#"length": "0""#));
    let file = site.directory().join("body");
    let path = file.to_string_lossy();
    let options = ["-T", &path, "-H", "Transfer-Encoding: chunked"];
    for (target, size, status, text) in [
        ("plain/a", 1 << 20, 200, r#"length": "1048576""#),
        ("plain/a", (1 << 20) + 1, 413, ""),
        ("stream/a", 5, 200, "chunked"),
        ("large/a", 270_000_000, 200, r#"bytes": 270000000"#),
    ] {
        fs::File::create(&file)
            .and_then(|it| it.set_len(size))
            .expect("a file");
        expect(&site, &[(target, &options, status, text)]);
    }
    let status =
        fs::read_to_string(format!("/proc/{}/status", site.ingress.id())).expect("it runs");
    let peak = status
        .split_whitespace()
        .skip_while(|it| *it != "VmHWM:")
        .nth(1);
    assert!(decode::<u64>(peak.expect("a size")) < 150 << 10, "{status}");
}

#[test]
fn stalled_uploads_leave_buffer_space_for_others() {
    let objects = [
        ["a", "b", "c"].map(|it| annotated(it, "")).concat(),
        (annotated("other", "") + &service("web", &[WEB])).replace("shop", "bank"),
    ];
    let mut site = start_with("request_buffering = true\nclient_timeout_s = 600", &objects);
    let log = restart(&mut site, None);
    let client = r"import http.client, json
def begin(host, megabytes):
    it = http.client.HTTPConnection('127.0.0.1', 7080, 60)
    it.request('POST', '/', headers={'Host': host, 'Transfer-Encoding': 'chunked'})
    it.send([b'100000\r\n' + bytes(1 << 20) + b'\r\n'] * megabytes)
    return it
def is_buffered(it):
    it.send(b'0\r\n\r\n')
    return 'content-length' in json.load(it.getresponse())['headers']
stalled = [begin('a', 120), begin('a', 120)]
assert not any(is_buffered(begin('a', 50)) for _ in range(2)), 'the share of an Ingress'
stalled.append(begin('b', 180))
assert not is_buffered(begin('c', 120)), 'the share of a namespace'
assert is_buffered(begin('other', 120))
assert not is_buffered(begin('other', 170)), 'the total'
assert all(map(is_buffered, stalled))
assert is_buffered(begin('a', 50)), 'the space is released'";
    run_ok(site.namespace.command(PYTHON).args(["-c", client]));
    assert_eq!(log().matches("cannot buffer").count(), 3, "{}", log());
}

#[test]
fn the_connect_timeout_is_configurable() {
    let objects = [
        service("mute", &["127.0.0.1"]),
        annotated_rule("a", ("a", "/", "mute"), "backend-protocol=HTTPS"),
    ];
    let mut site = start_with("connect_timeout_s = 6", &objects);
    start_python(&mut site, MUTE);
    let began = Instant::now();
    expect(&site, &[("a/a", &[], 502, "")]);
    assert!(began.elapsed().as_secs() >= 6);
    assert_eq!(logged(&mut site, "/a")["error"], "ConnectTimedout");
}

#[test]
fn retries_reach_each_endpoint_despite_affinity() {
    // Only the endpoint that the path names is healthy.
    let server = "import http.server
class Mock(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.path[1:] == self.connection.getsockname()[0] else 503)
        self.end_headers()
server = http.server.HTTPServer(('', 9001), Mock)
print('ready', flush=True)
server.serve_forever()";
    let endpoints = ["127.0.0.1", WEB, NEXT];
    let options = "affinity=cookie proxy-next-upstream=error,timeout,http_503";
    let objects = [
        service("mock", &endpoints).replace("9000", "9001"),
        annotated_rule("a", ("a", "/", "mock"), options),
    ];
    let mut site = start_with(NGINX, &objects);
    start_python(&mut site, server);
    let jar = format!("{}/cookies", site.directory().display());
    for healthy in endpoints.repeat(5) {
        for text in ["set-cookie", "!set-cookie"] {
            expect(
                &site,
                &[(
                    &format!("a/{healthy}"),
                    &["-b", &jar, "-c", &jar],
                    200,
                    text,
                )],
            );
        }
    }
}

#[test]
fn idempotent_requests_are_retried() {
    let to_mock = |host, options| annotated_rule(host, (host, "/", "mock"), options);
    let mut site = start_with(
        &format!("{NGINX}\nbackend_timeout_s = 3"),
        &[
            service("mock", &["127.0.0.1"]).replace("9000", "9001"),
            to_mock("a", "proxy-next-upstream=error,timeout,http_503"),
            to_mock(
                "two",
                "proxy-next-upstream=error,timeout,http_503 proxy-next-upstream-tries=2",
            ),
            to_mock("b", ""),
            to_mock("off", "proxy-next-upstream=off"),
        ],
    );
    start_python(&mut site, MOCK);
    expect(
        &site,
        &[
            ("b/reset", &[], 401, ""),
            ("b/stall", &["--max-time", "50"], 401, ""),
            ("off/reset", &[], 502, ""),
            ("two/flaky", &[], 503, ""),
            ("off/flaky", &[], 200, ""),
            ("a/flaky", &[], 200, ""),
            ("a/flaky", &["-X", "POST"], 503, ""),
        ],
    );
}

#[test]
fn careless_requests_are_forwarded_and_bodies_stay_intact() {
    let site = start_with(NGINX, &[ingress("any", &[("", "/", "web")], "")]);
    for (line, target) in [
        (
            "GET /<a>?q={\"b\":\u{e9}} HTTP/1.1\r\nHost: plain",
            "/%3Ca%3E?q={%22b%22:%E9}",
        ),
        (
            "GET /?q={\"a\":1} HTTP/1.1\r\nHost: plain",
            "/?q={%22a%22:1}",
        ),
        ("GET /?q=a<b HTTP/1.1\r\nHost: plain", "/?q=a%3Cb"),
        ("GET  /spaces  HTTP/1.1\r\nHost: plain", "/spaces"),
        ("GET /health HTTP/1.0", "/health"),
    ] {
        let response = site.raw("127.0.0.1", &[&format!("{line}\r\n\r\n")]);
        assert!(response[0].contains(target), "{line}: {response:?}");
    }
    // The body arrives in a read of its own. If it grew, its end would break the next request.
    let client = r#"import http.client, socket
it, body = socket.create_connection(('127.0.0.1', 7080), 60), b'GET /<<<<<<<< HTTP/1.1\n'
for _ in range(2):
    it.sendall(b'PUT /?" HTTP/1.1\nHost: a\nExpect: 100-continue\nContent-Length: 23\n\n')
    assert b' 100 ' in it.recv(25)
    it.sendall(body)
    response = http.client.HTTPResponse(it)
    response.begin()
    assert b'%22' in response.read()"#;
    run_ok(site.namespace.command(PYTHON).args(["-c", client]));
}

#[test]
fn the_check_names_each_setting_that_is_off() {
    let objects = [
        format!("{CLASS}---\n"),
        loose_paths().replace("  rules:", "  tls: [{hosts: [plain]}]\n  rules:"),
        annotated(
            "idle",
            "proxy-request-buffering=off proxy-buffer-size=8k cors-max-age=1",
        ),
        annotated("old", "app-root=/a proxy-request-buffering=off").replace("nginx.", ""),
    ];
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, objects.concat()).expect("a file");
    let keys = |behavior: &str| -> Vec<String> {
        let mut command = Command::new(crate::common::ingress());
        command.args(["check", "--behavior", behavior]);
        let output = command.stdin(file.reopen().expect("a file")).output();
        let report: IngressCheck =
            decode(&String::from_utf8_lossy(&output.expect("it runs").stdout));
        let differing = report
            .findings
            .iter()
            .filter(|it| it.1.verdict == Verdict::Differs);
        differing
            .map(|(_, it)| it.fix.split('`').nth(1).unwrap_or(&it.field).to_owned())
            .collect()
    };
    let off = keys(r#"{"old_annotation_prefix": true}"#).join(" ");
    assert_eq!(
        off,
        "hsts request_buffering nginx_paths nginx_paths old_annotation_prefix"
    );
    let on = serde_json::json!({
        "old_annotation_prefix": true, "hsts": "max-age=1",
        "request_buffering": true, "nginx_paths": true,
    });
    assert_eq!(keys(&on.to_string()), ["old_annotation_prefix"]);
}
