//! Tests that user-supplied names cannot inject anything into the log or command output.

use std::fs;
use std::process::Command;

use crate::common::{AgentSetup, Testbed, VtepAnnotation, wait_for};

/// The first word of a fake output line. A malicious name in the test tries to inject that line
/// into the output.
const FORGED: &str = "FORGED";

fn assert_inert(text: &str) {
    assert!(text.contains(FORGED), "the name is missing: {text}");
    let injected = |line: &str| line.trim_start_matches("<3>").starts_with(FORGED);
    assert!(!text.lines().any(injected), "{text}");
    assert!(!text.contains(['\r', '\u{1b}', '\u{2028}']), "{text:?}");
}

#[test]
fn a_name_adds_no_line_to_the_log() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("a\nFORGED\r\u{1b}[2J\u{2028}");
    fs::write(&file, "[nonsense]").expect("a file");
    for format in ["text", "json", "journald"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_viaduct"));
        command
            .args(["run", "--log", format, "--config"])
            .arg(&file);
        let output = command.output().expect("viaduct runs");
        assert_inert(&String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn names_of_objects_add_no_line_to_any_output() {
    let mut bed = Testbed::new();
    let node = bed.node(1, 1);
    let (web, db) = (bed.pod(&node, "web", 2), bed.pod(&node, "db", 3));
    bed.manifest(
        "node.yaml",
        &bed.dual_stack_node(1, VtepAnnotation::Viaduct),
    );
    let more = format!(
        "[kubernetes]\nmanifests = \"{}\"\nservices = true\n",
        bed.manifests().display()
    );
    let setup = AgentSetup {
        workers: "count = 1",
        more: &more,
        ..AgentSetup::default()
    };
    let name = r#""a\nFORGED\r\e[2J""#;
    let objects = format!(
        "apiVersion: v1\nkind: Pod\n\
         metadata: {{name: {name}, namespace: shop, labels: {{{name}: x, \"k\\n  FORGED\": y}}}}\n\
         status: {{podIPs: [{{ip: {}}}]}}\n{}---\n\
         apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
         metadata: {{name: closed, namespace: shop}}\nspec: {{podSelector: {{}}}}\n",
        web.v4(),
        bed.pod_object(&db, "db"),
    );
    bed.manifest("objects.yaml", &objects);
    // The name of a file that cannot be parsed reaches the status.
    bed.manifest("b\nFORGED.yaml", "{");
    let agent = bed.agent_with(&node, &[&web, &db], &[], &setup);
    for command in [
        "status",
        "explain --from 10.244.1.2 --to 10.244.1.3",
        "policy why 10.244.1.2 10.244.1.3 80",
    ] {
        wait_for(command, || agent.command(command).1.contains(FORGED));
        let (_, text) = agent.command(command);
        assert_inert(&text);
        assert!(!text.contains("\n  FORGED"), "{text}");
    }
    // The error for an unknown key names it.
    agent.reload(|config| config + "\"c\\nFORGED\" = 1\n");
    assert_inert(&agent.log());
}
