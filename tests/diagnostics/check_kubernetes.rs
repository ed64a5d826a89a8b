//! Tests the output and exit code of `viaduct check --kubernetes`.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Output};
use std::thread;

/// Starts a mock API server that has two nodes and allows every access review.
fn serve() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // Ignore errors: the command may have exited.
            thread::spawn(move || handle_request(stream).ok());
        }
    });
    address
}

fn handle_request(stream: TcpStream) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut first = String::new();
    stream.read_line(&mut first)?;
    let mut length = 0;
    loop {
        let mut line = String::new();
        stream.read_line(&mut line)?;
        let Some((name, value)) = line.split_once(':') else {
            break;
        };
        if name.eq_ignore_ascii_case("content-length") {
            length = value.trim().parse().expect("a number");
        }
    }
    stream.read_exact(&mut vec![0; length])?;
    let (code, body) = match first.split([' ', '?']).nth(1).unwrap_or_default() {
        "/version" => (200, r#"{"major":"1","minor":"34","gitVersion":"v1.34.2"}"#),
        "/api/v1/nodes" => (
            200,
            r#"{"metadata":{"resourceVersion":"1"},"items":[
                {"metadata":{"name":"node-a"},"spec":{"podCIDRs":["10.244.1.0/24"]}},
                {"metadata":{"name":"node-b"},"spec":{"podCIDRs":["10.244.2.0/24"]}}]}"#,
        ),
        path if path.ends_with("accessreviews") => {
            (201, r#"{"spec":{},"status":{"allowed":true}}"#)
        }
        _ => (404, r#"{"kind":"Status","code":404}"#),
    };
    let length = body.len();
    let head =
        format!("HTTP/1.1 {code} -\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    stream.get_mut().write_all((head + body).as_bytes())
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
    let kubeconfig = directory.path().join("kubeconfig");
    let server = serve();
    let text = format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: c\nclusters: [{{name: c, cluster: {{server: 'http://{server}'}}}}]\n\
         users: [{{name: c, user: {{}}}}]\ncontexts: [{{name: c, context: {{cluster: c, user: c}}}}]\n"
    );
    fs::write(&kubeconfig, text).expect("written");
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
