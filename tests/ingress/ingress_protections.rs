//! Checks that the proxy never silently ignores a security setting that an Ingress requests.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::process::Command;
use std::thread;

use serde_json::json;
use viaduct_api::ingress::ProblemReport;

use super::annotations::{
    MOCK, NEXT, NGINX, annotated, annotated_rule, expect, get_https, has_problem, secret, start,
    start_python, start_with, with_snippet,
};
use super::restart::restart;
use crate::common::edge::{gateway, route};
use crate::common::{HTTP, IngressSite, Process, Testbed, local_api_config, run_ok, wait_for};
use crate::ingress::{explain_url, ingress, routes, server, service, site};

const WEB: &str = "127.0.0.2";
const CLOSED: &str = "denylist-source-range=127.0.0.1";
const AUTH: &str = "haproxy.org/auth-url";

/// Returns the problems of the Ingress `shop/NAME`.
fn problems(site: &IngressSite, name: &str) -> Vec<ProblemReport> {
    let object = format!("Ingress shop/{name}");
    let all = routes(site).problems.into_iter();
    all.filter(|it| it.object == object).collect()
}

/// Returns the output of `viaduct status` for the ingress proxy. A mock agent runs beside the proxy
/// and reports itself as ready.
fn status_text(site: &IngressSite) -> String {
    let directory = site.directory().join("run");
    let agent = UnixListener::bind(directory.join("a.sock")).expect("a socket");
    thread::spawn(move || {
        let (mut client, _) = agent.accept().expect("a client");
        let request = BufReader::new(&client).read_line(&mut String::new());
        request.expect("a request");
        let reply = json!({ "node": "a", "ready": true, "problems": [] });
        writeln!(client, "{reply}").expect("the client reads");
    });
    let mut command = site.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    run_ok(command.args(["status", "--directory"]).arg(directory))
}

#[test]
fn an_unenforced_annotation_denies_its_ingress_until_the_risk_is_accepted() {
    let admin = |annotations: &str| {
        let metadata = format!("metadata: {{annotations: {{{annotations}}}, ");
        ingress("admin", &[("a.example", "/admin", "web")], "").replace("metadata: {", &metadata)
    };
    let open = ingress("open", &[("a.example", "/", "web")], "");
    let site = site(&[WEB], &(service("web", &[WEB]) + &open), "");
    let auth = format!("{AUTH}: 'http://login/'");
    site.bed.manifest("admin.yaml", &admin(&auth));
    wait_for("the denial", || server(&site, "a.example", "/admin") == 503);
    assert_eq!(server(&site, "a.example", "/"), WEB);
    let outcome = explain_url(&site, "http://a.example/admin");
    assert_eq!(outcome.status, Some(503), "{outcome:?}");
    let route = outcome.route.expect("a matching rule");
    assert_eq!(route.denied_by.as_deref(), Some(AUTH), "{route:?}");
    let problem = &problems(&site, "admin")[0];
    assert_eq!(problem.field, format!("metadata.annotations[{AUTH}]"));
    assert_eq!(problem.effect, "the Ingress returns 503");
    let shown = status_text(&site);
    assert!(shown.contains(AUTH), "{shown}");
    let metrics = site.metrics();
    assert!(
        metrics.contains("viaduct_ingress_object_problems 1\n"),
        "{metrics}"
    );

    // A gRPC client reads status 503 as UNAVAILABLE.
    let [certificate, _] = site.certificate("a", "a.example");
    let tls = "tls: [{hosts: [a.example], secretName: a}]";
    site.bed.manifest("tls.yaml", &ingress("tls", &[], tls));
    let call = [
        "--http2",
        "--cacert",
        &certificate,
        "--resolve",
        "a.example:7443:127.0.0.1",
        "--header",
        "Content-Type: application/grpc",
        "--data",
        "",
        "https://a.example:7443/admin/Method",
    ];
    let status = || site.curl(&call).map(|(status, _)| status);
    wait_for("HTTPS", || status().is_some());
    assert_eq!(status(), Some(503));

    let accepted = format!("{auth}, viaduct/accept-unenforced: auth-url");
    site.bed.manifest("admin.yaml", &admin(&accepted));
    wait_for("a response from the backend", || status() == Some(200));
    assert_eq!(problems(&site, "admin").len(), 1, "it stays a warning");
}

#[test]
fn only_a_trusted_proxy_can_claim_https_or_a_client_certificate() {
    let rules = [("tls.example", "/", "web"), ("plain.example", "/", "web")];
    let tls = "tls: [{hosts: [tls.example], secretName: missing}]";
    let objects = service("web", &[WEB]) + &ingress("shop", &rules, tls);
    let site = site(&[WEB], &objects, "trusted_proxies = [\"127.0.0.9/32\"]");
    let request = |host: &str| {
        format!(
            "GET / HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-Proto: https\r\n\
             SSL-Client-Verify: SUCCESS\r\nssl_client_verify: SUCCESS\r\nConnection: close\r\n\r\n"
        )
    };
    let (tls, plain) = (request("tls.example"), request("plain.example"));
    let external = site.raw("127.0.0.1", &[&tls, &plain]);
    assert!(external[0].starts_with("HTTP/1.1 308"), "{external:?}");
    assert!(external[1].starts_with("HTTP/1.1 200"), "{external:?}");
    assert!(!external[1].contains("SUCCESS"), "{external:?}");
    let trusted = site.raw("127.0.0.9", &[&tls]);
    assert!(trusted[0].contains("SUCCESS"), "{trusted:?}");
    let challenge = format!("{HTTP}/.well-known/acme-challenge/token");
    assert_eq!(site.server("tls.example", &challenge, &[]), WEB);
}

#[test]
fn expired_or_mismatched_certificate_is_reported() {
    let tls = "tls: [{hosts: [a.example, b.example], secretName: expired}]";
    let site = site(&[], &ingress("shop", &[], tls), "");
    let [chain, key] = site.certificate("valid", "a.example");
    let mut openssl = Command::new("openssl");
    let expired = run_ok(openssl.args(["x509", "-in", &chain, "-signkey", &key, "-days", "0"]));
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
        "metadata": { "name": "expired", "namespace": "shop" },
        "stringData": { "tls.crt": expired, "tls.key": fs::read_to_string(key).expect("a key") },
    });
    site.bed.manifest("expired.json", &secret.to_string());
    wait_for("two problems", || problems(&site, "shop").len() == 2);
    let reported = problems(&site, "shop");
    for text in ["expired at", "does not cover \"b.example"] {
        assert!(
            reported.iter().any(|it| it.text.contains(text)),
            "{text}: {reported:?}"
        );
    }
}

#[test]
fn problem_is_published_as_event_on_ingress() {
    let mut bed = Testbed::new();
    let namespace = bed.namespace("web");
    let directory = bed.directory.path();
    let objects = json!({
        "ingressclasses": [{
            "metadata": { "name": "ours" }, "spec": { "controller": "viaduct/ingress" },
        }],
        "ingresses": [{
            "metadata": {
                "name": "admin", "namespace": "shop", "uid": "1234",
                "annotations": { AUTH: "http://login/" },
            },
            "spec": { "ingressClassName": "ours" },
        }, {
            "metadata": { "name": "external", "namespace": "shop" },
            "spec": {
                "ingressClassName": "ours",
                "defaultBackend": { "service": { "name": "local", "port": { "number": 80 } } },
            },
        }],
        // Only the resolver takes this name for 127.0.0.1.
        "services": [{
            "metadata": { "name": "local", "namespace": "shop" },
            "spec": { "type": "ExternalName", "externalName": "127.1" },
        }],
    });
    let api = namespace.api_server(&objects);
    let config = format!(
        "[node]\nname = \"a\"\n[underlay]\ninterface = \"lo\"\n[runtime]\ndirectory = \"{}\"\n\
         {}[ingress]\nexternal_names = true\n\
         [[networks]]\nname = \"default\"\nvni = 1\ncluster_prefixes = [\"10.244.0.0/16\"]\n",
        directory.display(),
        local_api_config(directory),
    );
    let mut command = namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    crate::common::ingress();
    command.args(["ingress", "run", "--config"]);
    let file = directory.join("ingress.toml");
    fs::write(&file, config).expect("a file");
    command.arg(file);
    let _proxy = Process::start(command);
    let event = api.await_event(|it| it["regarding"]["name"] == "admin");
    let regarding = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "namespace": "shop", "name": "admin", "uid": "1234",
    });
    assert_eq!(event["regarding"], regarding, "{event}");
    assert!(event["note"].to_string().contains(AUTH), "{event}");
    let second = api.await_event(|it| it["note"].to_string().contains("resolves to a loopback"));
    assert_eq!(api.events()[..2], [event, second]);
}

#[test]
fn a_snippet_that_does_more_than_change_headers_is_denied() {
    let snippets = [
        "add_header A b; deny all;",
        "if ($host) { add_header A b; }",
        "add_header A b",
        "add_header A 'b;",
        "add_header A 'b\r\nC: d';",
        r"add_header A 'b\nC: d';",
        "add_header A $ssl_client_s_dn;",
        "more_set_headers -s 404 'A: b';",
        "more_clear_headers X-*;",
        "proxy_set_header Content-Length 0;",
        "proxy_set_header ssl_client_verify SUCCESS;",
    ];
    let objects = snippets.iter().enumerate().map(|(index, text)| {
        with_snippet(&annotated(&format!("a{index}"), ""), "configuration", text)
    });
    let site = start(&objects.collect::<Vec<_>>());
    for (index, text) in snippets.iter().enumerate() {
        assert_eq!(server(&site, &format!("a{index}"), "/"), 503, "{text}");
        assert_eq!(problems(&site, &format!("a{index}")).len(), 1, "{text}");
    }
}

#[test]
fn header_snippets_pass_no_spoofed_value_and_open_no_path() {
    let snippet = "proxy_set_header X-Admin ''; proxy_set_header A $http_x_user$http_x_client_ip;";
    let edited = |text: String| with_snippet(&text, "configuration", snippet);
    let auth = "auth-url=http://198.51.100.1:9001/ auth-response-headers=X-User";
    let mut site = start(&[
        edited(annotated("a", auth)),
        edited(annotated_rule("b", ("plain", "/b", "web"), "")),
        annotated("c", CLOSED),
        edited(annotated_rule("d", ("c", "/d", "web"), ""))
            .replace("Prefix", "ImplementationSpecific"),
    ]);
    start_python(&mut site, MOCK);
    let spoofed = ["-Htoken:good", "-HX-User:evil", "-HX-Client-IP:evil"];
    expect(
        &site,
        &[
            ("a/", &spoofed, 200, "!evil"),
            ("plain/b%2Fx", &["-HX_Admin:evil"], 200, "!evil"),
            ("c/d", &[], 200, ""),
            ("c/D", &[], 403, ""),
        ],
    );
}

#[test]
fn a_header_snippet_does_not_outrank_an_access_check() {
    let prefix = |name, path, more| {
        annotated_rule(name, ("plain", path, "web"), more)
            .replace("Prefix", "ImplementationSpecific")
    };
    let public = prefix("public", "/admin/pub", "");
    let public = with_snippet(&public, "configuration", "proxy_set_header A b;");
    let site = start(&[prefix("admin", "/admin", CLOSED), public]);
    expect(
        &site,
        &[
            ("plain/admin/pub", &[], 200, ""),
            ("plain/ADMIN/publish", &[], 403, ""),
        ],
    );
}

#[test]
fn an_auth_snippet_cannot_address_another_host() {
    let own = annotated("a", "auth-url=http://198.51.100.1/");
    let site = start(&[with_snippet(&own, "auth", "proxy_set_header Host plain;")]);
    assert_eq!(server(&site, "a", "/"), 503);
    assert!(has_problem(&site, "cannot change Host"));
}

#[test]
fn another_namespace_cannot_end_a_passthrough() {
    let objects = [
        service("tls", &[NEXT]).replace("9000", "9443"),
        annotated_rule("a", ("a", "/", "tls"), "ssl-passthrough=true"),
        annotated_rule("late", ("a", "/x", "web"), "").replace("shop", "tenant"),
    ];
    let keys = format!("{NGINX}\nshared_hosts = {{a = ['shop', 'tenant']}}");
    let mut site = start_with(&keys, &objects);
    assert!(has_problem(&site, "the older Ingress shop/a passes"));
    let certificate = site.certificate("any", "a");
    site.serve_https(NEXT, &certificate);
    wait_for("the backend", || {
        get_https(&site, "a", &[]).1.contains(NEXT)
    });
}

#[test]
fn nginx_routing_reaches_no_protected_rule() {
    let site = start_with(
        NGINX,
        &[
            annotated_rule("api", ("plain", "/api", "web"), "")
                .replace("Prefix", "ImplementationSpecific"),
            annotated_rule("keys", ("plain", "/api-keys", "web"), CLOSED),
            annotated_rule("odd", ("plain", "/a<b", "web"), CLOSED),
            annotated("old", CLOSED).replace("nginx.", ""),
            annotated(
                "errors",
                &format!("{CLOSED} custom-http-errors=403 default-backend=web"),
            ),
            annotated("a", "from-to-www-redirect=true"),
            annotated_rule("www", ("www.a", "/x", "web"), CLOSED),
            annotated("b", "from-to-www-redirect=true"),
            annotated_rule("bank", ("*.b", "/", "web"), CLOSED).replace("shop", "bank"),
            annotated("www.a", "permanent-redirect=/x").replace("http: {", "# "),
        ],
    );
    for target in [
        "plain/api-keys",
        "plain/api-keys%2Fx",
        "plain/a<b",
        "old/",
        "errors/",
        "www.a/x",
        "www.b/",
    ] {
        expect(&site, &[(target, &[], 403, "not allowed")]);
    }
    expect(&site, &[("www.a/", &[], 301, "")]);
}

#[test]
fn a_wider_match_takes_no_request_from_a_better_protected_rule() {
    let loose = |name: &str, host: &str, path: &str, more: &str| {
        annotated_rule(name, (host, path, "next"), more).replace("Prefix", "ImplementationSpecific")
    };
    let default = "  defaultBackend: {service: {name: web, port: {number: 80}}}\n  rules:";
    let mut objects = vec![
        annotated("root", CLOSED),
        annotated_rule("wildcard", ("*.b", "/", "web"), CLOSED),
        annotated_rule("default", ("default", "/x", "web"), CLOSED).replace("  rules:", default),
        annotated("edited", "upstream-vhost=inner"),
        loose("unedited", "edited", "/api", ""),
        annotated_rule("outer", ("plain", "/a", "web"), CLOSED),
        loose("inner", "plain", "/a/b", ""),
    ];
    let hosts = [
        ("root", 403),
        ("a.b", 403),
        ("default", 403),
        ("plain", 200),
    ];
    for (host, _) in hosts {
        objects.push(loose(&format!("{host}-api"), host, "/api", ""));
        objects.push(loose(
            &format!("{host}-app"),
            host,
            "/app",
            "upstream-vhost=a",
        ));
    }
    let site = start_with(NGINX, &objects);
    for (host, status) in hosts {
        for path in ["api", "app"] {
            expect(&site, &[(&format!("{host}/{path}/x"), &[], 200, NEXT)]);
            for rest in ["-admin", "%2Fx"] {
                let text = if status == 200 { NEXT } else { "" };
                expect(
                    &site,
                    &[(&format!("{host}/{path}{rest}"), &[], status, text)],
                );
            }
        }
    }
    expect(&site, &[("edited/api-admin", &[], 200, "inner")]);
    expect(&site, &[("plain/a%2Fb-x", &[], 403, "")]);
    let manifests = site.bed.manifests();
    let mut check = Command::new(env!("CARGO_BIN_EXE_viaduct"));
    check.args(["check", "--compatibility=ingress-nginx", "--migrate"]);
    let report = run_ok(check.arg(manifests));
    assert_eq!(report.matches("protects paths").count(), 8, "{report}");
}

#[test]
fn the_default_certificate_does_not_skip_client_certificates() {
    let ca = include_str!("../../ingress/src/compile/tests/authority.pem");
    let objects = [
        secret("ca", "ca.crt", ca),
        annotated("a", "auth-tls-secret=ca"),
    ];
    let site = start_with("default_certificate = 'shop/any'", &objects);
    site.certificate("any", "a");
    wait_for("HTTPS", || get_https(&site, "plain", &[]).0 == 200);
    let statuses = ["a", "other", "127.0.0.1"].map(|sni| get_https(&site, sni, &["-HHost:a"]).0);
    assert_eq!(statuses, [400, 421, 400]);
}

#[test]
fn passthrough_works_only_where_it_skips_no_protection() {
    let passed = |host, more| {
        annotated_rule(
            host,
            (host, "/", "tls"),
            &format!("ssl-passthrough=true {more}"),
        )
    };
    let mut site = start(&[
        service("tls", &[NEXT]).replace("9000", "9443"),
        passed("a", ""),
        passed("ranged", CLOSED),
        passed("unknown", "enable-modsecurity=true"),
        passed("exact", "").replace("Prefix", "Exact"),
        passed("shared", ""),
        annotated_rule("admin", ("shared", "/admin", "tls"), CLOSED),
        ingress("tls", &[], "tls: [{secretName: any}]"),
    ]);
    let certificate = site.certificate("any", "a");
    site.serve_https(NEXT, &certificate);
    wait_for("HTTPS", || get_https(&site, "plain", &[]).0 == 200);
    let (_, seen) = get_https(&site, "a", &[]);
    assert!(seen.contains(NEXT) && !seen.contains("x-real-ip"), "{seen}");
    assert_eq!(get_https(&site, "plain", &["-HHost:a"]).0, 421);
    for host in ["ranged", "unknown", "exact", "shared"] {
        assert_eq!(get_https(&site, host, &[]).0, 503, "{host}");
    }
    assert!(has_problem(&site, "would bypass Ingress shop/admin"));
}

#[test]
fn https_and_tls_listeners_share_a_port_but_no_requests() {
    let to = |name| format!("  - backendRefs: [{{name: {name}, port: 80}}]\n");
    let listeners = "{name: tls, port: 8443, protocol: TLS, hostname: a, tls: {mode: Passthrough}}, \
        {name: https, port: 8443, protocol: HTTPS, tls: {certificateRefs: [{name: any}]}}";
    let mut site = start(&[
        gateway(listeners),
        service("tls", &[NEXT]).replace("9000", "9443"),
        route("TLSRoute", "tls", "hostnames: [a]", &to("tls")),
        route("HTTPRoute", "web", "", &to("web")),
    ]);
    let certificate = site.certificate("any", "a");
    site.serve_https(NEXT, &certificate);
    let get = |sni, host| {
        get_https(
            &site,
            &format!("{sni}:8443"),
            &["--connect-to", "::127.0.0.1:", "-H", host],
        )
    };
    wait_for("HTTPS", || get("b", "Host: b").1.contains(WEB));
    assert!(get("a", "Host: a").1.contains(NEXT));
    assert_eq!(
        ["b", "127.0.0.1"].map(|sni| get(sni, "Host: a").0),
        [421; 2]
    );
}

#[test]
fn a_listener_set_cannot_take_a_host_from_a_port_that_verifies_clients() {
    let https = "{name: a, port: 8443, protocol: HTTPS, tls: {certificateRefs: [{name: any}]}}";
    let spec = "allowedListeners: {namespaces: {from: Same}}, tls: {frontend: {default: \
        {validation: {caCertificateRefs: [{group: '', kind: ConfigMap, name: ca}]}}}}, listeners:";
    let ca = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "ca", "namespace": "shop" },
        "data": { "ca.crt": include_str!("../../ingress/src/compile/tests/authority.pem") },
    });
    let set = "{apiVersion: gateway.networking.k8s.io/v1, kind: ListenerSet, \
        metadata: {name: more, namespace: shop}, spec: {parentRef: {name: edge}, listeners: \
        [{name: tls, port: 8443, protocol: TLS, hostname: a, tls: {mode: Passthrough}}]}}";
    let site = start(&[
        gateway(https).replace("listeners:", spec),
        format!("{ca}\n---\n{set}\n"),
    ]);
    assert!(has_problem(&site, "verify client certificates"));
}

/// All addresses are local to the test's namespace, where one server listens on all of them.
#[test]
fn external_names_reach_only_addresses_outside_the_cluster() {
    let cases = [
        ("outside", "198.51.100.1"),
        ("loopback", "127.0.0.2"),
        ("link", "169.254.7.7"),
        ("node", "198.51.100.2"),
        ("service", "198.51.100.3"),
        ("pod", "10.244.9.9"),
        ("claimed", "198.51.100.4"),
        ("listed", "198.51.100.5"),
    ];
    let mut hosts = tempfile::NamedTempFile::new().expect("a file");
    let objects = cases.map(|(name, address)| {
        writeln!(hosts, "{address} {name}.test").expect("a file");
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": { "name": name, "namespace": "shop" },
            "spec": {
                "type": "ExternalName", "externalName": format!("{name}.test"),
                "ports": [{ "port": 80, "targetPort": 9000 }],
            },
        });
        format!(
            "{}{service}\n---\n",
            ingress(name, &[(name, "/", name)], "")
        )
    });
    let cluster = "{apiVersion: v1, kind: Node, metadata: {name: b}, spec: {}, \
        status: {addresses: [{type: InternalIP, address: 198.51.100.2}]}}\n---\n\
        {apiVersion: v1, kind: Service, metadata: {name: b}, \
        spec: {clusterIP: 198.51.100.3, externalIPs: [198.51.100.4], ports: [{port: 80}]}}\n---\n\
        {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, \
        metadata: {name: b, labels: {kubernetes.io/service-name: b}}, \
        endpoints: [{addresses: [198.51.100.5], targetRef: {kind: Pod, name: b}}]}\n";
    let objects = format!("{}---\n{}{cluster}", super::CLASS, objects.concat());
    let mut site = IngressSite::new(&["0.0.0.0"], &objects, NGINX);
    for (_, address) in cases {
        (site.namespace).run(&format!("ip route add local {address} dev lo"));
    }
    assert!(has_problem(&site, "\"outside\" is not allowed"));
    let with_cidr = objects.replace("spec: {}", "spec: {podCIDRs: [10.244.2.0/24]}");
    for (objects, key, reachable) in [
        (&objects, ["[ingress]", "external_names = true"], "outside"),
        (
            &with_cidr,
            ["[kubernetes]", "services = true"],
            "outside claimed listed",
        ),
        (
            &with_cidr,
            ["[kubernetes]", "external_ips = true"],
            "outside listed",
        ),
    ] {
        site.bed.manifest("objects.yaml", objects);
        let file = site.directory().join("ingress.toml");
        let config = fs::read_to_string(&file).expect("a file");
        fs::write(file, config.replace(key[0], &key.join("\n"))).expect("a file");
        let _ = restart(&mut site, Some(hosts.path()));
        wait_for("the report", || has_problem(&site, "resolves to"));
        for (name, _) in cases {
            let status = if reachable.contains(name) { 200 } else { 503 };
            expect(&site, &[(&format!("{name}/"), &[], status, "")]);
            assert_eq!(problems(&site, name).is_empty(), status == 200, "{name}");
        }
    }
}
