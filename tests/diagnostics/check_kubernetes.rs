//! Tests the output and exit code of `viaduct check --kubernetes`.

#[path = "../../control/kubernetes/tests/server/mod.rs"]
mod server;

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::json;

use crate::common::needs;
use server::{FakeApiServer, Fault, NODES};

/// Starts a mock API server that has two nodes and allows every access review.
fn serve() -> FakeApiServer {
    let server = FakeApiServer::start_detached();
    for (name, cidr) in [("node-a", "10.244.1.0/24"), ("node-b", "10.244.2.0/24")] {
        server.change(|it| it.put(NODES, name, json!({ "spec": { "podCIDRs": [cidr] } })));
    }
    let version = json!({ "major": "1", "minor": "34", "gitVersion": "v1.34.2" });
    server.inject_faults(move |request| match request.path.as_str() {
        "/version" => Some(Fault::Body(version.clone())),
        path if path == NODES || path.ends_with("accessreviews") => None,
        _ => Some(Fault::Status(404, "")),
    });
    server
}

/// Runs `viaduct check --kubernetes` with the node name `node` and the configuration table
/// `kubernetes`. Returns the exit code and output.
fn run_check(directory: &Path, node: &str, kubernetes: &str) -> (Option<i32>, String) {
    let file = directory.join("viaduct.toml");
    let text = format!(
        "[underlay]\ninterface = \"lo\"\n{kubernetes}\n[[networks]]\nname = \"default\"\nvni = 1\n\
         cluster_prefixes = [\"10.244.0.0/16\"]\n"
    );
    fs::write(&file, text).expect("written");
    let mut command = Command::new(env!("CARGO_BIN_EXE_viaduct"));
    command
        .args(["check", "--kubernetes", "--config"])
        .arg(file);
    let output = command.env("NODE_NAME", node).output();
    let Output {
        status,
        stdout,
        stderr,
    } = output.expect("viaduct runs");
    let report = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
    (status.code(), report)
}

#[test]
fn check_queries_the_api_server() {
    let directory = tempfile::tempdir().expect("a directory");
    let servers = serve().servers(directory.path(), &json!({}));
    let kubeconfig = servers.kubeconfig.expect("a kubeconfig");
    let kubernetes = format!("[kubernetes]\nkubeconfig = \"{}\"", kubeconfig.display());
    let (code, report) = run_check(directory.path(), "node-a", &kubernetes);
    assert_eq!(code, Some(0), "{report}");
    assert!(
        report.contains("2 nodes; API servers: http://127.0.0.1"),
        "{report}"
    );
    assert!(!report.contains("error"), "{report}");

    let (code, report) = run_check(directory.path(), "elsewhere", &kubernetes);
    assert_eq!(code, Some(1), "{report}");
    assert!(
        report.starts_with("error: there is no Node object elsewhere"),
        "{report}"
    );
    assert!(
        report.contains("pods would have no network: errors above: 1"),
        "{report}"
    );

    let (code, report) = run_check(
        directory.path(),
        "node-a",
        "[kubernetes]\nmanifests = \"/etc\"",
    );
    assert_eq!(code, Some(1), "{report}");
    assert!(
        report.contains("there is no API server to query"),
        "{report}"
    );
}

#[test]
fn check_needs_no_default_route() {
    needs::root();
    let mut command = Command::new("unshare");
    command.args([
        "--net",
        env!("CARGO_BIN_EXE_viaduct"),
        "check",
        "--kubernetes",
    ]);
    command.args([
        "--config",
        concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/viaduct.toml"),
    ]);
    let output = command.env("KUBECONFIG", "/missing").output();
    let output = output.expect("viaduct runs");
    // The check accepts the file, and then finds no cluster.
    let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(report.contains("pods would have no network"), "{report}");
}
