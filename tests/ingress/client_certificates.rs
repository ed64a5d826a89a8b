//! Tests of client certificates, for Ingresses and for Gateways.

use std::fs;
use std::process::Command;

use serde_json::json;

use super::annotations::{annotated, annotated_rule, secret, start};
use super::{ingress, server};
use crate::common::edge::{gateway, route};
use crate::common::{IngressSite, PYTHON, Process, run_ok, wait_for};

/// A client that sends one request without a certificate, and then more on the same connection
/// until one is refused.
const LINGERING: &str = "import http.client, ssl, time
it = http.client.HTTPSConnection('localhost', 8445, context=ssl._create_unverified_context())
for count in range(600):
    it.request('GET', '/')
    response = it.getresponse()
    response.read()
    if count == 0 or response.status != 200:
        print(response.status, flush=True)
    time.sleep(0.1)";

/// Creates a self-signed client certificate. Returns the file that holds it and its key.
fn identity(site: &IngressSite, name: &str) -> String {
    let file = site.directory().join(name).to_string_lossy().into_owned();
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -newkey rsa:2048 -nodes -addext basicConstraints=CA:FALSE".split(' '));
    openssl.args(["-subj", &format!("/O=Shop/CN={name}")]);
    run_ok(openssl.args(["-keyout", &file, "-out", &file]));
    file
}

/// Returns the status and the body of a response, or the status 0 if the connection fails.
fn get(site: &IngressSite, port: u16, url: &str, options: &[&str]) -> (u16, String) {
    let common = [
        "--insecure",
        "--connect-to",
        &format!("::127.0.0.1:{port}"),
        url,
    ];
    site.curl(&[&common[..], options].concat())
        .unwrap_or_default()
}

#[test]
fn client_certificates_protect_the_whole_host() {
    let site = start(&[
        annotated("a", "auth-tls-secret=shop/ca"),
        annotated_rule("more", ("a", "/more", "web"), ""),
        annotated(
            "maybe",
            "auth-tls-secret=ca auth-tls-verify-client=optional",
        ),
        annotated_rule("part", ("part.example", "/in", "web"), "auth-tls-secret=ca"),
        annotated_rule("wide", ("*.example", "/", "web"), ""),
        ingress(
            "tls",
            &[],
            "tls: [{hosts: [a, plain, maybe, part.example, other.example], secretName: server}]",
        ),
    ]);
    assert_eq!(server(&site, "a", "/more"), 503, "the CA is missing");
    site.certificate("server", "a");
    let [known, unknown] = ["known", "unknown"].map(|it| identity(&site, it));
    let authority = fs::read_to_string(&known).expect("a file");
    (site.bed).manifest("ca.yaml", &secret("ca", "ca.crt", &authority));
    let (known, unknown) = (["--cert", &known], ["--cert", &unknown]);
    wait_for("the CA", || get(&site, 7443, "https://a/", &known).0 == 200);
    for (url, options, status, text) in [
        ("a/more", &known[..], 200, "CN=known,O=Shop"),
        ("a/", &unknown, 400, ""),
        ("a/more", &[], 400, ""),
        ("plain/", &["-H", "Host: a"], 421, ""),
        ("plain/", &[], 200, ""),
        ("maybe/", &known, 200, "SUCCESS"),
        ("maybe/", &["-H", "ssl-client-verify: SUCCESS"], 200, "NONE"),
        ("maybe/", &unknown, 400, ""),
        ("part.example/out", &[], 404, ""),
        ("other.example/out", &[], 200, ""),
    ] {
        let got = get(&site, 7443, &format!("https://{url}"), options);
        assert!(
            got.0 == status && got.1.contains(text),
            "{url} {options:?}: {got:?}"
        );
    }
}

/// Creates a CA, an intermediate CA, and `chain`: a client's key and certificates.
const ISSUE_CHAIN: &str = "new() { it=$1; shift; openssl req -x509 -newkey ed25519 -nodes -subj /CN=$it -keyout $it.key -out $it $@; }
new root
new middle -CA root -CAkey root.key
new client -CA middle -CAkey middle.key -addext basicConstraints=CA:FALSE
cat client.key client middle >chain";

#[test]
fn certificate_options_restrict_clients_and_inform_backends() {
    let cases = [
        ("a", "match-cn=CN=client", 200, "CN=middle"),
        ("b", "match-cn=CN=middle", 403, ""),
        ("c", "verify-depth=0", 400, ""),
        ("d", "pass-certificate-to-upstream=true", 200, "BEGIN"),
        ("e", "error-page=https://help/", 200, ""),
    ];
    let objects = cases.map(|(host, option, ..)| {
        annotated(host, &format!("auth-tls-secret=ca auth-tls-{option}"))
    });
    let tls = "tls: [{hosts: [a, b, c, d, e], secretName: server}]";
    let site = start(&[objects.concat(), ingress("tls", &[], tls)]);
    site.certificate("server", "a");
    let directory = site.directory();
    run_ok(
        Command::new("sh")
            .args(["-ec", ISSUE_CHAIN])
            .current_dir(site.directory()),
    );
    let authority = fs::read_to_string(directory.join("root")).expect("a file");
    (site.bed).manifest("ca.yaml", &secret("ca", "ca.crt", &authority));
    let chain = directory.join("chain").to_string_lossy().into_owned();
    let request = |host: &str| {
        get(
            &site,
            7443,
            &format!("https://{host}/"),
            &["--cert", &chain],
        )
    };
    wait_for("the CA", || request("a").0 == 200);
    for (host, option, status, text) in cases {
        let got = request(host);
        assert!(got.0 == status && got.1.contains(text), "{option}: {got:?}");
    }
    assert!(!request("a").1.contains("BEGIN"));
    let (status, text) = get(&site, 7443, "https://e/", &["--include"]);
    assert!(status == 302 && text.contains("https://help/"), "{text}");
}

#[test]
fn gateways_validate_client_certificates() {
    let site = start(&[route(
        "HTTPRoute",
        "web",
        "",
        "  - backendRefs: [{name: web, port: 80}]\n",
    )]);
    site.certificate("server", "a");
    let [one, two] = ["one", "two"].map(|name| {
        let file = identity(&site, name);
        let data = json!({ "ca.crt": fs::read_to_string(&file).expect("a file") });
        let metadata = json!({ "name": name, "namespace": "shop" });
        let object =
            json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data });
        (site.bed).manifest(&format!("{name}.json"), &object.to_string());
        file
    });
    let trusting = |name: &str, mode: &str| {
        let references = json!([{ "group": "", "kind": "ConfigMap", "name": name }]);
        json!({ "validation": { "mode": mode, "caCertificateRefs": references } })
    };
    let apply = |last| {
        let listeners = [443, 8442, 8443, 8444, 8445].map(|port| {
            format!("{{name: p{port}, port: {port}, protocol: HTTPS, tls: {{certificateRefs: [{{name: server}}]}}}}")
        });
        let frontend = json!({
            "default": trusting("one", "AllowValidOnly"),
            "perPort": [
                { "port": 8442, "tls": trusting("two", "AllowValidOnly") },
                { "port": 8443, "tls": trusting("one", "AllowInsecureFallback") },
                { "port": 8444, "tls": trusting("missing", "AllowValidOnly") },
                { "port": 8445, "tls": last },
            ],
        });
        let spec = format!("tls: {{frontend: {frontend}}}, listeners:");
        let gateway = gateway(&listeners.join(", ")).replace("listeners:", &spec);
        site.bed.manifest("gateway.yaml", &gateway);
    };
    apply(json!({}));
    let (one, two) = (["--cert", &one], ["--cert", &two]);
    for (port, options) in [(443, one), (8442, two), (8443, one), (8445, one)] {
        wait_for("the port", || {
            get(&site, port, "https://a/", &options).0 == 200
        });
    }
    for (port, options, status, text) in [
        (443, &one[..], 200, "CN=one,O=Shop"),
        (443, &two, 0, ""),
        (443, &[], 0, ""),
        (443, &["--tls-max", "1.2"], 0, ""),
        (8442, &one, 0, ""),
        (8443, &one, 200, "SUCCESS"),
        (8443, &two, 200, "FAILED"),
        (8443, &["-H", "ssl-client-verify: SUCCESS"], 200, "NONE"),
        (8444, &one, 0, ""),
        (8444, &[], 0, ""),
    ] {
        let got = get(&site, port, "https://a/", options);
        assert!(
            got.0 == status && got.1.contains(text),
            "{port} {options:?}: {got:?}"
        );
    }
    // A new requirement also applies to open connections.
    let mut command = site.namespace.command(PYTHON);
    command.args(["-c", LINGERING]);
    let mut client = Process::start(command);
    assert_eq!(client.line(), "200");
    apply(trusting("one", "AllowValidOnly"));
    assert_eq!(client.line(), "421");
}
