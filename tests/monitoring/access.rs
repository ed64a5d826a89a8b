//! Tests that only authorised clients learn the names of tenants' objects over HTTP.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use crate::common::{AgentSetup, Namespace, Process, Testbed, ingress, run_ok, wait_for};

const TOKEN: &str = "0123456789abcdef-first";
const OTHER_TOKEN: &str = "0123456789abcdef-second";

fn get(from: &Namespace, url: &str, header: &str) -> String {
    let response = from.curl(&["--header", header, url]);
    response.map(|it| it.1).unwrap_or_default()
}

fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}")
}

fn is_rejected(from: &Namespace, url: &str, token: &str) -> bool {
    let response = from.curl(&["--include", "--header", &bearer(token), url]);
    let (status, text) = response.expect("a response");
    status == 401 && text.contains("invalid_token") && !text.contains("viaduct_")
}

/// Returns the names of the metric families in a scrape.
fn families(text: &str) -> BTreeSet<&str> {
    let types = text.lines().filter_map(|it| it.strip_prefix("# TYPE "));
    types.filter_map(|it| it.split(' ').next()).collect()
}

#[test]
fn the_agent_gives_names_only_to_local_clients_and_for_the_token() {
    let mut bed = Testbed::new();
    let (node, other) = (bed.node(1, 1), bed.node(2, 1));
    let pod = bed.pod(&node, "salaries", 2);
    let file = bed.directory.path().join("token");
    fs::write(&file, format!("{TOKEN}\n")).expect("a token");
    let setup = AgentSetup {
        more: &format!("[metrics]\ntoken_file = '{}'\n", file.display()),
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[&pod], &[], &setup);
    let (local, remote) = ("http://127.0.0.1:7951", "http://192.0.2.1:7951");
    let scrape = |from, at: &str, header: &str| get(from, &format!("{at}/metrics"), header);
    let has_names = |from, at, header: &str| {
        let text = scrape(from, at, header);
        assert!(text.contains("viaduct_ready "), "{text}");
        text.contains("salaries")
    };
    let metrics = format!("{remote}/metrics");
    let (host, outside) = (&node.namespace, &other.namespace);
    wait_for("the pod's series", || {
        scrape(host, local, "X: y").contains("salaries")
    });
    assert!(has_names(host, "http://[::1]:7951", "X: y"));
    assert!(!has_names(host, local, "X-Forwarded-For: 192.0.2.2"));
    for (at, token) in [(local, ""), ("http://[::1]:7951", ""), (local, TOKEN)] {
        let mut curl = host.command("setpriv");
        curl.args(["--reuid=65534", "curl", "--silent", "--noproxy", "*"]);
        let text = run_ok(curl.args(["--header", &bearer(token), &format!("{at}/metrics")]));
        assert!(text.contains("viaduct_ready "), "{text}");
        assert_eq!(text.contains("salaries"), token == TOKEN, "nobody at {at}");
    }
    for from in [outside, &pod.namespace] {
        assert!(has_names(from, remote, &bearer(TOKEN)));
        assert!(!has_names(from, remote, "X-Forwarded-For: 127.0.0.1"));
        assert!(!has_names(from, remote, &bearer("")));
        for wrong in [&TOKEN[..16], OTHER_TOKEN] {
            assert!(is_rejected(from, &metrics, wrong), "{wrong}");
        }
    }
    assert!(has_names(host, local, &bearer(OTHER_TOKEN)));
    assert!(!is_rejected(
        outside,
        &format!("{remote}/healthz"),
        OTHER_TOKEN
    ));

    let full = scrape(host, local, "X: y");
    let anonymous = scrape(outside, remote, "X: y");
    let withheld = &families(&full) - &families(&anonymous);
    let is_per_pod = |it: &&str| it.starts_with("viaduct_pod_");
    assert!(withheld.iter().all(is_per_pod), "{withheld:?}");

    fs::write(&file, OTHER_TOKEN).expect("a token");
    assert!(has_names(outside, remote, &bearer(OTHER_TOKEN)));
    assert!(is_rejected(outside, &metrics, TOKEN));
    fs::write(&file, "short").expect("a token");
    assert!(is_rejected(outside, &metrics, "short"));
    wait_for("the short token to be reported", || {
        agent.problems_text().contains("fewer than 16 characters")
    });

    // The reasons for not being ready can name pods, Services and policies.
    let _stuck = agent.stall_thread("worker-0");
    wait_for("the reason", || {
        get(host, &format!("{local}/readyz"), "X: y").starts_with("worker 0 has not")
    });
    let response = outside.http(&format!("{remote}/readyz"), &[]);
    let (status, text) = response.expect("a response");
    assert!(status == 503 && !text.contains("worker"), "{text}");
}

#[test]
fn with_a_certificate_the_token_needs_tls() {
    let mut bed = Testbed::new();
    let (node, other) = (bed.node(1, 1), bed.node(2, 1));
    let pod = bed.pod(&node, "salaries", 2);
    let directory = bed.directory.path().to_owned();
    // The manual's commands, without the one for Kubernetes.
    let manual = include_str!("../../docs/monitoring.md");
    let commands = &manual[manual.find("openssl rand").expect("a command")..];
    let (commands, _) = commands.split_once("kubectl").expect("a command");
    run_ok(
        Command::new("sh")
            .args(["-ec", commands])
            .current_dir(&directory),
    );
    let [token, certificate] = ["token", "tls.crt"].map(|it| directory.join(it));
    let setup = AgentSetup {
        more: &format!("[metrics]\ntoken_file = '{}'\n", token.display()),
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[&pod], &[], &setup);
    let token = fs::read_to_string(token).expect("a token");
    let scrape = |token| {
        let response = other.namespace.curl(&[
            "--cacert",
            &certificate.to_string_lossy(),
            "--resolve",
            "viaduct-metrics:7951:192.0.2.1",
            "--header",
            &bearer(token),
            "https://viaduct-metrics:7951/metrics",
        ]);
        response.unwrap_or_default()
    };
    wait_for("the names", || scrape(token.trim()).1.contains("salaries"));
    assert_eq!(scrape(OTHER_TOKEN).0, 401);
    let plain = "http://192.0.2.1:7951/metrics";
    assert!(is_rejected(&other.namespace, plain, token.trim()));
    for text in [scrape("").1, get(&other.namespace, plain, "X: y")] {
        assert!(text.contains("viaduct_ready ") && !text.contains("salaries"));
    }
    for name in ["token", "tls.key"] {
        let text = fs::read_to_string(directory.join(name)).expect("a file");
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        fs::write(directory.join(name), windows).expect("a file");
    }
    assert!(scrape(token.trim()).1.contains("salaries"));
    fs::write(directory.join("tls.key"), "").expect("a key");
    wait_for("the report", || {
        (agent.problems_text()).contains("cannot use the metrics certificate")
    });
}

#[test]
fn the_proxy_gives_names_only_to_local_clients_and_for_the_token() {
    let mut bed = Testbed::new();
    let (node, other) = (bed.node(1, 1), bed.node(2, 1));
    bed.manifest(
        "objects.yaml",
        "{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: viaduct},
  spec: {controller: viaduct/ingress}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: salaries, namespace: payroll},
  spec: {ingressClassName: viaduct, defaultBackend: {service: {name: web, port: {number: 80}}}}}
",
    );
    let (directory, manifests) = (bed.directory.path(), bed.manifests());
    fs::write(directory.join("token"), TOKEN).expect("a token");
    let config = format!(
        "[node]\nname = 'a'\n[underlay]\ninterface = 'lo'\n[runtime]\ndirectory = '{0}/run'\n\
         [kubernetes]\nmanifests = '{1}'\n[metrics]\ntoken_file = '{0}/token'\n[ingress]\n\
         [[networks]]\nname = 'default'\nvni = 1\ncluster_prefixes = ['10.244.0.0/16']\n\
         pod_prefixes = ['10.244.1.0/24']\n",
        directory.display(),
        manifests.display()
    );
    let file = directory.join("ingress.toml");
    fs::write(&file, config).expect("a configuration");
    ingress();
    let mut command = node.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    command.args(["ingress", "run", "--config"]).arg(file);
    let _proxy = Process::start(command);
    wait_for("a request to be counted", || {
        get(&other.namespace, "http://192.0.2.1/", "X: y");
        get(&node.namespace, "http://127.0.0.1:7953/metrics", "X: y").contains("payroll")
    });
    let url = "http://192.0.2.1:7953/metrics";
    assert!(is_rejected(&other.namespace, url, OTHER_TOKEN));
    for (token, has_names) in [(TOKEN, true), ("", false)] {
        let text = get(&other.namespace, url, &bearer(token));
        assert!(text.contains("viaduct_ingress_open_requests "), "{text}");
        assert_eq!(text.contains("payroll"), has_names, "{text}");
    }
}
