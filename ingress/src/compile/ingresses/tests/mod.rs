mod bypasses;
mod ownership;

use http::{HeaderMap, Method};
use serde_json::{Value, json};
use viaduct_kubernetes::ClusterState;
use viaduct_model::Cluster;

use super::paths::regex_prefix;
use crate::compile::tests::options;
use crate::compile::{Compiled, TableCompiler};
use crate::table::RequestView;
use crate::table::restrictions::{RequestOrigin, RequestVerdict};
use crate::{IngressProxy, ProxyOptions};

const AUTH: &str = "haproxy.org/auth-url";
const ACCEPT: &str = "viaduct/accept-unenforced";
const CHALLENGE: &str = "/.well-known/acme-challenge/token";

fn backend() -> Value {
    json!({ "service": { "name": "web", "port": { "number": 80 } } })
}

/// Builds an Ingress manifest. `name` has the form `namespace/name`. Each item of `rules` has the
/// form `host/path` and becomes one prefix rule.
fn ingress(name: &str, rules: &[&str]) -> Value {
    let (namespace, name) = name.split_once('/').expect("a namespace");
    let rules = rules.iter().map(|rule| {
        let (host, path) = rule.split_at(rule.find('/').expect("a path"));
        json!({ "host": host, "http": { "paths": [{ "path": path, "pathType": "Prefix", "backend": backend() }] } })
    });
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": { "name": name, "namespace": namespace, "uid": format!("uid-of-{name}") },
        "spec": { "ingressClassName": "ours", "rules": rules.collect::<Vec<_>>() },
    })
}

fn annotated(mut ingress: Value, key: &str, value: &str) -> Value {
    ingress["metadata"]["annotations"][key] = json!(value);
    ingress
}

fn with(mut ingress: Value, field: &str, value: Value) -> Value {
    ingress["spec"][field] = value;
    ingress
}

fn created(mut ingress: Value, year: u32) -> Value {
    ingress["metadata"]["creationTimestamp"] = json!(format!("{year}-01-01T00:00:00Z"));
    ingress
}

fn cluster(objects: &[Value]) -> Cluster {
    let class = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
        "metadata": { "name": "ours" }, "spec": { "controller": "viaduct/ingress" },
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": "web", "namespace": "shop" }, "spec": { "ports": [{ "port": 80 }] },
    });
    let all = [&class, &service].into_iter().chain(objects);
    let documents: Vec<_> = all.map(Value::to_string).collect();
    viaduct_kubernetes::decode_manifest(&documents.join("\n---\n")).expect("valid objects")
}

/// Compiles with all hosts shared among all namespaces.
fn compile_shared(objects: &[Value]) -> Compiled {
    let mut options = options();
    options.behavior.shared_hosts = [("*".to_owned(), vec!["*".to_owned()])].into();
    TableCompiler::default().compile(&cluster(objects), &options)
}

fn compile(objects: &[Value]) -> Compiled {
    TableCompiler::default().compile(&cluster(objects), &options())
}

/// Builds a request for `url`, which has the form `[https://]host/path`.
fn request<'a>(url: &'a str, headers: &'a HeaderMap) -> RequestView<'a> {
    let url = url.trim_start_matches("https://");
    let (host, path) = url.split_at(url.find('/').expect("a path"));
    RequestView {
        host,
        path,
        query: b"",
        method: &Method::GET,
        headers,
    }
}

/// Returns the name of the Ingress that serves `url`. If the proxy responds itself, returns the
/// response status instead.
fn outcome(compiled: &Compiled, url: &str, is_ipv6: bool) -> String {
    let (is_secure, headers) = (url.starts_with("https://"), HeaderMap::new());
    let request_view = request(url, &headers);
    let port = &compiled.table.ports[&80];
    let Some(rule) = port.find(&request_view) else {
        return "404".to_owned();
    };
    match port.verdict(rule, &request_view, RequestOrigin { is_secure, is_ipv6 }) {
        RequestVerdict::Forward => rule.source.to_string(),
        RequestVerdict::RedirectToHttps => "308".to_owned(),
        RequestVerdict::Deny(_) => "503".to_owned(),
    }
}

fn assert_outcomes(compiled: &Compiled, cases: &[(&str, &str)]) {
    for (url, expected) in cases {
        assert_eq!(outcome(compiled, url, false), *expected, "{url}");
    }
}

#[test]
fn requests_of_a_denied_ingress_reach_no_other_rule() {
    let rules = [
        "a/admin",
        "a/api/v[0-9]+/keys",
        "a/bucket",
        "a/old",
        "b/only",
    ];
    let mut denied = annotated(ingress("shop/denied", &rules), AUTH, "http://login/");
    denied["spec"]["rules"][2]["http"]["paths"][0]["backend"] = json!({ "resource": {} });
    denied["spec"]["rules"][3]["http"]["paths"][0]["pathType"] = json!("ImplementationSpecific");
    let canary = ingress("shop/canary", &["a/admin"]);
    let solver = format!("b{CHALLENGE}");
    let compiled = compile(&[
        with(denied, "defaultBackend", backend()),
        annotated(canary, "nginx.ingress.kubernetes.io/canary", "true"),
        ingress("shop/open", &["a/", "a/admin/public", &solver]),
    ]);
    let cases = [
        ("a/admin/users", "503"),
        ("https://a/admin", "503"),
        ("a/admin%2Fusers", "503"),
        ("a/API/v2/keys", "503"),
        ("a/bucket", "503"),
        ("a/old.php", "503"),
        ("a/administrator", "shop/open"),
        ("b/other", "503"),
        ("unknown/", "503"),
        ("a/", "shop/open"),
        ("a/api", "shop/open"),
        ("a/admin/public", "shop/open"),
        (solver.as_str(), "shop/open"),
    ];
    assert_outcomes(&compiled, &cases);
}

#[test]
fn client_certificates_protect_the_whole_host_within_the_namespace() {
    let key = "nginx.ingress.kubernetes.io/auth-tls-verify-client";
    let solver = format!("a{CHALLENGE}");
    let compile_with = |accepted: &str| {
        let mutual = annotated(ingress("shop/mutual", &["a/"]), key, "on");
        compile_shared(&[
            annotated(mutual, ACCEPT, accepted),
            ingress("shop/api", &["a/api", "b/api"]),
            ingress("shop/solver", &[&solver]),
            ingress("bank/other", &["a/bank"]),
        ])
    };
    let cases = [
        ("a/api", "503"),
        ("b/api", "shop/api"),
        ("a/bank", "bank/other"),
        (solver.as_str(), "shop/solver"),
    ];
    assert_outcomes(&compile_with(""), &cases);
    assert_outcomes(&compile_with(key), &[("a/api", "shop/api")]);
}

#[test]
fn a_tls_entry_that_cuts_off_another_namespace_is_reported() {
    let tls = json!([{ "hosts": ["*.test", "a.example"] }]);
    let compiled = compile_shared(&[
        with(ingress("bank/tls", &[]), "tls", tls),
        created(ingress("shop/web", &["a.test/", "*.example/"]), 2026),
    ]);
    let problems = compiled.problems.iter();
    let problems: Vec<_> = problems
        .map(|it| format!("{} {}", it.object.name, it.field))
        .collect();
    let expected = [
        "bank/tls spec.tls[0].secretName",
        "bank/tls spec.tls",
        "shop/web spec.rules",
    ];
    assert_eq!(problems, expected);
}

#[test]
fn a_regular_expression_has_a_literal_prefix() {
    for (path, prefix) in [
        ("/index.html", None),
        ("/admin(/|$)(.*)", Some("/admin")),
        ("/admin/?(.*)", Some("/admin")),
        ("/admin.*", Some("/admin")),
        ("/a|/b", Some("")),
    ] {
        assert_eq!(regex_prefix(path), prefix, "{path}");
    }
}

#[test]
fn the_owner_accepts_the_risk_of_the_listed_annotations() {
    for (accepted, expected) in [
        ("true", "shop/a"),
        (AUTH, "shop/a"),
        ("auth-type, auth-url", "shop/a"),
        ("auth-type", "503"),
        ("false", "503"),
    ] {
        let denied = annotated(ingress("shop/a", &["a/"]), AUTH, "http://login/");
        let compiled = compile(&[annotated(denied, ACCEPT, accepted)]);
        assert_outcomes(&compiled, &[("a/", expected)]);
        let reported = compiled.problems.iter().chain(&compiled.warnings);
        let fields: Vec<_> = reported.map(|it| it.field.clone()).collect();
        assert_eq!(fields, [format!("metadata.annotations[{AUTH}]")]);
    }
}

#[test]
fn an_ipv4_allowlist_of_everyone_denies_only_ipv6() {
    let key = "haproxy.org/allow-list";
    let compiled = compile(&[annotated(ingress("shop/a", &["a/"]), key, "0.0.0.0/0")]);
    let outcomes = [false, true].map(|is_ipv6| outcome(&compiled, "a/", is_ipv6));
    assert_eq!(outcomes, ["shop/a", "503"]);
}

#[test]
fn an_annotation_that_requires_https_denies_what_is_not_redirected() {
    for (name, has_tls, redirect, expected) in [
        ("force-ssl-redirect", true, true, "308"),
        ("force-ssl-redirect", false, true, "308"),
        ("force-ssl-redirect", true, false, "503"),
        ("ssl-redirect", true, true, "308"),
        ("ssl-redirect", false, true, "shop/a"),
        ("ssl-redirect", true, false, "503"),
    ] {
        let key = format!("nginx.ingress.kubernetes.io/{name}");
        let mut object = annotated(ingress("shop/a", &["a/"]), &key, "true");
        if has_tls {
            object = with(object, "tls", json!([{ "hosts": ["a"] }]));
        }
        let options = ProxyOptions {
            redirect,
            ..options()
        };
        let compiled = TableCompiler::default().compile(&cluster(&[object]), &options);
        assert_outcomes(&compiled, &[("a/", expected), ("https://a/", "shop/a")]);
        let is_named = compiled.problems.iter().any(|it| it.field.contains(&key));
        assert_eq!(is_named, expected == "503", "{name} {has_tls} {redirect}");
    }
}

#[test]
fn a_tls_host_without_a_certificate_is_not_served_in_plain_http() {
    let tls = json!([{ "hosts": ["A"], "secretName": "missing" }, { "hosts": ["*.b"] }]);
    let objects = [
        with(ingress("shop/a", &["a/", "x.b/", "plain/"]), "tls", tls),
        with(ingress("shop/c", &["c/", "/"]), "tls", json!([{}])),
        ingress("shop/more", &["a/more"]),
    ];
    let compiled = compile(&objects);
    let challenge = format!("a{CHALLENGE}");
    let cases = [
        ("a/", "308"),
        ("a/more", "308"),
        ("x.b/", "308"),
        ("c/", "308"),
        ("unknown/", "308"),
        ("plain/", "shop/a"),
        ("https://a/", "shop/a"),
        (challenge.as_str(), "shop/a"),
    ];
    assert_outcomes(&compiled, &cases);
    let fields: Vec<_> = compiled.problems.iter().map(|it| &it.field[..]).collect();
    let [first, second] = ["spec.tls[0].secretName", "spec.tls[1].secretName"];
    assert_eq!(fields, [first, second, first]);
    let options = ProxyOptions {
        redirect: false,
        ..options()
    };
    let compiled = TableCompiler::default().compile(&cluster(&objects), &options);
    assert_outcomes(&compiled, &[("a/", "shop/a"), ("unknown/", "shop/c")]);
}

#[test]
fn a_host_with_rules_stays_within_its_namespaces() {
    let default = |ingress| with(ingress, "defaultBackend", backend());
    let only_tls = json!([{ "hosts": ["tls.example"] }]);
    let compiled = compile_shared(&[
        default(ingress("bank/all", &[])),
        ingress("bank/wide", &["*.example/", "*.test/own/deep", "/any"]),
        ingress("shop/bare", &["bare.example/app", "x.test/app"]),
        default(ingress("shop/full", &["full.example/app"])),
        with(ingress("shop/tls", &[]), "tls", only_tls),
        ingress("shop/wide", &["*.test/own", "*.shop/app"]),
        default(with(
            ingress("shop/app", &[]),
            "tls",
            json!([{ "hosts": ["app.example"] }]),
        )),
        ingress("shop/solver", &[&format!("app.example{CHALLENGE}")]),
    ]);
    let cases = [
        ("bare.example/app", "shop/bare"),
        ("bare.example/other", "404"),
        ("bare.example/any", "404"),
        ("full.example/other", "shop/full"),
        ("https://tls.example/", "404"),
        ("https://app.example/", "shop/app"),
        ("x.test/own/deep", "shop/wide"),
        ("x.shop/any", "404"),
        ("other.example/", "bank/wide"),
        ("unknown/any", "bank/wide"),
        ("unknown/", "bank/all"),
    ];
    assert_outcomes(&compiled, &cases);
}

#[test]
fn the_first_proxy_writes_events_and_denials_come_first() {
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {
            "name": "proxies", "namespace": "viaduct",
            "labels": { "kubernetes.io/service-name": "viaduct-ingress" },
        },
        "endpoints": [{ "addresses": ["10.244.1.2"], "nodeName": "a" }],
    });
    let cluster = cluster(&[
        slice,
        annotated(ingress("shop/a", &["a/"]), "haproxy.org/path-rewrite", "/"),
        annotated(ingress("shop/b", &["b/"]), AUTH, "http://login/"),
    ]);
    let state = ClusterState {
        cluster: cluster.into(),
        ..ClusterState::default()
    };
    for (node, expected) in [("a", vec!["uid-of-b", "uid-of-a"]), ("b", vec![])] {
        let options = ProxyOptions {
            node: node.to_owned(),
            ..options()
        };
        let proxy = IngressProxy::new(options).expect("a proxy");
        proxy.reload(&state);
        let troubles = proxy.problem_events().into_iter();
        let uids: Vec<_> = troubles.filter_map(|it| it.object?.uid).collect();
        assert_eq!(uids, expected, "{node}");
    }
}
