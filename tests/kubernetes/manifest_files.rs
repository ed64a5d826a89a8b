//! Checks that manifest files are read as `kubectl apply` reads them, and that an invalid file
//! never lifts a pod's isolation.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use viaduct_kubernetes::ManifestCheck;

use crate::common::{AgentSetup, TestAgent, Testbed, wait_for};

const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: web}}}]
";

const SERVICE: &str = "\
apiVersion: v1
kind: ServiceList
items:
- metadata: {name: db, namespace: shop}
  spec: {selector: {app: db}, ports: [{port: 80}]}
";

fn reports(agent: &TestAgent, text: &str) -> bool {
    let problems = agent.status().problems;
    problems.iter().any(|it| it.text.contains(text))
}

#[test]
fn pods_stay_isolated_through_invalid_manifests_and_restarts() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let apps = [("db", 2), ("web", 3), ("other", 4)];
    let pods = apps.map(|(app, host)| bed.pod(&node, app, host));
    let objects = [0, 1, 2].map(|index| bed.pod_object(&pods[index], apps[index].0));
    let [db, web, other] = &pods;
    bed.manifest("pods.yaml", &objects.concat());
    bed.manifest("service.yaml", SERVICE);
    let mistaken = POLICY.replace("from:", "form:");
    bed.manifest("policy.yaml", &mistaken);
    let directory = bed.manifests();
    let more = format!(
        "[kubernetes]\nmanifests = \"{}\"\nservices = true\npolicies = true\n\
         service_prefixes = [\"10.96.0.0/16\"]\n[metrics]\n",
        directory.display()
    );
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let start = || bed.agent_with(&node, &[db, web, other], &[], &setup);
    let reaching_db = || [web, other].map(|it| it.namespace.ping(&db.v4(), 1, 56) == 1);

    // Without a good version, the selected pod is isolated and the others are not.
    let mut agent = start();
    wait_for("the network", || {
        web.namespace.ping(&other.v4(), 1, 56) == 1
    });
    assert_eq!(reaching_db(), [false, false]);
    let report = "policy.yaml:7: NetworkPolicy shop/db: spec.ingress[0].form: unknown field";
    assert!(reports(&agent, report), "{:?}", agent.status());
    wait_for("the log", || agent.log().contains(report));
    wait_for("the metric", || {
        let reply = node.namespace.http("http://127.0.0.1:7951/metrics", &[]);
        reply.is_some_and(|(_, text)| text.contains("viaduct_object_problems 1\n"))
    });
    let file = directory.join("policy.yaml");
    let (passed, output) = agent.command(&format!("policy check {}", file.display()));
    assert!(!passed && output.contains(report), "{output}");

    bed.manifest("policy.yaml", POLICY);
    wait_for("the policy", || web.namespace.ping(&db.v4(), 1, 56) == 1);
    bed.manifest("policy.yaml", &mistaken);
    wait_for("the report", || reports(&agent, "last good version"));

    // The last good objects outlive a restart without the directory.
    agent.stop();
    fs::remove_dir_all(&directory).expect("removed");
    let mut agent = start();
    assert!(reports(&agent, "cannot read"), "{:?}", agent.status());
    wait_for("the network", || web.namespace.ping(&db.v4(), 1, 56) == 1);
    assert_eq!(reaching_db(), [true, false]);
    let frontends = agent.services().services;
    assert!(
        frontends.iter().any(|it| it.address.contains("10.96.")),
        "{frontends:?}"
    );

    let cache = directory.with_file_name(format!("{}.manifests", bed.node_name(1)));
    assert!(cache.is_dir());
    agent.stop();
    agent.cleanup();
    assert!(!cache.exists());
}

#[test]
fn a_file_takes_effect_when_its_writer_closes_it() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (db, other) = (bed.pod(&node, "db", 2), bed.pod(&node, "other", 3));
    let objects = bed.pod_object(&db, "db") + &bed.pod_object(&other, "other");
    bed.manifest("pods.yaml", &objects);
    let directory = bed.manifests();
    let more = format!(
        "[kubernetes]\nmanifests = \"{}\"\npolicies = true\n",
        directory.display()
    );
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let reaches = || other.namespace.ping(&db.v4(), 1, 56) == 1;
    let unfinished = "rules.yaml: it is still being written";
    let path = directory.join("rules.yaml");

    // Without an earlier version, the file may hold any policy.
    let mut writer = File::create(&path).expect("a file");
    let mut agent = bed.agent_with(&node, &[&db, &other], &[], &setup);
    assert!(reports(&agent, unfinished) && !reaches());
    writer.write_all(POLICY.as_bytes()).expect("written");
    drop(writer);
    db.namespace.await_ping(&other.v4());
    wait_for("the report to end", || !reports(&agent, unfinished));

    // The part that is written so far is a valid manifest.
    let mut writer = File::create(&path).expect("a file");
    let first = POLICY.replace("db", "cache");
    writer.write_all(first.as_bytes()).expect("written");
    wait_for("the writer to be reported", || {
        assert!(!reaches());
        reports(&agent, unfinished)
    });
    agent.stop();
    agent.start();
    db.namespace.await_ping(&other.v4());
    assert!(!reaches());
    writer.set_len(0).expect("emptied");
    drop(writer);
    wait_for("the empty file to take effect", reaches);
    wait_for("the report to end", || !reports(&agent, unfinished));
}

fn check_all(path: &Path, found: &mut Vec<String>) {
    // A Helm chart's templates are not YAML. `./dev test chart` checks them.
    if path.join("Chart.yaml").exists() {
        return;
    }
    if path.is_dir() {
        for entry in fs::read_dir(path).expect("a directory") {
            check_all(&entry.expect("an entry").path(), found);
        }
    } else if path.extension().is_some_and(|it| it == "yaml")
        && !path.ends_with("kustomization.yaml")
    {
        let text = fs::read_to_string(path).expect("a file");
        // Other YAML files, such as Prometheus rules, are not manifests.
        if text.lines().any(|it| it.starts_with("apiVersion:")) {
            let check = ManifestCheck::of(&path.to_string_lossy(), text.as_bytes());
            found.extend(check.errors.into_iter().chain(check.warnings));
        }
    }
}

#[test]
fn repository_manifests_are_valid() {
    let mut found = Vec::new();
    for directory in ["deploy", "examples", "tests/compat", "tests/golden/input"] {
        check_all(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join(directory),
            &mut found,
        );
    }
    assert_eq!(found, [""; 0]);
}

#[test]
fn skipped_files_and_quoted_target_ports_are_only_warnings() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    bed.manifest("policy.txt", POLICY);
    bed.manifest(
        "service.yaml",
        &SERVICE.replace("80", "80, targetPort: '8080'"),
    );
    let more = format!(
        "[kubernetes]\nmanifests = \"{}\"\nservices = true\nservice_prefixes = [\"10.96.0.0/16\"]\n",
        bed.manifests().display()
    );
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[], &[], &setup);
    let mut check = node.namespace.command(env!("CARGO_BIN_EXE_viaduct"));
    let check = check
        .args(["check", "--config"])
        .arg(&agent.file)
        .output()
        .expect("viaduct runs");
    let check = (
        check.status.success(),
        String::from_utf8_lossy(&check.stdout).into_owned(),
    );
    for (succeeded, output) in [agent.command("status"), agent.command("doctor"), check] {
        let has_both = output.contains("policy.txt") && output.contains("targetPort");
        assert!(succeeded && has_both, "{output}");
    }
}
