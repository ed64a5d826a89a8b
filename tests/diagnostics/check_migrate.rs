//! Tests of `viaduct check --migrate`, on the objects in `tests/migration_input/`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::thread;

use serde_json::{Value, json};
use viaduct_api::finding::Verdict;
use viaduct_api::migrate::MigrationReport;
use viaduct_kubernetes::{ListedObject, inventory_of_path};

use crate::common::{Testbed, VtepAnnotation, ingress, wait_for};

const INPUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/migration_input");
pub(super) const COMPATIBLE: &str = "--compatibility=ingress-nginx";
const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
    metadata: {name: db}, spec: {podSelector: {}}}\n";

/// Returns the exit code, the standard output and the standard error.
pub(super) fn run(arguments: &[&str]) -> (Option<i32>, String, String) {
    ingress();
    let mut command = Command::new(env!("CARGO_BIN_EXE_viaduct"));
    let output = command
        .args(["check", "--migrate"])
        .args(arguments)
        .output();
    let output = output.expect("viaduct runs");
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    (
        output.status.code(),
        text(&output.stdout),
        text(&output.stderr),
    )
}

pub(super) fn report(arguments: &[&str]) -> MigrationReport {
    let (code, json, errors) = run(&[arguments, &["-o", "json"]].concat());
    let report: MigrationReport = serde_json::from_str(&json).expect(&errors);
    assert_eq!(code, Some(i32::from(!report.ok)), "{errors}");
    report
}

pub(super) fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn input() -> Vec<ListedObject> {
    inventory_of_path(Path::new(INPUT))
        .expect("the input")
        .objects
}

/// Asserts that the report has exactly the objects with an expectation, and meets each.
fn assert_expectations(report: &MigrationReport) {
    let mut actual = BTreeMap::new();
    for it in &report.objects {
        let key = [&*it.api_version, &it.kind, &it.namespace, &it.name].join(" ");
        actual.insert(key, it);
    }
    let mut wrong = Vec::new();
    for ListedObject {
        reference: it,
        json,
        ..
    } in input()
    {
        let Some(expected) = json["metadata"]["annotations"]["test/expect"].as_str() else {
            continue;
        };
        let (verdict, part) = expected.split_once(' ').unwrap_or((expected, ""));
        let key = [
            &*it.api_version,
            &it.kind,
            &it.name.namespace,
            &it.name.name,
        ]
        .join(" ");
        let found = json!(actual.remove(&key));
        if found["verdict"] != verdict || !found["findings"].to_string().contains(part) {
            wrong.push(format!("{key}: expected {expected}, found {found}"));
        }
    }
    assert!(
        wrong.is_empty() && actual.is_empty(),
        "{wrong:#?} {actual:#?}"
    );
    assert!(!report.ok && report.unread.is_empty(), "{report:#?}");
    assert!(report.objects[0].kind.ends_with("Policy"), "policies first");
}

#[test]
fn each_object_in_a_directory_gets_its_verdict() {
    assert_expectations(&report(&[INPUT, COMPATIBLE]));
    let (code, output, _) = run(&[INPUT]);
    assert_eq!(code, Some(1));
    for line in [
        &format!(
            "refused  NetworkPolicy.crd.projectcalico.org shop/db ({INPUT}/policies/all.yaml:13)\n"
        ),
        "addresses = [\"192.0.2.128/28\"]\nauto = false\nnamespaces = [\"shop\"]\n\
         labels = { \"example.org/tier\" = \"web\" }\n",
    ] {
        assert!(output.contains(line), "{line}\n{output}");
    }
}

#[test]
fn gateways_are_refused_if_the_gateway_api_is_off() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let config = "[node]\nname = \"a\"\n[underlay]\ninterface = \"lo\"\n\
        [kubernetes]\n[ingress]\ngateway_api = false\n\
        [[networks]]\nname = \"default\"\nvni = 1\ncluster_prefixes = [\"10.244.0.0/16\"]\n";
    fs::write(&file, config).expect("written");
    let report = report(&[INPUT, "--config", text(file.path())]);
    let refused = report.objects.iter().filter(|it| {
        let is_named = it
            .findings
            .iter()
            .any(|it| it.cause.contains("gateway_api"));
        it.verdict == Verdict::Refused && is_named
    });
    let kinds: BTreeSet<_> = refused.map(|it| &*it.kind).collect();
    assert_eq!(kinds, ["Gateway", "GatewayClass", "HTTPRoute"].into());
}

/// Responds like an API server that has `objects`, with two of them on a page. A resource's name
/// is its kind. The resource `forbidden` cannot be listed.
fn respond(objects: &[Value], forbidden: &str, stream: TcpStream) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let lines = (&mut stream).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|it| !it.is_empty()).collect();
    let target = head
        .first()
        .and_then(|it| it.strip_prefix("GET ")?.split(' ').next());
    let target = target.ok_or(io::ErrorKind::Unsupported)?;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let path = path.trim_start_matches("/apis").trim_start_matches("/api");
    let path = path.trim_start_matches('/');
    let field = |object: &Value, name: &str| object[name].as_str().expect("text").to_owned();
    let of_version = objects.iter().filter(|it| it["apiVersion"] == path);
    let kinds: BTreeSet<_> = of_version.map(|it| field(it, "kind")).collect();
    let (code, body) = if path.is_empty() {
        let versions: BTreeSet<_> = objects.iter().map(|it| field(it, "apiVersion")).collect();
        let versions = versions.iter().filter(|it| *it != "v1");
        let groups = versions.map(|it| json!({ "versions": [{ "groupVersion": it }] }));
        (200, json!({ "groups": groups.collect::<Value>() }))
    } else if !kinds.is_empty() {
        let resources = kinds
            .iter()
            .map(|it| json!({ "kind": it, "name": it, "verbs": ["list"] }));
        (200, json!({ "resources": resources.collect::<Value>() }))
    } else if path == forbidden {
        (
            403,
            json!({ "kind": "Status", "code": 403, "message": "forbidden" }),
        )
    } else {
        let resource = |it: &&Value| format!("{}/{}", field(it, "apiVersion"), field(it, "kind"));
        let all: Vec<_> = objects.iter().filter(|it| resource(it) == path).collect();
        let start = query
            .split('&')
            .find_map(|it| it.strip_prefix("continue=")?.parse().ok());
        let start: usize = start.unwrap_or(0);
        let next = (start + 2 < all.len()).then(|| (start + 2).to_string());
        let page: Vec<_> = all.iter().skip(start).take(2).collect();
        (
            200,
            json!({ "metadata": { "continue": next }, "items": page }),
        )
    };
    write!(
        stream.get_mut(),
        "HTTP/1.1 {code} -\r\nConnection: close\r\n\r\n{body}"
    )
}

/// Checks a mock cluster that has the objects of the input directory, and serves only GET.
fn cluster_report(forbidden: &'static str) -> MigrationReport {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let server = format!("http://{}", listener.local_addr().expect("an address"));
    let objects: Vec<_> = input().into_iter().map(|it| it.json).collect();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // A failed response fails the check.
            let _ = respond(&objects, forbidden, stream);
        }
    });
    let kubeconfig = json!({
        "current-context": "test",
        "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "test" } }],
        "clusters": [{ "name": "test", "cluster": { "server": server } }],
        "users": [{ "name": "test", "user": {} }],
    });
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, kubeconfig.to_string()).expect("written");
    report(&[COMPATIBLE, "--kubeconfig", text(file.path())])
}

#[test]
fn each_object_in_a_cluster_gets_its_verdict() {
    assert_expectations(&cluster_report(""));
    let MigrationReport { unread, notes, .. } = cluster_report("apps/v1/Deployment");
    assert!(unread.is_empty() && notes.concat().contains("Deployment of apps/v1: forbidden"));
    let unread = cluster_report("crd.projectcalico.org/v1/GlobalNetworkPolicy").unread;
    assert_eq!(
        unread,
        ["GlobalNetworkPolicy of crd.projectcalico.org/v1: forbidden"]
    );
}

#[test]
fn the_exit_code_is_0_only_after_a_complete_check() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = text(directory.path());
    let write = |name: &str, text: &str| {
        fs::write(directory.path().join(name), text).expect("written");
    };
    write("values.yaml", "replicas: 2\n");
    for (path, error) in [
        (path, "has no Kubernetes objects"),
        (&format!("{path}/gone"), "cannot read"),
    ] {
        let (code, _, errors) = run(&[path]);
        assert!(code == Some(1) && errors.contains(error), "{errors}");
    }
    write("db.yaml", POLICY);
    std::os::unix::fs::symlink(path, directory.path().join("loop")).expect("a link");
    let verdicts = || {
        let report = report(&[path]);
        let verdicts: Vec<_> = report.objects.iter().map(|it| it.verdict).collect();
        (report.ok, verdicts, report.unread.len())
    };
    assert_eq!(verdicts(), (true, vec![Verdict::Works], 0));
    write(
        "broken.yaml",
        "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nspec: [\n",
    );
    assert_eq!(verdicts(), (false, vec![Verdict::Works], 1));
    write("broken.yaml", &POLICY.replace("podSelector", "podSelecter"));
    assert_eq!(
        verdicts(),
        (false, vec![Verdict::Refused, Verdict::Works], 0)
    );
    // A policy takes effect when flannel is replaced.
    write(
        "broken.yaml",
        r#"{apiVersion: v1, kind: ConfigMap, metadata: {name: flannel},
            data: {net-conf.json: '{"Backend": {"Type": "vxlan"}}'}}"#,
    );
    assert_eq!(verdicts(), (true, vec![Verdict::Differs; 2], 0));
}

/// Checks with an agent's own configuration, and compares the findings with the agent's status.
#[test]
fn a_running_agent_reports_the_predicted_problems() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    bed.manifest(
        "node.yaml",
        &bed.dual_stack_node(1, VtepAnnotation::Viaduct),
    );
    let names = ["pinned", "taken", "on-node", "external", "two-pools"];
    let services = input()
        .into_iter()
        .filter(|it| names.contains(&&*it.reference.name.name));
    let services: Vec<_> = services.map(|it| it.json.to_string()).collect();
    bed.manifest("services.json", &services.join("\n"));
    let rules = vec!["{}"; 1001].join(",");
    let oversized = POLICY.replace(
        "podSelector: {}",
        &format!("podSelector: {{}}, ingress: [{rules}]"),
    );
    bed.manifest("policy.yaml", &oversized);
    let keys = "services = true\n[load_balancer]\n[[load_balancer.pools]]\nname = \"lan\"\n\
        addresses = [\"192.0.2.100-192.0.2.120\"]\n";
    let agent = bed.service_agent_with(&node, &[], keys);
    wait_for("the allocation", || {
        agent.problems_text().contains("default/taken")
    });
    let problems = agent.problems_text();
    let report = report(&["--config", text(agent.file())]);
    assert_eq!(report.objects.len(), names.len() + 1, "{report:#?}");
    for object in &report.objects {
        let is_reported = problems.contains(&format!("default/{}", object.name));
        assert_eq!(
            object.verdict != Verdict::Works,
            is_reported,
            "{object:#?} {problems}"
        );
    }
}
