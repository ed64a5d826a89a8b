//! Tests of ingress-nginx's annotations. Each Ingress `NAME` serves the host `NAME`, and the
//! Ingress `plain` without annotations is the control.

use std::collections::BTreeSet;
use std::fs;

use serde_json::{Map, Value, json};

use super::{ingress, routes, server, service, site};
use crate::common::edge::{gateway, route};
use crate::common::{HTTP, IngressSite, PYTHON, Process, wait_for};

pub(super) const NGINX: &str = "compatibility = 'ingress-nginx'";
pub(super) const WEB: &str = "127.0.0.2";
pub(super) const NEXT: &str = "127.0.0.3";
/// An address outside the cluster, which is routed to the test's own namespace.
pub(super) const AUTH_HOST: &str = "198.51.100.1";
/// A server on port 9001 that approves the token `good`, fails two of three `/flaky` requests,
/// closes the connection of every other `/reset` request, and never answers the first `/stall`.
pub(super) const MOCK: &str = "import http.server, itertools
flaky = itertools.cycle([503, 503, 200])
reset = itertools.cycle([True, False])
stall = iter([True])
class Mock(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.do_GET()
    def do_GET(self):
        if self.path == '/reset' and next(reset):
            return
        if self.path == '/stall' and next(stall, False):
            return self.rfile.read()
        by_token = {'good': 200, 'bad': 403, 'odd': 302}.get(self.headers['token'], 401)
        self.send_response(next(flaky) if self.path == '/flaky' else by_token)
        self.send_header('x-user', self.headers['x-original-url'])
        self.end_headers()
server = http.server.HTTPServer(('0.0.0.0', 9001), Mock)
print('ready', flush=True)
server.serve_forever()";

/// A server on port 9000 that never responds.
pub(super) const MUTE: &str = "import socket, time
it = socket.create_server(('127.0.0.1', 9000))
print('ready', flush=True)
time.sleep(600)";

/// Returns an Ingress with one rule. `annotations` holds `NAME=VALUE` items, separated by spaces.
pub(super) fn annotated_rule(name: &str, rule: (&str, &str, &str), annotations: &str) -> String {
    let pairs = annotations
        .split_whitespace()
        .filter_map(|it| it.split_once('='));
    let pairs =
        pairs.map(|(key, value)| (format!("nginx.ingress.kubernetes.io/{key}"), json!(value)));
    let metadata = format!(
        "metadata: {{annotations: {}, ",
        Value::Object(pairs.collect::<Map<_, _>>())
    );
    ingress(name, &[rule], "").replace("metadata: {", &metadata)
}

pub(super) fn annotated(name: &str, annotations: &str) -> String {
    annotated_rule(name, (name, "/", "web"), annotations)
}

/// Adds the annotation `KIND-snippet` to an annotated Ingress.
pub(super) fn with_snippet(ingress: &str, kind: &str, text: &str) -> String {
    let entry = format!(
        "nginx.ingress.kubernetes.io/{kind}-snippet: {}",
        json!(text)
    );
    ingress.replace("annotations: {", &format!("annotations: {{{entry}, "))
}

/// Requests `https://HOST/` like [`get`]. The status is 0 if the handshake fails.
pub(super) fn get_https(site: &IngressSite, host: &str, options: &[&str]) -> (u16, String) {
    let url = format!("https://{host}/");
    let common = ["-ik", "--connect-to", ":443:127.0.0.1:7443", &url];
    let (status, text) = site.curl(&[&common, options].concat()).unwrap_or_default();
    (status, text.to_lowercase())
}

pub(super) fn has_problem(site: &IngressSite, text: &str) -> bool {
    routes(site)
        .problems
        .iter()
        .any(|it| it.text.contains(text))
}

pub(super) fn secret(name: &str, key: &str, text: &str) -> String {
    let metadata = json!({ "name": name, "namespace": "shop" });
    let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": { key: text } });
    format!("{secret}\n---\n")
}

pub(super) fn start(objects: &[String]) -> IngressSite {
    start_with("", objects)
}

/// Like [`start`], with further `keys` of `[ingress]`.
pub(super) fn start_with(keys: &str, objects: &[String]) -> IngressSite {
    let services = [
        service("web", &[WEB]),
        service("next", &[NEXT]),
        service("both", &[WEB, NEXT]),
    ];
    let objects = services.concat() + &annotated("plain", "") + &objects.concat();
    let site = site(
        &[WEB, NEXT],
        &objects,
        &format!("trusted_proxies = [\"127.0.0.9/32\"]\n{keys}"),
    );
    (site.namespace).run("ip route add local 198.51.100.0/24 dev lo");
    site
}

pub(super) fn start_python(site: &mut IngressSite, program: &str) {
    let mut command = site.namespace.command(PYTHON);
    command.args(["-c", program]);
    let mut mock = Process::start(command);
    assert_eq!(mock.line(), "ready");
    site.servers.push(mock);
}

/// Requests `HOST/PATH`, and returns the status and the whole response in lowercase.
pub(super) fn get(site: &IngressSite, target: &str, options: &[&str]) -> (u16, String) {
    let (host, path) = target.split_once('/').expect("a path");
    let (host, url) = (format!("Host: {host}"), format!("{HTTP}/{path}"));
    let response =
        site.curl(&[&["--include", "--path-as-is", "-H", &host, &url], options].concat());
    let (status, text) = response.expect("a response");
    (status, text.to_lowercase())
}

/// Checks cases of a target, curl's options, a status and a text. A text after `!` must be absent.
pub(super) fn expect(site: &IngressSite, cases: &[(&str, &[&str], u16, &str)]) {
    for (target, options, status, text) in cases {
        let (got, response) = get(site, target, options);
        let is_right = response.contains(text.trim_start_matches('!')) != text.starts_with('!');
        assert!(
            got == *status && is_right,
            "{target} {options:?}: {response}"
        );
    }
}

#[test]
fn source_ranges_admit_only_listed_clients() {
    let site = start(&[
        annotated_rule(
            "a",
            ("plain", "/admin/x", "web"),
            "whitelist-source-range=127.0.0.4/31 denylist-source-range=127.0.0.5",
        ),
        annotated("typo", "denylist-source-range=10.0.0.0/33"),
    ]);
    let hops = |last| ["--interface", "127.0.0.9", "-H", last];
    expect(
        &site,
        &[
            ("plain/", &[], 200, ""),
            ("plain/admin/x", &[], 403, ""),
            ("plain/admin%2Fx", &[], 403, ""),
            ("plain/admin/x", &["--interface", "127.0.0.4"], 200, ""),
            ("plain/admin/x", &["--interface", "127.0.0.5"], 403, ""),
            (
                "plain/admin/x",
                &["-H", "X-Forwarded-For: 127.0.0.4"],
                403,
                "",
            ),
            (
                "plain/admin/x",
                &hops("X-Forwarded-For: 127.0.0.4"),
                200,
                "",
            ),
            (
                "plain/admin/x",
                &hops("X-Forwarded-For: 127.0.0.4, 127.0.0.7"),
                403,
                "",
            ),
            ("typo/", &[], 503, ""),
        ],
    );
    assert!(
        routes(&site)
            .problems
            .iter()
            .any(|it| it.text.contains("/33"))
    );
}

#[test]
fn paths_are_rewritten_and_redirected() {
    let site = start(&[
        annotated_rule(
            "a",
            ("a", "'/api(/|$)(.*)'", "web"),
            "rewrite-target=/v1/$2",
        ),
        annotated_rule(
            "b",
            ("a", "'/files(.*)'", "web"),
            "rewrite-target=/static/$1",
        ),
        annotated_rule(
            "c",
            ("plain", "'/x(?!y)'", "web"),
            "use-regex=true denylist-source-range=::1",
        ),
        annotated("moved", "permanent-redirect=https://b.example$request_uri"),
        annotated(
            "away",
            "temporal-redirect=https://b.example temporal-redirect-code=307",
        ),
        annotated("root", "app-root=/app"),
        annotated("forced", "force-ssl-redirect=true"),
        annotated("optional", "ssl-redirect=false"),
        annotated("secure", ""),
        ingress("tls", &[], "tls: [{hosts: [optional, secure]}]"),
    ]);
    expect(
        &site,
        &[
            ("a/API/users?q", &[], 200, "\"/v1/users?q\""),
            ("a/apis", &[], 404, ""),
            ("a/files../secret", &[], 400, ""),
            ("plain/xz", &[], 503, ""),
            ("plain/api/users", &[], 200, "\"/api/users\""),
            ("moved/a?b", &[], 301, "location: https://b.example/a?b\r"),
            ("away/a", &[], 307, "location: https://b.example\r"),
            ("root/", &[], 302, "location: http://root/app\r"),
            ("root/app", &[], 200, ""),
            ("forced/", &[], 308, "location: https://forced/\r"),
            ("optional/", &[], 200, ""),
            ("secure/", &[], 308, ""),
        ],
    );
}

#[test]
fn sizes_timeouts_and_rates_are_limited() {
    let mut site = start(&[
        annotated("small", "proxy-body-size=4"),
        annotated(
            "rate",
            "limit-rpm=1 limit-burst-multiplier=1 limit-whitelist=127.0.0.4",
        ),
        annotated_rule("hasty", ("hasty", "/", "mute"), "proxy-read-timeout=1"),
        service("mute", &["127.0.0.1"]),
    ]);
    start_python(&mut site, MUTE);
    let chunked = |body| ["-H", "Transfer-Encoding: chunked", "-d", body];
    expect(
        &site,
        &[
            ("plain/", &["-d", "12345"], 200, ""),
            ("small/", &["-d", "1234"], 200, ""),
            ("small/", &["-d", "12345"], 413, ""),
            ("small/", &chunked("1234"), 200, ""),
            ("small/", &chunked("12345"), 413, ""),
            ("hasty/", &["--max-time", "30"], 504, ""),
            ("rate/", &[], 200, ""),
            ("rate/", &[], 200, ""),
            ("rate/", &[], 503, ""),
            ("rate/", &["--interface", "127.0.0.5"], 200, ""),
        ],
    );
    expect(
        &site,
        &[("rate/", &["--interface", "127.0.0.4"][..], 200, ""); 3],
    );
}

#[test]
fn the_backend_protocol_can_be_https() {
    let mut site = start(&[
        service("tls", &[WEB]).replace("9000", "9443"),
        annotated_rule("a", ("a", "/", "tls"), "backend-protocol=HTTPS"),
        annotated_rule("b", ("b", "/", "tls"), ""),
    ]);
    let certificate = site.certificate("a", "a");
    site.serve_https(WEB, &certificate);
    expect(&site, &[("a/", &[], 200, ""), ("b/", &[], 502, "")]);
}

#[test]
fn cors_allows_only_listed_origins() {
    let site = start(&[
        annotated("a", "enable-cors=true cors-allow-origin=https://*.example"),
        annotated("any", "enable-cors=true"),
    ]);
    let origin = ["-H", "Origin: https://a.example"];
    let preflight = [
        &origin[..],
        &["-X", "OPTIONS", "-H", "Access-Control-Request-Method: PUT"],
    ]
    .concat();
    expect(
        &site,
        &[
            ("a/", &origin, 200, "allow-credentials: true"),
            ("a/", &preflight, 204, "max-age: 1728000"),
            (
                "a/",
                &["-H", "Origin: https://a.b.example"],
                200,
                "!allow-origin",
            ),
            ("any/", &origin, 200, "allow-origin"),
            ("any/", &origin, 200, "!allow-credentials"),
            ("plain/", &origin, 200, "!allow-origin"),
        ],
    );
}

#[test]
fn canaries_and_cookies_select_the_backend() {
    let site = start(&[
        annotated("a", "denylist-source-range=127.0.0.5"),
        annotated_rule(
            "a2",
            ("a", "/", "next"),
            "canary=true canary-by-header=beta canary-by-cookie=beta",
        ),
        annotated("b", ""),
        annotated_rule("b2", ("b", "/", "next"), "canary=true canary-weight=100"),
        annotated_rule(
            "sticky",
            ("sticky", "/", "both"),
            "affinity=cookie session-cookie-name=id",
        ),
    ]);
    expect(
        &site,
        &[
            ("a/", &[], 200, WEB),
            ("a/", &["-H", "beta: always"], 200, NEXT),
            ("a/", &["-b", "beta=always"], 200, NEXT),
            ("a/", &["-b", "beta=always", "-H", "beta: never"], 200, WEB),
            (
                "a/",
                &["-H", "beta: always", "--interface", "127.0.0.5"],
                403,
                "",
            ),
            ("b/", &[], 200, NEXT),
        ],
    );
    let (_, response) = get(&site, "sticky/", &[]);
    let cookie = &response[response.find("cookie: id=").expect("a cookie")..][..27];
    let servers = |headers: &[&str]| {
        let all = (0..24).map(|_| site.server("sticky", HTTP, headers).to_string());
        all.collect::<BTreeSet<_>>().len()
    };
    assert_eq!([servers(&[cookie]), servers(&[])], [1, 2]);
}

#[test]
fn basic_authentication_checks_passwords() {
    let basic = "auth-type=basic auth-secret=users";
    let site = start(&[
        secret(
            "users",
            "auth",
            "md5:$apr1$4r1.o2Eu$WTmZ.66Gy807KFZZa/Fom0\nsha:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\nbcrypt:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\n",
        ),
        annotated("a", &format!("{basic} auth-realm=shop")),
        annotated(
            "any",
            &format!("{basic} satisfy=any whitelist-source-range=127.0.0.1"),
        ),
        annotated("digest", "auth-type=digest auth-secret=users"),
        annotated("foreign", "auth-type=basic auth-secret=bank/users"),
    ]);
    for user in ["md5", "sha", "bcrypt"] {
        let [right, wrong] = ["secret", "other"].map(|it| format!("{user}:{it}"));
        expect(
            &site,
            &[
                ("a/", &["-u", &right], 200, "!authorization"),
                ("a/", &["-u", &wrong], 401, ""),
            ],
        );
    }
    expect(&site, &[("a/", &[], 401, "basic realm=\"shop\"")]);
    for host in ["any", "digest", "foreign"] {
        assert_eq!(server(&site, host, "/"), 503, "{host}");
    }
}

#[test]
fn an_external_service_approves_requests() {
    let url = "auth-url=http://198.51.100.1:9001/check";
    let mut site = start(&[
        annotated("a", &format!("{url} auth-response-headers=X-User")),
        annotated("login", &format!("{url} auth-signin=https://$host/start")),
        annotated("snippet", &format!("{url} auth-snippet=x")),
        annotated("tls", "auth-url=https://198.51.100.1:9443/"),
    ]);
    expect(&site, &[("tls/", &[], 500, "")]);
    let certificate = site.certificate("auth", "auth");
    site.serve_https(AUTH_HOST, &certificate);
    let good = [
        "-H",
        "token: good",
        "-H",
        "X-User: spoofed",
        "-H",
        "X_User: spoofed",
    ];
    expect(&site, &[("a/", &good, 500, "")]);
    start_python(&mut site, MOCK);
    expect(
        &site,
        &[
            ("a/b", &good, 200, "\"x-user\": \"http://a/b\""),
            ("a/", &good, 200, "!spoofed"),
            ("a/", &[], 401, ""),
            ("a:80?/b", &good, 500, ""),
            ("tls/", &[], 200, ""),
            ("a/", &["-H", "token: bad"], 403, ""),
            ("a/", &["-H", "token: odd"], 500, ""),
            (
                "login/b",
                &[],
                302,
                "location: https://login/start?rd=http://login%2fb\r",
            ),
            ("snippet/", &good, 503, ""),
        ],
    );
}

#[test]
fn regular_expressions_do_not_open_protected_paths() {
    let closed = "denylist-source-range=127.0.0.1";
    let regex = format!("{closed} use-regex=true");
    let site = start(&[
        annotated("a", "use-regex=true"),
        annotated_rule("literal", ("a", "'/c++/x'", "web"), closed),
        annotated_rule("plus", ("a", "'/a+b'", "web"), closed),
        annotated_rule("accent", ("a", "'/café/.*'", "web"), &regex),
        annotated_rule("class", ("a", "'/th[éè]'", "web"), &regex),
    ]);
    expect(
        &site,
        &[
            ("a/other", &[], 200, ""),
            ("a/a+b", &[], 403, ""),
            ("a/c++/x", &[], 403, ""),
            ("a/caf%c3%a9/x", &[], 403, ""),
            ("a/th%C3%A9", &[], 503, ""),
        ],
    );
}

#[test]
fn requests_in_flight_are_limited() {
    let site = start(&[annotated("a", "limit-connections=1")]);
    let statuses = |host: &str| {
        let (host, url) = (format!("Host: {host}"), format!("{HTTP}/slow"));
        let parallel = ["--parallel", "--parallel-immediate", "--include"];
        let response = site.curl(&[&parallel[..], &["-H", &host, &url, &url]].concat());
        let text = response.expect("a response").1;
        ["HTTP/1.1 200", "HTTP/1.1 503"].map(|it| text.matches(it).count())
    };
    wait_for("two requests to overlap", || statuses("a") == [1, 1]);
    assert_eq!(statuses("plain"), [2, 0]);
    assert_eq!(server(&site, "a", "/"), WEB);
}

/// Starts HAProxy on 127.0.0.4, as a backend that speaks only HTTP/2.
pub(super) fn start_http2_backend(site: &IngressSite, bind_options: &str) -> Process {
    let config = site.directory().join("haproxy.cfg");
    let text = format!(
        "global\n maxconn 50\nlisten web\n mode http\n timeout connect 1m\n timeout client 1m\n \
         timeout server 1m\n bind 127.0.0.4:9000 {bind_options} proto h2\n server web {WEB}:9000\n"
    );
    fs::write(&config, text).expect("a file");
    let mut haproxy = site.namespace.command("haproxy");
    haproxy.arg("-f").arg(config);
    Process::start(haproxy)
}

#[test]
fn grpc_backends_get_http2() {
    let rules = "
  - matches: [{method: {type: RegularExpression, service: 'shop[.].*', method: 'Get.*'}}]
    backendRefs: [{name: grpc, port: 80}]
";
    let site = start(&[
        service("grpc", &["127.0.0.4"]),
        annotated_rule("a", ("a", "/", "grpc"), "backend-protocol=GRPC"),
        annotated_rule("b", ("b", "/", "grpc"), ""),
        gateway("{name: http, port: 80, protocol: HTTP}"),
        route("GRPCRoute", "grpc", "", rules),
    ]);
    let _backend = start_http2_backend(&site, "");
    wait_for("the backend", || server(&site, "a", "/") == WEB);
    assert_eq!(server(&site, "b", "/"), 502);
    let call = |path: &str| {
        let url = format!("http://127.0.0.1/{path}");
        let options = [
            "--http2-prior-knowledge",
            "-H",
            "content-type: application/grpc",
        ];
        site.curl(&[&options[..], &["-d", "x", &url]].concat())
            .map(|it| it.0)
    };
    wait_for("the Gateway", || call("shop.Cart/GetAll") == Some(200));
    assert_eq!(
        ["shop.Cart/Put", "bank.Cart/GetAll"].map(call),
        [Some(404); 2]
    );
}

#[test]
fn routes_match_regular_expressions_and_retry() {
    let rules = "
  - matches: [{path: {type: RegularExpression, value: '/v[0-9]+'}}, {queryParams: [{type: RegularExpression, name: id, value: '[0-9]+'}]}]
    backendRefs: [{name: web, port: 80}]
  - matches: [{headers: [{type: RegularExpression, name: tries, value: 'th.*'}]}]
    retry: {codes: [503], attempts: 2}
    backendRefs: [{name: mock, port: 80}]
  - matches: [{path: {value: /stall}}]
    retry: {attempts: 10}
    timeouts: {backendRequest: 1s}
    backendRefs: [{name: mock, port: 80}]
  - matches: [{headers: [{name: tries, value: two}]}]
    retry: {codes: [503], attempts: 1}
    backendRefs: [{name: mock, port: 80}]
";
    let mut site = start(&[
        gateway("{name: http, port: 80, protocol: HTTP}"),
        service("mock", &["127.0.0.1"]).replace("9000", "9001"),
        route("HTTPRoute", "web", "", rules),
    ]);
    start_python(&mut site, MOCK);
    wait_for("the Gateway", || site.curl(&["http://127.0.0.1"]).is_some());
    for (path, tries, status) in [
        ("v12", "", 200),
        ("v12/x", "", 404),
        ("flaky", "three", 200),
        ("flaky", "other", 404),
        ("flaky", "two", 503),
        ("reset", "two", 401),
        ("stall", "", 401),
        ("?id=12", "", 200),
        ("?id=12x", "", 404),
    ] {
        let response = site.curl(&[
            "-H",
            &format!("tries: {tries}"),
            &format!("http://127.0.0.1/{path}"),
        ]);
        assert_eq!(response.expect("a response").0, status, "{path} {tries}");
    }
    let post = site.curl(&["-H", "tries: two", "-X", "POST", "http://127.0.0.1/reset"]);
    assert_eq!(post.expect("a response").0, 502, "POST is not idempotent");
}
