//! Tests of HTTP and HTTPS routing by Ingress objects.
//!
//! The clients are curl and raw requests, and Python servers are the backends. Everything runs on
//! the loopback interface of one namespace.

mod annotation_options;
mod annotations;
mod api_server;
mod backend_tls;
mod client_certificates;
mod gateway;
mod gateway_listeners;
mod http;
mod ingress_protections;
mod manifest_writers;
mod nginx_defaults;
mod nginx_features;
mod nginx_tls;
mod orphans;
mod proxy_protocol;
mod restart;
mod slow_clients;
mod tenants;

use std::fmt::Write as _;
use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use viaduct_api::ingress::{IngressRoutes, RequestOutcome, UrlExplanation};

use crate::common::{HTTP, IngressSite, PYTHON, Process, decode, run_ok, wait_for};

const CLASS: &str = "apiVersion: networking.k8s.io/v1\nkind: IngressClass\nmetadata: {name: ours}\nspec: {controller: viaduct/ingress}\n";

/// Returns the manifests of a Service `shop/NAME` on port 80 and of its `EndpointSlice`.
pub(crate) fn service(name: &str, endpoints: &[&str]) -> String {
    let endpoints: Vec<_> = endpoints
        .iter()
        .map(|it| json!({ "addresses": [it] }))
        .collect();
    let endpoints = json!(endpoints);
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\nspec: {{ports: [{{name: http, port: 80}}]}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
         metadata: {{name: {name}-x, namespace: shop, labels: {{kubernetes.io/service-name: {name}}}}}\n\
         ports: [{{name: http, port: 9000}}]\nendpoints: {endpoints}\n---\n"
    )
}

/// Returns the manifest of an Ingress `shop/NAME`.
///
/// Each rule is a host, a path and a Service. A path that starts with `=` is an exact match. `more`
/// is added to the spec.
pub(crate) fn ingress(name: &str, rules: &[(&str, &str, &str)], more: &str) -> String {
    let mut text = format!(
        "apiVersion: networking.k8s.io/v1\nkind: Ingress\nmetadata: {{name: {name}, namespace: shop}}\n\
         spec:\n  ingressClassName: ours\n  {more}\n  rules:\n"
    );
    for (host, path, service) in rules {
        let kind = if path.starts_with('=') {
            "Exact"
        } else {
            "Prefix"
        };
        let path = path.trim_start_matches('=');
        let _ = write!(
            text,
            "  - host: '{host}'\n    http: {{paths: [{{path: {path}, pathType: {kind}, \
             backend: {{service: {{name: {service}, port: {{number: 80}}}}}}}}]}}\n"
        );
    }
    text + "---\n"
}

/// Starts the ingress proxy and its backends. The proxy reads the manifests in `objects`, plus
/// Viaduct's `IngressClass`.
pub(crate) fn site(servers: &[&str], objects: &str, keys: &str) -> IngressSite {
    IngressSite::new(servers, &format!("{CLASS}---\n{objects}"), keys)
}

pub(crate) fn server(site: &IngressSite, host: &str, path: &str) -> Value {
    site.server(host, &format!("{HTTP}{path}"), &[])
}

pub(crate) fn routes(site: &IngressSite) -> IngressRoutes {
    let mut command = site.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    command.args(["ingress", "routes", "-o", "json", "--directory"]);
    decode(&run_ok(command.arg(site.directory().join("run"))))
}

/// Returns the first outcome that `viaduct explain --url` predicts.
pub(crate) fn explain_url(site: &IngressSite, url: &str) -> RequestOutcome {
    let mut command = site.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    command.args(["explain", "-o", "json", "--url", url, "--directory"]);
    let output = run_ok(command.arg(site.directory().join("run")));
    decode::<UrlExplanation>(&output).outcomes.remove(0)
}

#[test]
fn requests_are_routed_by_host_and_path() {
    let objects = [
        service("web", &["127.0.0.2"]),
        service("api", &["127.0.0.3"]),
        service("idle", &[]),
        ingress(
            "shop",
            &[
                ("shop.example", "/", "web"),
                ("shop.example", "/api", "api"),
                ("shop.example", "=/api/only", "web"),
                ("*.shop.example", "/", "api"),
                ("idle.example", "/", "idle"),
                ("shop.example", "/lost", "nobody"),
            ],
            "",
        ),
        ingress("younger", &[("shop.example", "/api", "web")], ""),
        ingress(
            "rest",
            &[],
            "defaultBackend: {service: {name: api, port: {number: 80}}}",
        ),
        ingress("loose", &[("loose.example", "/a", "web")], "")
            .replace("Prefix", "ImplementationSpecific"),
    ];
    let site = site(&["127.0.0.2", "127.0.0.3"], &objects.concat(), "");
    let [web, api] = ["127.0.0.2", "127.0.0.3"];
    for (host, path, wanted) in [
        ("shop.example", "/", json!(web)),
        ("SHOP.example.:7080", "/apis", json!(web)),
        ("shop.example", "/api", json!(api)),
        ("shop.example", "//%61pi/x?y", json!(api)),
        ("shop.example", "/api/only", json!(web)),
        ("www.shop.example", "/", json!(api)),
        ("a.www.shop.example", "/", json!(api)),
        ("idle.example", "/", json!(503)),
        ("shop.example", "/lost", json!(503)),
        ("shop.example", "/api/../", json!(400)),
        // The default backend of another Ingress serves only hosts without rules.
        ("other.example", "/", json!(api)),
        ("loose.example", "/a/b", json!(web)),
        ("loose.example", "/b", json!(404)),
    ] {
        assert_eq!(server(&site, host, path), wanted, "{host} {path}");
        let host = host.trim_end_matches(":7080");
        let outcome = explain_url(&site, &format!("http://{host}:7080{path}"));
        match wanted.as_str() {
            Some(server) => {
                let mut endpoints = outcome.route.iter().flat_map(|route| &route.endpoints);
                let is_listed = endpoints.any(|it| it.ip().to_string() == server);
                assert!(is_listed && outcome.status.is_none(), "{outcome:?}");
            }
            None => assert_eq!(json!(outcome.status), wanted, "{outcome:?}"),
        }
    }
    // The backend gets the request unchanged, plus the client's address. Forwarding headers from
    // the client are discarded.
    let spoofed = [
        "X-Forwarded-For: 192.0.2.9",
        "X_Forwarded_For: 192.0.2.9",
        "Forwarded: for=192.0.2.9",
    ];
    let spoofed = spoofed.iter().flat_map(|it| ["--header", it]);
    let url = format!("{HTTP}/api//%61?b=%20");
    let args: Vec<_> = spoofed
        .chain(["--header", "Host: shop.example", "--data", "five!", &url])
        .collect();
    let (_, seen) = site.curl(&args).expect("a response");
    let seen: Value = serde_json::from_str(&seen).expect("JSON");
    assert_eq!(
        [&seen["path"], &seen["bytes"]],
        [&json!("/api//%61?b=%20"), &json!(5)]
    );
    let headers = &seen["headers"];
    assert_eq!(headers["x-forwarded-for"], "127.0.0.1");
    assert_eq!(headers["x-forwarded-proto"], "http");
    assert_eq!(headers["host"], "shop.example");
    assert!(
        headers["forwarded"].is_null() && headers["x_forwarded_for"].is_null(),
        "{headers}"
    );
    let IngressRoutes {
        routes, problems, ..
    } = routes(&site);
    for text in ["there is no Service", "already serves host"] {
        assert!(
            problems.iter().any(|it| it.text.contains(text)),
            "{text}: {problems:?}"
        );
    }
    assert_eq!(routes.len(), 8, "{routes:?}");
    // A request is counted after its response is sent.
    for line in [
        "viaduct_ingress_requests_total{ingress=\"shop/shop\",code=\"503\"} 2",
        "viaduct_ingress_request_duration_seconds_bucket{ingress=\"shop/loose\",le=\"+Inf\"} 1",
    ] {
        wait_for(line, || site.metrics().contains(line));
    }
}

/// Forwarding headers are accepted only from `trusted_proxies`.
#[test]
fn only_trusted_proxies_set_forwarded_headers() {
    let objects =
        service("web", &["127.0.0.2"]) + &ingress("shop", &[("a.example", "/", "web")], "");
    let forwarded = ["X-Forwarded-For: 192.0.2.9", "X-Forwarded-Proto: https"];
    for (keys, client, scheme) in [
        ("", "127.0.0.1", "http"),
        (
            "trusted_proxies = [\"127.0.0.0/8\"]",
            "192.0.2.9, 127.0.0.1",
            "https",
        ),
    ] {
        let site = site(&["127.0.0.2"], &objects, keys);
        let seen = site.backend_request("a.example", HTTP, &forwarded);
        let headers = &seen["headers"];
        assert_eq!(headers["x-forwarded-for"], client, "{keys}: {headers}");
        assert_eq!(headers["x-forwarded-proto"], scheme, "{keys}: {headers}");
    }
}

/// A backend may have processed a request even if it sent no response, so a POST is not retried.
#[test]
fn non_idempotent_requests_are_not_retried() {
    let objects = service("web", &["127.0.0.2", "127.0.0.3"])
        + &ingress("shop", &[("a.example", "/", "web")], "");
    let site = site(&["127.0.0.2"], &objects, "");
    // This backend reads the request and closes the connection.
    let file = site.directory().join("orders");
    let mut command = site.namespace.command("socat");
    command.arg("TCP-LISTEN:9000,bind=127.0.0.3,fork,reuseaddr");
    command.arg(format!("SYSTEM:read order; echo one >> {}", file.display()));
    let _backend = Process::start(command);
    wait_for("the listener", || {
        site.namespace.run("ss -Htln").contains("127.0.0.3:9000")
    });
    let mut responses = 0;
    let orders = || fs::read_to_string(&file).map_or(0, |it| it.lines().count());
    for sent in 1..=1000 {
        let order = ["--header", "Host: a.example", "--data", "one", HTTP];
        let (status, _) = site.curl(&order).expect("a response");
        responses += usize::from(status == 200);
        assert_eq!(responses + orders(), sent, "the last one: {status}");
        if responses > 5 && orders() > 5 {
            return;
        }
    }
    panic!(
        "{responses} responses, and {} requests without one",
        orders()
    );
}

#[test]
fn certificates_are_selected_by_sni_and_reloaded() {
    let site = site(&["127.0.0.2"], &service("web", &["127.0.0.2"]), "");
    let [first, _] = site.certificate("one", "shop.example");
    let rules = [("shop.example", "/", "web"), ("plain.example", "/", "web")];
    let with = |name: &str| {
        ingress(
            "shop",
            &rules,
            &format!("tls: [{{hosts: [shop.example], secretName: {name}}}]"),
        )
    };
    site.bed.manifest("ingress.yaml", &with("one"));
    let at = "https://shop.example:7443/";
    let request = |options: &[&str]| {
        let mut all = vec![
            "--resolve",
            "shop.example:7443:127.0.0.1",
            "--resolve",
            "plain.example:7443:127.0.0.1",
        ];
        all.extend(options);
        site.curl(&all)
    };
    wait_for("HTTPS", || request(&["--cacert", &first, at]).is_some());
    for version in ["--http1.1", "--http2", "--tls-max=1.2"] {
        let words: Vec<_> = version.split('=').collect();
        let (status, seen) =
            request(&[&words[..], &["--cacert", &first, at]].concat()).expect(version);
        assert!(
            status == 200 && seen.contains("\"x-forwarded-proto\": \"https\""),
            "{version}: {seen}"
        );
    }
    // Other hosts get no certificate and no redirect to HTTPS.
    assert_eq!(
        request(&["--insecure", "https://plain.example:7443/"]),
        None
    );
    assert_eq!(server(&site, "plain.example", "/"), "127.0.0.2");
    let redirected = [
        "--header",
        "Host: shop.example",
        "--write-out",
        "%{redirect_url}\n%{http_code}",
        "http://127.0.0.1:7080/a?b",
    ];
    let (status, to) = site.curl(&redirected).expect("a response");
    assert_eq!((status, to.trim()), (308, "https://shop.example/a?b"));
    for (url, wanted) in [
        ("https://shop.example/a", None),
        ("https://shop.example:7443/a", None),
        ("http://shop.example/a", Some(308)),
        ("http://plain.example/a", None),
    ] {
        let outcome = explain_url(&site, url);
        assert!(outcome.route.is_some(), "{url}: {outcome:?}");
        assert_eq!(outcome.status, wanted, "{url}: {outcome:?}");
    }
    let outcome = explain_url(&site, "https://plain.example/");
    assert!(outcome.text.contains("no certificate"), "{outcome:?}");
    // A Secret without a valid certificate and key is reported, and the others keep working.
    let broken = "apiVersion: v1\nkind: Secret\ntype: kubernetes.io/tls\nmetadata: {name: broken, namespace: shop}\nstringData: {tls.crt: x, tls.key: y}\n";
    site.bed.manifest(
        "broken.yaml",
        &(broken.to_owned()
            + "---\n"
            + &ingress(
                "bad",
                &[],
                "tls: [{hosts: [a.example], secretName: broken}]",
            )),
    );
    wait_for("the invalid Secret to be reported", || {
        let problems = routes(&site).problems;
        problems
            .iter()
            .any(|it| it.text.contains("it has no certificate"))
    });
    let [second, _] = site.certificate("two", "shop.example");
    assert_eq!(
        request(&["--cacert", &second, at]),
        None,
        "it is not used yet"
    );
    site.bed.manifest("ingress.yaml", &with("two"));
    wait_for("the other certificate", || {
        request(&["--cacert", &second, at]).is_some()
    });
}

#[test]
fn browser_connects_over_https_with_http2() {
    let tls = "tls: [{hosts: [shop.example], secretName: one}]";
    let objects =
        service("web", &["127.0.0.2"]) + &ingress("shop", &[("shop.example", "/", "web")], tls);
    let mut site = site(&["127.0.0.2"], &objects, "");
    let [certificate, _] = site.certificate("one", "shop.example");
    // The browser trusts only this certificate, pinned by its SPKI hash.
    let hash = "openssl x509 -in \"$0\" -pubkey -noout | openssl pkey -pubin -outform der | openssl dgst -sha256 -binary | base64";
    let hash = run_ok(Command::new("sh").args(["-c", hash, &certificate]));
    let trusted = format!("--ignore-certificate-errors-spki-list={}", hash.trim());
    let options = [
        "--dump-dom",
        "--host-resolver-rules=MAP shop.example:443 127.0.0.1:7443",
        &trusted,
    ];
    let home = site.directory().join("home");
    let mut page = String::new();
    wait_for("the page", || {
        let url = "https://shop.example/page";
        page = site.namespace.browser(&home, &options, url);
        page.contains("\"path\"")
    });
    assert!(
        page.contains("\"x-forwarded-proto\": \"https\"") && page.contains("Chrome"),
        "{page}"
    );
    let logged = loop {
        let line: Value = serde_json::from_str(&site.ingress.line()).expect("JSON");
        if line["path"] == "/page" {
            break line;
        }
    };
    assert_eq!(logged["protocol"], "HTTP/2.0", "{logged}");
}

#[test]
fn no_request_is_lost_when_endpoints_change() {
    let rules = ingress("shop", &[("shop.example", "/", "web")], "");
    let all = ["127.0.0.2", "127.0.0.3", "127.0.0.4"];
    let mut site = site(&all, &(service("web", &all) + &rules), "");
    let mut clients = (site.namespace).start_script("http_wire.py", "steady shop.example 8");
    let responses = |site: &IngressSite| {
        let metrics = site.metrics();
        let name = "viaduct_ingress_requests_total{ingress=\"shop/shop\",code=\"200\"} ";
        let count = metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
        count.unwrap_or(0)
    };
    let more = |site: &IngressSite| {
        let before = responses(site);
        wait_for("more responses", || responses(site) > before + 100);
    };
    more(&site);
    // One backend dies abruptly. Only the requests in flight to it may fail.
    site.servers.remove(0);
    more(&site);
    for endpoints in [&all[1..], &all[2..], &all[1..]] {
        site.bed.manifest(
            "objects.yaml",
            &format!("{CLASS}---\n{}{rules}", service("web", endpoints)),
        );
        wait_for("the change", || {
            let routes = routes(&site).routes;
            routes.first().map(|route| route.endpoints.len()) == Some(endpoints.len())
        });
        more(&site);
    }
    clients.write("end\n");
    let (found, _) = clients.finish();
    let found: Value = serde_json::from_str(&found).expect("JSON");
    let failed: u64 = found
        .as_object()
        .expect("counts")
        .iter()
        .filter(|(status, _)| *status != "200")
        .filter_map(|(_, count)| count.as_u64())
        .sum();
    assert!(failed <= 8, "{found}");
}

#[test]
fn ambiguous_framing_cannot_smuggle_requests() {
    let objects =
        service("web", &["127.0.0.2"]) + &ingress("shop", &[("a.example", "/", "web")], "");
    let site = site(&["127.0.0.2"], &objects, "");
    let next = "GET /smuggled HTTP/1.1\r\nHost: a.example\r\n\r\n";
    let post = |headers: &str, body: &str| {
        format!("POST / HTTP/1.1\r\nHost: a.example\r\n{headers}\r\n\r\n{body}")
    };
    let rejected = [
        post("Content-Length: 0\r\nContent-Length: 44", next),
        post("Content-Length: -1", next),
        post("Content-Length: +5", "hello"),
        post("Content-Length: 4\r\nTransfer-Encoding: xchunked", next),
        post("Content-Length: 4\r\nTransfer-Encoding : chunked", next),
        post(
            "Content-Length: 4\r\nX: a\r\n Transfer-Encoding: chunked",
            next,
        ),
        post("Transfer-Encoding: chunked", &format!("zz\r\n{next}")),
        post("X: a\0b\r\nContent-Length: 0", ""),
        format!(
            "POST / HTTP/1.0\r\nHost: a.example\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n{next}"
        ),
        "GET / HTTP/1.1\r\nHost: a.example\r\nHost: b.example\r\n\r\n".to_owned(),
        "GET / HTTP/1.1\r\n\r\n".to_owned(),
        "CONNECT 127.0.0.2:9000 HTTP/1.1\r\nHost: 127.0.0.2:9000\r\n\r\n".to_owned(),
        format!(
            "GET / HTTP/1.1\r\nHost: a.example\r\nX: {}\r\n\r\n",
            "a".repeat(2 << 20)
        ),
    ];
    let rejected: Vec<_> = rejected.iter().map(|it| &it[..]).collect();
    for (request, response) in rejected.iter().zip(site.raw("127.0.0.1", &rejected)) {
        let request = &request[..request.len().min(200)];
        assert!(
            response.starts_with("HTTP/1.1 4") || response.is_empty(),
            "{request:?}: {response}"
        );
        assert!(!response.contains("/smuggled"), "{request:?}: {response}");
    }
    // `Transfer-Encoding` overrides `Content-Length` (RFC 9112, section 6.3), and any data after
    // the request is ignored.
    let both = post(
        "Content-Length: 6\r\nTransfer-Encoding: chunked",
        &format!("0\r\n\r\n{next}"),
    );
    let response = site.raw("127.0.0.1", &[&both]).remove(0);
    assert_eq!(response.matches("HTTP/1.1 ").count(), 1, "{response}");
    assert!(!response.contains("/smuggled"), "{response}");
}

/// Checks that a new client has to wait while idle clients fill all `max_connections` slots, and is
/// served once a slot is free.
#[test]
fn clients_wait_at_connection_limit() {
    let objects =
        service("web", &["127.0.0.2"]) + &ingress("shop", &[("a.example", "/", "web")], "");
    let site = site(&["127.0.0.2"], &objects, "max_connections = 100");
    let request =
        |seconds: &str| site.curl(&["--max-time", seconds, "--header", "Host: a.example", HTTP]);
    wait_for("a response", || request("5").is_some_and(|it| it.0 == 200));
    let mut idle = site.namespace.command(PYTHON);
    idle.args(["-c", "import socket, sys\nall = [socket.create_connection(('127.0.0.1', 7080)) for _ in range(100)]\nprint('ready', flush=True)\nsys.stdin.read()"]);
    let mut idle = Process::start_with_input(idle);
    assert_eq!(idle.line(), "ready");
    assert_eq!(request("3"), None, "no slot is free");
    drop(idle);
    wait_for("a free slot", || request("5").is_some_and(|it| it.0 == 200));
}

#[test]
fn access_log_is_flushed_at_exit() {
    let mut site = site(&[], "", "");
    // These lines overfill the pipe, which is not read until the listeners have closed.
    let url = format!("{HTTP}/{}", "x".repeat(50_000));
    for _ in 0..4 {
        assert_eq!(site.curl(&[&url]).expect("a response").0, 404);
    }
    site.ingress.signal("-TERM");
    wait_for("the listeners to close", || site.curl(&[HTTP]).is_none());
    let (log, status) = site.ingress.finish();
    assert!(status.success());
    assert_eq!(log.lines().filter(|it| it.len() > 50_000).count(), 4);
}

#[test]
fn large_bodies_and_websockets_stream_and_shutdown_drains() {
    let objects =
        service("web", &["127.0.0.2"]) + &ingress("shop", &[("a.example", "/", "web")], "");
    let mut site = site(&["127.0.0.2"], &objects, "");
    let socket = "GET /chat HTTP/1.1\r\nHost: a.example\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                  Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\nhello, there";
    let response = site.raw("127.0.0.1", &[socket]).remove(0);
    assert!(
        response.starts_with("HTTP/1.1 101 ") && response.ends_with("hello, there"),
        "{response}"
    );
    let memory = |site: &IngressSite| {
        let status =
            fs::read_to_string(format!("/proc/{}/status", site.ingress.id())).expect("it runs");
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        line.and_then(|it| it.trim().trim_end_matches(" kB").parse::<u64>().ok())
            .expect("its memory")
    };
    let before = memory(&site);
    let length = 256 << 20;
    let file = site.directory().join("long");
    fs::File::create(&file)
        .and_then(|it| it.set_len(length))
        .expect("a file");
    let data = format!("@{}", file.display());
    for how in [&["--header", "Transfer-Encoding: chunked"][..], &[]] {
        let common = [
            "--header",
            "Host: a.example",
            "--header",
            "Expect:",
            "--data-binary",
            &data,
            HTTP,
        ];
        let (_, seen) = site.curl(&[how, &common].concat()).expect("a response");
        assert!(seen.contains(&format!("\"bytes\": {length}")), "{seen}");
    }
    let grown = memory(&site) - before;
    assert!(grown < 50 << 10, "{grown} KB more");
    // A request in flight at SIGTERM gets its response. The stopped backend keeps it in flight.
    site.servers[0].signal("-STOP");
    let mut command = site.namespace.command("curl");
    command.args([
        "--silent",
        "--noproxy",
        "*",
        "--header",
        "Host: a.example",
        &format!("{HTTP}/slow"),
    ]);
    let mut slow = Process::start(command);
    wait_for("the request to be in flight", || {
        let metrics = site.metrics();
        metrics.contains("viaduct_ingress_open_requests 1")
    });
    site.ingress.signal("-TERM");
    site.servers[0].signal("-CONT");
    let (response, _) = slow.finish();
    assert!(response.contains("\"path\": \"/slow\""), "{response}");
    let (log, status) = site.ingress.finish();
    assert!(status.success());
    let lines: Vec<Value> = log
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    assert!(
        lines
            .iter()
            .any(|it| it["path"] == "/slow" && it["status"] == 200),
        "{log}"
    );
}
