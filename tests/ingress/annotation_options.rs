//! Tests the annotations that adjust a feature of `annotations.rs`.

use std::fs;
use std::time::Instant;

use super::annotations::{
    MUTE, NEXT, WEB, annotated, annotated_rule, expect, get, start, start_http2_backend,
    start_python,
};
use super::{server, service};
use crate::common::{HTTP, wait_for};

/// A server on port 9001 that approves only POST requests, and sets a cookie.
const AUTH_SERVICE: &str = "import http.server
class Service(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(401)
    def do_POST(self):
        self.send_response(200)
        self.send_header('set-cookie', 'next=' + self.headers['x-auth-request-redirect'])
        self.end_headers()
server = http.server.HTTPServer(('0.0.0.0', 9001), Service)
print('ready', flush=True)
server.serve_forever()";

#[test]
fn access_options_apply() {
    let url = "auth-url=http://198.51.100.1:9001/";
    let post = format!("{url} auth-method=POST");
    let sign_in = "auth-signin=https://b/ auth-signin-redirect-param=back";
    let mut site = start(&[
        annotated("listed", "allowlist-source-range=127.0.0.4"),
        annotated("login", &format!("{url} {sign_in}")),
        annotated("post", &format!("{post} auth-request-redirect=/home")),
        annotated("always", &format!("{post} auth-always-set-cookie=true")),
    ]);
    start_python(&mut site, AUTH_SERVICE);
    // The backend does not implement DELETE.
    expect(
        &site,
        &[
            ("listed/", &[], 403, ""),
            ("listed/", &["--interface", "127.0.0.4"], 200, ""),
            ("login/", &[], 302, "location: https://b/?back="),
            ("post/", &[], 200, "set-cookie: next=/home"),
            ("post/", &["-X", "DELETE"], 501, "!set-cookie"),
            ("always/", &["-X", "DELETE"], 501, "set-cookie"),
        ],
    );
}

#[test]
fn cors_and_cookie_options_reach_the_client() {
    let site = start(&[annotated(
        "a",
        "enable-cors=true cors-allow-origin=https://b cors-allow-methods=PUT cors-max-age=7 \
         cors-allow-headers=X-In cors-expose-headers=X-Out cors-allow-credentials=false \
         affinity=cookie session-cookie-path=/p session-cookie-max-age=9 session-cookie-domain=d \
         session-cookie-samesite=Lax session-cookie-secure=true",
    )]);
    let origin = ["-H", "Origin: https://b"];
    let method = ["-X", "OPTIONS", "-H", "Access-Control-Request-Method: PUT"];
    let preflight = [&origin[..], &method].concat();
    let cookie = "; path=/p; max-age=9; domain=d; samesite=lax; secure; httponly\r";
    expect(
        &site,
        &[
            ("a/", &preflight, 204, "allow-methods: put\r"),
            ("a/", &preflight, 204, "allow-headers: x-in\r"),
            ("a/", &preflight, 204, "max-age: 7\r"),
            ("a/", &origin, 200, "expose-headers: x-out\r"),
            ("a/", &origin, 200, "!allow-credentials"),
            ("a/", &[], 200, cookie),
        ],
    );
}

#[test]
fn canary_options_select_the_backend() {
    let with_canary = |host: &str, options: &str| {
        let options = format!("canary=true canary-by-header=beta {options}");
        annotated(host, "") + &annotated_rule(&format!("{host}2"), (host, "/", "next"), &options)
    };
    let site = start(&[
        with_canary("value", "canary-by-header-value=yes"),
        with_canary("pattern", "canary-by-header-pattern=^v[0-9]$"),
        with_canary("total", "canary-weight=1 canary-weight-total=1"),
    ]);
    expect(
        &site,
        &[
            ("value/", &["-H", "beta: yes"], 200, NEXT),
            ("value/", &["-H", "beta: always"], 200, WEB),
            ("pattern/", &["-H", "beta: v2"], 200, NEXT),
            ("pattern/", &["-H", "beta: v22"], 200, WEB),
            ("total/", &[], 200, NEXT),
        ],
    );
}

#[test]
fn timeout_and_rate_options_apply() {
    let to_mute = |host, options| annotated_rule(host, (host, "/", "mute"), options);
    let mut site = start(&[
        service("mute", &["127.0.0.1"]),
        to_mute("send", "proxy-read-timeout=1 proxy-send-timeout=60"),
        to_mute("connect", "backend-protocol=HTTPS proxy-connect-timeout=60"),
        annotated("rate", "limit-rps=1 limit-burst-multiplier=1"),
    ]);
    start_python(&mut site, MUTE);
    expect(&site, &[("send/", &[], 504, "")]);
    // curl gives up after the timeout that would apply without the annotation.
    for (host, seconds) in [("Host: send", 2), ("Host: connect", 4)] {
        let (started, limit) = (Instant::now(), seconds.to_string());
        let response = site.curl(&["-H", host, "-d", "x", "--max-time", &limit, HTTP]);
        assert_eq!(response, None, "{host}");
        assert!(started.elapsed().as_secs() >= seconds, "{host}: closed");
    }
    for status in [503, 200] {
        wait_for("the rate limit", || get(&site, "rate/", &[]).0 == status);
    }
}

#[test]
fn grpcs_backends_get_http2_over_tls() {
    let site = start(&[
        service("grpc", &["127.0.0.4"]),
        annotated_rule("a", ("a", "/", "grpc"), "backend-protocol=GRPCS"),
        annotated_rule("b", ("b", "/", "grpc"), "backend-protocol=GRPC"),
    ]);
    let [chain, key] = site.certificate("a", "a");
    fs::copy(key, format!("{chain}.key")).expect("a file");
    let _backend = start_http2_backend(&site, &format!("ssl crt {chain} alpn h2"));
    wait_for("the backend", || server(&site, "a", "/") == WEB);
    assert_eq!(server(&site, "b", "/"), 502);
}
