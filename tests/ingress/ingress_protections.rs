//! Checks that the proxy never silently ignores a security setting that an Ingress requests.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::process::Command;
use std::thread;

use serde_json::{Value, json};
use viaduct_api::ingress::ProblemReport;

use crate::common::{HTTP, IngressSite, PYTHON, Process, Testbed, run_ok, script, wait_for};
use crate::ingress::{explain_url, ingress, routes, server, service, site};

const WEB: &str = "127.0.0.2";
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
    let expired = run_ok(openssl.args(["x509", "-in", &chain, "-signkey", &key, "-days", "-1"]));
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
    let write = |name: &str, text: String| {
        let file = directory.join(name);
        fs::write(&file, text).expect("a file");
        file
    };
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
        }],
    });
    let mut command = namespace.command(PYTHON);
    command.arg(script("fixed_api.py"));
    command.arg(write("objects.json", objects.to_string()));
    let mut api = Process::start(command);
    assert_eq!(api.line(), "ready");
    let kubeconfig = json!({
        "current-context": "test",
        "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "test" } }],
        "clusters": [{ "name": "test", "cluster": { "server": "http://127.0.0.1:6443" } }],
        "users": [{ "name": "test", "user": {} }],
    });
    let config = format!(
        "[node]\nname = \"a\"\n[underlay]\ninterface = \"lo\"\n[runtime]\ndirectory = \"{}\"\n\
         [kubernetes]\nkubeconfig = \"{}\"\n[ingress]\n\
         [[networks]]\nname = \"default\"\nvni = 1\ncluster_prefixes = [\"10.244.0.0/16\"]\n",
        directory.display(),
        write("kubeconfig", kubeconfig.to_string()).display(),
    );
    let mut command = namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    crate::common::ingress();
    command.args(["ingress", "run", "--config"]);
    command.arg(write("ingress.toml", config));
    let _proxy = Process::start(command);
    let event: Value = serde_json::from_str(&api.line()).expect("an Event");
    let regarding = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "namespace": "shop", "name": "admin", "uid": "1234",
    });
    assert_eq!(event["regarding"], regarding, "{event}");
    assert!(event["note"].to_string().contains(AUTH), "{event}");
}
