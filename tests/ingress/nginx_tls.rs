//! Tests of the certificates that nginx accepts, the default certificate and `proxy-ssl-*`.

use std::fs;
use std::process::Command;

use serde_json::json;

use super::annotations::{
    NEXT, NGINX, WEB, annotated, annotated_rule, expect, get, get_https, has_problem, start,
    start_http2_backend, start_with,
};
use super::backend_tls::signed_certificate;
use super::restart::restart;
use super::{ingress, routes, service};
use crate::common::{IngressSite, run_ok, wait_for};

/// Defines the shell function `v1`: `openssl req` for an X.509 v1 certificate. OpenSSL 3.2 and later
/// need a flag that earlier versions lack.
const V1: &str = "v1() { openssl req $(openssl req -help 2>&1 | grep -om1 -e -x509v1 || echo -x509) \
                  -config /dev/null \"$@\"; }\n";

fn add_secret(site: &IngressSite, name: &str, files: &[String; 2], ca: &str) {
    let [chain, key] = files
        .each_ref()
        .map(|it| fs::read_to_string(it).expect("a file"));
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name, "namespace": "shop" },
        "stringData": { "tls.crt": chain, "tls.key": key, "ca.crt": ca },
    });
    site.bed
        .manifest(&format!("{name}.json"), &secret.to_string());
}

#[test]
fn x509_v1_and_p521_are_served_or_explained() {
    let cases = [("v1", WEB, "P-256"), ("p521", NEXT, "P-521")];
    let mut site = start(&cases.map(|(name, address, _)| {
        let options = "backend-protocol=HTTPS ssl-redirect=false";
        let tls = format!("  tls: [{{secretName: {name}}}]\n  rules:");
        service(name, &[address]).replace("9000", "9443")
            + &annotated_rule(name, (name, "/", name), options).replace("  rules:", &tls)
    }));
    let script = format!(
        "{V1}v1 -newkey ec -pkeyopt ec_paramgen_curve:$0 -nodes -subj /CN=x -keyout $2 -out $1"
    );
    for (name, address, curve) in cases {
        let files = ["crt", "key"].map(|it| format!("{}/{name}.{it}", site.directory().display()));
        run_ok(Command::new("sh").args(["-c", &script, curve]).args(&files));
        site.serve_https(address, &files);
        expect(&site, &[(&format!("{name}/"), &[], 200, address)]);
        add_secret(&site, name, &files, "");
    }
    wait_for("HTTPS", || get_https(&site, "v1", &[]).0 == 200);
    wait_for("the cause", || has_problem(&site, "(P-521) is unusable"));
    assert!(has_problem(&site, "openssl req"));
    let mixed = ["p521.crt", "v1.key"].map(|it| format!("{}/{it}", site.directory().display()));
    add_secret(&site, "v1", &mixed, "");
    wait_for("the mismatch", || has_problem(&site, "does not match"));
}

#[test]
fn the_default_certificate_serves_hosts_without_their_own() {
    let tls = "tls: [{hosts: [a]}, {hosts: [b], secretName: b}]";
    let objects = [
        annotated("a", ""),
        annotated("b", ""),
        ingress("tls", &[], tls),
    ];
    let site = start_with("default_certificate = 'shop/a'", &objects);
    for host in ["a", "b"] {
        let [chain, _] = site.certificate(host, host);
        let verified = ["--no-insecure", "--cacert", &chain];
        wait_for(host, || get_https(&site, host, &verified).0 == 200);
    }
    expect(&site, &[("a/", &[], 308, ""), ("plain/", &[], 200, "")]);
    assert!(routes(&site).problems.is_empty());
}

#[test]
fn a_handshake_uses_the_first_key_share_of_the_client() {
    let site = start_with("default_certificate = 'shop/a'", &[annotated("a", "")]);
    site.certificate("a", "a");
    wait_for("HTTPS", || get_https(&site, "a", &[]).0 == 200);
    let client =
        "openssl s_client -msg -connect 127.0.0.1:7443 -servername a -groups $0 </dev/null";
    for groups in [
        "X25519:P-384",
        "P-256:P-384:X25519",
        "P-384:X25519",
        "P-384",
    ] {
        let trace = run_ok(site.namespace.command("sh").args(["-c", client, groups]));
        assert_eq!(trace.matches("ClientHello").count(), 1, "{groups}");
    }
}

#[test]
fn backends_are_verified_and_get_a_client_certificate() {
    let cases = [
        ("good", "secret=shop/ours verify=on name=web", 200),
        ("unverified", "secret=others", 200),
        ("anonymous", "verify=off", 502),
        ("other-name", "secret=ours verify=on name=api", 502),
        ("other-ca", "secret=others verify=on name=web", 502),
        ("modern", "secret=ours protocols=TLSv1.3", 502),
        ("no-ca", "verify=on name=web", 503),
        ("foreign", "secret=bank/ours", 503),
    ];
    let objects = cases.map(|(host, options, _)| {
        let options = format!("backend-protocol=GRPCS {options}").replace(' ', " proxy-ssl-");
        annotated_rule(host, (host, "/", "tls"), &options)
    });
    let site = start_with(NGINX, &[objects.concat(), service("tls", &["127.0.0.4"])]);
    let directory = site.directory();
    let ([chain, key], ours) = signed_certificate(&directory, "server", "DNS:web");
    let (client, others) = signed_certificate(&directory, "client", "DNS:proxy");
    fs::copy(key, format!("{chain}.key")).expect("a file");
    let clients = format!("verify required ca-file {}/client.ca", directory.display());
    let options = format!("ssl crt {chain} alpn h2 force-tlsv12 {clients}");
    let _backend = start_http2_backend(&site, &options);
    add_secret(&site, "others", &client, &others);
    add_secret(&site, "ours", &client, &ours);
    wait_for("the backend", || get(&site, "good/", &[]).0 == 200);
    for (host, _, status) in cases {
        expect(&site, &[(&format!("{host}/"), &[], status, "")]);
    }
}

#[test]
fn verification_limits_the_chain_and_explains_x509_v1() {
    let cases = [
        (
            "sni",
            "deep",
            "verify-depth=2 server-name=on",
            200,
            r#"asked": "web""#,
        ),
        ("no-sni", "deep", "verify-depth=2", 200, r#"asked": null"#),
        ("short", "deep", "verify-depth=1", 502, ""),
        ("v1", "v1", "verify-depth=2", 502, ""),
    ];
    let objects = cases.map(|(host, to, more, ..)| {
        let options = format!("backend-protocol=HTTPS secret=ca verify=on name=web {more}");
        annotated_rule(host, (host, "/", to), &options.replace(' ', " proxy-ssl-"))
    });
    let services = (service("deep", &[WEB]) + &service("v1", &[NEXT])).replace("9000", "9443");
    let mut site = start_with(NGINX, &[objects.concat(), services]);
    let script = r#"openssl genpkey -algorithm ed25519 -out key
        make() { openssl req -x509 -key key -subj /CN=$1 -out "$@"; }
        make root; make one -CA root -CAkey key; make two -CA one -CAkey key
        make web -CA two -CAkey key -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:web
        cat web two one >deep
        v1 -key key -subj /CN=web -CA root -CAkey key -out v1"#;
    let directory = site.directory();
    run_ok(
        Command::new("sh")
            .args(["-ec", &format!("{V1}{script}")])
            .current_dir(&directory),
    );
    let files = |name| [name, "key"].map(|it| format!("{}/{it}", directory.display()));
    site.serve_https(WEB, &files("deep"));
    site.serve_https(NEXT, &files("v1"));
    let root = fs::read_to_string(directory.join("root")).expect("a file");
    add_secret(&site, "ca", &files("web"), &root);
    let log = restart(&mut site, None);
    for (host, _, _, status, text) in cases {
        expect(&site, &[(&format!("{host}/"), &[], status, text)]);
    }
    for text in ["X.509 v1 cannot be verified", "openssl req"] {
        assert!(log().contains(text), "{}", log());
    }
}
