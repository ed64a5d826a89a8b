//! Checks that no request avoids a protection of ingress-nginx by matching another rule.

use http::HeaderMap;
use serde_json::{Value, json};

use super::{annotated, assert_outcomes, backend, compile, compile_shared, ingress, request, with};
use crate::annotated::client_certificates::Requirement;
use crate::compile::Compiled;

/// Builds an Ingress with annotations of ingress-nginx, given as `NAME=VALUE NAME=VALUE`.
fn nginx(name: &str, rules: &[&str], annotations: &str) -> Value {
    let pairs = annotations.split(' ').filter_map(|it| it.split_once('='));
    pairs.fold(ingress(name, rules), |object, (key, value)| {
        annotated(object, &format!("nginx.ingress.kubernetes.io/{key}"), value)
    })
}

fn with_default(ingress: Value) -> Value {
    with(ingress, "defaultBackend", backend())
}

fn ca_secret() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "ca", "namespace": "shop" },
        "stringData": { "ca.crt": include_str!("../../tests/authority.pem") },
    })
}

/// Returns the client certificate requirement of the rule that matches `url`.
fn requirement(compiled: &Compiled, url: &str) -> Option<Requirement> {
    let rule = compiled.table.ports[&80].find(&request(url, &HeaderMap::new()));
    let annotated = rule.expect("a rule").action.annotated.as_ref()?;
    Some(annotated.client_certificates.as_ref()?.requirement)
}

#[test]
fn an_unsupported_rewrite_target_keeps_the_path_a_regular_expression() {
    let rewrite = "rewrite-target=/$service_name/$2";
    let compiled = compile(&[
        nginx("shop/api", &["a/api(/|$)(.*)"], rewrite),
        ingress("shop/open", &["a/"]),
    ]);
    assert_outcomes(&compiled, &[("a/api/users", "shop/api")]);
}

#[test]
fn each_protection_covers_the_paths_that_ingress_nginx_matches() {
    for (protection, expected) in [
        ("whitelist-source-range=10.0.0.0/8", "shop/guarded"),
        ("limit-rpm=1", "shop/guarded"),
        ("force-ssl-redirect=true", "308"),
        ("ssl-redirect=true", "shop/open"),
    ] {
        let rules = ["a/login", "a/api/keys", "a/c++", "b/admin/.*", "b/keys"];
        let mut guarded = nginx("shop/guarded", &rules, protection);
        guarded["spec"]["rules"][0]["http"]["paths"][0]["pathType"] =
            json!("ImplementationSpecific");
        let compiled = compile_shared(&[
            guarded,
            ingress("shop/open", &["a/", "b/"]),
            nginx("bank/regex", &["b/bank"], "use-regex=true"),
        ]);
        let covered = [
            "a/login.php",
            "a/api%2Fkeys",
            "b/admin/users",
            "b/KEYS.json",
        ];
        assert_outcomes(&compiled, &covered.map(|url| (url, expected)));
        let open = ["a/api/keys.json", "a/cart", "b/other"];
        assert_outcomes(&compiled, &open.map(|url| (url, "shop/open")));
    }
}

#[test]
fn a_default_backend_for_unknown_hosts_is_protected() {
    for (mutual, fallback) in [("a/in", "a/app"), ("/in", "b/app")] {
        let mut objects = vec![
            nginx("shop/mutual", &[mutual], "auth-tls-secret=ca"),
            with_default(ingress("shop/fallback", &[fallback])),
        ];
        assert_outcomes(&compile(&objects), &[("unknown/", "503")]);
        objects.push(ca_secret());
        let found = requirement(&compile(&objects), "unknown/");
        assert_eq!(found, Some(Requirement::Valid), "{mutual}");
    }
}

#[test]
fn a_missing_ca_denies_each_rule_that_would_require_a_certificate() {
    let mut objects = vec![
        nginx("shop/mutual", &["a.test/in", "/in"], "auth-tls-secret=ca"),
        ingress("shop/hostless", &["/api", "b/api"]),
        with_default(ingress("shop/fallback", &["a.test/app"])),
        ingress("shop/wide", &["*.test/wide"]),
    ];
    let protected = ["x/api", "a.test/app", "a.test/wide"];
    let compiled = compile(&objects);
    assert_outcomes(&compiled, &protected.map(|url| (url, "503")));
    let open = [("b/api", "shop/hostless"), ("c.test/wide", "shop/wide")];
    assert_outcomes(&compiled, &open);
    let denials = (compiled.problems.iter()).filter(|it| it.field == "spec.rules");
    let names: Vec<_> = denials.map(|it| it.object.name.to_string()).collect();
    assert_eq!(names, ["shop/fallback", "shop/fallback", "shop/hostless"]);

    objects.push(ca_secret());
    let compiled = compile(&objects);
    for url in protected {
        let found = requirement(&compiled, url);
        assert_eq!(found, Some(Requirement::Valid), "{url}");
    }
}

#[test]
fn a_default_backend_has_the_certificate_policy_of_each_host() {
    let optional = "auth-tls-secret=ca auth-tls-verify-client=optional";
    let compiled = compile(&[
        ca_secret(),
        nginx("shop/a", &["a/in"], optional),
        nginx("shop/b", &["b/in"], "auth-tls-secret=ca"),
        with_default(ingress("shop/all", &["a/app", "b/app", "c/app"])),
    ]);
    let found = ["a/other", "b/other", "c/other"].map(|url| requirement(&compiled, url));
    let expected = [
        Some(Requirement::ValidOrNone),
        Some(Requirement::Valid),
        None,
    ];
    assert_eq!(found, expected);
}

#[test]
fn a_protection_that_stops_at_the_namespace_is_reported() {
    let compiled = compile_shared(&[
        ca_secret(),
        nginx("shop/mutual", &["a/"], "auth-tls-secret=ca"),
        ingress("shop/api", &["a/api"]),
        ingress("bank/other", &["a/bank", "b/bank"]),
    ]);
    let warnings = compiled.warnings.iter();
    let warnings: Vec<_> = warnings
        .map(|it| format!("{}: {}", it.object.name, it.cause))
        .collect();
    let expected = r#"bank/other: Ingress shop/mutual protects "a" only in its own namespace"#;
    assert_eq!(warnings, [expected]);
}

#[test]
fn a_wildcard_asks_no_client_of_another_namespace_for_a_certificate() {
    let compiled = compile(&[
        ca_secret(),
        ingress("bank/open", &["a.test/"]),
        ingress("shop/open", &["b.test/app"]),
        nginx("shop/mutual", &["*.test/"], "auth-tls-secret=ca"),
    ]);
    let hosts = &compiled.table.ports[&443].client_certificate_hosts;
    let asks = ["a.test", "b.test", "c.test"].map(|it| hosts.matching(it).next() == Some(&true));
    assert_eq!(asks, [false, true, true]);
}
