//! Tests of the Gateway API: HTTP, HTTPS, TLS and TCP routes to Services.
//!
//! curl is the client, and Python servers are the backends. Everything runs on the loopback
//! interface of one namespace, where the proxy binds the Gateways' own ports.

use std::collections::BTreeMap;
use std::fs;

use serde_json::{Value, json};

use crate::common::edge::{gateway, route, service};
use crate::common::{IngressSite, Process, wait_for};

/// The rules of the HTTPRoute `shop`.
const RULES: &str = "
  - backendRefs: [{name: web, port: 80}]
  - matches: [{headers: [{name: Version, value: two}]}, {path: {value: /api}}, {queryParams: [{name: v, value: '2'}]}]
    backendRefs: [{name: api, port: 80}]
  - matches: [{path: {value: /lost}}]
    backendRefs: [{name: nobody, port: 80}]
  - matches: [{path: {value: /half}}]
    backendRefs: [{name: web, port: 80, weight: 3}, {name: api, port: 80, weight: 1}]
  - matches: [{path: {value: /old}}]
    filters: [{type: RequestRedirect, requestRedirect: {scheme: https, statusCode: 301, path: {type: ReplacePrefixMatch, replacePrefixMatch: /new}}}]
  - matches: [{path: {value: /changed}}]
    filters:
    - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: X-A, value: b}], add: [{name: X-B, value: two}], remove: [X-C]}}
    - {type: URLRewrite, urlRewrite: {hostname: other.example, path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}
    - {type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: X-Answer, value: yes}]}}
    backendRefs: [{name: web, port: 80}]
  - matches: [{path: {value: /copied}}]
    filters: [{type: RequestMirror, requestMirror: {backendRef: {name: ears, port: 80}}}]
    backendRefs: [{name: web, port: 80}]
  - matches: [{path: {value: /shared}}]
    filters: [{type: CORS, cors: {allowOrigins: ['https://friend.example'], allowMethods: [PUT], maxAge: 60}}]
    backendRefs: [{name: web, port: 80}]
  - matches: [{path: {value: /stalled}}]
    timeouts: {request: 100ms}
    backendRefs: [{name: web, port: 80}]
";

/// Sends a request for `url` with the host name `shop.example`. Returns the request as the backend
/// saw it, or the status code if the request reached no backend.
fn seen(site: &IngressSite, url: &str, headers: &[&str]) -> Value {
    site.backend_request("shop.example", &format!("http://127.0.0.1{url}"), headers)
}

fn server(site: &IngressSite, url: &str, headers: &[&str]) -> Value {
    site.server("shop.example", &format!("http://127.0.0.1{url}"), headers)
}

#[test]
fn http_routes_match_filter_and_split_requests() {
    let [web, api] = ["127.0.0.2", "127.0.0.3"];
    let objects = [
        gateway(
            "{name: http, port: 80, protocol: HTTP}, {name: more, port: 8080, protocol: HTTP, hostname: '*.example'}",
        ),
        service("shop", "web", web, 9000),
        service("shop", "api", api, 9000),
        service("shop", "ears", "127.0.0.4", 9000),
        route("HTTPRoute", "shop", "hostnames: [shop.example]", RULES),
        route(
            "HTTPRoute",
            "rest",
            "",
            "  - backendRefs: [{name: api, port: 80}]\n",
        ),
    ];
    let site = IngressSite::new(&[web, api], &objects.concat(), "");
    wait_for("the Gateway", || site.curl(&["http://127.0.0.1"]).is_some());
    for (url, headers, wanted) in [
        ("/", &[][..], json!(web)),
        ("/", &["version: two"], json!(api)),
        ("/", &["version: three"], json!(web)),
        ("/apis", &[], json!(web)),
        ("/api/x", &[], json!(api)),
        ("/?a=b&v=2", &[], json!(api)),
        ("/lost", &[], json!(500)),
        ("/stalled", &[], json!(504)),
        (":8080/api", &[], json!(api)),
    ] {
        assert_eq!(server(&site, url, headers), wanted, "{url} {headers:?}");
    }
    let (status, to) = site
        .curl(&[
            "--header",
            "Host: shop.example",
            "--write-out",
            "%{redirect_url}\n%{http_code}",
            "http://127.0.0.1/old/a?b=c",
        ])
        .expect("a response");
    assert_eq!((status, to.trim()), (301, "https://shop.example/new/a?b=c"));
    let seen = seen(&site, "/changed/a?b", &["x-a: a", "x-b: one", "x-c: c"]);
    assert_eq!(seen["path"], "/a?b");
    let headers = &seen["headers"];
    for (name, value) in [
        ("host", json!("other.example")),
        ("x-forwarded-host", json!("shop.example")),
        ("x-a", json!("b")),
        // The header has two values, and the backend reports the last.
        ("x-b", json!("two")),
        ("x-c", Value::Null),
    ] {
        assert_eq!(headers[name], value, "{name}: {headers}");
    }
    let (_, response) = site
        .curl(&[
            "--include",
            "--header",
            "Host: shop.example",
            "http://127.0.0.1/changed",
        ])
        .expect("a response");
    assert!(
        response.to_lowercase().contains("x-answer: yes"),
        "{response}"
    );
    let mut counts = BTreeMap::<String, u32>::new();
    for _ in 0..200 {
        *counts
            .entry(server(&site, "/half", &[]).to_string())
            .or_default() += 1;
    }
    let most = counts[&json!(web).to_string()];
    assert!((110..190).contains(&most), "{counts:?}");
    check_request_mirror(&site);
    check_cors(&site);
    check_http2_prior_knowledge(&site);
}

fn check_http2_prior_knowledge(site: &IngressSite) {
    let request = |more: &[&str]| {
        let usual = ["--http2-prior-knowledge", "--header", "Host: shop.example"];
        site.curl(&[&usual[..], more].concat()).expect("a response")
    };
    let (_, seen) = request(&[
        "-H",
        "Cookie: a=1",
        "-H",
        "Cookie: b=2",
        "http://127.0.0.1/x",
    ]);
    assert!(seen.contains("\"path\": \"/x\""), "{seen}");
    assert!(seen.contains("\"cookie\": \"a=1; b=2\""), "{seen}");
    assert_eq!(request(&["--head", "http://127.0.0.1/lost"]).0, 500);
}

fn check_request_mirror(site: &IngressSite) {
    let mirror_log = site.directory().join("heard");
    let mut command = site.namespace.command("socat");
    command.args(["-u", "TCP-LISTEN:9000,bind=127.0.0.4,fork,reuseaddr"]);
    command.arg(format!("OPEN:{},creat,append", mirror_log.display()));
    let _mirror = Process::start(command);
    wait_for("the copy", || {
        // The response comes from the route's backend, never from the mirror.
        assert_eq!(server(site, "/copied?a", &[]), "127.0.0.2");
        let mirrored = fs::read_to_string(&mirror_log).unwrap_or_default();
        mirrored.contains("GET /copied?a HTTP/1.1\r\n")
    });
}

/// Checks CORS preflights and responses, as the Fetch standard defines them.
fn check_cors(site: &IngressSite) {
    let request = |method: &str, origin: &str| {
        let (_, response) = site
            .curl(&[
                "--include",
                "--request",
                method,
                "--header",
                "Host: shop.example",
                "--header",
                &format!("Origin: {origin}"),
                "--header",
                "Access-Control-Request-Method: PUT",
                "http://127.0.0.1/shared",
            ])
            .expect("a response");
        response.to_lowercase()
    };
    let allowed = "access-control-allow-origin: https://friend.example";
    let preflight = request("OPTIONS", "https://friend.example");
    for part in [
        allowed,
        "access-control-allow-methods: put",
        "access-control-max-age: 60",
    ] {
        assert!(preflight.contains(part), "{part}: {preflight}");
    }
    assert!(!preflight.contains("\"server\""), "{preflight}");
    let response = request("PUT", "https://friend.example");
    assert!(response.contains(allowed), "{response}");
    for method in ["OPTIONS", "PUT"] {
        let response = request(method, "https://foe.example");
        assert!(!response.contains("allow-origin"), "{response}");
    }
}

#[test]
fn cross_namespace_backend_needs_reference_grant() {
    let rule = "  - backendRefs: [{name: api, namespace: back, port: 80}]\n";
    let objects = [
        gateway("{name: http, port: 80, protocol: HTTP}"),
        service("back", "api", "127.0.0.2", 9000),
        route("HTTPRoute", "shop", "", rule),
    ];
    let site = IngressSite::new(&["127.0.0.2"], &objects.concat(), "");
    wait_for("the Gateway", || site.curl(&["http://127.0.0.1"]).is_some());
    assert_eq!(server(&site, "/", &[]), 500);
    let grant = "{apiVersion: gateway.networking.k8s.io/v1, kind: ReferenceGrant, metadata: {name: shop, namespace: back}, \
        spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: shop}], to: [{group: '', kind: Service}]}}";
    site.bed.manifest("grant.yaml", grant);
    wait_for("the grant", || server(&site, "/", &[]) == "127.0.0.2");
    site.bed.remove_manifest("grant.yaml");
    wait_for("the removal of the grant", || {
        server(&site, "/", &[]) == 500
    });
}

#[test]
fn listeners_terminate_or_pass_through_tls_by_sni() {
    let tls = |name: &str| format!("tls: {{certificateRefs: [{{name: {name}}}]}}");
    let listeners = format!(
        "{{name: shop, port: 443, protocol: HTTPS, hostname: shop.example, {}}}, \
         {{name: rest, port: 443, protocol: HTTPS, hostname: '*.example', {}}}, \
         {{name: own, port: 8443, protocol: TLS, tls: {{mode: Passthrough}}}}, \
         {{name: ended, port: 8443, protocol: TLS, hostname: ended.example, {}}}, \
         {{name: any, port: 8444, protocol: TLS, {}}}, {{name: plain, port: 9100, protocol: TCP}}",
        tls("one"),
        tls("two"),
        tls("three"),
        tls("three")
    );
    let to_web = "  - backendRefs: [{name: web, port: 80}]\n";
    let to_own = "  - backendRefs: [{name: own, port: 80}]\n";
    let objects = [
        gateway(&listeners),
        service("shop", "web", "127.0.0.2", 9000),
        service("shop", "own", "127.0.0.3", 9443),
        route("HTTPRoute", "shop", "", to_web),
        route("TLSRoute", "own", "hostnames: [own.example]", to_own),
        route("TLSRoute", "ended", "hostnames: [ended.example]", to_web),
        // `first` and `second` attach to the same listener, and the first one wins.
        route("TCPRoute", "first", "", to_web).replace("edge}", "edge, sectionName: plain}"),
        route("TCPRoute", "any", "", to_web).replace("edge}", "edge, sectionName: any}"),
        route("TCPRoute", "second", "", to_own).replace("edge}", "edge, sectionName: plain}"),
    ];
    let site = IngressSite::new(&["127.0.0.2"], &objects.concat(), "");
    let [one, _] = site.certificate("one", "shop.example");
    let [two, _] = site.certificate("two", "a.b.example");
    let request = |certificate: &str, host: &str, more: &[&str]| {
        let hosts = ["443", "8443"].map(|port| format!("{host}:{port}:127.0.0.1"));
        let mut arguments = vec!["--resolve", &hosts[0], "--resolve", &hosts[1]];
        arguments.extend(["--cacert", certificate]);
        arguments.extend(more);
        let url = format!("https://{host}/");
        if !more.iter().any(|it| it.starts_with("https:")) {
            arguments.push(&url);
        }
        site.curl(&arguments).map(|(status, _)| status)
    };
    wait_for("HTTPS", || request(&one, "shop.example", &[]) == Some(200));
    // Each Secret is a file of its own, and may be loaded later.
    wait_for("the second certificate", || {
        request(&two, "a.b.example", &[]) == Some(200)
    });
    assert_eq!(request(&two, "shop.example", &[]), None);
    // A connection serves only the hosts of the listener that SNI selected.
    let other = ["--header", "Host: a.b.example"];
    assert_eq!(request(&one, "shop.example", &other), Some(421));
    // TLS and TCP listeners forward the payload without parsing it.
    let [three, _] = site.certificate("three", "ended.example");
    let at = ["https://ended.example:8443/"];
    wait_for("TLS that ends here", || {
        request(&three, "ended.example", &at) == Some(200)
    });
    // A client that connects to an IP address sends no SNI.
    wait_for("TLS without SNI", || {
        let response = site.curl(&["--insecure", "https://127.0.0.1:8444/"]);
        matches!(response, Some((200, _)))
    });
    let plain = site.server("any.example", "http://127.0.0.1:9100/", &[]);
    assert_eq!(plain, "127.0.0.2");
    // TLS passthrough: the backend presents its own certificate.
    let [own, key] = site.certificate("own", "own.example");
    let mut command = site.namespace.command("openssl");
    command.args(["s_server", "-accept", "127.0.0.3:9443", "-www", "-quiet"]);
    command.args(["-cert", &own, "-key", &key]);
    let _server = Process::start(command);
    let at = ["https://own.example:8443/"];
    wait_for("the service's TLS", || {
        request(&own, "own.example", &at) == Some(200)
    });
    assert_eq!(
        request(&own, "lost.example", &["https://lost.example:8443/"]),
        None
    );
}
